//! Hibernation: idle groups need no heartbeats and no election timeouts.
//!
//! openraft's timer sends heartbeats and starts elections. Hibernation stops it on all members. The group
//! then causes no work.
//!
//! **A group without other members** needs no timer. No other node can become its leader, so its lease never
//! ends (`linearizable_reads`). The timer stops once this node leads the group. Proposals and reads do not
//! need it.
//!
//! **A group with other members** hibernates after a time without requests, in three steps:
//! 1. The leader announces that the group is idle, with its term and last log index
//!    ([`Group::announce_idle`]). One message per node and heartbeat interval contains the announcements of
//!    all its groups.
//! 2. A member accepts if it has applied the same log, and no request has used it
//!    ([`Group::accept_hibernation`]). If a majority accepts, and all other members are silent, the leader
//!    stops its timer ([`Group::finish_announcement`]).
//! 3. The next announcement contains this, and the other members stop their timers.
//!
//! The leader repeats its announcements during the hibernation. It starts its timer again if a member refuses
//! one, if the majority is silent, or if a request needs a lease ([`Group::resume`]). Its heartbeats and
//! appends then wake the other members. A member without an announcement for [`ANNOUNCEMENT_INTERVALS_MAX`]
//! heartbeat intervals starts its timer, and then an election. If many groups need one, the node defers some
//! of them ([`Group::defer_election`]).
//!
//! **Safety does not depend on hibernation.** It only changes when heartbeats are sent and when elections
//! start. Votes and leases follow the same rules as in a group that is awake. In particular, an announcement
//! never extends a lease: the lease expires, and the first write or linearizable read waits until a quorum
//! has answered a new heartbeat.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_proto::peer;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{ReadPolicy, ServerState};

use super::Group;
use super::rollback::FolderState;

/// Number of heartbeat intervals without an accepted announcement after which a member starts its timer. It
/// then starts an election, at about the same time as a member that is awake.
const ANNOUNCEMENT_INTERVALS_MAX: u32 = 4;
/// The same for the leader. It is higher, because the heartbeats of all groups would add to the load that
/// delays the answers.
const LEADER_ANNOUNCEMENT_INTERVALS_MAX: u32 = 32;
/// Number of heartbeat intervals without a new entry after which a further one is unlikely to follow soon.
const IDLE_INTERVALS_MIN: u32 = 5;

/// Whether a replica needs an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionNeed {
    /// The replica leads, has heard from a leader recently, or has no vote.
    Unneeded,
    /// A majority of the voters can be reached.
    Possible,
    /// Too many voters are silent.
    Hopeless,
}

/// State of a group's timer on this node.
#[derive(Debug)]
pub(crate) struct TimerState {
    /// Whether the timer is stopped, because the group hibernates.
    is_stopped: bool,
    /// Whether the timer is stopped, because the election waits for those of other groups.
    is_deferred: bool,
    /// Time of the last append or accepted announcement from a leader.
    leader_heard_at: Option<Instant>,
    opened_at: Instant,
    /// The timer does not stop before this time.
    runs_until: Instant,
    /// Time of the last accepted announcement to hibernate.
    accepted_at: Option<Instant>,
    /// Last log index at the previous announcement of this node.
    announced_index: LogIndex,
    /// Time at which `announced_index` has last changed.
    appended_at: Instant,
}

impl Default for TimerState {
    fn default() -> TimerState {
        let now = clock::now();
        TimerState {
            is_stopped: false,
            is_deferred: false,
            leader_heard_at: None,
            opened_at: now,
            runs_until: now,
            accepted_at: None,
            announced_index: 0,
            appended_at: now,
        }
    }
}

impl TimerState {
    /// Whether leader and members have agreed to hibernate within `age_max`.
    fn has_agreement(&self, age_max: Duration) -> bool {
        self.accepted_at.is_some_and(|accepted_at| accepted_at.elapsed() < age_max)
    }
}

/// The answers to an announcement.
#[derive(Default)]
struct AnswerCount {
    is_refused: bool,
    voters: usize,
    /// Includes the leader.
    accepting_voters: usize,
    /// Members that have not answered, although they are not silent.
    late: usize,
}

