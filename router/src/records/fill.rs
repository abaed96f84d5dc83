//! The background fill: computes the derived vectors that records lack.
//!
//! The process of each node fills the partitions that the node leads. So one worker embeds each text, Raft
//! handles the failover, and an idle cluster sends no messages. A former leader can repeat a batch, which is
//! harmless: a vector applies only if the record still has its text.
//!
//! Each derived vector has a [`VectorFill`], which sleeps until one of its partitions changes.

mod host;
mod switch;
mod target;
mod throttle;
mod vector_fill;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::history::is_hidden;
use flotilla_model::ids::CollectionId;
use flotilla_model::placement::PlacementMap;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

pub use self::host::{FillHost, FillReplica, PendingTexts, RecordVersions};
use self::host::{LazyRouter, LedPartition};
pub(crate) use self::switch::status_with_refusals;
use self::target::FillTarget;
use self::throttle::FillThrottle;
use self::vector_fill::VectorFill;

/// Interval at which the fill checks the local replicas for changes, if a collection has a derived vector.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of collections without an open replica that have a running fill.
const CLOSED_FILLS_MAX: usize = 64;

/// Time from the server's own change to the cut that contains it.
const MOMENT_DELAY: Duration = Duration::from_secs(2);

/// Takes the moments that `host` requests after its fills and expiries. No other router sees this work.
pub async fn take_moments(host: &dyn FillHost, requests: watch::Sender<BTreeSet<CollectionId>>) {
    while requests.subscribe().wait_for(|ids| !ids.is_empty()).await.is_ok() {
        let router = host.start_router();
        loop {
            tokio::time::sleep(MOMENT_DELAY).await;
            let Ok(router) = &router else { break };
            let mut ids = requests.send_replace(BTreeSet::new());
            // The router's own queue contains the failed attempts.
            ids.extend(router.moments.take_all());
            if ids.is_empty() {
                break;
            }
            crate::admin::moments::take_all(router, Vec::from_iter(ids)).await;
        }
    }
}

/// Fills the partitions that `host` leads, until the sender of `maps` is dropped.
pub async fn run(host: &dyn FillHost, mut maps: watch::Receiver<Arc<PlacementMap>>, records_per_second: u32) {
    let router = LazyRouter::new(host);
    let throttle = FillThrottle::new(records_per_second);
    let mut inputs: BTreeMap<FillTarget, watch::Sender<Vec<LedPartition>>> = BTreeMap::new();
    let mut fills = FuturesUnordered::new();
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(()) = fills.next() => continue,
            _ = checks.tick() => {}
        }
        let map = maps.borrow_and_update().clone();
        if !map.collections.has_derived_vectors() {
            inputs.clear();
            fills.clear();
            router.stop();
            if maps.changed().await.is_err() {
                return;
            }
            continue;
        }
        router.stop_if_idle();
        let targets = find_targets(host, &map);
        inputs.retain(|target, _| targets.contains_key(target));
        for (target, partitions) in targets {
            let input = inputs.entry(target).or_insert_with_key(|target| {
                let (input, partitions) = watch::channel(Vec::new());
                fills.push(VectorFill::new(target.clone(), &router, &throttle).run(partitions));
                input
            });
            input.send_if_modified(|current| std::mem::replace(current, partitions) != *current);
        }
    }
}

/// Returns the derived vectors, each with the partitions that this node leads.
fn find_targets(host: &dyn FillHost, map: &PlacementMap) -> BTreeMap<FillTarget, Vec<LedPartition>> {
    let mut led: BTreeMap<CollectionId, Vec<Arc<dyn FillReplica>>> = BTreeMap::new();
    for replica in host.led_replicas() {
        led.entry(replica.collection()).or_default().push(replica);
    }
    let mut targets = BTreeMap::new();
    let filling = map.collections.filling().take(CLOSED_FILLS_MAX);
    for collection in led
        .keys()
        .filter_map(|id| map.collections.by_id(*id))
        .filter(|c| !is_hidden(&c.spec.name))
        .chain(filling)
    {
        let replicas = led.get(&collection.id).map_or(&[][..], Vec::as_slice);
        for (vector, embedding) in &collection.spec.embeddings {
            // A node that runs alone keeps empty partitions closed, and must still end their fill.
            if !replicas.is_empty() || embedding.is_filling && map.nodes.len() == 1 {
                let partitions = replicas.iter().map(|replica| LedPartition::new(replica, collection.epoch));
                targets.insert(FillTarget::new(collection, vector, embedding), partitions.collect());
            }
        }
    }
    targets
}
