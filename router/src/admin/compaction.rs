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
use flotilla_model::tenant::{check_tenant, split_qualified_name};
use flotilla_proto::api_error::{ApiError, invalid, status_text};
use flotilla_proto::{call_timeout, shard, v1};
use futures::future::join_all;
use tonic::{Code, Status};

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::request::scope::Scope;

/// Number of descriptions of the remaining work for each node.
const PENDING_MAX: usize = 10;
/// The pause between two rounds of a call that waits for the end.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a node in the first round. It waits at most 7 s for its replicas.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);

/// Continues the compaction of these collections, or of all if there are none. Also waits until the files of
/// deleted collections are removed.
pub(crate) async fn compact(
    router: &Router,
    map: &PlacementMap,
    ids: &[CollectionId],
    mut log_indexes: BTreeMap<u64, u64>,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    // Limits the copies for the nodes.
    log_indexes.retain(|partition, _| map.partition(PartitionId(*partition)).is_some());
    let targets = match ids {
        [] => vec![String::new()],
        ids => [CollectionId::nil()].iter().chain(ids).map(CollectionId::to_string).collect(),
    };
    erase(router, map, &targets, log_indexes, deadline).await
}

/// Deletes the collections of a tenant, and returns the work that remains until no node has their files.
pub(crate) async fn delete_tenant(
    router: &Router,
    scope: &Scope,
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
    let mut pending = erase(router, &map, &[only_deleted], BTreeMap::new(), deadline).await?.pending;
    let map = super::cluster::current_map(router, deadline).await?;
    if map.collections.of_tenant(&tenant).next().is_some() {
        pending.push("the tenant has created a collection again: revoke its credentials".to_owned());
    }
    let is_own = |name: &str| split_qualified_name(name).0 == Some(tenant.as_str());
    let snapshots = super::snapshots::containing(router, scope, is_own).await?.into_iter().take(PENDING_MAX);
    pending.extend(snapshots.map(|snapshot| format!("{snapshot} contains records of the tenant: delete it")));
    Ok(v1::DeleteCollectionResponse { pending, ..Default::default() })
}

/// Waits for half of the time until no node has the records of removed collections. Returns the pending work.
pub(super) async fn erase_removed(router: &Router, deadline: Deadline) -> Result<Vec<String>, Status> {
    let last_call = deadline.capped(deadline.remaining() / 2);
    let deadline = deadline.capped(deadline.remaining() * 3 / 4);
    loop {
        let map = super::cluster::current_map(router, deadline).await?;
        let pending =
            erase(router, &map, &[CollectionId::nil().to_string()], BTreeMap::new(), deadline).await?.pending;
        if pending.is_empty() || last_call.has_passed() {
            return Ok(pending);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn erase(
    router: &Router,
    map: &PlacementMap,
    targets: &[String],
    log_indexes: BTreeMap<u64, u64>,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    let mut response = v1::CompactCollectionResponse { log_indexes, ..Default::default() };
    for is_second in [false, true] {
        for (position, collection_id) in targets.iter().cloned().enumerate() {
            let with_log = is_second && position + 1 == targets.len() && response.pending.is_empty();
            let log_indexes = std::mem::take(&mut response.log_indexes);
            let request =
                shard::CompactRequest { node: 0, epoch: map.epoch.0, collection_id, log_indexes, with_log };
            let part = call_nodes(
                router,
                map,
                &request,
                if is_second { deadline } else { deadline.capped(NODE_TIMEOUT) },
            )
            .await?;
            response.log_indexes = part.log_indexes;
            response.pending.extend(part.pending);
        }
        if !response.pending.is_empty() {
            break;
        }
    }
    response.pending.truncate(PENDING_MAX * map.nodes.len());
    Ok(response)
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
    Ok(v1::CompactCollectionResponse { log_indexes, pending, ..Default::default() })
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
        _ => ApiError::Unavailable(message("is unavailable")).into(),
    }
}
