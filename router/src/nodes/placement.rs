//! The router's copy of the placement map.
//!
//! One task installs each newer map that a node sends with `Meta.Watch`. If the watch ends, it continues with
//! the next node, with bounded backoff. The maps of a node in this process arrive without messages. There are
//! two faster ways to a newer placement: a node that refuses a stale request sends the placement of that
//! collection ([`Placement::install_collection`]), and a caller that cannot wait for the watch requests the
//! map ([`Placement::refresh`]; concurrent callers share one request).
//!
//! After the first map, nodes send only the changes.
//!
//! Invariants: the epoch of the map and the epoch of each collection never decrease. A [`PinnedPlacement`] is
//! immutable: it shows one collection at one epoch, whatever map arrives later.

mod pinned;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use flotilla_model::history::is_hidden;
use flotilla_model::ids::{CollectionId, Epoch};
use flotilla_model::placement::PlacementMap;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{MapReceiver, placement_from_wire};
use flotilla_proto::v1;
use futures::future::BoxFuture;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tonic::Status;

use crate::nodes::backoff::Backoff;
use crate::nodes::cluster_identity::{ClusterIdentity, ConnectionFailure, no_answer};
use crate::nodes::deadline::{Deadline, deadline_exceeded};
use crate::nodes::node_channel::INPROC;
use crate::nodes::pool::{Pool, is_simulated};
use crate::nodes::random::RandomSource;

pub use self::pinned::PinnedPlacement;

const FOLLOW_PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
const REFRESH_PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// Timeout for the response of one node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A watch of at least this duration resets the backoff.
const STABLE_WATCH: Duration = Duration::from_secs(1);
/// How long a caller waits for the watch to deliver its own change before it requests the map.
const WATCH_LAG: Duration = Duration::from_millis(50);
/// How long a request waits for the first map.
const FIRST_MAP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a router with more addresses than its cluster has nodes looks for another cluster at
/// these addresses.
const CLUSTER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of different reasons that the router logs until it has a connection.
const LOGGED_REASONS_MAX: usize = 16;

/// The current placement map and the means to update it.
#[derive(Debug)]
pub struct Placement {
    pool: Arc<Pool>,
    cluster: Arc<ClusterIdentity>,
    random: Arc<RandomSource>,
    seeds: Vec<String>,
    map: ArcSwapOption<PlacementMap>,
    /// The newest whole map, without the newer placements of single collections. Locked to change `map`.
    received: parking_lot::Mutex<Arc<PlacementMap>>,
    installed: watch::Sender<u64>,
    is_reachable: watch::Sender<bool>,
    /// Why the latest attempt to receive a map from any node failed; empty after a success.
    failure: watch::Sender<ConnectionFailure>,
    /// The logged reasons since the last success.
    logged_reasons: parking_lot::Mutex<BTreeSet<String>>,
    refresh_lock: Mutex<()>,
    /// Whether the router has followed the wrong cluster. It then has no map until it restarts.
    is_abandoned: AtomicBool,
    pub(crate) moments: std::sync::OnceLock<Box<dyn MomentResolver>>,
}

/// Finds the placement for a name with a moment. It calls the nodes, so a higher layer implements it.
pub(crate) trait MomentResolver: std::fmt::Debug + Send + Sync {
    fn resolve<'a>(
        &'a self,
        name: &'a str,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<PinnedPlacement, Status>>;
}

impl Placement {
    /// Creates an empty state. The router uses the addresses in `seeds` at the start and whenever no node of
    /// the map responds.
    pub(crate) fn new(
        pool: Arc<Pool>,
        cluster: Arc<ClusterIdentity>,
        seeds: Vec<String>,
        random: Arc<RandomSource>,
    ) -> Placement {
        Placement {
            pool,
            cluster,
            random,
            seeds,
            map: ArcSwapOption::empty(),
            received: parking_lot::Mutex::default(),
            installed: watch::Sender::new(0),
            is_reachable: watch::Sender::new(false),
            failure: watch::Sender::default(),
            logged_reasons: parking_lot::Mutex::default(),
            refresh_lock: Mutex::new(()),
            is_abandoned: AtomicBool::new(false),
            moments: std::sync::OnceLock::new(),
        }
    }

