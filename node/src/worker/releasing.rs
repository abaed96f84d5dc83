//! The leader deletes the objects that no replica uses any more.
//!
//! 1. It selects the live objects that are not placed, and that it does not hold itself.
//! 2. It proposes the placements again. A replica that has applied this entry starts to use none of these
//!    objects: they are not placed, and it installs no Raft snapshot from before the entry.
//! 3. It asks each other member whether it holds them, after that entry. Segments, old views and running
//!    uploads all hold their objects. While a member does not answer, nothing is released.
//! 4. It proposes the release. Only then it lists the folder, and deletes the released objects.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_env::objects::ObjectId;
use flotilla_env::random;
use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_proto::peer;
use flotilla_storage::Fault;
use serde::{Deserialize, Serialize};

use super::{Worker, WorkerState};
use crate::machine::command::{Command, Operation};
use crate::machine::stored_objects::ObjectStep;
use crate::machine::{Reply, RequestId};
use crate::objects::{ObjectTier, SWEEP_INTERVALS, delete_objects};

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The body of the request `HeldObjects`. The response contains the objects that the replica holds.
#[derive(Debug, Serialize, Deserialize)]
pub struct HeldObjectsQuery {
    /// The replica answers after it has applied this log index.
    pub applied_min: LogIndex,
    /// The objects in question.
    pub objects: BTreeSet<ObjectId>,
}

/// The last complete deletion of the released objects.
#[derive(Debug)]
pub(super) struct Sweep {
    released_at: LogIndex,
    time: Instant,
    /// The released objects that branches still used.
    pub borrowed: BTreeSet<ObjectId>,
}

impl Sweep {
    fn is_current(&self, released_at: LogIndex, tier: &ObjectTier) -> bool {
        self.released_at == released_at
            && (self.borrowed.is_empty() || self.borrowed.is_subset(&tier.borrowed()))
    }
}

pub(super) fn unavailable(reason: impl ToString) -> Fault {
    Fault::Unavailable(reason.to_string())
}

impl Worker {
    /// Returns those of the objects that this node uses.
    pub fn held_objects(&self, mut objects: BTreeSet<ObjectId>) -> BTreeSet<ObjectId> {
        objects.retain(|id| self.state.permits.objects.as_ref().is_some_and(|tier| tier.cache.is_held(*id)));
        objects
    }

    /// Evicts the cached objects of former segments. Returns whether the store may still have such objects.
    pub fn has_former_objects(&self) -> bool {
        let WorkerState { group, offloading, .. } = &*self.state;
        let Some(tier) = self.state.tier() else { return false };
        tier.cache.evict_unused(group.id().0);
        offloading.signals.wake.notify_one();
        let stored = offloading.signals.state();
        // Only the leader answers for the store.
        self.state.has_garbage()
            || group.leader().is_none() && (stored.released_at > 0 || !stored.live.is_empty())
    }
}

impl WorkerState {
    /// Returns the log index of the step.
    pub(super) async fn propose_objects(&self, step: ObjectStep) -> Result<LogIndex, Fault> {
        // The id makes the command unique, which `flotilla_raft::History` requires.
        let command =
            Command::new(self.collection, Some(RequestId::new(random::u64(), 1)), Operation::Objects(step));
        let proposal =
            tokio::time::timeout(CALL_TIMEOUT, self.group.propose(command.encode().map_err(unavailable)?));
        match self.unless_stopped(proposal).await {
            Some(Ok(Ok(Reply::Written { log_index, .. }))) => Ok(log_index),
            _ => Err(Fault::Cancelled),
        }
    }

    /// Whether this replica leads, and the store may have objects that belong to none of its segments.
    pub(super) fn has_garbage(&self) -> bool {
        let Some(tier) = self.tier().filter(|tier| self.group.is_leader() && !tier.is_drained()) else {
            return false;
        };
        let stored = self.offloading.signals.state();
        let placed = if self.remote_conditions().is_some() { &stored.files[..] } else { &[] };
        let mut unused = stored.without(&self.store.stored_files(placed, tier.cache.block_bytes()));
        if !unused.is_empty() {
            // A parent or a branch on this node can hold these for any time.
            let borrowed = tier.borrowed();
            unused.retain(|id| !borrowed.contains(id) || !tier.cache.is_held(*id));
        }
        let is_current = |sweep: &Sweep| sweep.is_current(stored.released_at, tier);
        !self.offloading.sweep.lock().as_ref().map_or(stored.released_at == 0, is_current)
            || !unused.is_empty()
    }

