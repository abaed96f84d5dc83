//! The rate limits of a tenant, enforced at this router. Model tokens are counted like requests, but a call
//! takes many at once.
//!
//! The leader of the meta group counts the requests of all routers. A router leases requests for a quarter of
//! a second in advance and spends them. When the leader grants none, the router rejects requests for the time
//! that the leader names. So the limit applies to all routers together, and most requests and refusals need
//! no call to the leader.
//!
//! The steps of an admitted request run even without a lease. The router reports this overdraft to the
//! leader, which then grants nothing to any router until the tenant has regained it.
//!
//! While the leader does not respond, each router enforces the limit alone. Requests are still served, but
//! `n` routers may together admit up to `n` times the limit.

use std::time::Duration;

use flotilla_model::tenant::{TenantLimit, TokenBucket, reservation_size};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::TenantIdentity;
use crate::nodes::deadline::{Deadline, deadline_exceeded};
use crate::nodes::fanout::{Fanout, ResendPolicy};
use crate::nodes::node_client::rpc;

/// Timeout for the call to the leader.
const LEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a router counts alone before it calls the leader again.
const LOCAL_LIMIT_DURATION: Duration = Duration::from_secs(1);

/// Leases requests or model tokens of one tenant from the leader of the meta group.
#[derive(Clone, Copy)]
pub(crate) struct LeaseClient<'a> {
    pub(crate) fanout: &'a Fanout,
    pub(crate) member: &'a TenantIdentity,
    pub(crate) deadline: Deadline,
}

impl LeaseClient<'_> {
    /// Reports `overdrawn` units of a limit, and requests a lease for `wanted` further ones.
    pub(crate) async fn lease(
        self,
        limit: TenantLimit,
        per_minute: u64,
        wanted: u64,
        overdrawn: u64,
    ) -> Result<shard::LeaseResponse, Status> {
        let LeaseClient { fanout, member, deadline } = self;
        let tenant = member.tenant.clone();
        let class = member.class.name().to_owned();
        let model_tokens_per_minute = (limit == TenantLimit::ModelTokens).then_some(per_minute);
        let message = shard::LeaseRequest { tenant, class, wanted, overdrawn, model_tokens_per_minute };
        deadline.enforce(fanout.meta(deadline, ResendPolicy::Always, message, rpc!(lease))).await
    }
}

/// The leased requests or model tokens of one tenant.
#[derive(Debug)]
pub(crate) struct LeasedBudget {
    limit: TenantLimit,
    state: Mutex<BudgetState>,
    lease_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct BudgetState {
    leased: u64,
    /// Number of units that were used without a lease, and that no rate limiter has counted yet.
    overdrawn: u64,
    /// The leader grants nothing before this time.
    empty_until: Option<Instant>,
    /// The local rate limiter while the leader does not respond: the bucket, the origin of its time axis, and
    /// the time of the next call to the leader.
    local_limit: Option<(TokenBucket, Instant, Instant)>,
    per_minute: u64,
}

impl BudgetState {
    /// Takes `count` units. Returns the time to wait if fewer are available, and `None` if the leader must be
    /// called.
    fn take(&mut self, count: u64, now: Instant) -> Option<Result<(), Duration>> {
        if self.take_leased(count) {
            return Some(Ok(()));
        }
        let missing = count - self.leased;
        if let Some(until) = self.empty_until.filter(|until| *until > now) {
            return Some(Err(until - now + self.time_to_gain(missing - 1)));
        }
        let (bucket, since, until) = self.local_limit.as_mut()?;
        if *until <= now {
            return None;
        }
        self.leased += bucket.take(missing, now - *since);
        let wait = bucket.time_until(count - self.leased);
        Some(if self.take_leased(count) { Ok(()) } else { Err(wait) })
    }

    fn take_leased(&mut self, count: u64) -> bool {
        let rest = self.leased.checked_sub(count);
        self.leased = rest.unwrap_or(self.leased);
        rest.is_some()
    }

    fn time_to_gain(&self, count: u64) -> Duration {
        Duration::from_millis(count.saturating_mul(60_000) / self.per_minute.max(1))
    }

    /// Counts the overdraft in the local rate limiter, if it is in use. Returns whether the leader must count
    /// an overdraft.
    fn has_unreported_overdraft(&mut self, now: Instant) -> bool {
        if let Some((bucket, since, until)) = &mut self.local_limit
            && *until > now
        {
            bucket.overdraw(std::mem::take(&mut self.overdrawn), now - *since);
        }
        self.overdrawn > 0
    }

    /// The limit that the leader sent last, or else `per_minute`.
    fn limit_or(&self, per_minute: u64) -> u64 {
        if self.per_minute == 0 { per_minute } else { self.per_minute }
    }

