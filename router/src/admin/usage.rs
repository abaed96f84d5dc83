//! Usage per tenant, from the placement map, from a replica of each partition, and from the request counters
//! of the meta group.

use flotilla_meter as meter;
use flotilla_model::history::removed_at_ms;
use flotilla_model::placement::{PlacementMap, SharedCollection};
use flotilla_model::tenant::{Isolation, TenantLimit};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use itertools::Either;
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::request::scope::Scope;
use crate::request::tenant::TenantIdentity;
use crate::request::tenant::rate_limit::LeaseClient;

/// Tenants that are queried at once.
const CONCURRENT_TENANTS: usize = 8;

/// Returns the usage of the caller's tenant. A caller without a tenant gets a page of all tenants, or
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
    let wanted = scope.member().map_or(request.tenant.as_str(), |member| &member.tenant);
    if !request.tenant.is_empty() && request.tenant != wanted {
        let reason = "only the tenant and administrators may see its usage";
        return Err(ApiError::PermissionDenied(reason.into()).into());
    }
    let tenants = if wanted.is_empty() {
        Either::Left(map.collections.tenants_after(&request.after))
    } else {
        Either::Right(std::iter::once(wanted))
    };
    let mut owners = tenants.filter_map(|tenant| {
        let owned = map
            .collections
            .of_tenant(tenant)
            .inspect(|_| meter::charge(100))
            .filter(|c| removed_at_ms(&c.spec.name).is_none());
        let owned: Vec<_> =
            owned.filter(|c| scope.member().is_some() || scope.can_see(&c.spec.name)).collect();
        let class = match scope.member() {
            Some(member) => member.class,
            None => owned.first()?.tenancy.as_ref()?.class,
        };
        Some((TenantIdentity { tenant: tenant.to_owned(), class, isolation: Isolation::None }, owned))
    });
    let page_size = if request.page_size == 0 { usize::MAX } else { request.page_size as usize };
    let page: Vec<_> = owners.by_ref().take(page_size).collect();
    let next_after = owners.next().and(page.last()).map(|(member, _)| member.tenant.clone());
    let calls =
        page.into_iter().map(|(member, owned)| tenant_usage(router, &map, member, owned, deadline).boxed());
    let calls = futures::stream::iter(calls.collect::<Vec<_>>()).buffered(CONCURRENT_TENANTS);
    Ok(v1::UsageResponse { tenants: calls.try_collect().await?, next_after: next_after.unwrap_or_default() })
}

async fn tenant_usage(
    router: &Router,
    map: &PlacementMap,
    member: TenantIdentity,
    collections: Vec<&SharedCollection>,
    deadline: Deadline,
) -> Result<v1::TenantUsage, Status> {
    let lease_client = LeaseClient { fanout: &router.fanout, member: &member, deadline };
    let lease = lease_client.lease(TenantLimit::Requests, 0, 0, 0).await?;
    let tokens_per_minute = router.tenants.model_tokens_per_minute(&member);
    let mut model_tokens_last_minute = 0;
    if let Some(per_minute) = tokens_per_minute {
        model_tokens_last_minute =
            lease_client.lease(TenantLimit::ModelTokens, per_minute, 0, 0).await?.last_minute;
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
    // Reports open no closed replica.
    let partitions: Vec<_> = collections.iter().flat_map(|collection| &collection.partitions).collect();
    let reports = router.reports.replicas(map, &partitions, false, deadline).await;
    for collection in collections {
        let mut size = reports.collection(collection).size;
        if size.partitions_missing > 0 {
            size = match wait_for_size(router, &collection.spec.name, deadline).await {
                // The collection was deleted after the map was read.
                Err(status) if status.code() == tonic::Code::NotFound => continue,
                size => size?,
            };
        }
        usage.collections += 1;
        usage.records += size.records;
        usage.vectors += size.records.saturating_mul(collection.spec.vectors.len() as u64);
        usage.storage_bytes += size.stored_bytes;
    }
    Ok(usage)
}

/// Returns the size of a collection with replicas that are being opened or closed.
async fn wait_for_size(
    router: &Router,
    name: &str,
    deadline: Deadline,
) -> Result<v1::CollectionSize, Status> {
    let status = super::status::collection_status(router, name, deadline).await?.status.unwrap_or_default();
    // Without this partition, the sums would be too low.
    if let Some(missing) = status.coverage.as_ref().and_then(|coverage| coverage.missing.first()) {
        let reason = format!(
            "the usage is unknown, because partition {} does not answer: {}",
            missing.partition, missing.reason
        );
        return Err(ApiError::Unavailable(reason).into());
    }
    Ok(v1::CollectionSize {
        records: status.records,
        stored_bytes: status.stored_bytes,
        ..Default::default()
    })
}
