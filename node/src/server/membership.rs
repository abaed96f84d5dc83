//! Reconciles the membership of each Raft group that this node leads with the placement map, one step at a
//! time ([`membership_step`](super::membership_step)). When a group has its target members, this node ends
//! the move in the meta group, which updates the map.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_meta::catalogue::Change;
use flotilla_meta::catalogue::moves::ABSENT_VOTER_REASON;
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::Partition;
use flotilla_proto::api_error::ApiError;
use flotilla_raft::Group;
use futures::StreamExt as _;
use parking_lot::Mutex;

use super::membership_step::{LAG_MAX, MembershipStep};
use super::replacements::ReplacementReconciler;
use super::slot_movers::SlotMovers;
use crate::partition::Replica;
use crate::partition::scan_pause::ScanPause;
use crate::service::NodeHandles;
use crate::worker::slot_moves::MoveLimits;

const TICK: Duration = Duration::from_millis(200);
/// Groups that match the map are checked on every 5th tick, because the leadership may have to move.
/// Hibernating groups are not checked until the map changes.
const SETTLED_TICKS: u64 = 5;
/// Number of groups that are reconciled at the same time.
const CONCURRENT_GROUPS_MAX: usize = 16;
/// How long this node leads a group before it transfers the leadership to the preferred leader.
const LEADERSHIP_TIME_MIN: Duration = Duration::from_secs(10);
/// Minimum time between two progress reports of a move.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A former leader that cannot store its vote answers no call, and still appears as the leader. It must not
/// block the transfers of the other groups.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Progress of a move in thousandths when the new replica is up to date. The change of the voters follows.
const COPIED_PERMILLE: u64 = 900;

/// State of a group between two steps.
struct GroupHistory {
    leads_since: clock::Instant,
    reported: Option<clock::Instant>,
    initial_lag: u64,
}

impl GroupHistory {
    /// Returns the progress of a move in thousandths. `lag` is `None` until the new replica responds.
    fn copied_permille(&mut self, lag: Option<u64>) -> u16 {
        let Some(lag) = lag else { return 0 };
        self.initial_lag = self.initial_lag.max(lag).max(1);
        (COPIED_PERMILLE - lag.saturating_mul(COPIED_PERMILLE) / self.initial_lag) as u16
    }
}

/// Reconciles memberships: see the module.
pub(super) struct MembershipReconciler {
    node: NodeHandles,
    history: Mutex<HashMap<PartitionId, GroupHistory>>,
    slots: SlotMovers,
    replaces: ReplacementReconciler,
}

impl MembershipReconciler {
    /// Creates a reconciler for the replicas of this node.
    pub fn new(node: NodeHandles, limits: MoveLimits) -> MembershipReconciler {
        let slots = SlotMovers::new(node.clone(), limits);
        let replaces = ReplacementReconciler::new(node.meta.clone());
        MembershipReconciler { node, history: Mutex::default(), slots, replaces }
    }

    /// Runs until the task is aborted.
    pub async fn run(self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Groups that match this map, with these unfit nodes.
        let mut settled = HashSet::<PartitionId>::new();
        let mut settled_for = (self.node.meta.map(), Vec::new());
        let mut pause = ScanPause::default();
        for tick in 0..u64::MAX {
            ticks.tick().await;
            let map = self.node.meta.map();
            let unfit = self.node.peers.contacts().unfit();
            let state = (self.node.peers.wakeups(), map.epoch, unfit.clone());
            if pause.continues(&state) {
                continue;
            }
            let mut led = self.node.registry.serving();
            let is_asleep = led.iter().all(|replica| replica.group().is_hibernating());
            led.retain(|replica| replica.group().is_leader());
            let led_ids: HashSet<PartitionId> = led.iter().map(|replica| replica.id()).collect();
            self.history.lock().retain(|id, _| led_ids.contains(id));
            self.replaces.retain(|id| led_ids.contains(&id));
            let is_moving = self.slots.reconcile(&led).await;
            let (former, former_unfit) = std::mem::replace(&mut settled_for, (map.clone(), unfit.clone()));
            if former.nodes != map.nodes || former_unfit != unfit {
                settled.clear();
            }
            for changed in map.collections.changes_since(&former.collections).filter_map(|(_, new)| new) {
                changed.partitions.iter().for_each(|partition| _ = settled.remove(&partition.id));
            }
            settled.retain(|id| led_ids.contains(id));
            // A pause skips ticks.
            let checks_settled = is_asleep || tick.is_multiple_of(SETTLED_TICKS);
            // The others must be able to close meanwhile.
            led.retain(|r| !settled.contains(&r.id()) || self.needs_check(r, checks_settled));
            if is_asleep && led.is_empty() && !is_moving {
                pause.begin(state);
                self.node.registry.wait_while_all_closed().await;
            }
            let newly_settled = Mutex::new(Vec::new());
            futures::stream::iter(&led)
                .for_each_concurrent(CONCURRENT_GROUPS_MAX, |replica| async {
                    let has_no_replacement = self.replaces.reconcile(replica).await;
                    if self.reconcile(replica).await && has_no_replacement {
                        newly_settled.lock().push(replica.id());
                    }
                })
                .await;
            settled.extend(newly_settled.into_inner());
        }
    }

    /// Whether a group that matched the map at its last check needs another one.
    fn needs_check(&self, replica: &Replica, checks_settled: bool) -> bool {
        checks_settled && (!replica.group().is_hibernating() || self.lacks_disk_space(replica))
            || !replica.published_state().replaces.borrow().staged.is_empty()
    }