    /// The router has requested `extra` units beyond the usual reservation, for one large call.
    fn apply_lease(&mut self, response: &shard::LeaseResponse, extra: u64, now: Instant) {
        if let Some(limits) = &response.limits {
            self.per_minute = limits.max_requests_per_minute;
        }
        self.leased += response.granted;
        // The bucket remains, so that each further failure does not start with a full one.
        if let Some((_, _, until)) = &mut self.local_limit {
            *until = now;
        }
        // Smaller calls need not wait as long as the large one.
        let wait = match response.granted {
            0 => Duration::from_millis(response.retry_after_ms).saturating_sub(self.time_to_gain(extra)),
            _ => self.time_to_gain(reservation_size(self.per_minute)),
        };
        let wait = wait.clamp(Duration::from_millis(1), Duration::from_secs(60));
        self.empty_until = (response.granted <= extra).then(|| now + wait);
    }

    fn start_local_limit(&mut self, limit: TenantLimit, now: Instant) {
        let (mut bucket, since) = match self.local_limit.take() {
            Some((bucket, since, _)) => (bucket, since),
            None => (TokenBucket::for_limit(limit, self.per_minute, Duration::ZERO), now),
        };
        bucket.set_rate(self.per_minute, now - since);
        self.local_limit = Some((bucket, since, now + LOCAL_LIMIT_DURATION));
    }
}

impl LeasedBudget {
    pub fn new(limit: TenantLimit) -> LeasedBudget {
        LeasedBudget { limit, state: Mutex::default(), lease_lock: tokio::sync::Mutex::default() }
    }

    /// Spends one request. `per_minute` is the limit until the leader sends another one.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` with a retry delay if the limit is reached; `DEADLINE_EXCEEDED`.
    pub async fn spend(&self, lease_client: LeaseClient<'_>, per_minute: u64) -> Result<(), Status> {
        let taken = self.take(lease_client, per_minute, 1).await?;
        taken.map_err(|retry_after| {
            let max = self.state.lock().limit_or(per_minute);
            let tenant = lease_client.member.tenant.clone();
            let limit = self.limit;
            ApiError::TenantLimitReached { tenant, limit, max, retry_after }.into()
        })
    }

    /// Takes `count` units. The inner error is the time until they are available. The router keeps a partial
    /// lease, so that a retry makes progress.
    pub async fn take(
        &self,
        lease_client: LeaseClient<'_>,
        per_minute: u64,
        count: u64,
    ) -> Result<Result<(), Duration>, Status> {
        loop {
            if let Some(taken) = self.state.lock().take(count, Instant::now()) {
                return Ok(taken);
            }
            // Boxed, because this future is rare and large, and every request would otherwise reserve space
            // for it.
            let _guard = Box::pin(self.lock_lease(lease_client.deadline)).await?;
            if let Some(taken) = self.state.lock().take(count, Instant::now()) {
                return Ok(taken);
            }
            Box::pin(self.request_lease(lease_client, per_minute, count)).await;
            if let Some(taken) = self.state.lock().take(count, Instant::now()) {
                return Ok(taken);
            }
        }
    }

    /// Spends one request, even if none is available.
    ///
    /// # Errors
    /// `DEADLINE_EXCEEDED`.
    pub async fn overdraw(&self, lease_client: LeaseClient<'_>, per_minute: u64) -> Result<(), Status> {
        {
            let mut state = self.state.lock();
            if state.take_leased(1) {
                return Ok(());
            }
            state.overdrawn += 1;
        }
        let _guard = Box::pin(self.lock_lease(lease_client.deadline)).await?;
        if self.state.lock().has_unreported_overdraft(Instant::now()) {
            Box::pin(self.request_lease(lease_client, per_minute, 1)).await;
        }
        Ok(())
    }

    /// Replaces the `taken` units by the `used` ones. The next lease reports an overdraft.
    pub fn settle(&self, taken: u64, used: u64) {
        let mut state = self.state.lock();
        let available = state.leased + taken;
        let needed = state.overdrawn + used;
        state.leased = available.saturating_sub(needed);
        state.overdrawn = needed.saturating_sub(available);
    }

    /// Waits until no other request calls the leader. So concurrent requests share one call.
    async fn lock_lease(&self, deadline: Deadline) -> Result<tokio::sync::MutexGuard<'_, ()>, Status> {
        let guard = tokio::time::timeout_at(deadline.at(), self.lease_lock.lock()).await;
        guard.map_err(|_| deadline_exceeded("deadline exceeded while checking the tenant's rate limit"))
    }

