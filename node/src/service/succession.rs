//! Lets a node with an empty data folder replace its former self: the member with the same ordinal or the
//! same address.
//!
//! The former node is drained, so [`healing`](flotilla_meta::healing) rebuilds its replicas and removes it.
//! Each step can be repeated, and nodes of all versions can apply them.

use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_model::placement::{Node, NodeState};
use flotilla_proto::api_error::ApiError;

/// Drains the members that `new` replaces, and frees their ordinal. None of them may be running.
pub async fn retire_former_nodes(
    meta: &MetaGroup,
    new: &Node,
    timeout: std::time::Duration,
) -> Result<(), ApiError> {
    let map = meta.read_map(timeout).await?;
    for former in map.nodes.iter().filter(|former| is_replaced_by(former, new)) {
        if former.state != NodeState::Draining {
            let epoch = meta.read_epoch().await?;
            meta.submit(Change::Drain { node: former.id, epoch, moves: Vec::new() }, timeout).await?;
            tracing::warn!(
                node = former.id.0,
                "a node has returned with an empty data folder: rebuilding its replicas"
            );
        }
        if former.ordinal.is_some() && former.ordinal == new.ordinal {
            meta.submit(Change::AddNode(Node { ordinal: None, ..former.clone() }), timeout).await?;
        }
    }
    Ok(())
}

fn is_replaced_by(former: &Node, new: &Node) -> bool {
    let has_same_place =
        former.peer_address == new.peer_address || former.ordinal.is_some() && former.ordinal == new.ordinal;
    former.uuid != new.uuid && has_same_place
}
