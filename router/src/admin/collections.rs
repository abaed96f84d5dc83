//! Operations on collections. The router checks the request, the meta group applies it, and the router waits for the new
//! placement map before it responds.

use std::collections::BTreeSet;

use flotilla_model::Violation;
use flotilla_model::ids::Epoch;
use flotilla_model::limits::EF_MAX;
use flotilla_model::schema::{check_name, check_path};
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{
    alias_changes_from_wire, collection_change_from_wire, collection_to_wire, spec_from_wire,
};
use flotilla_proto::v1::alias_change::Action;
use flotilla_proto::{shard, v1};
use tonic::{Code, Status};

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::request::scope::Scope;

/// Creates a collection. With `tenancy`, a tenant owns it.
pub(crate) async fn create(
    router: &Router,
    request: v1::CreateCollectionRequest,
    tenancy: Option<v1::Tenancy>,
    deadline: Deadline,
) -> Result<v1::CreateCollectionResponse, Status> {
    let spec = request.spec.clone().ok_or_else(|| Violation::new("spec", "is missing")).map_err(invalid)?;
    if tenancy.is_none() {
        // Only the name of a tenant's collection contains the tenant as a prefix.
        check_name("spec.name", &spec.name).map_err(invalid)?;
    }
    spec_from_wire(spec).map_err(invalid)?.check().map_err(invalid)?;
    let request = shard::CreateRequest { spec: request.spec, tenancy };
    let response: v1::CreateCollectionResponse =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(create)).await?;
    router.placement.wait_for(epoch(response.collection.as_ref()), deadline).await?;
    Ok(response)
}

fn epoch(collection: Option<&v1::Collection>) -> Epoch {
    Epoch(collection.map_or(0, |c| c.epoch))
}

/// Returns all collections, sorted by name.
pub(crate) async fn list(router: &Router, deadline: Deadline) -> Result<v1::ListCollectionsResponse, Status> {
    let map = router.placement.wait_for_map(deadline).await?;
    Ok(v1::ListCollectionsResponse {
        collections: map.collections.iter().map(|c| collection_to_wire(c)).collect(),
        aliases: map.aliases.clone(),
    })
}

/// Changes the fields, the vectors and the search defaults of a collection.
pub(crate) async fn update(
    router: &Router,
    mut request: v1::UpdateCollectionRequest,
    deadline: Deadline,
) -> Result<v1::UpdateCollectionResponse, Status> {
    request.add_fields.keys().try_for_each(|path| check_path("add_fields", path)).map_err(invalid)?;
    collection_change_from_wire(request.clone()).map_err(invalid)?;
    if let Some(collection) = router.placement.wait_for_map(deadline).await?.aliases.get(&request.name) {
        request.name.clone_from(collection);
    }
    for (name, ef) in &request.ef_search {
        if *ef == 0 || *ef > EF_MAX {
            return Err(invalid(Violation::range(format!("ef_search[{name}]"), 1, EF_MAX, ef)));
        }
    }
    let response: v1::UpdateCollectionResponse =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(update)).await?;
    router.placement.wait_for(epoch(response.collection.as_ref()), deadline).await?;
    Ok(response)
}

/// Changes aliases. The caller needs the right for each name in the request, and the audit log lists them.
pub(crate) async fn update_aliases(
    router: &Router,
    scope: &Scope,
    mut request: v1::UpdateAliasesRequest,
    deadline: Deadline,
) -> Result<v1::UpdateAliasesResponse, Status> {
    alias_changes_from_wire(request.changes.clone()).map_err(invalid)?;
    let mut names = BTreeSet::new();
    for v1::AliasChange { alias, action } in &mut request.changes {
        let other = match action {
            Some(Action::Collection(name) | Action::RenameTo(name)) => Some(name),
            Some(Action::Remove(_)) | None => None,
        };
        for name in other.into_iter().chain([alias]) {
            let mut named = v1::GetCollectionRequest { name: std::mem::take(name) };
            scope.authorize(&mut named)?;
            name.clone_from(&named.name);
            names.insert(named.name);
        }
    }
    let response: v1::UpdateAliasesResponse =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(update_aliases)).await?;
    names.iter().for_each(|name| scope.audit_outcome(Some(name), Code::Ok));
    router.placement.wait_for(Epoch(response.epoch), deadline).await?;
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
    let response = router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(delete)).await?;
    let deletion = router.placement.wait_and_refresh(deadline, |map| match deleted_id {
        Some(id) => map.collection_by_id(id).is_none(),
        None => map.epoch > old_map.epoch || map.collection(&name).is_none(),
    });
    deletion.await?;
    Ok(response)
}
