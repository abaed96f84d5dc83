//! The nodes of the cluster and the replicas of a collection. A partition is a shard in Qdrant, a node is a
//! peer.

use axum::http::StatusCode;
use flotilla_proto::v1;
use serde_json::json;

use crate::answer::Answer;
use crate::call::RestCall;
use crate::failure::Failure;
use crate::maps::json_object;

const NODES_ONLY: v1::DescribeRequest = v1::DescribeRequest {
    with_hidden: false,
    without_collections: true,
    accepts_parts: false,
    known_epoch: 0,
    collections: Vec::new(),
};

/// Describes the nodes. Qdrant does not call a single node a cluster.
pub(crate) async fn cluster(call: RestCall) -> Result<Answer, Failure> {
    let placement = call.backend.describe_cluster(NODES_ONLY).await?.placement.unwrap_or_default();
    let [first, _, ..] = placement.nodes.as_slice() else {
        return Answer::json(&json!({"status": "disabled"}));
    };
    let peer =
        |node: &v1::Node| (node.id.to_string(), json!({"uri": format!("http://{}/", node.peer_address)}));
    let peers = json_object(placement.nodes.iter().map(peer));
    let leader = placement.meta.first().copied();
    Answer::json(&json!({
        "status": "enabled",
        "peer_id": first.id,
        "peers": peers,
        "raft_info": {
            "term": 0,
            "commit": placement.epoch,
            "pending_operations": 0,
            "leader": leader,
            "role": null,
            "is_voter": true,
        },
        "consensus_thread_status": {"consensus_thread_status": "working", "last_update": "1970-01-01T00:00:00Z"},
        "message_send_failures": {},
    }))
}

/// Rejects a change of the nodes. A single node responds as in Qdrant.
pub(crate) async fn reject_change(call: RestCall) -> Result<Answer, Failure> {
    let placement = call.backend.describe_cluster(NODES_ONLY).await?.placement.unwrap_or_default();
    if placement.nodes.len() > 1 {
        return Err(Failure::unsupported("Changes of the cluster through this API are"));
    }
    Err(Failure::new(StatusCode::METHOD_NOT_ALLOWED, "The server runs in standalone mode, with one node"))
}

/// Describes the replicas of a collection. Those on the first node are the local ones.
pub(crate) async fn collection(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request = v1::GetCollectionRequest { name: collection.name.clone() };
    let status = call.backend.collection_status(request).await?.status.unwrap_or_default();
    let partitions = &collection.placement().partitions;
    let peer =
        partitions.iter().flat_map(|partition| &partition.replicas).map(|node| node.0).min().unwrap_or(0);
    let mut local = Vec::new();
    let mut remote = Vec::new();
    for partition in partitions {
        let id = partition.id.0;
        let indexing = status.indexing.iter().find(|indexing| indexing.partition == id);
        let points = indexing.map_or(0, |indexing| indexing.records);
        for node in &partition.replicas {
            match node.0 {
                node if node == peer => {
                    local.push(json!({"shard_id": id, "points_count": points, "state": "Active"}));
                }
                node => remote.push(json!({"shard_id": id, "peer_id": node, "state": "Active"})),
            }
        }
    }
    Answer::json(&json!({
        "peer_id": peer,
        "shard_count": partitions.len(),
        "local_shards": local,
        "remote_shards": remote,
        "shard_transfers": [],
    }))
}
