//! Multi-tenancy at the router.
//!
//! A caller's credentials name its tenant ([`TenantIdentity`]). The router counts the tenant's requests
//! ([`rate_limit`]) and restricts them to the tenant's collections. [`Scope`](crate::request::scope::Scope)
//! adds the tenant to each collection name of a request and removes it from each response; no other code
//! does.
//!
//! The meta group keeps the request limits and leases requests to the routers in advance. The nodes enforce
//! the storage limits. The router only reports both, in [`tenant_metrics`] and
//! [`usage`](crate::admin::usage).

pub(crate) mod rate_limit;
pub(crate) mod tenant_metrics;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_model::tenant::{ClassLimits, Isolation, Tenancy, TenantClass, TenantLimit, check_tenant};
use flotilla_proto::access::{Caller, Right};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::tenancy_to_wire;
use flotilla_proto::v1;
use parking_lot::Mutex;
use tonic::Status;

use self::rate_limit::{LeaseClient, LeasedBudget};
use self::tenant_metrics::TenantMetrics;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::Fanout;
use crate::request::admission::Arrival;

/// Maximum number of tenants with stored state. Above it, the router drops the state of tenants without
/// running requests.
const TENANTS_MAX: usize = 10_000;

/// Delay before the router rejects a request over the rate limit. Callers that retry in a loop would
/// otherwise keep the router busy with refusals and slow down other tenants (measured 2026-11: 16 callers in
/// a loop, each refused about 500 times a second).
const REFUSAL_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of delayed refusals per tenant; further refusals are sent at once.
const DELAYED_REFUSALS_MAX: usize = 256;

/// Tenant settings of a router.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantSettings {
    /// Isolation of collections that are created from now on.
    pub isolation: Isolation,
    /// Request limits per class, used while no node of the meta group responds.
    pub classes: ClassLimits,
    /// The tokens that models may read for one tenant. A class with 0, or without an entry, has no limit.
    pub model_tokens_per_minute: BTreeMap<TenantClass, u64>,
}

/// The tenant of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TenantIdentity {
    pub tenant: String,
    /// The class that determines the tenant's limits.
    pub class: TenantClass,
    /// Isolation of the tenant's collections.
    pub isolation: Isolation,
}

impl TenantIdentity {
    /// Returns the tenant of a caller, if it has one. `settings` is `None` if tenants are disabled.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` if the caller has a tenant although tenants are disabled, or if it needs one.
    pub fn from_caller(
        caller: &Caller,
        settings: Option<&TenantSettings>,
    ) -> Result<Option<TenantIdentity>, Status> {
        let name = &caller.name;
        match (&caller.tenant, settings) {
            (None, None) => Ok(None),
            (Some(_), None) => Err(ApiError::PermissionDenied(format!(
                "{name}: belongs to a tenant, but this server does not separate tenants: set hub.enabled, or \
                 use credentials without a tenant"
            ))
            .into()),
            (Some(tenant), Some(settings)) => {
                check_tenant("tenant", tenant)
                    .map_err(|violation| ApiError::PermissionDenied(format!("{name}: {violation}")))?;
                if caller.class.is_custom() && !settings.classes.0.contains_key(&caller.class) {
                    let reason = format!("{name}: hub.tenant_classes has no class `{}`", caller.class.name());
                    return Err(ApiError::PermissionDenied(reason).into());
                }
                let tenant = tenant.clone();
                Ok(Some(TenantIdentity { tenant, class: caller.class, isolation: settings.isolation }))
            }
            // Administrators also have this right.
            (None, _) if caller.has_right_on_all(Right::Backup) => Ok(None),
            (None, _) => Err(ApiError::PermissionDenied(format!(
                "{name}: has no tenant; only administrators of all collections work without one"
            ))
            .into()),
        }
    }

    /// Returns the ownership data for a collection that this tenant creates.
    pub fn tenancy(&self) -> v1::Tenancy {
        let TenantIdentity { tenant, class, isolation } = self.clone();
        let tenancy = Tenancy { tenant, class, isolation, limits: class.limits(), is_full: false };
        // The meta group sets the limits.
        v1::Tenancy { limits: None, ..tenancy_to_wire(&tenancy) }
    }
}

/// The state of all tenants of this router.
#[derive(Debug)]
pub(crate) struct Tenants {
    /// `None`: tenants are disabled.
    pub(crate) settings: Option<TenantSettings>,
    metrics: TenantMetrics,
    states: Mutex<HashMap<String, Arc<TenantState>>>,
}

