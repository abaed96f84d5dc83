//! Cluster operations for administrators: rebalancing plans, moves and scaling. The meta group makes the
//! decisions; this module only forwards the requests.

use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::ids::Epoch;
use flotilla_model::limits::NODES_MAX;
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::invalid;
use flotilla_proto::v1;
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;

/// Returns the moves that a goal requires.
pub(crate) async fn plan(
    router: &Router,
    request: v1::PlanRequest,
    deadline: Deadline,
) -> Result<v1::PlanResponse, Status> {
    router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(plan)).await
}

/// Queues the moves of a plan.
pub(crate) async fn apply(
    router: &Router,
    request: v1::ApplyRequest,
    deadline: Deadline,
) -> Result<v1::ApplyResponse, Status> {
    if matches!(request.plan, Some(v1::PlanRequest { goal: Some(v1::plan_request::Goal::Scale(_)) })) {
        return Err(invalid(Violation::new("plan.scale", "is only for Plan: call Scale")));
    }
    let response = router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(apply)).await?;
    router.placement.wait_for(Epoch(response.epoch), deadline).await?;
    Ok(response)
}

/// Returns the queued, running and recently finished moves.
pub(crate) async fn moves(
    router: &Router,
    request: v1::MovesRequest,
    deadline: Deadline,
) -> Result<v1::MovesResponse, Status> {
    let response = router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(moves)).await?;
    // When the caller sees a finished move, the router must already know the replica's new node.
    router.placement.wait_for(Epoch(response.epoch), deadline).await?;
    Ok(response)
}

/// Pauses, resumes or aborts moves.
pub(crate) async fn control(
    router: &Router,
    request: v1::ControlRequest,
    deadline: Deadline,
) -> Result<v1::ControlResponse, Status> {
    router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(control)).await
}

/// Returns the recommended number of shard nodes, with the limits and the metrics of an operator.
pub(crate) async fn operate(
    router: &Router,
    request: v1::OperateRequest,
    deadline: Deadline,
) -> Result<v1::StatusResponse, Status> {
    // Each attempt copies the request.
    if let Some(v1::operate_request::Metrics::Loads(loads)) = &request.metrics {
        check_max("loads", "loads", NODES_MAX, loads.loads.len()).map_err(invalid)?;
    }
    router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(operate)).await
}

/// Polls all nodes and returns their state. Needs no quorum.
pub(crate) async fn nodes(router: &Router, deadline: Deadline) -> Result<v1::NodesResponse, Status> {
    router.placement.wait_for_map(deadline).await?;
    router.monitor.poll().await;
    Ok(router.monitor.report())
}

/// Returns a map that contains all acknowledged changes. The router's own map can be older.
pub(crate) async fn current_map(router: &Router, deadline: Deadline) -> Result<Arc<PlacementMap>, Status> {
    let request = v1::DescribeRequest { without_collections: true, ..Default::default() };
    let described = router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(describe)).await?;
    router.placement.wait_for(Epoch(described.placement.unwrap_or_default().epoch), deadline).await?;
    router.placement.wait_for_map(deadline).await
}
