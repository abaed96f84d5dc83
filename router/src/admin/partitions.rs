//! The placement of one collection, with the state of its replicas.

use flotilla_model::Violation;
use flotilla_model::ids::PartitionId;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{node_to_wire, placement_to_wire};
use flotilla_proto::v1;
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::request::scope::Scope;

/// Describes all partitions of a collection, or one partition with its segments.
pub(crate) async fn partitions(
    router: &Router,
    scope: &Scope,
    request: v1::PartitionsRequest,
    deadline: Deadline,
) -> Result<v1::PartitionsResponse, Status> {
    let is_single = request.partition != 0;
    if is_single != request.collection.is_empty() {
        return Err(invalid(Violation::new("collection", "set either collection or partition")));
    }
    let name = if is_single {
        let map = router.placement.wait_for_map(deadline).await?;
        let name = map.partition(PartitionId(request.partition)).map(|(owner, _)| owner.spec.name.clone());
        // The error does not reveal whether another caller has this partition.
        name.filter(|name| scope.can_see(name))
            .ok_or_else(|| ApiError::NotFound("partition", request.partition.to_string()))?
    } else {
        request.collection
    };
    let placement = router.placement.pinned(&name, deadline).await?;
    let map = router.placement.wait_for_map(deadline).await?;
    let selected: Vec<_> = placement
        .partitions
        .iter()
        .filter(|partition| !is_single || partition.id.0 == request.partition)
        .collect();
    let reports = router.reports.replicas(&map, &selected, is_single, deadline).await;
    Ok(v1::PartitionsResponse {
        placement: Some(placement_to_wire(&placement)),
        partitions: selected.iter().map(|partition| reports.partition(partition)).collect(),
        nodes: map.nodes.iter().map(node_to_wire).collect(),
    })
}