    /// The map, if one has arrived.
    pub fn map(&self) -> Option<Arc<PlacementMap>> {
        self.map.load_full().filter(|_| !self.is_abandoned.load(Ordering::Relaxed))
    }

    /// Notifies about each newly installed map.
    pub fn installed(&self) -> watch::Receiver<u64> {
        self.installed.subscribe()
    }

    /// Receives whether a map is available and a node answered recently.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.is_reachable.subscribe()
    }

    /// Why the router has no connection to a cluster.
    pub(crate) fn failure_text(&self) -> String {
        match self.failure.borrow().reason.as_str() {
            "" => "no shard node has sent the placement map recently".to_owned(),
            reason => reason.to_owned(),
        }
    }

    /// Returns the map. Waits a few seconds for the first one, unless the configured nodes belong to
    /// different clusters.
    pub async fn wait_for_map(&self, deadline: Deadline) -> Result<Arc<PlacementMap>, Status> {
        // A node in this process is still starting, and the simulator injects only faults that end.
        if is_simulated() || self.seeds.iter().any(|seed| seed == INPROC) {
            return self.wait_for_first_map(deadline).await;
        }
        let mut failure = self.failure.subscribe();
        let conflict = async move {
            let _ = failure.wait_for(|failure| failure.is_conflict).await;
        };
        let map = tokio::select! {
            biased;
            map = self.wait_for_first_map(deadline.capped(FIRST_MAP_TIMEOUT)) => map.ok(),
            () = conflict => None,
        };
        map.ok_or_else(|| ApiError::QuorumLost(self.failure_text()).into())
    }

    /// Returns the map. Waits for the first one until the deadline.
    pub(crate) async fn wait_for_first_map(&self, deadline: Deadline) -> Result<Arc<PlacementMap>, Status> {
        let result = self.wait_until(deadline, |_| true).await;
        result.map_err(|_| ApiError::Unavailable(self.failure_text()).into())
    }

    /// Waits until the map has reached `epoch`.
    pub async fn wait_for(&self, epoch: Epoch, deadline: Deadline) -> Result<(), Status> {
        self.wait_and_refresh(deadline, |map| map.epoch >= epoch).await
    }

    /// Waits until the map satisfies `condition`. Requests the map if the watch is late.
    pub async fn wait_and_refresh(
        &self,
        deadline: Deadline,
        condition: impl Fn(&PlacementMap) -> bool,
    ) -> Result<(), Status> {
        let mut backoff = Backoff::new(WATCH_LAG, REFRESH_PAUSE.1);
        loop {
            let attempt_deadline = deadline.capped(backoff.next_pause(&self.random));
            match self.wait_until(attempt_deadline, &condition).await {
                Ok(_) => return Ok(()),
                Err(status) if deadline.has_passed() => return Err(status),
                Err(_) => self.refresh(deadline).await.unwrap_or_else(|e| {
                    tracing::debug!(error = %e.message(), "failed to request the placement map");
                }),
            }
        }
    }

    async fn wait_until(
        &self,
        deadline: Deadline,
        condition: impl Fn(&PlacementMap) -> bool,
    ) -> Result<Arc<PlacementMap>, Status> {
        let mut installed = self.installed();
        loop {
            installed.borrow_and_update();
            if let Some(map) = self.map().filter(|map| condition(map)) {
                return Ok(map);
            }
            if !matches!(tokio::time::timeout_at(deadline.at(), installed.changed()).await, Ok(Ok(()))) {
                return Err(deadline_exceeded("the placement map did not arrive in time"));
            }
        }
    }

    /// Returns the collection's placement in the newest map. Waits until `deadline` if there is no map yet.
    pub async fn pinned(&self, name: &str, deadline: Deadline) -> Result<PinnedPlacement, Status> {
        let map = match self.map() {
            Some(map) => map,
            None => self.wait_for_map(deadline).await?,
        };
        match (PinnedPlacement::new(map, name), self.moments.get()) {
            (Some(placement), _) => Ok(placement),
            (None, Some(moments)) if is_hidden(name) => moments.resolve(name, deadline).await,
            (None, _) => Err(ApiError::NotFound("collection", name.to_owned()).into()),
        }
    }

    /// Like [`Placement::sequence`], for the collection with this id under any name.
    pub(crate) async fn sequence_of(
        &self,
        id: CollectionId,
        deadline: Deadline,
    ) -> Result<PlacementSequence<'_>, Status> {
        let sequence = PlacementSequence { id: Some(id), ..self.sequence("", deadline) };
        sequence.current().await.map(|_| sequence)
    }

    /// Returns the placements for a request that restarts whenever a node reports a stale placement.
    pub fn sequence<'a>(&'a self, name: &'a str, deadline: Deadline) -> PlacementSequence<'a> {
        let backoff = Backoff::new(REFRESH_PAUSE.0, REFRESH_PAUSE.1);
        PlacementSequence { placement: self, name: name.into(), id: None, deadline, last: None, backoff }
    }

    /// Returns the placements that follow `placement`, for a request that has started with it.
    pub fn sequence_after<'a>(
        &'a self,
        placement: &'a PinnedPlacement,
        deadline: Deadline,
    ) -> PlacementSequence<'a> {
        PlacementSequence {
            last: Some(placement_version(placement)),
            ..self.sequence(&placement.spec.name, deadline)
        }
    }

    /// Installs a whole map if it is newer. Keeps the placement of collections that is newer than the map.
    pub fn install(&self, map: impl Into<Arc<PlacementMap>>) {
        let map = map.into();
        let mut received = self.received.lock();
        let mut merged = map.clone();
        if let Some(current) = self.map.load_full() {
            if current.epoch >= map.epoch {
                return;
            }
            let singles = current.collections.changes_since(&received.collections).filter_map(|(_, new)| new);
            for newer in singles.filter(|collection| collection.epoch > map.epoch) {
                Arc::make_mut(&mut merged).collections.insert_shared(newer.clone());
            }
        }
        *received = map;
        self.publish(merged);
    }

    /// Installs the newer placement of one collection, from a node's refusal.
    ///
    /// # Errors
    /// If the placement is invalid.
    pub fn install_collection(&self, placement: v1::CollectionPlacement) -> Result<(), Status> {
        let newer = placement_from_wire(placement).map_err(invalid)?;
        let _guard = self.received.lock();
        if let Some(mut map) = self.map.load_full()
            && map.collection(&newer.spec.name).is_none_or(|existing| existing.epoch < newer.epoch)
        {
            // A renamed collection must not appear twice.
            if map.collection_by_id(newer.id).is_some_and(|existing| existing.spec.name != newer.spec.name) {
                return Ok(());
            }
            Arc::make_mut(&mut map).collections.insert(newer);
            self.publish(map);
        }
        Ok(())
    }

    fn publish(&self, map: Arc<PlacementMap>) {
        self.map.store(Some(map));
        self.installed.send_modify(|count| *count += 1);
    }

    /// Returns the epoch of the newest whole map, and a receiver for the changes since then.
    fn receiver(&self) -> (u64, MapReceiver) {
        let known = PlacementMap::clone(&self.received.lock());
        (known.epoch.0, MapReceiver::new(known))
    }

    /// Returns the addresses to call, in this order: voters of the meta group, other nodes of the map, seeds.
    pub fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        if let Some(map) = self.map() {
            let (meta, others): (Vec<_>, Vec<_>) = map.nodes.iter().partition(|n| map.meta.contains(&n.id));
            addresses.extend(meta.into_iter().chain(others).map(|node| node.address.clone()));
        }
        addresses.extend(self.seeds.iter().cloned());
        let mut seen = std::collections::HashSet::new();
        addresses.retain(|address| seen.insert(address.clone()));
        addresses
    }

    /// Requests the map from one node after another. Concurrent callers share the result.
    ///
    /// # Errors
    /// `UNAVAILABLE` if no node responds.
    pub async fn refresh(&self, deadline: Deadline) -> Result<(), Status> {
        let before = *self.installed.borrow();
        let Ok(_guard) = tokio::time::timeout_at(deadline.at(), self.refresh_lock.lock()).await else {
            return Err(deadline_exceeded("deadline exceeded while requesting the placement map"));
        };
        if *self.installed.borrow() != before {
            return Ok(());
        }
        let mut last =
            ApiError::Unavailable("the router has no node address: add one to `nodes`".into()).into();
        for address in self.addresses() {
            match deadline.capped(RESPONSE_TIMEOUT).enforce(self.request_map(&address)).await {
                Ok(()) => return Ok(()),
                Err(status) => last = status,
            }
        }
        Err(last)
    }

    async fn request_map(&self, address: &str) -> Result<(), Status> {
        self.cluster.verify(address).await?;
        let (known_epoch, mut receiver) = self.receiver();
        let request = v1::DescribeRequest { accepts_parts: true, known_epoch, ..Default::default() };
        let response = self.pool.meta(address)?.describe(request).await?.into_inner();
        let part = response.placement.ok_or_else(|| Status::internal("the node sent no placement map"))?;
        // Only the watch delivers changes that need several messages.
        if let Some(map) = receiver.receive(part).map_err(invalid)? {
            self.install(map);
        }
        Ok(())
    }

    /// Follows the placement map of the nodes, unless they turn out to be the wrong cluster. The router
    /// aborts this task when it is dropped.
    pub(crate) async fn follow(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.follow_nodes() => {}
            failure = self.wait_for_larger_cluster() => {
                self.is_abandoned.store(true, Ordering::Relaxed);
                self.set_failure(failure);
                self.is_reachable.send_replace(false);
            }
        }
    }

    /// Waits until the configured addresses contain more nodes of another cluster than the followed one has.
    async fn wait_for_larger_cluster(&self) -> ConnectionFailure {
        // The followed cluster has at least one node, so a larger one needs two further addresses.
        while self.seeds.len() >= 3 && !is_simulated() {
            tokio::time::sleep(CLUSTER_CHECK_INTERVAL).await;
            let members = self.map().map_or(usize::MAX, |map| map.nodes.len());
            if members < self.seeds.len()
                && let Some(failure) = self.cluster.find_larger_cluster(&self.seeds, members).await
            {
                return failure;
            }
        }
        std::future::pending().await
    }

    async fn follow_nodes(&self) {
        let mut backoff = Backoff::new(FOLLOW_PAUSE.0, FOLLOW_PAUSE.1);
        loop {
            let selected = match self.map() {
                Some(_) => Ok(()),
                None => self.cluster.select(&self.seeds).await,
            };
            let result = match selected {
                Ok(()) => self.follow_any(&mut backoff).await,
                Err(failure) => Err(failure),
            };
            let is_connected = result.is_ok();
            if let Err(failure) = result {
                self.set_failure(failure);
            }
            self.is_reachable.send_if_modified(|was| std::mem::replace(was, is_connected) != is_connected);
            tokio::time::sleep(backoff.next_pause(&self.random)).await;
        }
    }

    /// Follows the first node that sends a map, until its watch ends.
    async fn follow_any(&self, backoff: &mut Backoff) -> Result<(), ConnectionFailure> {
        let mut errors = Vec::new();
        for address in self.addresses() {
            let started = Instant::now();
            let mut is_connected = false;
            let result = self.follow_one(&address, &mut is_connected).await;
            if let Err(status) = &result {
                tracing::debug!(node = address, error = %status.message(), "the watch of the placement map ended");
            }
            if is_connected {
                if started.elapsed() > STABLE_WATCH {
                    backoff.reset();
                }
                return Ok(());
            }
            errors.push(match result {
                Ok(()) => format!("{address}: no placement map"),
                Err(status) => self.pool.describe_failure(&address, &status).await,
            });
        }
        Err(no_answer(&errors))
    }

    /// Records why no node sends a map. Logs each reason once, because the reasons can alternate.
    fn set_failure(&self, failure: ConnectionFailure) {
        let is_new = {
            let mut logged = self.logged_reasons.lock();
            logged.len() < LOGGED_REASONS_MAX && logged.insert(failure.reason.clone())
        };
        if is_new {
            tracing::warn!(reason = failure.reason, "the router has no connection to a cluster");
        }
        self.failure.send_if_modified(|current| std::mem::replace(current, failure) != *current);
    }

    async fn follow_one(&self, address: &str, is_connected: &mut bool) -> Result<(), Status> {
        if let Some(mut maps) = self.pool.local_maps(address) {
            *is_connected = true;
            loop {
                let map = maps.borrow_and_update().clone();
                self.install_received(map);
                if maps.changed().await.is_err() {
                    return Ok(());
                }
            }
        }
        let deadline = Deadline::after(RESPONSE_TIMEOUT);
        deadline.enforce(self.cluster.verify(address)).await?;
        let mut meta = self.pool.meta(address)?;
        let (known_epoch, mut receiver) = self.receiver();
        let request = v1::WatchRequest { after_epoch: 0, accepts_parts: true, known_epoch };
        let mut maps = deadline.enforce(meta.watch(request)).await?.into_inner();
        let mut next = deadline.enforce(maps.message()).await?;
        while let Some(part) = next {
            if let Some(map) = receiver.receive(part).map_err(invalid)? {
                self.install_received(map);
                *is_connected = true;
            }
            next = maps.message().await?;
        }
        Ok(())
    }

    /// Installs a map from the node that the router follows. This node answers.
    fn install_received(&self, map: impl Into<Arc<PlacementMap>>) {
        self.install(map);
        self.failure.send_if_modified(|failure| std::mem::take(failure) != ConnectionFailure::default());
        self.logged_reasons.lock().clear();
        self.is_reachable.send_if_modified(|was| !std::mem::replace(was, true));
    }
}

