//! Hibernation: idle groups need no heartbeats and no election timeouts.
//!
//! openraft's timer sends heartbeats and starts elections. Hibernation stops it on all members. The group then causes no work.
//!
//! **A group without other members** needs no timer. No other node can become its leader, so its lease never ends
//! (`linearizable_reads`). The timer stops once this node leads the group. Proposals and reads do not need it.
//!
//! **A group with other members** hibernates after a time without requests, in three steps:
//! 1. The leader announces that the group is idle, with its term and last log index ([`Group::announce_idle`]). One message per
//!    node and heartbeat interval contains the announcements of all its groups.
//! 2. A member accepts if it has applied the same log, and no request has used it ([`Group::accept_hibernation`]). If all members
//!    accept, the leader stops its timer ([`Group::finish_announcement`]).
//! 3. The next announcement contains this, and the other members stop their timers.
//!
//! The leader repeats its announcements during the hibernation. It starts its timer again if a member does not accept one, or if
//! a request needs a lease ([`Group::resume`]). Its heartbeats and appends then wake the other members. A member without an
//! announcement for [`ANNOUNCEMENT_INTERVALS_MAX`] heartbeat intervals starts its timer, and then an election.
//!
//! **Safety does not depend on hibernation.** It only changes when heartbeats are sent and when elections start. Votes and leases
//! follow the same rules as in a group that is awake. In particular, an announcement never extends a lease: the lease expires, and
//! the first write or linearizable read waits until a quorum has answered a new heartbeat.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_proto::ids::{LogIndex, NodeId};
use flotilla_proto::peer;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{ReadPolicy, ServerState};

use super::Group;

/// Number of heartbeat intervals without an accepted announcement after which a member starts its timer. With the next tick, it
/// starts an election, at about the same time as a member that is awake.
const ANNOUNCEMENT_INTERVALS_MAX: u32 = 4;

/// State of a group's timer on this node.
#[derive(Debug)]
pub(crate) struct TimerState {
    /// Whether the timer is stopped, because the group hibernates.
    is_stopped: bool,
    /// The timer does not stop before this time.
    runs_until: Instant,
    /// Time of the last accepted announcement to hibernate.
    accepted_at: Option<Instant>,
    /// Last log index at the previous announcement of this node.
    announced_index: LogIndex,
}

impl Default for TimerState {
    fn default() -> TimerState {
        TimerState { is_stopped: false, runs_until: clock::now(), accepted_at: None, announced_index: 0 }
    }
}

impl TimerState {
    /// Whether leader and members have agreed to hibernate within `age_max`.
    fn has_agreement(&self, age_max: Duration) -> bool {
        self.accepted_at.is_some_and(|accepted_at| accepted_at.elapsed() < age_max)
    }
}

impl Group {
    /// Whether the group hibernates on this node.
    pub fn is_hibernating(&self) -> bool {
        self.timer.lock().is_stopped
    }

    /// Whether this node leads the group: with a valid lease, or while the group hibernates.
    pub fn is_active_leader(&self) -> bool {
        let age_max = self.heartbeat * ANNOUNCEMENT_INTERVALS_MAX;
        self.is_confirmed_leader() || self.is_leader() && self.timer.lock().has_agreement(age_max)
    }

    /// Returns the time since leader and members last agreed to hibernate; `None` if they never did. It limits the lag of this
    /// replica in metrics. Not for reads: the leader may have been replaced before its announcement arrived.
    pub fn time_since_agreement(&self) -> Option<Duration> {
        let (is_stopped, accepted_at) = {
            let timer = self.timer.lock();
            (timer.is_stopped, timer.accepted_at)
        };
        if is_stopped && self.is_only_member() {
            return Some(Duration::ZERO);
        }
        accepted_at.map(Instant::elapsed)
    }

    /// Starts the timer if it is stopped, and keeps it running for a time ([`hibernate_after_ms`]).
    ///
    /// [`hibernate_after_ms`]: super::Options::hibernate_after_ms
    pub fn wake(&self) {
        self.keep_awake(&mut self.timer.lock());
    }

    /// Starts the timer if it is stopped. Call it after a message from the leader, which restarts the election timeout.
    pub(crate) fn end_hibernation(&self) {
        self.start_timer(&mut self.timer.lock());
    }

    fn keep_awake(&self, timer: &mut TimerState) {
        timer.runs_until = clock::now() + self.hibernate_after;
        self.start_timer(timer);
    }

    fn start_timer(&self, timer: &mut TimerState) {
        if std::mem::take(&mut timer.is_stopped) {
            self.raft.runtime_config().tick(true);
        }
    }

    fn stop_timer(&self, timer: &mut TimerState) {
        timer.accepted_at = Some(clock::now());
        if !std::mem::replace(&mut timer.is_stopped, true) {
            self.raft.runtime_config().tick(false);
        }
    }

    /// Stops the timer if the group has no other members, and starts it if the announcements have ended. Call it regularly.
    pub fn update_timer(&self) {
        let mut timer = self.timer.lock();
        let is_due = match timer.is_stopped {
            true => !timer.has_agreement(self.heartbeat * ANNOUNCEMENT_INTERVALS_MAX),
            false => clock::now() >= timer.runs_until,
        };
        if is_due && self.is_only_member() && self.has_lease() {
            self.stop_timer(&mut timer);
        } else if is_due {
            self.start_timer(&mut timer);
        }
    }

