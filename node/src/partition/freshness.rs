//! Freshness of reads: which writes a replica must have applied before it answers, and the wait for them.
//!
//! * **Linearizable**: uses the leader's read fence. Other replicas use a [read index](super::read_index) if
//!   the caller allows it. Otherwise they reject the read and return the leader's ID.
//! * **Bounded**: requires all writes that were acknowledged longer ago than the bound. [`lag`](super::lag)
//!   provides this without a call to the leader. Also requires all writes acknowledged before the partition's
//!   slots last changed, so that moved records are present.
//! * **Any**: uses the local state, once the replica has caught up with the last change of its slots.
//!
//! A **commit token** adds a log index that must be applied, and so does the deletion of expired records.
//! Each wait ends before the caller's timeout; the error then suggests another replica.

use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::View;

use super::Replica;

/// Maximum time to wait for a lagging replica. After that long without news from its leader, it will hardly
/// catch up in time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The wait ends when 1/20 of the caller's timeout is left, so that the error still reaches the caller.
const TIMEOUT_RESERVE_DIVISOR: u32 = 20;

/// Freshness that a read requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadFreshness {
    /// The consistency level.
    pub consistency: Consistency,
    /// Log index that must be applied; 0 for none.
    pub log_index_min: LogIndex,
    /// The caller's timeout.
    pub timeout: Duration,
}

/// Consistency level of a read: the writes that its result must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// All writes acknowledged before the call. Only the leader answers.
    Linearizable,
    /// The same writes, on any replica.
    ReadIndex,
    /// All writes acknowledged longer than this before the call.
    Bounded(Duration),
    /// The local state, however old it is.
    Any,
}

impl Replica {
    /// Returns a view that is fresh enough.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`] for a linearizable read on a replica that does not lead;
    /// [`ApiError::Unavailable`] if this replica does not catch up in time. Another replica may be able to
    /// answer.
    pub async fn view(&self, fresh: ReadFreshness) -> Result<View, ApiError> {
        self.check_serving()?;
        let reached = match fresh.consistency {
            Consistency::Linearizable => self.group.read_fence().await.map(drop),
            Consistency::ReadIndex => match self.group.leader().filter(|leader| *leader != self.group.node())
            {
                Some(leader) => Box::pin(self.follower_fence(leader, fresh.timeout)).await,
                None => self.group.read_fence().await.map(drop),
            },
            Consistency::Bounded(lag) => self.wait_for_lag(lag, fresh).await,
            // Even stale reads must contain records that were moved here. Otherwise a session could lose its
            // own writes.
            Consistency::Any => self.wait_for_lag(Duration::MAX, fresh).await,
        };
        let reached = match reached {
            Ok(()) => self.wait_for_expiry(fresh).await,
            failed => failed,
        };
        // If the replica was quarantined in the meantime, return that reason instead of "the group has
        // stopped".
        reached.map_err(|error| self.check_serving().err().unwrap_or(error))?;
        Ok(self.views.insert(self.store.view()))
    }

    /// Returns the view at `log_index`, if it is still stored; otherwise a fresh enough one that is not
    /// older.
    pub async fn view_at(&self, log_index: LogIndex, fresh: ReadFreshness) -> Result<View, ApiError> {
        self.check_serving()?;
        match self.views.find(log_index) {
            Some(view) => Ok(view),
            None => {
                self.view(ReadFreshness { log_index_min: fresh.log_index_min.max(log_index), ..fresh }).await
            }
        }
    }

    /// Waits until the expired records are deleted. A read of any state does not depend on a working leader.
    async fn wait_for_expiry(&self, fresh: ReadFreshness) -> Result<(), ApiError> {
        let timeout = fresh.timeout - fresh.timeout / TIMEOUT_RESERVE_DIVISOR;
        if fresh.consistency != Consistency::Any {
            let limit = if self.group.is_leader() { timeout } else { CATCH_UP_TIMEOUT };
            return self.worker.wait_for_expiry(timeout.min(limit)).await;
        }
        if self.group.is_leader() {
            let _ = self.worker.wait_for_expiry((timeout / 2).min(CATCH_UP_TIMEOUT)).await;
        }
        Ok(())
    }

    /// Waits until the commit token's log index is applied.
    async fn wait_for_token(&self, fresh: ReadFreshness) -> Result<(), ApiError> {
        if self.group.applied() >= fresh.log_index_min {
            return Ok(());
        }
        let timeout = fresh.timeout - fresh.timeout / TIMEOUT_RESERVE_DIVISOR;
        match tokio::time::timeout(timeout, self.group.wait_applied(fresh.log_index_min)).await {
            Ok(reached) => reached,
            Err(_) => Err(ApiError::Unavailable(format!(
                "partition {} has applied log index {} on this node, but the read requires {}; try another replica",
                self.id,
                self.group.applied(),
                fresh.log_index_min
            ))),
        }
    }

    /// Waits until all writes acknowledged longer than `lag` ago are applied.
    async fn wait_for_lag(&self, lag: Duration, fresh: ReadFreshness) -> Result<(), ApiError> {
        self.wait_for_token(fresh).await?;
        let now = clock::now();
        // After a slot change, all writes from before the change are required, because they contain the moved
        // records.
        let time = now.before(lag).max(self.ownership.changed_at().unwrap_or(now.before(lag)));
        if self.has_writes_before(time) {
            return Ok(());
        }
        // The leader uses its read fence, in particular until it has answered its own first request, and in
        // groups of one.
        if self.group.leader() == Some(self.group.node()) && self.group.read_fence().await.is_ok() {
            return Ok(());
        }
        let timeout = (fresh.timeout - fresh.timeout / TIMEOUT_RESERVE_DIVISOR).min(CATCH_UP_TIMEOUT);
        let caught_up = tokio::time::timeout(timeout, self.wait_for_writes_before(time)).await;
        caught_up.unwrap_or_else(|_| {
            let (current_lag, _) = self.lag_stats();
            let current_lag = current_lag.map_or("unknown".to_owned(), |lag| format!("{} ms", lag.as_millis()));
            Err(ApiError::Unavailable(format!(
                "the lag of partition {} on this node is {current_lag}, but the read allows at most {} ms; try another replica",
                self.id,
                lag.as_millis()
            )))
        })
    }

    fn has_writes_before(&self, time: Instant) -> bool {
        self.lag.with_lag(self.group.applied(), |lag| lag.has_writes_before(time))
    }

    async fn wait_for_writes_before(&self, time: Instant) -> Result<(), ApiError> {
        let mut answers = self.lag.answers();
        self.lag.request_answers();
        self.group.count_wakeup();
        loop {
            answers.borrow_and_update();
            let (is_applied, required) = self.lag.with_lag(self.group.applied(), |lag| {
                (lag.has_writes_before(time), lag.required_log_index(time))
            });
            match required {
                _ if is_applied => return Ok(()),
                Some(index) => self.group.wait_applied(index).await?,
                None => drop(answers.changed().await),
            }
        }
    }

    /// Returns the maximum lag in time, if it is known, and the lag in log entries.
    pub fn lag_stats(&self) -> (Option<Duration>, u64) {
        let applied = self.group.applied();
        let (lag, entries) = self.lag.with_lag(applied, |lag| lag.stats(applied, clock::now()));
        // The lag is not measured while the group hibernates. Its members then regularly agree that they have
        // no lag.
        (lag.into_iter().chain(self.group.time_since_agreement()).min(), entries)
    }
}
