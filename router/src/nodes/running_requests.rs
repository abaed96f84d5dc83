//! The running requests of all routers.
//!
//! A router sends its long requests to the voters of the meta group. Their responses contain the ids to
//! cancel, and on demand the requests of the other routers. One task makes these calls, so their number does
//! not depend on the callers. A router without long requests sends nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use flotilla_port::budget::{RequestList, RequestProgress};
use flotilla_proto::shard::{RecordTrafficRequest, RouterRequests};
use flotilla_proto::v1::RunningRequest;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::nodes::placement::Placement;
use crate::nodes::pool::{Pool, is_simulated};
use crate::nodes::traffic::send_to_voters;

/// Range of the pause between two exchanges with the voters.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Younger requests have probably ended before another router could show them.
const PUBLISHED_AGE_MS_MIN: u64 = 100;
/// Maximum number of listed requests of one router.
const LISTED_MAX: usize = 500;

#[derive(Debug, Default)]
pub(crate) struct RunningRequests {
    own: Arc<RequestList>,
    /// Makes the ids unique in the cluster, and hides the number of requests from tenants.
    hasher: RandomState,
    readers: Mutex<Vec<oneshot::Sender<Arc<[RunningRequest]>>>>,
    to_cancel: Mutex<BTreeSet<String>>,
    demand: Notify,
}

impl RunningRequests {
    pub(crate) fn new(own: Arc<RequestList>) -> RunningRequests {
        RunningRequests { own, ..RunningRequests::default() }
    }

    /// Returns the requests, oldest first. If no voter answers, only those of this router.
    pub(crate) async fn all(&self) -> Arc<[RunningRequest]> {
        let (sender, receiver) = oneshot::channel();
        self.readers.lock().push(sender);
        self.demand.notify_one();
        receiver.await.unwrap_or_default()
    }

    /// Cancels a request of any router with the next exchange.
    pub(crate) fn cancel(&self, id: String) {
        self.to_cancel.lock().insert(id);
        self.demand.notify_one();
    }

    /// Runs the exchanges. The router aborts this task when it is dropped.
    pub(crate) async fn exchange(self: Arc<Self>, pool: Arc<Pool>, placement: Arc<Placement>) {
        let router = self.hasher.hash_one("router");
        let mut has_published = false;
        // The random ids would make a simulation unrepeatable.
        while !is_simulated() {
            let _ = tokio::time::timeout(PAUSE_MAX, self.demand.notified()).await;
            let readers = std::mem::take(&mut *self.readers.lock());
            let cancel = self.cancel_own(std::mem::take(&mut *self.to_cancel.lock()));
            let with_others = !readers.is_empty();
            let mut all = self.list_own();
            let requests: Vec<_> =
                all.iter().filter(|request| request.age_ms >= PUBLISHED_AGE_MS_MIN).cloned().collect();
            if !has_published && !with_others && requests.is_empty() && cancel.is_empty() {
                continue;
            }
            has_published = !requests.is_empty();
            let running = Some(RouterRequests { router, requests, cancel, with_others });
            for response in
                send_to_voters(&pool, &placement, RecordTrafficRequest { running, ..Default::default() })
                    .await
            {
                self.cancel_own(response.cancelled.into_iter().collect());
                all.extend(response.others);
            }
            all.sort_by_key(|request| std::cmp::Reverse(request.age_ms));
            // Each voter has a copy.
            let mut ids = BTreeSet::new();
            let all: Arc<[_]> = all.into_iter().filter(|request| ids.insert(request.id.clone())).collect();
            readers.into_iter().for_each(|reader| drop(reader.send(all.clone())));
            tokio::time::sleep(PAUSE_MIN).await;
        }
    }

    fn id(&self, progress: &RequestProgress) -> String {
        format!("{:016x}", self.hasher.hash_one(progress.id))
    }

    /// Returns the remaining ids.
    fn cancel_own(&self, mut ids: BTreeSet<String>) -> Vec<String> {
        if !ids.is_empty() {
            for account in self.own.accounts() {
                if account.progress().is_some_and(|progress| ids.remove(&self.id(&progress))) {
                    account.cancel();
                }
            }
        }
        ids.into_iter().collect()
    }

    fn list_own(&self) -> Vec<RunningRequest> {
        let accounts = self.own.accounts().into_iter();
        let running: Vec<_> =
            accounts.filter_map(|account| Some((account.progress()?, account.cost()))).collect();
        // Select the oldest requests of each owner, so that one owner cannot hide the others.
        let mut counts = BTreeMap::new();
        let mut ranked = Vec::new();
        for (progress, cost) in &running {
            let tenant = progress.label.tenant();
            let owner = if tenant.is_empty() { progress.label.caller_name() } else { tenant };
            let rank = *counts.entry(owner).and_modify(|count| *count += 1).or_insert(0);
            ranked.push((rank, progress, *cost));
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        let listed = ranked.into_iter().take(LISTED_MAX).map(|(_, progress, cost)| RunningRequest {
            id: self.id(progress),
            caller: progress.label.caller_name().to_owned(),
            tenant: progress.label.tenant().to_owned(),
            operation: progress.label.operation.to_owned(),
            collection: progress.label.collection.clone(),
            stage: progress.stage.to_owned(),
            age_ms: progress.started.elapsed().as_millis() as u64,
            cost: Some(cost.into()),
        });
        listed.collect()
    }
}
