//! The rate limit of a tenant, enforced at this router.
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

/// Leases requests of one tenant from the leader of the meta group.
#[derive(Clone, Copy)]
pub(crate) struct LeaseClient<'a> {
    pub(crate) fanout: &'a Fanout,
    pub(crate) member: &'a TenantIdentity,
    pub(crate) deadline: Deadline,
}

impl LeaseClient<'_> {
    /// Reports `overdrawn` requests, and requests a lease for `wanted` further ones.
    pub(crate) async fn lease(self, wanted: u64, overdrawn: u64) -> Result<shard::LeaseResponse, Status> {
        let LeaseClient { fanout, member, deadline } = self;
        let tenant = member.tenant.clone();
        let class = member.class.name().to_owned();
        let message = shard::LeaseRequest { tenant, class, wanted, overdrawn };
        deadline.enforce(fanout.meta(deadline, ResendPolicy::Always, message, rpc!(lease))).await
    }
}

/// The leased requests of one tenant.
#[derive(Debug, Default)]
pub(super) struct RequestBudget {
    state: Mutex<BudgetState>,
    lease_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct BudgetState {
    requests: u64,
    /// Number of steps that ran without a lease, and that no rate limiter has counted yet.
    overdrawn: u64,
    /// No requests are available before this time.
    empty_until: Option<Instant>,
    /// The local rate limiter while the leader does not respond: the bucket, the origin of its time axis, and
    /// the time of the next call to the leader.
    local_limit: Option<(TokenBucket, Instant, Instant)>,
    per_minute: u64,
}

impl BudgetState {
    /// Takes one request. Returns the time to wait if none is available, and `None` if the leader must be
    /// called.
    fn take(&mut self, now: Instant) -> Option<Result<(), Duration>> {
        if self.take_leased() {
            return Some(Ok(()));
        }
        if let Some(until) = self.empty_until.filter(|until| *until > now) {
            return Some(Err(until - now));
        }
        let (bucket, since, until) = self.local_limit.as_mut()?;
        if *until <= now {
            return None;
        }
        let taken = bucket.take(1, now - *since);
        Some(if taken > 0 { Ok(()) } else { Err(bucket.time_until(1)) })
    }

    fn take_leased(&mut self) -> bool {
        let is_available = self.requests > 0;
        self.requests -= u64::from(is_available);
        is_available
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

    fn apply_lease(&mut self, response: &shard::LeaseResponse, now: Instant) {
        self.per_minute = response.limits.as_ref().map_or(0, |limits| limits.max_requests_per_minute);
        self.requests += response.granted;
        self.local_limit = None;
        let wait = Duration::from_millis(response.retry_after_ms.clamp(1, 60_000));
        self.empty_until = (response.granted == 0).then(|| now + wait);
    }

    fn start_local_limit(&mut self, now: Instant) {
        let (bucket, since) = match self.local_limit.take() {
            Some((bucket, since, _)) => (bucket, since),
            None => (TokenBucket::new(self.per_minute, Duration::ZERO), now),
        };
        self.local_limit = Some((bucket, since, now + LOCAL_LIMIT_DURATION));
    }
}

impl RequestBudget {
    /// Spends one request. `per_minute` is the limit until the leader sends another one.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` with a retry delay if the limit is reached; `DEADLINE_EXCEEDED`.
    pub async fn spend(&self, lease_client: LeaseClient<'_>, per_minute: u64) -> Result<(), Status> {
        let taken = self.take(lease_client, per_minute).await?;
        taken.map_err(|retry_after| {
            let max = self.state.lock().limit_or(per_minute);
            let tenant = lease_client.member.tenant.clone();
            let limit = TenantLimit::Requests;
            ApiError::TenantLimitReached { tenant, limit, max, retry_after }.into()
        })
    }

    /// Takes one request. The inner error is the time until one is available.
    pub async fn take(
        &self,
        lease_client: LeaseClient<'_>,
        per_minute: u64,
    ) -> Result<Result<(), Duration>, Status> {
        loop {
            if let Some(taken) = self.state.lock().take(Instant::now()) {
                return Ok(taken);
            }
            // Boxed, because this future is rare and large, and every request would otherwise reserve space
            // for it.
            let _guard = Box::pin(self.lock_lease(lease_client.deadline)).await?;
            if let Some(taken) = self.state.lock().take(Instant::now()) {
                return Ok(taken);
            }
            Box::pin(self.request_lease(lease_client, per_minute)).await;
            if let Some(taken) = self.state.lock().take(Instant::now()) {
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
            if state.take_leased() {
                return Ok(());
            }
            state.overdrawn += 1;
        }
        let _guard = Box::pin(self.lock_lease(lease_client.deadline)).await?;
        if self.state.lock().has_unreported_overdraft(Instant::now()) {
            Box::pin(self.request_lease(lease_client, per_minute)).await;
        }
        Ok(())
    }

    /// Waits until no other request calls the leader. So concurrent requests share one call.
    async fn lock_lease(&self, deadline: Deadline) -> Result<tokio::sync::MutexGuard<'_, ()>, Status> {
        let guard = tokio::time::timeout_at(deadline.at(), self.lease_lock.lock()).await;
        guard.map_err(|_| deadline_exceeded("deadline exceeded while checking the tenant's rate limit"))
    }

    /// Calls the leader, and applies its lease. Starts the local rate limiter if the call fails.
    async fn request_lease(&self, lease_client: LeaseClient<'_>, per_minute: u64) {
        let per_minute = self.state.lock().limit_or(per_minute);
        let overdrawn = std::mem::take(&mut self.state.lock().overdrawn);
        let lease_client =
            LeaseClient { deadline: lease_client.deadline.capped(LEASE_TIMEOUT), ..lease_client };
        let response = lease_client.lease(reservation_size(per_minute), overdrawn).await;
        let now = Instant::now();
        let mut state = self.state.lock();
        match response {
            Ok(response) => state.apply_lease(&response, now),
            Err(status) => {
                tracing::warn!(error = %status.message(), "no response from the meta group: rate limits are local");
                state.per_minute = per_minute;
                state.start_local_limit(now);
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
                let mut taken = state.take(start + elapsed);
                if taken.is_none() {
                    calls += 1;
                    state.apply_lease(
                        &leader(&mut bucket, &limits, reservation_size(per_minute), elapsed),
                        start + elapsed,
                    );
                    taken = state.take(start + elapsed);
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
    fn local_limit_applies_without_leader() {
        let start = Instant::now();
        let mut state = BudgetState { per_minute: 600, ..BudgetState::default() };
        state.start_local_limit(start);
        let admitted = (0..100).filter(|_| state.take(start) == Some(Ok(()))).count();
        assert_eq!(admitted, 20);
        assert!(matches!(state.take(start), Some(Err(_))));
        assert_eq!(state.take(start + LOCAL_LIMIT_DURATION), None);
        state.start_local_limit(start + LOCAL_LIMIT_DURATION);
        assert_eq!(
            state.take(start + LOCAL_LIMIT_DURATION),
            Some(Ok(())),
            "the local limiter keeps its state"
        );
    }
}