    /// See the module. Does nothing on a follower.
    pub(super) async fn release_objects(&self, tier: &ObjectTier) -> Result<(), Fault> {
        let stored = self.offloading.signals.state();
        let mut unused = stored.without(&stored.files);
        unused.retain(|id| self.group.is_leader() && !tier.cache.is_held(*id));
        // The first question only avoids log entries without an effect.
        let unused = self.without_held(unused, 0).await?;
        if unused.is_empty() {
            return Ok(());
        }
        let placed_at = self.propose_objects(ObjectStep::Place(stored.files.clone())).await?;
        let objects = Vec::from_iter(self.without_held(unused, placed_at).await?);
        self.propose_objects(ObjectStep::Release { objects, placed_at }).await.map(drop)
    }

    /// Returns those of the objects that no other member holds.
    async fn without_held(
        &self,
        objects: BTreeSet<ObjectId>,
        applied_min: LogIndex,
    ) -> Result<BTreeSet<ObjectId>, Fault> {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::EarlyDeletion) {
            return Ok(objects);
        }
        let mut query = HeldObjectsQuery { applied_min, objects };
        for node in self.group.replica_nodes().into_iter().filter(|node| *node != self.group.node()) {
            if query.objects.is_empty() {
                break;
            }
            let held = self.unless_stopped(tokio::time::timeout(CALL_TIMEOUT, self.ask(node, &query))).await;
            // A member that is down is no reason for a warning in each pass.
            let held = held.and_then(Result::ok).flatten().ok_or(Fault::Cancelled)?;
            query.objects.retain(|id| !held.contains(id));
        }
        Ok(query.objects)
    }

    async fn ask(&self, node: NodeId, query: &HeldObjectsQuery) -> Option<BTreeSet<ObjectId>> {
        let peers = self.group.peers();
        let to = Some(peers.recipient(node, self.group.id()));
        let request = peer::Envelope { to, body: postcard::to_vec(query).ok()?.into() };
        let response = peers.peer(node).ok()?.held_objects(request).await;
        let response =
            response.inspect_err(|error| tracing::debug!(%node, %error, "cannot ask for held objects"));
        postcard::from_bytes(&response.ok()?.get_ref().body).ok()
    }

    /// On the leader: deletes the released objects after each release, and at long intervals.
    pub(super) async fn sweep(&self, tier: &ObjectTier) -> Result<(), Fault> {
        // In this order, the state contains the log index.
        let applied = self.group.applied();
        let stored = self.offloading.signals.state();
        let pause = tier.options.interval * SWEEP_INTERVALS;
        let is_recent =
            |sweep: &Sweep| sweep.is_current(stored.released_at, tier) && sweep.time.elapsed() < pause;
        let is_due = stored.released_at > 0 && !self.offloading.sweep.lock().as_ref().is_some_and(is_recent);
        let Some(client) = tier.client().filter(|_| is_due && self.group.is_leader() && tier.is_owner())
        else {
            return Ok(());
        };
        let applied = applied.max(stored.released_at);
        let borrowed = async {
            tier.return_objects(self.group.id(), &stored.live).await?;
            tier.current_borrowed().await
        };
        let mut borrowed =
            self.unless_stopped(borrowed).await.ok_or(Fault::Cancelled)?.map_err(unavailable)?;
        borrowed.retain(|id| id.partition == self.group.id().0 && stored.is_released(*id, applied));
        let is_garbage = |id| stored.is_released(id, applied) && !borrowed.contains(&id);
        let deletion = delete_objects(client, self.group.id().0, is_garbage);
        self.unless_stopped(deletion).await.ok_or(Fault::Cancelled)?.map_err(unavailable)?;
        *self.offloading.sweep.lock() =
            Some(Sweep { released_at: stored.released_at, time: clock::now(), borrowed });
        Ok(())
    }
}