    /// Calls the leader for at least `count` units, and applies its lease. Starts the local rate limiter if
    /// the call fails.
    async fn request_lease(&self, lease_client: LeaseClient<'_>, per_minute: u64, count: u64) {
        let per_minute = match self.limit {
            TenantLimit::Requests => self.state.lock().limit_or(per_minute),
            _ => per_minute,
        };
        let extra = count.saturating_sub(self.state.lock().leased + 1);
        let overdrawn = std::mem::take(&mut self.state.lock().overdrawn);
        let lease_client =
            LeaseClient { deadline: lease_client.deadline.capped(LEASE_TIMEOUT), ..lease_client };
        let response =
            lease_client.lease(self.limit, per_minute, reservation_size(per_minute) + extra, overdrawn).await;
        let now = Instant::now();
        let mut state = self.state.lock();
        state.per_minute = per_minute;
        match response {
            Ok(response) => state.apply_lease(&response, extra, now),
            Err(status) => {
                tracing::warn!(error = %status.message(), "no response from the meta group: rate limits are local");
                state.start_local_limit(self.limit, now);
                if let Some((bucket, since, _)) = &mut state.local_limit {
                    bucket.overdraw(overdrawn, now - *since);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::tenant::{Limits, TenantClass};
    use flotilla_proto::convert::limits_to_wire;

    use super::*;

    /// Simulates the leader of the meta group.
    fn leader(bucket: &mut TokenBucket, limits: &Limits, wanted: u64, now: Duration) -> shard::LeaseResponse {
        let granted = bucket.take(wanted, now);
        let wait = if granted == 0 { bucket.time_until(wanted) } else { Duration::ZERO };
        shard::LeaseResponse {
            granted,
            retry_after_ms: wait.as_millis() as u64,
            limits: Some(limits_to_wire(limits)),
            last_minute: 0,
        }
    }

    /// Simulates one minute with a request to each router every `interval`. Returns the admitted requests and
    /// the calls to the leader.
    fn simulate_minute(routers: usize, per_minute: u64, interval: Duration) -> (u64, u64) {
        let limits = Limits { max_requests_per_minute: per_minute, ..TenantClass::Default.limits() };
        let start = Instant::now();
        let mut bucket = TokenBucket::new(per_minute, Duration::ZERO);
        let mut routers: Vec<BudgetState> = (0..routers).map(|_| BudgetState::default()).collect();
        let mut admitted = 0;
        let mut calls = 0;
        let mut elapsed = Duration::ZERO;
        while elapsed < Duration::from_secs(60) {
            for state in &mut routers {
                let mut taken = state.take(1, start + elapsed);
                if taken.is_none() {
                    calls += 1;
                    state.apply_lease(
                        &leader(&mut bucket, &limits, reservation_size(per_minute), elapsed),
                        0,
                        start + elapsed,
                    );
                    taken = state.take(1, start + elapsed);
                }
                admitted += u64::from(taken == Some(Ok(())));
            }
            elapsed += interval;
        }
        (admitted, calls)
    }

    #[test]
    fn rate_limit_is_shared_between_routers() {
        for per_minute in [1_000, 10_000] {
            for routers in [1, 2, 5] {
                let (admitted, calls) = simulate_minute(routers, per_minute, Duration::from_micros(1_700));
                let allowed = per_minute - per_minute / 20..=per_minute + per_minute / 20;
                assert!(allowed.contains(&admitted), "{admitted} of {per_minute} by {routers}");
                assert!(calls <= 1_000 * routers as u64, "{calls} calls by {routers} of {per_minute}");
            }
        }
    }

    #[test]
    fn tenant_within_limit_is_admitted() {
        let (admitted, _) = simulate_minute(2, 1_000, Duration::from_millis(150));
        assert_eq!(admitted, 800);
    }

    #[test]
    fn large_call_waits_for_its_missing_tokens_and_blocks_no_small_one() {
        let start = Instant::now();
        let mut state = BudgetState { per_minute: 6_000, ..BudgetState::default() };
        let partial = shard::LeaseResponse { granted: 999, ..Default::default() };
        state.apply_lease(&partial, 2_999, start);
        assert_eq!(state.take(3_000, start), Some(Err(Duration::from_millis(20_250))));
        assert_eq!(state.take(999, start), Some(Ok(())));

        state.apply_lease(
            &shard::LeaseResponse { granted: 0, retry_after_ms: 30_240, ..partial },
            2_999,
            start,
        );
        assert_eq!(state.take(1, start), Some(Err(Duration::from_millis(250))));
    }

    #[test]
    fn settlement_returns_unused_tokens_and_records_an_overdraft() {
        let budget = LeasedBudget::new(TenantLimit::ModelTokens);
        budget.settle(10, 4);
        assert_eq!(budget.state.lock().leased, 6);
        budget.settle(10, 30);
        assert_eq!(budget.state.lock().overdrawn, 14);
    }

    #[test]
    fn local_limit_applies_without_leader() {
        let start = Instant::now();
        let mut state = BudgetState { per_minute: 600, ..BudgetState::default() };
        state.start_local_limit(TenantLimit::Requests, start);
        let admitted = (0..100).filter(|_| state.take(1, start) == Some(Ok(()))).count();
        assert_eq!(admitted, 20);
        assert!(matches!(state.take(1, start), Some(Err(_))));
        assert_eq!(state.take(1, start + LOCAL_LIMIT_DURATION), None);
        state.start_local_limit(TenantLimit::Requests, start + LOCAL_LIMIT_DURATION);
        assert_eq!(
            state.take(1, start + LOCAL_LIMIT_DURATION),
            Some(Ok(())),
            "the local limiter keeps its state"
        );
    }
}
