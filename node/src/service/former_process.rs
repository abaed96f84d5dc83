//! Detects running processes that conflict with a node that joins.
//!
//! A member can restart with another address. If a process still answers as this member at the former
//! address, both have the same votes and the same log. They could then elect two leaders, so the second
//! process must not join.
//!
//! A new node can have the ordinal of a member. If that member runs, the ordinal is wrong. Otherwise its data
//! folder may be lost.

use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::placement::{Node, PlacementMap};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer;
use flotilla_proto::peer::peer_client::PeerClient;
use flotilla_raft::peers::{Peers, endpoint};

/// Field of the [`Violation`] that rejects the second process.
pub const FORMER_PROCESS_FIELD: &str = "node.process";
/// A process that does not answer within this time counts as stopped.
pub const FORMER_PROCESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that no other process runs as `node` at its former address. `boot` identifies the process that
/// announces `node`.
///
/// # Errors
/// A [`Violation`] of the field [`FORMER_PROCESS_FIELD`].
pub async fn check_former_process(
    map: &PlacementMap,
    peers: &Peers,
    node: &Node,
    boot: u64,
) -> Result<(), ApiError> {
    let former_address = map.node(node.id).map(|former| peers.peer_address(former));
    let Some(former_address) = former_address.filter(|former| *former != node.peer_address) else {
        return Ok(());
    };
    // The address can also be another name of the same process.
    let found = request_status(&former_address, peers).await;
    if found.is_none_or(|found| found.node != node.id.0 || found.boot == boot) {
        return Ok(());
    }
    let reason = format!(
        "another process runs as node {} at {}: this data folder is a copy of its folder. Stop that process first, or start this \
         node with an empty data folder",
        node.id, former_address
    );
    Err(Violation::new(FORMER_PROCESS_FIELD, reason).into())
}

/// Checks that no other running member has the ordinal of `node`.
///
/// # Errors
/// A [`Violation`] that names the member.
pub async fn check_ordinal(map: &PlacementMap, peers: &Peers, node: &Node) -> Result<(), ApiError> {
    let Some(ordinal) = node.ordinal else { return Ok(()) };
    let mut members = map.nodes.iter();
    let Some(holder) = members.find(|other| other.ordinal == node.ordinal && other.uuid != node.uuid) else {
        return Ok(());
    };
    let found = request_status(&peers.peer_address(holder), peers).await;
    if found.is_none_or(|found| found.node != holder.id.0) {
        return Ok(());
    }
    let reason = format!(
        "node {} has the shard id {ordinal} and is running: start this node with another id (SHARD_ID or --shard-id)",
        holder.id
    );
    Err(Violation::new("node.ordinal", reason).into())
}

/// Returns the status of the member at `address`, or `None` if no member of this cluster answers there.
async fn request_status(address: &str, peers: &Peers) -> Option<peer::StatusResponse> {
    let endpoint = endpoint(address, peers.trust()).ok()?;
    let client = PeerClient::new(peers.trust().connect_lazy(&endpoint));
    let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
    let response = client.status(peer::StatusRequest::default());
    let response = tokio::time::timeout(FORMER_PROCESS_TIMEOUT, response).await.ok()?.ok()?.into_inner();
    (response.cluster == peers.cluster().to_string()).then_some(response)
}