    /// Whether another node should lead the group, because this one cannot write.
    fn lacks_disk_space(&self, replica: &Replica) -> bool {
        // The other nodes may lack disk space too. The delay keeps the leadership from circulating between
        // them.
        replica.group().check_disk_space().is_err()
            || self.node.registry.resources().check_disk_space().is_err()
                && self.leader_since(replica.id()).elapsed() > LEADERSHIP_TIME_MIN
    }

    /// Performs the next step for a group. Returns true if the group matches the map.
    async fn reconcile(&self, replica: &Arc<Replica>) -> bool {
        let map = self.node.meta.map();
        let Some((_, partition)) = map.partition(replica.id()) else { return false };
        let group = replica.group();
        let members = group.members();
        if !members.is_committed {
            return false;
        }
        if self.lacks_disk_space(replica) && !members.is_only_voter(group.node()) {
            group.wake();
            // Another node may have disk space. When this one has space again, `return_leadership` returns
            // the leadership to it.
            tracing::debug!(
                partition = replica.id().0,
                "transferring the leadership: this node lacks disk space"
            );
            match tokio::time::timeout(TRANSFER_TIMEOUT, group.transfer_to_best_follower()).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(partition = replica.id().0, %error, "could not transfer the leadership");
                }
                Err(_) => tracing::debug!(partition = replica.id().0, "the group waits for its log"),
            }
            return false;
        }
        if partition.change.is_some() && group.is_hibernating() {
            // Wakes the group and waits for its members, because the next step depends on their responses.
            let _ = group.read_index().await;
        }
        let step = match MembershipStep::decide(partition, group, &members) {
            MembershipStep::Wait(_) if !members.is_joint() && self.adds_absent_voter(partition) => {
                MembershipStep::SetVoters(partition.target_replicas().into_iter().collect())
            }
            step => step,
        };
        let leads_since = self.leader_since(replica.id());
        let is_up_to_date = step == MembershipStep::UpToDate && partition.change.is_none();
        let preferred = partition.replicas.first().filter(|node| **node != group.node());
        if !is_up_to_date || preferred.is_some_and(|node| !self.node.peers.contacts().is_unfit(*node)) {
            // The next step and the return of the leadership require that the other members respond.
            group.wake();
        }
        let result = match (step, partition.change) {
            (MembershipStep::UpToDate, None) => self.return_leadership(group, partition, leads_since).await,
            (MembershipStep::UpToDate, Some(change)) => {
                let change = Change::EndMove { id: change.id, failure: None };
                self.node.meta.submit(change, SUBMIT_TIMEOUT).await.map(drop)
            }
            (MembershipStep::Wait(note), _) => self.report_progress(group, partition, note).await,
            (step, _) => step.perform(group, false).await,
        };
        match result {
            Ok(()) => {}
            // Retry, or leave it to the new leader.
            Err(error @ (ApiError::NotLeader { .. } | ApiError::Unavailable(_) | ApiError::Aborted(_))) => {
                tracing::debug!(partition = replica.id().0, %error, "a membership change must wait: retrying");
            }
            Err(error) => tracing::warn!(partition = replica.id().0, %error, "a membership change failed"),
        }
        is_up_to_date
    }

    /// Whether the new voter need not catch up first, because the present ones remain a quorum.
    fn adds_absent_voter(&self, partition: &Partition) -> bool {
        self.node.meta.read_catalogue(|catalogue| {
            let running = partition.change.and_then(|change| catalogue.moves.get(change.id));
            running.is_some_and(|running| running.planned.reason == ABSENT_VOTER_REASON)
        })
    }

    fn leader_since(&self, id: PartitionId) -> clock::Instant {
        let mut history = self.history.lock();
        let now = clock::now();
        history
            .entry(id)
            .or_insert(GroupHistory { leads_since: now, reported: None, initial_lag: 0 })
            .leads_since
    }

    /// Transfers the leadership to the preferred leader once that node is up to date.
    async fn return_leadership(
        &self,
        group: &Group,
        partition: &Partition,
        since: clock::Instant,
    ) -> Result<(), ApiError> {
        let Some(preferred) = partition.replicas.first().copied() else { return Ok(()) };
        let is_ready = !self.node.peers.contacts().is_unfit(preferred)
            && group.is_responsive(preferred)
            && group.lag_of(preferred).is_some_and(|lag| lag < LAG_MAX);
        if preferred != group.node() && is_ready && since.elapsed() > LEADERSHIP_TIME_MIN {
            tracing::info!(
                partition = group.id().0,
                node = preferred.0,
                "transferring the leadership to the preferred leader"
            );
            self.history.lock().remove(&group.id());
            return group.transfer_leadership(preferred).await;
        }
        Ok(())
    }

    /// Reports the progress of a copy, at most once per [`REPORT_INTERVAL`].
    async fn report_progress(
        &self,
        group: &Group,
        partition: &Partition,
        note: String,
    ) -> Result<(), ApiError> {
        let Some(change) = partition.change else { return Ok(()) };
        let permille = {
            let mut history = self.history.lock();
            let Some(group_history) = history.get_mut(&group.id()) else { return Ok(()) };
            if group_history.reported.is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
                return Ok(());
            }
            group_history.reported = Some(clock::now());
            // Without a new replica, there is nothing to copy.
            let lag = change.add.map_or(Some(0), |node| group.lag_of(node));
            group_history.copied_permille(lag)
        };
        let change = Change::ReportMove { id: change.id, permille, note };
        self.node.meta.submit(change, SUBMIT_TIMEOUT).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_a_copy_starts_at_zero() {
        let mut history = GroupHistory { leads_since: clock::now(), reported: None, initial_lag: 0 };
        let lags = [None, Some(200), Some(100), Some(0)];
        assert_eq!(lags.map(|lag| history.copied_permille(lag)), [0, 0, 450, 900]);
    }
}