impl Group {
    /// Whether the group hibernates on this node.
    pub fn is_hibernating(&self) -> bool {
        self.timer.lock().is_stopped
    }

    /// Returns the last log index if this node leads the group, all entries are applied, and none is recent.
    pub fn idle_index(&self) -> Option<LogIndex> {
        let (_, log_index, _) = self.settled_leader_state()?;
        let timer = self.timer.lock();
        let is_old = timer.announced_index == log_index
            && timer.appended_at.elapsed() >= self.heartbeat * IDLE_INTERVALS_MIN;
        (timer.is_stopped || is_old).then_some(log_index)
    }

    /// Returns the last index of the log, also of an entry that is not durable yet. No later entry can have
    /// been committed with this replica. Returns `None` unless the group has exactly these voters.
    pub fn last_index_among(&self, voters: &[NodeId]) -> Option<LogIndex> {
        let members = self.members();
        let is_expected = !members.is_joint() && members.voters() == voters.iter().copied().collect();
        let state = self.log.state().ok().filter(|_| is_expected && self.has_reached_floor())?;
        // A Raft snapshot can be newer than the log.
        Some(state.last_index.or(state.purged.map(|(index, _)| index))?.max(self.applied()))
    }

    /// Whether this node leads the group: with a valid lease, while the group hibernates, or as its only
    /// member.
    pub fn is_active_leader(&self) -> bool {
        let age_max = self.heartbeat * ANNOUNCEMENT_INTERVALS_MAX;
        // After the removal of all other members, no answers renew the lease.
        self.is_confirmed_leader()
            || self.is_leader() && (self.is_only_member() || self.timer.lock().has_agreement(age_max))
    }

    /// Returns the time since leader and members last agreed to hibernate; `None` if they never did. It
    /// limits the lag of this replica in metrics. Not for reads: the leader may have been replaced before its
    /// announcement arrived.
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

    /// Ends the time after a use for which the group stays awake.
    pub fn hibernate_soon(&self) {
        self.timer.lock().runs_until = clock::now();
    }

    /// Returns the time since a leader has last reached this replica; `None` if none has since the replica
    /// was opened.
    pub fn time_since_leader(&self) -> Option<Duration> {
        self.timer.lock().leader_heard_at.map(Instant::elapsed)
    }

    /// Whether this replica does not lead, and no leader has reached it for about an election timeout.
    pub fn lacks_leader(&self) -> bool {
        let silence = {
            let timer = self.timer.lock();
            timer.leader_heard_at.unwrap_or(timer.opened_at).elapsed()
        };
        silence >= self.heartbeat * ANNOUNCEMENT_INTERVALS_MAX && !self.is_active_leader()
    }

    /// Returns the time since the replica was opened.
    pub fn time_since_opening(&self) -> Duration {
        self.timer.lock().opened_at.elapsed()
    }

    /// Starts the timer if it is stopped. Call it after an append, which restarts the election timeout.
    pub(crate) fn end_hibernation(&self, is_from_leader: bool) {
        let mut timer = self.timer.lock();
        if is_from_leader {
            timer.leader_heard_at = Some(clock::now());
            self.set_deferred(&mut timer, false);
        }
        self.start_timer(&mut timer);
    }

    /// Ends the pause of the periodic work of this node, also if the group continues to hibernate.
    pub fn count_wakeup(&self) {
        self.peers.count_wakeup();
    }

    fn keep_awake(&self, timer: &mut TimerState) {
        timer.runs_until = clock::now() + self.hibernate_after;
        self.start_timer(timer);
    }

    fn start_timer(&self, timer: &mut TimerState) {
        if std::mem::take(&mut timer.is_stopped) {
            assert!(timer.accepted_at.is_some(), "a timer stops only after an agreement to hibernate");
            self.count_wakeup();
            self.configure_timer(timer);
        }
    }

    fn stop_timer(&self, timer: &mut TimerState) {
        timer.accepted_at = Some(clock::now());
        if !std::mem::replace(&mut timer.is_stopped, true) {
            self.configure_timer(timer);
        }
    }

    fn set_deferred(&self, timer: &mut TimerState, is_deferred: bool) {
        if std::mem::replace(&mut timer.is_deferred, is_deferred) != is_deferred {
            self.configure_timer(timer);
        }
    }

