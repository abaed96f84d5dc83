//! Linearizable reads on followers and learners (Ongaro, "Consensus: Bridging Theory and Practice", 6.4).
//!
//! A read waits for a read index of its leader, and then until its replica has applied this index. A node has
//! at most one request in flight to each leader. The reads that arrive meanwhile wait for the next one,
//! because the running request may have passed the leader before a write that they must see. So one message
//! serves all waiting reads of all partitions, and its cost per read falls as the load rises.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_raft::peers::Peers;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::Replica;
use super::lag::update_lag;
use super::registry::Registry;

/// A replica that needs longer to reach a read index leaves its reads to the others.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);
/// It also leaves them most of the timeout.
const TIMEOUT_DIVISOR: u32 = 4;
/// A replica with segments in an object store fills its own cache only after this number of requests.
const COLD_REQUESTS_MAX: u64 = 100;

type WaitingReads = BTreeMap<PartitionId, Vec<oneshot::Sender<LogIndex>>>;

/// The reads of a node that wait for the next request to their leaders.
#[derive(Debug, Default)]
pub struct ReadIndexQueue {
    by_leader: Mutex<BTreeMap<NodeId, WaitingReads>>,
    added: Notify,
}

impl ReadIndexQueue {
    /// The channel closes if `leader` returns no read index.
    fn request(&self, leader: NodeId, partition: PartitionId) -> oneshot::Receiver<LogIndex> {
        let (sender, receiver) = oneshot::channel();
        let mut by_leader = self.by_leader.lock();
        let reads = by_leader.entry(leader).or_default();
        if reads.is_empty() {
            self.added.notify_one();
        }
        reads.entry(partition).or_default().push(sender);
        receiver
    }

    /// Sends the requests. Never returns.
    pub async fn run(self: Arc<Self>, registry: Arc<Registry>, peers: Arc<Peers>) {
        let mut requests = FuturesUnordered::new();
        let mut asked = BTreeSet::new();
        loop {
            tokio::select! {
                Some(leader) = requests.next(), if !requests.is_empty() => drop(asked.remove(&leader)),
                () = self.added.notified() => {}
            }
            // The reads that are ready now can join the message.
            tokio::task::yield_now().await;
            for (leader, reads) in self.by_leader.lock().extract_if(.., |leader, _| asked.insert(*leader)) {
                requests.push(self.answer(&registry, &peers, leader, reads));
            }
        }
    }

    /// The `reads` have left the queue before their request starts, so no later one can receive its answer.
    async fn answer(
        &self,
        registry: &Registry,
        peers: &Peers,
        leader: NodeId,
        mut reads: WaitingReads,
    ) -> NodeId {
        let replicas = reads.keys().filter_map(|id| registry.serving_replica(*id)).collect();
        for (partition, index) in update_lag(registry, peers, leader, replicas).await {
            #[cfg(feature = "planted")]
            if flotilla_env::planted::has(flotilla_env::planted::Bug::EarlyReadIndex) {
                let later = self.by_leader.lock().get_mut(&leader).and_then(|later| later.remove(&partition));
                reads.entry(partition).or_default().extend(later.unwrap_or_default());
            }
            for read in reads.remove(&partition).unwrap_or_default() {
                // The read may have given up.
                let _ = read.send(index);
            }
        }
        leader
    }
}

impl Replica {
    /// Waits until this replica has applied all writes that `leader` has acknowledged before the call.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`] if the replica lags or is cold, or if the leader does not answer in time.
    pub(super) async fn follower_fence(&self, leader: NodeId, timeout: Duration) -> Result<(), ApiError> {
        let is_lagging = self.lag.with_lag(self.group.applied(), |lag| lag.is_behind_for(CATCH_UP_MAX));
        let is_cold = self.requests() < COLD_REQUESTS_MAX && self.store.view().is_remote();
        let epoch = self.ownership().epoch;
        let caught_up = async {
            let index = self.shared.read_indexes.request(leader, self.id).await.ok()?;
            self.group.wait_applied(index).await.ok()?;
            // An undo or a promotion may have replaced the collection in a map that this node lacks.
            (!self.timeline().is_fenced(epoch)).then_some(())
        };
        let wait_max = CATCH_UP_MAX.min(timeout / TIMEOUT_DIVISOR);
        if !is_lagging && !is_cold && tokio::time::timeout(wait_max, caught_up).await == Ok(Some(())) {
            return Ok(());
        }
        Err(ApiError::NotLeader { partition: self.id.0, leader: self.group.leader().map(|node| node.0) })
    }
}
