//! Rate limits of tenants: the leader of the meta group counts the requests of all routers.
//!
//! Routers lease requests in advance, enough for 250 ms, so the limit holds across all routers without a call
//! per request. The counts are only in memory. A new leader starts with full buckets, which allows a burst of
//! 2 seconds' worth. Model tokens have leases of the same kind.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::tenant::{TenantLimit, TokenBucket};
use parking_lot::Mutex;

/// Maximum number of tenants; beyond it, the least recently active one is dropped.
const TENANTS_MAX: usize = 10_000;
const MINUTE: u64 = 60;
/// Minimum time between two changes of a tenant's class.
const CLASS_CHANGE_INTERVAL: Duration = Duration::from_secs(10);

/// The counts of one limit per tenant: see the module.
#[derive(Debug)]
pub struct RateLeases {
    limit: TenantLimit,
    began: clock::Instant,
    tenants: Mutex<HashMap<String, TenantLease>>,
}

#[derive(Debug)]
struct TenantLease {
    bucket: TokenBucket,
    /// (second, requests granted in it)
    granted: VecDeque<(u64, u64)>,
    last_request: Duration,
    last_class_change: Option<Duration>,
}

/// Answer to a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// Number of requests granted.
    pub count: u64,
    /// Time until more requests are available; zero unless `count` is 0.
    pub retry_after: Duration,
    /// Requests granted to all routers in the last minute.
    pub last_minute: u64,
}

impl RateLeases {
    /// Starts with a full bucket for each tenant.
    pub fn new(limit: TenantLimit) -> RateLeases {
        RateLeases { limit, began: clock::now(), tenants: Mutex::default() }
    }

    /// Charges the `overdrawn` requests of the tenant, which have already run. Then grants up to `wanted`
    /// further ones.
    pub fn grant(&self, tenant: &str, per_minute: u64, wanted: u64, overdrawn: u64) -> LeaseGrant {
        self.grant_at(tenant, per_minute, wanted, overdrawn, self.began.elapsed())
    }

    fn grant_at(
        &self,
        tenant: &str,
        per_minute: u64,
        wanted: u64,
        overdrawn: u64,
        now: Duration,
    ) -> LeaseGrant {
        let mut tenants = self.tenants.lock();
        if tenants.len() >= TENANTS_MAX && !tenants.contains_key(tenant) {
            evict_least_recent(&mut tenants);
        }
        let lease = tenants.entry(tenant.to_owned()).or_insert_with(|| TenantLease {
            bucket: TokenBucket::for_limit(self.limit, per_minute, now),
            granted: VecDeque::new(),
            last_request: now,
            last_class_change: None,
        });
        lease.last_request = now;
        lease.bucket.set_rate(per_minute, now);
        lease.bucket.overdraw(overdrawn, now);
        let count = lease.bucket.take(wanted, now);
        lease.count(count.saturating_add(overdrawn), now.as_secs());
        let retry_after = if count == 0 { lease.bucket.time_until(wanted) } else { Duration::ZERO };
        let last_minute = lease.granted.iter().map(|(_, count)| *count).fold(0, u64::saturating_add);
        LeaseGrant { count, retry_after, last_minute }
    }
}

impl RateLeases {
    /// Whether the class of a tenant may change now. API keys of one tenant may name different classes, and
    /// each call must not change the map.
    pub fn may_change_class(&self, tenant: &str) -> bool {
        let now = self.began.elapsed();
        let mut tenants = self.tenants.lock();
        let Some(lease) = tenants.get_mut(tenant) else { return false };
        let is_allowed = lease
            .last_class_change
            .is_none_or(|changed_at| now.saturating_sub(changed_at) >= CLASS_CHANGE_INTERVAL);
        if is_allowed {
            lease.last_class_change = Some(now);
        }
        is_allowed
    }
}

impl TenantLease {
    fn count(&mut self, count: u64, second: u64) {
        while self.granted.front().is_some_and(|(granted_at, _)| granted_at + MINUTE <= second) {
            self.granted.pop_front();
        }
        match self.granted.back_mut() {
            _ if count == 0 => {}
            Some((granted_at, counted)) if *granted_at == second => *counted = counted.saturating_add(count),
            _ => self.granted.push_back((second, count)),
        }
    }
}

fn evict_least_recent(tenants: &mut HashMap<String, TenantLease>) {
    let least_recent =
        tenants.iter().min_by_key(|(_, lease)| lease.last_request).map(|(tenant, _)| tenant.clone());
    if let Some(tenant) = least_recent {
        tenants.remove(&tenant);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdraft_delays_later_requests() {
        let leases = RateLeases::new(TenantLimit::Requests);
        // The bucket has 20 requests, and gains 10 per second.
        let overdrawn = leases.grant_at("a", 600, 1, 49, Duration::ZERO);
        assert_eq!(overdrawn, LeaseGrant { count: 0, retry_after: Duration::from_secs(3), last_minute: 49 });
        assert_eq!(leases.grant_at("a", 600, 1, 0, Duration::from_millis(2_999)).count, 0);
        assert_eq!(leases.grant_at("a", 600, 1, 0, Duration::from_secs(3)).count, 1);
    }

    #[test]
    fn requests_are_counted_per_tenant_and_minute() {
        let leases = RateLeases::new(TenantLimit::Requests);
        let grant = |tenant: &str, wanted: u64, millis: u64| {
            leases.grant_at(tenant, 600, wanted, 0, Duration::from_millis(millis))
        };
        assert_eq!(grant("a", 15, 0).count, 15);
        let rest = grant("a", 15, 0);
        assert_eq!((rest.count, rest.last_minute), (5, 20));
        let denied = grant("a", 5, 0);
        assert_eq!((denied.count, denied.retry_after), (0, Duration::from_millis(500)));
        assert_eq!(grant("b", 3, 0), LeaseGrant { count: 3, retry_after: Duration::ZERO, last_minute: 3 });
        assert_eq!(grant("a", 5, 500).count, 5);
        assert_eq!(grant("a", 0, 59_999).last_minute, 25);
        assert_eq!(grant("a", 0, 60_001).last_minute, 0);
    }

    #[test]
    fn least_recent_tenant_is_evicted() {
        let leases = RateLeases::new(TenantLimit::Requests);
        for n in 0..TENANTS_MAX as u64 + 10 {
            leases.grant_at(&n.to_string(), 60, 1, 0, Duration::from_secs(n));
        }
        let tenants = leases.tenants.lock();
        assert_eq!(tenants.len(), TENANTS_MAX);
        assert!(!tenants.contains_key("0") && tenants.contains_key("10"));
    }
}
