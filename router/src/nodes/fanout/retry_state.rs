//! The retry logic of one call: which replica to call next, when to call another one in parallel, and when to
//! fail.

use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::{api_error, v1};
use tokio::time::Instant;
use tonic::Status;

use super::replica_queue::ReplicaQueue;
use super::retry_decision::{RetryDecision, is_unresponsive, status_for_caller};
use super::{
    ATTEMPT_TIMEOUT_DIVISOR, CallError, Fanout, PartitionCall, ROUND_PAUSE, ReplicaSelector, timeout_error,
};
use crate::nodes::backoff::Backoff;

/// A leader with damaged data resigns. For this long, other replicas may still name it as the leader.
const ELECTION_MAX: Duration = Duration::from_secs(4);
/// A working node answers at least a poll within this time.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(2);

/// The action to take when no attempt has ended by a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RetryTimer {
    /// Call another replica in parallel, if the hedge budget allows it.
    Hedge,
    /// Count the called nodes as unresponsive and call another one in parallel.
    Unresponsive,
    /// Start the next round.
    NextRound,
    /// Continue the round.
    NextReplica,
}

/// How to call a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptKind {
    /// Send the request.
    Direct,
    /// Send the write only if the replica leads.
    NewLeader,
    /// The same, within the budget, because the replica has already failed.
    SameLeader,
}

/// The retry state of one call; see the module.
pub(super) struct RetryState<'a> {
    fanout: &'a Fanout,
    call: PartitionCall<'a>,
    queue: ReplicaQueue,
    backoff: Backoff,
    /// Whether another replica should be called now.
    should_call: bool,
    timer: Option<(Instant, RetryTimer)>,
    began: Instant,
    has_begun: bool,
    /// Whether a hedge is useless for this call, or was already sent or denied.
    is_hedged: bool,
    hedge: Option<NodeId>,
    /// Nodes that were already counted as unresponsive.
    unresponsive: Vec<NodeId>,
    /// Nodes that have returned an error.
    failed: Vec<NodeId>,
    last_error: Option<Status>,
    damage: Option<Status>,
    /// Another replica may have the data in its cache, but a second round would not help.
    store_failure: Option<Status>,
}