/// The placements that one request uses, one after another.
#[derive(Debug)]
pub struct PlacementSequence<'a> {
    placement: &'a Placement,
    /// The requested name. After the first placement, the name of its collection, so that a request does not
    /// follow a changed alias.
    name: std::borrow::Cow<'a, str>,
    /// Selects the collection instead of the name.
    id: Option<CollectionId>,
    deadline: Deadline,
    last: Option<(CollectionId, u64)>,
    backoff: Backoff,
}

impl PlacementSequence<'_> {
    async fn current(&self) -> Result<PinnedPlacement, Status> {
        let Some(id) = self.id else { return self.placement.pinned(&self.name, self.deadline).await };
        let placement = self.placement.map().and_then(|map| PinnedPlacement::by_id(map, id));
        placement.ok_or_else(|| {
            ApiError::Aborted("the collection was deleted during the request".to_owned()).into()
        })
    }

    /// Lets the next call return the current placement without waiting for a newer one. It belongs to the
    /// same collection.
    pub fn restart(&mut self) {
        self.last = None;
    }

    /// Returns the next placement. If no newer one is available, requests the map; from the second time on,
    /// also pauses.
    pub async fn next(&mut self) -> Result<PinnedPlacement, Status> {
        let mut placement = self.current().await?;
        if self.last == Some(placement_version(&placement)) {
            if let Err(status) = Box::pin(self.placement.refresh(self.deadline)).await {
                tracing::debug!(error = %status.message(), "failed to request the placement map");
            }
            placement = self.current().await?;
        }
        if self.last == Some(placement_version(&placement)) {
            let pause = self.backoff.next_pause(&self.placement.random);
            tokio::time::sleep(pause.min(self.deadline.remaining())).await;
            placement = self.current().await?;
        }
        if self.deadline.remaining().is_zero() {
            return Err(deadline_exceeded("deadline exceeded while the placement was changing"));
        }
        self.last = Some(placement_version(&placement));
        if self.name != placement.spec.name {
            self.name = placement.spec.name.clone().into();
        }
        Ok(placement)
    }
}

fn placement_version(placement: &PinnedPlacement) -> (CollectionId, u64) {
    (placement.id, placement.map().epoch.max(placement.epoch).0)
}
