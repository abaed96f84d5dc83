//! Compaction on request: lets all nodes remove the deleted data of a collection from their files.
//!
//! The router calls every node, because a node can have data of a replica that has moved away. If no node
//! reports remaining work, a second round lets them rewrite their logs. It also detects data that a Raft
//! snapshot has copied during the first round.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::ids::{CollectionId, PartitionId};
use flotilla_model::placement::{Node, PlacementMap};
use flotilla_model::tenant::check_tenant;
use flotilla_proto::api_error::{ApiError, invalid, status_text};
use flotilla_proto::{call_timeout, shard, v1};
use futures::future::join_all;
use tonic::{Code, Status};

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;

/// Timeout of a node in the first round. It waits at most 7 s for its replicas.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);

/// See `Collections.Compact`.
pub(crate) async fn compact(
    router: &Router,
    request: v1::CompactCollectionRequest,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    let v1::CompactCollectionRequest { name, mut log_indexes } = request;
    // The router's own map may lack an acknowledged deletion of a vector or a collection.
    let map = super::cluster::current_map(router, deadline).await?;
    // Limits the copies for the nodes.
    log_indexes.retain(|partition, _| map.partition(PartitionId(*partition)).is_some());
    let collection_id = match map.collection(map.aliases.get(&name).unwrap_or(&name)) {
        Some(collection) => collection.id.to_string(),
        None if name.is_empty() => String::new(),
        None => return Err(ApiError::NotFound("collection", name).into()),
    };
    erase(router, &map, collection_id, log_indexes, deadline).await
}

/// Deletes the collections of a tenant, and returns the work that remains until no node has their files.
pub(crate) async fn delete_tenant(
    router: &Router,
    request: v1::DeleteCollectionRequest,
    deadline: Deadline,
) -> Result<v1::DeleteCollectionResponse, Status> {
    let tenant = request.tenant.clone();
    check_tenant("tenant", &tenant).map_err(invalid)?;
    if !request.name.is_empty() {
        return Err(invalid(Violation::new("tenant", "cannot be combined with name")));
    }
    router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(delete)).await?;
    let map = super::cluster::current_map(router, deadline).await?;
    router.placement.wait_for(map.epoch, deadline).await?;
    let only_deleted = CollectionId::nil().to_string();
    let mut pending = erase(router, &map, only_deleted, BTreeMap::new(), deadline).await?.pending;
    let map = super::cluster::current_map(router, deadline).await?;
    if map.collections.of_tenant(&tenant).next().is_some() {
        pending.push("the tenant has created a collection again: revoke its credentials".to_owned());
    }
    Ok(v1::DeleteCollectionResponse { pending })
}

async fn erase(
    router: &Router,
    map: &PlacementMap,
    collection_id: String,
    log_indexes: BTreeMap<u64, u64>,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    let request =
        shard::CompactRequest { node: 0, epoch: map.epoch.0, collection_id, log_indexes, with_log: false };
    let first = call_nodes(router, map, &request, deadline.capped(NODE_TIMEOUT)).await?;
    if !first.pending.is_empty() {
        return Ok(first);
    }
    let request = shard::CompactRequest { log_indexes: first.log_indexes, with_log: true, ..request };
    call_nodes(router, map, &request, deadline).await
}

/// Calls all nodes, also if some fail, and merges their responses.
async fn call_nodes(
    router: &Router,
    map: &PlacementMap,
    request: &shard::CompactRequest,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    let responses = join_all(map.nodes.iter().map(|node| call_node(router, node, request, deadline))).await;
    let mut log_indexes: BTreeMap<u64, u64> = request.log_indexes.clone();
    let mut pending = Vec::new();
    for (node, response) in map.nodes.iter().zip(responses) {
        let response = response.map_err(|status| node_error(node, &status))?;
        for (partition, index) in response.log_indexes {
            // Each replica's index includes all acknowledged writes, so the lowest one is sufficient.
            log_indexes.entry(partition).and_modify(|known| *known = index.min(*known)).or_insert(index);
        }
        pending.extend(response.pending.iter().map(|work| format!("node {}: {work}", node.id)));
    }
    Ok(v1::CompactCollectionResponse { log_indexes, pending })
}

async fn call_node(
    router: &Router,
    node: &Node,
    request: &shard::CompactRequest,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    let message = shard::CompactRequest { node: node.id.0, ..request.clone() };
    let request = call_timeout::request(message, deadline.next_hop_timeout());
    let mut meta = router.fanout.pool.meta(&node.address)?;
    Ok(deadline.enforce(meta.compact(request)).await?.into_inner())
}

fn node_error(node: &Node, status: &Status) -> Status {
    let Node { id, address, .. } = node;
    let reason = status_text(status);
    let message = |state: &str| {
        format!("node {id} at {address} {state}, so it may still contain deleted data: {reason}")
    };
    match status.code() {
        Code::DataLoss => ApiError::DataLoss(message("has a damaged replica")).into(),
        Code::NotFound => {
            ApiError::Aborted("the collection was deleted; compact all collections".to_owned()).into()
        }
        Code::Unimplemented => ApiError::Unimplemented(message("runs an older version")).into(),
        _ => ApiError::Unavailable(message("is unavailable")).into(),
    }
}