#[derive(Debug)]
struct TenantState {
    request_budget: LeasedBudget,
    token_budget: Arc<LeasedBudget>,
    delayed_refusals: AtomicUsize,
}

impl Tenants {
    pub fn new(settings: Option<TenantSettings>, metrics: TenantMetrics) -> Tenants {
        Tenants { settings, metrics, states: Mutex::default() }
    }

    fn tenant_state(&self, tenant: &str) -> Arc<TenantState> {
        let mut states = self.states.lock();
        if let Some(found) = states.get(tenant) {
            return found.clone();
        }
        if states.len() >= TENANTS_MAX {
            states.retain(|_, state| Arc::strong_count(state) > 1);
        }
        let new = Arc::new(TenantState {
            request_budget: LeasedBudget::new(TenantLimit::Requests),
            token_budget: Arc::new(LeasedBudget::new(TenantLimit::ModelTokens)),
            delayed_refusals: AtomicUsize::new(0),
        });
        states.insert(tenant.to_owned(), new.clone());
        new
    }

    /// Returns `None` if the tenant has no such limit.
    pub fn model_tokens_per_minute(&self, member: &TenantIdentity) -> Option<u64> {
        self.settings.as_ref()?.model_tokens_per_minute.get(&member.class).copied().filter(|limit| *limit > 0)
    }

    /// Returns the model tokens that this router has leased for the tenant.
    pub fn token_budget(&self, member: &TenantIdentity) -> Arc<LeasedBudget> {
        self.tenant_state(&member.tenant).token_budget.clone()
    }

    /// Counts a request of a tenant; does nothing for callers without a tenant.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if a new request exceeds the rate limit. This error is returned after a delay. A
    /// step of an admitted request overdraws the allowance instead.
    pub async fn count_request(
        &self,
        arrival: Arrival,
        member: Option<&TenantIdentity>,
        fanout: &Fanout,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let (Some(member), Some(settings)) = (member, &self.settings) else { return Ok(()) };
        let state = self.tenant_state(&member.tenant);
        let per_minute = settings.classes.limits(member.class).max_requests_per_minute;
        let lease_client = LeaseClient { fanout, member, deadline };
        if arrival == Arrival::Admitted {
            state.request_budget.overdraw(lease_client, per_minute).await?;
        } else if let Err(status) = state.request_budget.spend(lease_client, per_minute).await {
            let delayed = WaitingCount::new(&state.delayed_refusals);
            if delayed.before < DELAYED_REFUSALS_MAX {
                tokio::time::sleep(REFUSAL_DELAY.min(deadline.remaining() / 2)).await;
            }
            return Err(status);
        }
        self.metrics.record_request(&member.tenant);
        Ok(())
    }

    /// Counts a further message of an admitted stream as a request, and waits until the rate limit allows it.
    /// A stream can be endless, so it must not overdraw the allowance. `timeout` applies to each call to the
    /// meta group.
    pub async fn count_message(
        &self,
        member: Option<&TenantIdentity>,
        fanout: &Fanout,
        timeout: Duration,
    ) -> Result<(), Status> {
        let (Some(member), Some(settings)) = (member, &self.settings) else { return Ok(()) };
        let state = self.tenant_state(&member.tenant);
        let per_minute = settings.classes.limits(member.class).max_requests_per_minute;
        loop {
            let lease_client = LeaseClient { fanout, member, deadline: Deadline::after(timeout) };
            match state.request_budget.take(lease_client, per_minute, 1).await? {
                Ok(()) => break,
                Err(retry_after) => tokio::time::sleep(retry_after).await,
            }
        }
        self.metrics.record_request(&member.tenant);
        Ok(())
    }

    /// Counts a rejected request if a tenant limit caused the refusal.
    pub fn record_rejection(&self, member: Option<&TenantIdentity>, status: &Status) {
        if let Some(member) = member {
            self.metrics.record_rejection(&member.tenant, status);
        }
    }
}

/// Counts one waiting request until it is dropped.
struct WaitingCount<'a> {
    count: &'a AtomicUsize,
    before: usize,
}

impl WaitingCount<'_> {
    fn new(count: &AtomicUsize) -> WaitingCount<'_> {
        WaitingCount { count, before: count.fetch_add(1, Ordering::Relaxed) }
    }
}

impl Drop for WaitingCount<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}