    fn is_only_member(&self) -> bool {
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        let membership = current.membership_config.membership();
        membership.get_joint_config().len() == 1
            && membership.nodes().count() == 1
            && membership.voter_ids().any(|node| node == self.node.0)
    }

    /// Returns the announcement that the group is idle, and its receivers. Returns `None` if the group is not idle, has no other
    /// members, or has another leader. `take_was_used` returns whether a request has used this replica since its last call.
    pub fn announce_idle(
        &self,
        take_was_used: impl FnOnce() -> bool,
    ) -> Option<(peer::IdleGroup, Vec<NodeId>)> {
        let (term, log_index, others) = self.settled_leader_state()?;
        let mut timer = self.timer.lock();
        if take_was_used() || timer.announced_index != log_index {
            timer.announced_index = log_index;
            self.keep_awake(&mut timer);
        }
        let is_idle = timer.is_stopped
            || clock::now() >= timer.runs_until
                && self.has_lease()
                && others.iter().all(|node| self.is_responsive(*node));
        let is_hibernating = timer.is_stopped;
        is_idle.then_some((peer::IdleGroup { partition: self.id.0, term, log_index, is_hibernating }, others))
    }

    /// Returns the term, the last log index and the other members. Returns `None` if this node is not the leader, a transfer or a
    /// membership change is in progress, entries are not applied yet, or there are no other members.
    fn settled_leader_state(&self) -> Option<(u64, LogIndex, Vec<NodeId>)> {
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        if current.state != ServerState::Leader {
            return None;
        }
        let (term, log_index) = (current.current_term, current.last_log_index?);
        let membership = current.membership_config.membership();
        let is_settled = membership.get_joint_config().len() == 1
            && current.membership_config.log_id() == current.committed_membership_config.log_id()
            && current.last_applied.is_some_and(|last| last.index == log_index)
            && self.transfer_term.load(Ordering::SeqCst) < term;
        let others = membership.nodes().map(|(node, _)| NodeId(*node)).filter(|node| *node != self.node);
        let others: Vec<NodeId> = others.collect();
        (is_settled && !others.is_empty()).then_some((term, log_index, others))
    }

    /// Ends an announcement of this leader. `is_accepted` is whether all other members have accepted it.
    pub fn finish_announcement(&self, announced: &peer::IdleGroup, is_accepted: bool) {
        // A write, a transfer or a membership change can have begun since the announcement.
        let is_accepted = is_accepted
            && self.settled_leader_state().is_some_and(|(term, log_index, _)| {
                (term, log_index) == (announced.term, announced.log_index)
            });
        let mut timer = self.timer.lock();
        if is_accepted && (timer.is_stopped || clock::now() >= timer.runs_until) {
            self.may_lack_lease.store(true, Ordering::SeqCst);
            self.stop_timer(&mut timer);
        } else if timer.is_stopped {
            self.keep_awake(&mut timer);
        }
    }

    /// Returns whether this member accepts the announcement of the leader `from`. `was_used` is whether a request has used this
    /// replica since the previous announcement.
    pub fn accept_hibernation(&self, from: NodeId, announced: &peer::IdleGroup, was_used: bool) -> bool {
        let has_same_log = {
            let metrics = self.raft.metrics();
            let current = metrics.borrow_watched();
            from != self.node
                && current.running_state.is_ok()
                && current.current_leader == Some(from.0)
                && current.current_term == announced.term
                && current.last_log_index == Some(announced.log_index)
                && current.last_applied.is_some_and(|last| last.index == announced.log_index)
        };
        let mut timer = self.timer.lock();
        if was_used {
            // If the timer is stopped, it does not start yet: the election timeout has passed, but the leader is alive. After this
            // answer, the leader sends heartbeats again.
            timer.runs_until = clock::now() + self.hibernate_after;
        }
        let is_accepted = has_same_log && clock::now() >= timer.runs_until;
        if is_accepted && (announced.is_hibernating || timer.is_stopped) {
            self.stop_timer(&mut timer);
        }
        is_accepted
    }

    /// Whether the group hibernates and its leader has responded recently. Members then reject votes, as they do before a lease
    /// expires. If this node is the leader, it wakes, so that its heartbeats reach the candidate.
    pub(crate) fn has_hibernating_leader(&self) -> bool {
        let mut timer = self.timer.lock();
        let has_leader = timer.is_stopped && timer.has_agreement(self.lease);
        if has_leader && self.is_leader() {
            self.keep_awake(&mut timer);
        }
        has_leader
    }

    /// Wakes the group if this leader may have lost its lease by hibernating, and waits until a quorum has answered a heartbeat.
    pub(crate) fn resume(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if !self.may_lack_lease.load(Ordering::SeqCst) || !self.is_leader() {
                return;
            }
            self.wake();
            // Without a quorum, the request of the caller fails and returns the reason.
            let confirmation = self.raft.get_read_log_id(ReadPolicy::ReadIndex);
            let _ = tokio::time::timeout(self.heartbeat, confirmation).await;
            let timer = self.timer.lock();
            if !timer.is_stopped {
                self.may_lack_lease.store(false, Ordering::SeqCst);
            }
        })
    }
}
