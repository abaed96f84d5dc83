//! Operations on collections. The router checks the request, the meta group applies it, and the router waits for the new
//! placement map before it responds.

use flotilla_proto::api_error::Violation;
use flotilla_proto::convert::{collection_to_wire, fields_from_wire, spec_from_wire};
use flotilla_proto::ids::Epoch;
use flotilla_proto::limits::EF_MAX;
use flotilla_proto::schema::{check_name, check_path};
use flotilla_proto::{shard, v1};
use tonic::Status;

use crate::Router;
use crate::admission::Deadline;
use crate::fanout::ResendPolicy;

/// Creates a collection. With `tenancy`, a tenant owns it.
pub(crate) async fn create(
    router: &Router,
    request: v1::CreateCollectionRequest,
    tenancy: Option<v1::Tenancy>,
    deadline: Deadline,
) -> Result<v1::CreateCollectionResponse, Status> {
    let spec = request.spec.clone().ok_or_else(|| Violation::new("spec", "is missing"))?;
    if tenancy.is_none() {
        // Only the name of a tenant's collection contains the tenant as a prefix.
        check_name("spec.name", &spec.name)?;
    }
    spec_from_wire(spec)?.check()?;
    let request = shard::CreateRequest { spec: request.spec, tenancy };
    let send = |mut meta: Meta, request| async move { meta.create(request).await };
    let response: v1::CreateCollectionResponse =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, send).await?;
    router.placement.wait_for(epoch(response.collection.as_ref()), deadline).await?;
    Ok(response)
}

type Meta = flotilla_proto::shard::meta_client::MetaClient<crate::node_channel::NodeChannel>;

fn epoch(collection: Option<&v1::Collection>) -> Epoch {
    Epoch(collection.map_or(0, |c| c.epoch))
}

/// Returns all collections, sorted by name.
pub(crate) async fn list(router: &Router, deadline: Deadline) -> Result<v1::ListCollectionsResponse, Status> {
    let map = router.placement.wait_for_map(deadline).await?;
    Ok(v1::ListCollectionsResponse {
        collections: map.collections.iter().map(|c| collection_to_wire(c)).collect(),
    })
}

/// Adds fields and changes search defaults.
pub(crate) async fn update(
    router: &Router,
    request: v1::UpdateCollectionRequest,
    deadline: Deadline,
) -> Result<v1::UpdateCollectionResponse, Status> {
    request.add_fields.keys().try_for_each(|path| check_path("add_fields", path))?;
    let (fields, languages) = (request.add_fields.clone(), request.languages.clone());
    fields_from_wire("add_fields", fields, "languages", languages)?;
    for (name, ef) in &request.ef_search {
        if *ef == 0 || *ef > EF_MAX {
            return Err(Violation::range(format!("ef_search[{name}]"), 1, EF_MAX, ef).into());
        }
    }
    let send = |mut meta: Meta, request| async move { meta.update(request).await };
    let response: v1::UpdateCollectionResponse =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, send).await?;
    router.placement.wait_for(epoch(response.collection.as_ref()), deadline).await?;
    Ok(response)
}

/// Deletes a collection with all its records.
pub(crate) async fn delete(
    router: &Router,
    request: v1::DeleteCollectionRequest,
    deadline: Deadline,
) -> Result<v1::DeleteCollectionResponse, Status> {
    let name = request.name.clone();
    let old_map = router.placement.wait_for_map(deadline).await?;
    let deleted_id = old_map.collection(&name).map(|c| c.id);
    let send = |mut meta: Meta, request| async move { meta.delete(request).await };
    let response = router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, send).await?;
    let is_deleted = |map: &flotilla_proto::placement::PlacementMap| match deleted_id {
        Some(id) => map.collection_by_id(id).is_none(),
        None => map.epoch > old_map.epoch || map.collection(&name).is_none(),
    };
    router.placement.wait_and_refresh(deadline, is_deleted).await?;
    Ok(response)
}
