//! Status of the shard nodes: their present, recommended and minimum number.

use flotilla_env::clock;
use flotilla_meta::MetaGroup;
use flotilla_meta::autoscale::ScaleInBlocker;
use flotilla_meta::catalogue::scaling;
use flotilla_model::limits::NODES_MAX;
use flotilla_model::placement::{NodeKind, NodeState, PlacementMap};
use flotilla_model::schema::{check_max, check_range};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use flotilla_proto::v1::operate_request::Metrics;

/// Maximum size of a text in the request of an operator.
const NOTE_BYTES_MAX: usize = 1_024;

/// Stores the request of an operator for the next surveys, and returns the current status.
pub async fn operate(meta: &MetaGroup, request: v1::OperateRequest) -> Result<v1::StatusResponse, ApiError> {
    check_range("nodes_min", 1, request.nodes_max, request.nodes_min)?;
    check_max("note", "bytes", NOTE_BYTES_MAX, request.note.len())?;
    match &request.metrics {
        Some(Metrics::Loads(loads)) => check_max("loads", "loads", NODES_MAX, loads.loads.len())?,
        Some(Metrics::MetricsError(error)) => {
            check_max("metrics_error", "bytes", NOTE_BYTES_MAX, error.len())?
        }
        None => {}
    }
    meta.read_fence().await?;
    meta.report().operator = Some((clock::now(), request));
    status(meta).await
}

/// Returns the current status. Only the leader of the meta group can do this.
pub async fn status(meta: &MetaGroup) -> Result<v1::StatusResponse, ApiError> {
    meta.read_fence().await?;
    let map = meta.map();
    let alive = meta.reachable_nodes();
    let target = meta.read_catalogue(|catalogue| catalogue.scaling.target);
    let reachable =
        map.nodes.iter().filter(|node| node.accepts_replicas() && alive.contains(&node.id)).count();
    let mut status = v1::StatusResponse {
        epoch: map.epoch.0,
        shard_nodes: scaling::active_shard_nodes(&map),
        shard_nodes_responding: u32::try_from(reachable).unwrap_or(u32::MAX),
        shard_nodes_min: scaling::floor(&map),
        scale_in_safe: scaling::is_scale_in_safe(&map),
        target,
        leaving: leaving(&map),
        ..Default::default()
    };
    let report = meta.report();
    status.operator_note = report.operator_request().map(|request| request.note.clone()).unwrap_or_default();
    status.healing_note.clone_from(&report.healing_note);
    status.loads.clone_from(&report.loads);
    if let Some(decision) = report.recommendation.clone() {
        status.desired_shard_nodes = decision.nodes;
        status.desired_reason = decision.reason.word().to_owned();
        status.desired_note = decision.note;
        status.scale_in_blocked_by = decision.scale_in_blocker.map_or("", ScaleInBlocker::word).to_owned();
    }
    Ok(status)
}

fn leaving(map: &PlacementMap) -> Vec<v1::LeavingNode> {
    let leaving =
        map.nodes.iter().filter(|node| node.role == NodeKind::Shard && node.state == NodeState::Draining);
    let leaving = leaving.map(|node| v1::LeavingNode {
        node: node.id.0,
        ordinal: node.ordinal,
        replicas: scaling::voting_replicas(map, node.id) as u64,
        released: scaling::is_released(map, node),
    });
    leaving.collect()
}
