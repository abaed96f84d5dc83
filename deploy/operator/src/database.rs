//! The calls of the operator to the database.

use flotilla_client::Client;
use flotilla_model::placement::{Node, NodeKind, PlacementMap};
use flotilla_proto::v1;

use crate::{DatabaseState, Member, MemberState, Recommendation, ScalingStatus};

/// Sends the limits, the metrics and the note of the operator, and returns the state of the cluster. Returns
/// `None` if the router has no placement map. Give `client` a short timeout: the calls run one after the
/// other.
pub async fn observe_database(client: &Client, request: v1::OperateRequest) -> Option<DatabaseState> {
    // Without a map, each of the other calls would wait for its timeout.
    let replication_factor_max = client.replication_factor_max().await.ok()?;
    let status = client.operate(request).await.ok();
    // This map is at least as new as the status, unless the router lags.
    let map = client.describe_only(Vec::new()).await.ok()?;
    let nodes = client.nodes().await.unwrap_or_default();
    Some(DatabaseState::new(&map, replication_factor_max, &nodes, status.as_ref()))
}

/// Carries out [`crate::Step::RemoveMember`].
///
/// # Errors
/// If the node has voting replicas, or if the meta group is unavailable.
pub async fn remove_member(client: &Client, node: u64) -> flotilla_client::Result<()> {
    let goal = v1::PlanRequest { goal: Some(v1::plan_request::Goal::Remove(node)) };
    client.apply(goal, 0).await.map(drop)
}

impl DatabaseState {
    /// Combines the responses of the database. Ignores a status that is newer than `map`, which may then lack
    /// a member.
    pub fn new(
        map: &PlacementMap,
        replication_factor_max: u32,
        nodes: &v1::NodesResponse,
        status: Option<&v1::StatusResponse>,
    ) -> Self {
        let has_leader = status.is_some();
        let status = status.filter(|status| status.epoch <= map.epoch.0);
        let shard_nodes = map.nodes.iter().filter(|node| node.role == NodeKind::Shard);
        DatabaseState {
            members: shard_nodes.filter_map(|node| member(node, nodes, status)).collect(),
            replication_factor_max,
            has_leader,
            status: status.map(scaling_status),
        }
    }
}

fn member(node: &Node, nodes: &v1::NodesResponse, status: Option<&v1::StatusResponse>) -> Option<Member> {
    let ordinal = node.ordinal?;
    let is_released = status.is_some_and(|status| {
        status.leaving.iter().any(|leaving| leaving.node == node.id.0 && leaving.released)
    });
    let state = if node.accepts_replicas() {
        MemberState::Active
    } else if is_released {
        MemberState::Released
    } else {
        MemberState::Draining
    };
    let health = nodes.nodes.iter().find(|health| health.node == node.id.0);
    let load = status.and_then(|status| status.loads.iter().find(|load| load.ordinal == ordinal));
    Some(Member {
        node: node.id.0,
        ordinal,
        state,
        responds: health.is_some_and(|health| health.responds),
        stop_blocked_by: health
            .map_or_else(|| "its state is unknown".to_owned(), |health| health.stop_blocked_by.clone()),
        disk_used_bytes: load.map_or(0, |load| load.disk_used_bytes),
    })
}

fn scaling_status(status: &v1::StatusResponse) -> ScalingStatus {
    // "unchanged" repeats the number of members, which does not include the pods that are still starting.
    let has_reason = status.desired_shard_nodes > 0 && status.desired_reason != "unchanged";
    ScalingStatus {
        drain_target: status.target,
        recommendation: has_reason.then(|| Recommendation {
            nodes: status.desired_shard_nodes,
            is_low_load: status.desired_reason == "low_load",
            note: status.desired_note.clone(),
        }),
        scale_in_blocked_by: status.scale_in_blocked_by.clone(),
    }
}