    /// Passes the state of the timer to openraft, which has one switch for heartbeats and one for elections.
    pub(crate) fn configure_timer(&self, timer: &TimerState) {
        let is_running = !timer.is_stopped && !timer.is_deferred;
        let config = self.raft.runtime_config();
        config.tick(is_running);
        config.elect(is_running && self.may_campaign.load(Ordering::Relaxed));
    }

    /// Delays the election of this replica, or ends the delay. The replica still votes. A message from a
    /// leader also ends the delay.
    pub fn defer_election(&self, is_deferred: bool) {
        self.set_deferred(&mut self.timer.lock(), is_deferred);
    }

    /// Stops the timer if the group has no other members, and starts it if the announcements have ended. Call
    /// it regularly.
    pub fn update_timer(&self) -> ElectionNeed {
        self.follow_guard();
        let mut timer = self.timer.lock();
        let silence_max = self.heartbeat * ANNOUNCEMENT_INTERVALS_MAX;
        if timer.is_stopped && timer.has_agreement(silence_max) {
            return ElectionNeed::Unneeded;
        }
        let is_leader = self.is_leader();
        let is_due = timer.is_stopped || clock::now() >= timer.runs_until;
        if is_due && is_leader && self.is_only_member() && self.has_lease() {
            self.stop_timer(&mut timer);
        } else if !is_leader || !timer.has_agreement(self.heartbeat * LEADER_ANNOUNCEMENT_INTERVALS_MAX) {
            self.start_timer(&mut timer);
        }
        let has_leader =
            is_leader || timer.leader_heard_at.unwrap_or(timer.opened_at).elapsed() < silence_max;
        let need = if has_leader { ElectionNeed::Unneeded } else { self.election_need() };
        if need == ElectionNeed::Unneeded {
            self.set_deferred(&mut timer, false);
        }
        need
    }