impl<'a> RetryState<'a> {
    /// Creates the state of a call that has made no attempt yet.
    pub(super) fn new(fanout: &'a Fanout, order: Vec<NodeId>, call: &PartitionCall<'a>) -> RetryState<'a> {
        RetryState {
            fanout,
            call: *call,
            queue: ReplicaQueue::new(order),
            backoff: Backoff::new(ROUND_PAUSE.0, ROUND_PAUSE.1),
            should_call: true,
            timer: None,
            began: Instant::now(),
            has_begun: false,
            is_hedged: !matches!(call.replicas, ReplicaSelector::AllowedBy(..)) || call.needs_leader(),
            hedge: None,
            unresponsive: Vec::new(),
            failed: Vec::new(),
            last_error: None,
            damage: None,
            store_failure: None,
        }
    }

    /// Returns the replica to call now, if there is one.
    ///
    /// # Errors
    /// If no attempt is running and the remaining time is too short for another round, or if the partition
    /// has lost its quorum.
    pub(super) fn next(&mut self) -> Result<Option<(NodeId, AttemptKind)>, Status> {
        if !std::mem::take(&mut self.should_call) {
            return Ok(None);
        }
        let now = Instant::now();
        let health = &self.fanout.health;
        match self.queue.next(|node| health.is_available(node, now)) {
            Some(node) => return Ok(Some((node, self.start_attempt(node, now)))),
            None if self.queue.is_exhausted() && !self.queue.is_idle() => self.timer = None,
            None => {
                if let Some(error) = self.store_failure.take().or_else(|| self.quorum_error()) {
                    return Err(error);
                }
                let pause = self.backoff.next_pause(&self.fanout.random);
                if self.queue.is_idle() && self.call.deadline.remaining() <= pause {
                    return Err(self.final_error());
                }
                self.timer = Some((now + pause, RetryTimer::NextRound));
            }
        }
        Ok(None)
    }

    fn start_attempt(&mut self, node: NodeId, now: Instant) -> AttemptKind {
        self.fanout.health.record_call(node, now);
        let kind = match std::mem::replace(&mut self.has_begun, true) {
            false => AttemptKind::Direct,
            true if !self.call.carries_records() => {
                self.fanout.metrics.retries.inc();
                AttemptKind::Direct
            }
            true if self.failed.contains(&node) => AttemptKind::SameLeader,
            true => AttemptKind::NewLeader,
        };
        if self.is_hedged
            && self.hedge.is_none()
            && self.timer.is_some_and(|(_, kind)| kind == RetryTimer::Hedge)
        {
            self.hedge = Some(node);
        }
        let attempt_timeout = self.attempt_timeout();
        self.timer = match self.fanout.hedges.delay(self.call.operation) {
            _ if self.queue.is_exhausted() => None,
            hedge_delay if hedge_delay < attempt_timeout && self.can_hedge(now) => {
                Some((now + hedge_delay, RetryTimer::Hedge))
            }
            _ => Some((now + attempt_timeout, RetryTimer::Unresponsive)),
        };
        kind
    }

    /// Returns the time from which an answer shows that a node is working.
    fn answers_since(&self) -> Instant {
        Instant::now().checked_sub(ANSWER_AGE_MAX).unwrap_or(self.began).max(self.began)
    }

    /// Whether an attempt is running on a node that answers other calls.
    fn is_working(&self, node: NodeId) -> bool {
        #[cfg(feature = "planted")]
        if crate::PLANTED_RETRY_STORM.get().is_some() {
            return false;
        }
        let since = self.answers_since();
        let has_answered = if self.call.replicas.is_linearizable() {
            self.fanout.monitor.has_answered_since(node, since)
        } else {
            self.fanout.health.has_served_since(node, since)
        };
        has_answered && self.queue.running.contains(&node)
    }

    /// Returns how long to wait for a replica before the next one is called as well.
    fn attempt_timeout(&self) -> Duration {
        match self.call.replicas {
            ReplicaSelector::OnlyView(..) => self.call.deadline.remaining() / ATTEMPT_TIMEOUT_DIVISOR,
            _ => self.fanout.attempt_timeout(self.call.deadline),
        }
    }

    fn can_hedge(&self, now: Instant) -> bool {
        !self.is_hedged && self.queue.has_healthy_replica(|node| self.fanout.health.is_available(node, now))
    }

    pub(super) fn named_leader(&self) -> Option<NodeId> {
        self.queue.named_leader
    }

    /// When to stop waiting for an attempt to end.
    pub(super) fn timer_at(&self) -> Option<Instant> {
        self.timer.map(|(at, _)| at)
    }

    /// Handles the expiry of the timer.
    pub(super) fn on_timer(&mut self) {
        let now = Instant::now();
        self.should_call = true;
        match self.timer.map(|(_, kind)| kind) {
            Some(RetryTimer::Hedge) => {
                let is_granted = self.can_hedge(now) && self.fanout.hedges.take();
                self.is_hedged = true;
                if is_granted {
                    self.fanout.metrics.hedges.with_label_values(&[self.call.operation]).inc();
                } else {
                    self.should_call = false;
                    self.timer = Some((now + self.attempt_timeout(), RetryTimer::Unresponsive));
                }
            }
            Some(RetryTimer::Unresponsive) => {
                self.mark_unresponsive(now);
                let is_hedge =
                    !self.call.needs_leader() && self.queue.running.iter().any(|node| self.is_working(*node));
                // A node with a hung disk still answers polls, so a second replica is free if it serves
                // nothing.
                let is_serving = self
                    .queue
                    .running
                    .iter()
                    .any(|node| self.fanout.health.has_served_since(*node, self.answers_since()));
                // A long read would otherwise run on all replicas.
                let is_alive =
                    |node: &NodeId| self.fanout.monitor.has_answered_since(*node, self.answers_since());
                let is_denied = match &self.queue.running[..] {
                    [] | [_] => is_hedge && is_serving && !self.fanout.hedges.take(),
                    running => is_hedge || !self.call.needs_leader() && running.iter().all(is_alive),
                };
                if is_denied {
                    self.should_call = false;
                    self.timer =
                        Some((now + self.attempt_timeout().max(ROUND_PAUSE.1), RetryTimer::Unresponsive));
                }
            }
            Some(RetryTimer::NextRound) => self.queue.restart(),
            Some(RetryTimer::NextReplica) | None => {}
        }
    }

    /// Counts the nodes that have not answered yet as unresponsive.
    fn mark_unresponsive(&mut self, now: Instant) {
        for node in &self.queue.running {
            if !self.unresponsive.contains(node) {
                self.unresponsive.push(*node);
                // The calls of one tenant or key can be slow on a node that answers all others at once.
                if !self.is_working(*node)
                    && (RequestAccount::forwarded_owner().is_none() || self.fanout.monitor.is_silent(*node))
                {
                    self.fanout.health.record_failure(*node, now);
                }
            }
        }
    }

    /// Handles a response from `node`.
    pub(super) fn on_response(&mut self, node: NodeId, time: Duration) {
        let now = Instant::now();
        self.queue.mark_ended(node);
        self.fanout.health.record_response(node, Some(time), now);
        self.fanout.monitor.record_replica_answer(node);
        self.fanout.hedges.record_latency(self.call.operation, time);
        if self.hedge == Some(node) {
            self.fanout.metrics.hedges_won.with_label_values(&[self.call.operation]).inc();
            // Hedges can hide a node that never answers: count it as unresponsive. One response resets this.
            self.mark_unresponsive(now);
        }
    }

    /// Handles an error from `node`.
    ///
    /// # Errors
    /// If no other replica can give a better answer.
    pub(super) fn on_error(&mut self, node: NodeId, status: Status) -> Result<(), CallError> {
        let now = Instant::now();
        self.queue.mark_ended(node);
        if is_unresponsive(&status) {
            self.fanout.health.record_failure(node, now);
        } else {
            self.fanout.health.record_response(node, None, now);
        }
        match RetryDecision::from_status(&status) {
            // A retry has only the rest of the time, so its timeout would hide the cause.
            RetryDecision::Fail
                if status.code() == tonic::Code::DeadlineExceeded && self.last_error.is_some() =>
            {
                return Err(CallError::Failed(self.final_error()));
            }
            RetryDecision::Fail
                if api_error::is_object_store_failure(&status) && !self.call.needs_leader() =>
            {
                self.store_failure = Some(status_for_caller(status.clone()));
            }
            RetryDecision::Fail => return Err(CallError::Failed(status_for_caller(status))),
            // Restarting the request with the same placement would select this node again, without an end.
            RetryDecision::Stale(Some(known)) if !self.is_newer(&known) => {}
            RetryDecision::Stale(newer) => {
                self.fanout.metrics.retries.inc();
                newer.map_or(Ok(()), |newer| self.fanout.placement.install_collection(*newer))?;
                return Err(CallError::StalePlacement);
            }
            RetryDecision::NotLeader(leader) => {
                self.fanout.monitor.record_replica_answer(node);
                self.queue.named_leader = leader;
                if self.queue.is_leader_damaged() && now - self.began > ELECTION_MAX {
                    return Err(CallError::Failed(status_for_caller(self.damage.take().unwrap_or(status))));
                }
            }
            RetryDecision::Damaged if self.queue.mark_damaged(node) => {
                return Err(CallError::Failed(status_for_caller(status)));
            }
            RetryDecision::Damaged => self.damage = Some(status.clone()),
            RetryDecision::TryOtherReplica => {}
        }
        if !self.call.needs_leader() {
            self.fanout.load.record_refusal(node, self.call.partition, now);
        }
        self.last_error = Some(status);
        if !self.failed.contains(&node) {
            self.failed.push(node);
        }
        // The followers would only name the slow leader again.
        self.should_call = !self.call.replicas.is_linearizable()
            || !self.queue.named_leader.is_some_and(|leader| self.is_working(leader));
        if !self.should_call {
            self.timer =
                Some((now + (self.attempt_timeout() / 2).max(ROUND_PAUSE.1), RetryTimer::NextReplica));
        }
        Ok(())
    }

    /// Whether a node has a newer placement of the collection than the caller.
    fn is_newer(&self, placement: &v1::CollectionPlacement) -> bool {
        placement.collection.as_ref().is_none_or(|collection| collection.epoch > self.call.placement.epoch.0)
    }

    /// Returns the error for a lost quorum once no running attempt can be expected to end: a leader without a
    /// quorum accepts writes, but cannot commit them.
    fn quorum_error(&self) -> Option<Status> {
        // The first round has not started yet.
        self.last_error.as_ref()?;
        // A node that has failed before is not expected to succeed now.
        let mut first_attempts = self.queue.running.iter().filter(|node| !self.failed.contains(node));
        if !first_attempts.clone().all(|node| self.unresponsive.contains(node)) {
            return None;
        }
        let PartitionCall { placement, partition, replicas, .. } = self.call;
        let partition = placement.partition(partition)?;
        // One replica is sufficient for such a read, so it fails only after all have refused it.
        let may_succeed = replicas.allows_any() && first_attempts.next().is_some();
        self.fanout.monitor.partition_error(&placement.spec.name, partition, may_succeed)
    }

    fn final_error(&mut self) -> Status {
        match self.damage.take() {
            Some(damage) => status_for_caller(damage),
            None => timeout_error(self.last_error.as_ref()),
        }
    }
}
