//! Usage per tenant, from the placement map, from a replica of each partition, and from the request counters
//! of the meta group.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::tenant::{Isolation, TenantClass, TenantLimit};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::request::scope::Scope;
use crate::request::tenant::TenantIdentity;
use crate::request::tenant::rate_limit::LeaseClient;

/// Collections that are queried at once.
const CONCURRENT_COLLECTIONS: usize = 8;

/// Returns the usage of the caller's tenant. A caller without a tenant gets the usage of all tenants, or of
/// the one that the request names.
///
/// # Errors
/// `PERMISSION_DENIED` for the usage of another tenant. Also fails if the status of a collection is
/// unavailable.
pub(crate) async fn usage(
    router: &Router,
    request: v1::UsageRequest,
    scope: &Scope,
    deadline: Deadline,
) -> Result<v1::UsageResponse, Status> {
    let map = router.placement.wait_for_map(deadline).await?;
    let mut owners: BTreeMap<String, (TenantClass, Vec<String>)> = BTreeMap::new();
    if let Some(member) = scope.member() {
        if !request.tenant.is_empty() && request.tenant != member.tenant {
            return Err(ApiError::PermissionDenied(
                "only the tenant and administrators may see its usage".into(),
            )
            .into());
        }
        owners.insert(member.tenant.clone(), (member.class, Vec::new()));
    }
    let wanted = scope.member().map_or(request.tenant.as_str(), |member| &member.tenant);
    let table = &map.collections;
    let owned: Vec<_> =
        if wanted.is_empty() { table.iter().collect() } else { table.of_tenant(wanted).collect() };
    for collection in owned {
        meter::charge(100);
        let Some(tenancy) = collection.tenancy.as_ref() else { continue };
        if scope.member().is_some() || scope.can_see(&collection.spec.name) {
            let owner = owners.entry(tenancy.tenant.clone()).or_insert((tenancy.class, Vec::new()));
            owner.1.push(collection.spec.name.clone());
        }
    }
    let mut tenants = Vec::with_capacity(owners.len());
    for (tenant, (class, names)) in owners {
        let member = TenantIdentity { tenant, class, isolation: Isolation::None };
        tenants.push(tenant_usage(router, member, names, deadline).await?);
    }
    Ok(v1::UsageResponse { tenants })
}

async fn tenant_usage(
    router: &Router,
    member: TenantIdentity,
    names: Vec<String>,
    deadline: Deadline,
) -> Result<v1::TenantUsage, Status> {
    let lease_client = LeaseClient { fanout: &router.fanout, member: &member, deadline };
    let lease = lease_client.lease(TenantLimit::Requests, 0, 0, 0).await?;
    let tokens_per_minute = router.tenants.model_tokens_per_minute(&member);
    let mut model_tokens_last_minute = 0;
    if let Some(per_minute) = tokens_per_minute {
        match lease_client.lease(TenantLimit::ModelTokens, per_minute, 0, 0).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => {}
            lease => model_tokens_last_minute = lease?.last_minute,
        }
    }
    let mut usage = v1::TenantUsage {
        class: member.class.name().to_owned(),
        tenant: member.tenant,
        requests_last_minute: lease.last_minute,
        limits: lease.limits,
        model_tokens_last_minute,
        max_model_tokens_per_minute: tokens_per_minute.unwrap_or(0),
        ..Default::default()
    };
    let calls = futures::stream::iter(names).map(|name: String| async move {
        match crate::admin::status::collection_status(router, &name, deadline).await {
            // The collection was deleted after the map was read.
            Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
            response => response.map(Some),
        }
    });
    let mut statuses = calls.buffer_unordered(CONCURRENT_COLLECTIONS);
    while let Some(response) = statuses.try_next().await? {
        let Some(v1::GetCollectionResponse { collection, status }) = response else { continue };
        let status = status.unwrap_or_default();
        // Without this partition, the sums would be too low.
        if let Some(missing) = status.coverage.as_ref().and_then(|coverage| coverage.missing.first()) {
            let reason = format!(
                "the usage is unknown, because partition {} does not answer: {}",
                missing.partition, missing.reason
            );
            return Err(ApiError::Unavailable(reason).into());
        }
        let vectors = collection.and_then(|c| c.spec).map_or(0, |spec| spec.vectors.len() as u64);
        usage.collections += 1;
        usage.records += status.records;
        usage.vectors += status.records.saturating_mul(vectors);
        usage.storage_bytes += status.stored_bytes;
    }
    Ok(usage)
}