    fn election_need(&self) -> ElectionNeed {
        let voters = self.members().voters();
        let silent = voters.iter().filter(|node| self.peers.contacts().is_silent(**node)).count();
        if !voters.contains(&self.node) || voters.len() == 1 {
            ElectionNeed::Unneeded
        } else if silent * 2 < voters.len() {
            ElectionNeed::Possible
        } else {
            ElectionNeed::Hopeless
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

    /// Returns the announcement that the group is idle, and its receivers. Returns `None` if the group is not
    /// idle, has no other members, or has another leader. `take_was_used` returns whether a request has used
    /// this replica since its last call.
    pub fn announce_idle(
        &self,
        take_was_used: impl FnOnce() -> bool,
    ) -> Option<(peer::IdleGroup, Vec<NodeId>)> {
        let (term, log_index, others) = self.settled_leader_state()?;
        let mut timer = self.timer.lock();
        let has_appended = std::mem::replace(&mut timer.announced_index, log_index) != log_index;
        if has_appended {
            timer.appended_at = clock::now();
        }
        if take_was_used() || has_appended {
            self.keep_awake(&mut timer);
        }
        let is_idle = timer.is_stopped || clock::now() >= timer.runs_until;
        let is_hibernating = timer.is_stopped;
        let group =
            peer::IdleGroup { partition: self.id.0, term, log_index, is_hibernating, closing_digest: None };
        is_idle.then_some((group, others))
    }

    /// Returns the term, the last log index and the other members. Returns `None` if this node is not the
    /// leader, a transfer or a membership change is in progress, entries are not applied yet, or there are no
    /// other members.
    fn settled_leader_state(&self) -> Option<(u64, LogIndex, Vec<NodeId>)> {
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        if current.state != ServerState::Leader {
            return None;
        }
        let term = current.current_term;
        let log_index = current.last_log_index?;
        let membership = current.membership_config.membership();
        let is_settled = membership.get_joint_config().len() == 1
            && current.membership_config.log_id() == current.committed_membership_config.log_id()
            && current.last_applied.is_some_and(|last| last.index == log_index)
            && self.transfer_term.load(Ordering::SeqCst) < term;
        let others = membership.nodes().map(|(node, _)| NodeId(*node)).filter(|node| *node != self.node);
        let others: Vec<NodeId> = others.collect();
        (is_settled && !others.is_empty()).then_some((term, log_index, others))
    }

    /// Ends an announcement of this leader. `answer_of` returns whether a member has accepted it, or `None`
    /// without an answer.
    pub fn finish_announcement(
        &self,
        announced: &peer::IdleGroup,
        answer_of: impl Fn(NodeId) -> Option<bool>,
    ) {
        let answers = self.count_answers(announced, answer_of);
        assert!(answers.accepting_voters <= answers.voters, "learners do not count for a majority");
        let mut timer = self.timer.lock();
        let may_stop = timer.is_stopped || answers.late == 0 && clock::now() >= timer.runs_until;
        // Late members may still accept, so they neither wake the group nor let it hibernate.
        if answers.is_refused || (answers.accepting_voters + answers.late) * 2 <= answers.voters {
            if timer.is_stopped {
                self.keep_awake(&mut timer);
            }
        } else if answers.accepting_voters * 2 > answers.voters && may_stop {
            self.may_lack_lease.store(true, Ordering::SeqCst);
            self.stop_timer(&mut timer);
        }
    }

    fn count_answers(
        &self,
        announced: &peer::IdleGroup,
        answer_of: impl Fn(NodeId) -> Option<bool>,
    ) -> AnswerCount {
        // A write, a transfer or a membership change can have begun since the announcement.
        let unchanged = self
            .settled_leader_state()
            .filter(|(term, log_index, _)| (*term, *log_index) == (announced.term, announced.log_index));
        let Some((.., others)) = unchanged else {
            return AnswerCount { is_refused: true, ..AnswerCount::default() };
        };
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        let voters = current.membership_config.membership().get_joint_config().iter().flatten();
        let accepting =
            voters.clone().filter(|node| **node == self.node.0 || answer_of(NodeId(**node)) == Some(true));
        let unanswered = others.iter().filter(|node| answer_of(**node).is_none());
        AnswerCount {
            is_refused: others.iter().any(|node| answer_of(*node) == Some(false)),
            voters: voters.count(),
            accepting_voters: accepting.count(),
            late: unanswered.filter(|node| !self.peers.contacts().is_silent(**node)).count(),
        }
    }

    /// Returns whether this member accepts the announcement of the leader `from`. `was_used` is whether a
    /// request has used this replica since the previous announcement.
    pub fn accept_hibernation(&self, from: NodeId, announced: &peer::IdleGroup, was_used: bool) -> bool {
        let has_same_log = {
            let metrics = self.raft.metrics();
            let current = metrics.borrow_watched();
            from != self.node
                && self.peers.guard().folder_state() == FolderState::Usable
                && current.running_state.is_ok()
                && self.leader_in(&current) == Some(from)
                && current.current_term == announced.term
                && current.last_log_index == Some(announced.log_index)
                && current.last_applied.is_some_and(|last| last.index == announced.log_index)
        };
        let mut timer = self.timer.lock();
        if was_used {
            // If the timer is stopped, it does not start yet: the election timeout has passed, but the leader
            // is alive. After this answer, the leader sends heartbeats again.
            timer.runs_until = clock::now() + self.hibernate_after;
        }
        let is_accepted = has_same_log && clock::now() >= timer.runs_until;
        if is_accepted && (announced.is_hibernating || timer.is_stopped) {
            timer.leader_heard_at = Some(clock::now());
            self.stop_timer(&mut timer);
            self.set_deferred(&mut timer, false);
        }
        is_accepted
    }

    /// Whether the group hibernates and its leader has responded recently. Members then reject votes, as they
    /// do before a lease expires. If this node is the leader, it wakes, so that its heartbeats reach the
    /// candidate.
    pub(crate) fn has_hibernating_leader(&self) -> bool {
        let mut timer = self.timer.lock();
        let has_leader = timer.is_stopped && timer.has_agreement(self.lease);
        if has_leader && self.is_leader() {
            self.keep_awake(&mut timer);
        }
        has_leader
    }

    /// Wakes the group if this leader may have lost its lease by hibernating, and waits until a quorum has
    /// answered a heartbeat.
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
