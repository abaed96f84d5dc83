//! Digests: the leader requests them from all replicas of a partition, and each replica answers.

use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::ids::{Epoch, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::{peer, v1};

use crate::partition::Replica;
use crate::partition::registry::Registry;

/// Time reserved for the response, so that one late replica does not make the whole call time out.
const RESPONSE_MARGIN: Duration = Duration::from_millis(200);

/// Returns the digest of each replica of the partition that `replica` leads, or the replica's error.
pub async fn collect(
    replica: &Replica,
    deep: bool,
    timeout: Duration,
) -> Result<Vec<v1::ReplicaDigest>, ApiError> {
    let mut comparison =
        replica.compare_digests(deep, timeout.saturating_sub(RESPONSE_MARGIN.min(timeout / 4))).await?;
    let digests = comparison.digests.into_iter().map(|(node, digest)| {
        let (digest, error) =
            digest.map_or_else(|error| (String::new(), error), |digest| (digest, String::new()));
        let partition = replica.id().0;
        let repairs = comparison.repairs.remove(&node).unwrap_or_default();
        let is_damaged = comparison.damaged.contains(&node);
        v1::ReplicaDigest {
            partition,
            node: node.0,
            log_index: comparison.index,
            digest,
            error,
            repairs,
            is_damaged,
        }
    });
    Ok(digests.collect())
}

/// Returns the digest of this node's replica. The caller has already checked the cluster and the node id of
/// the request.
pub async fn answer(
    registry: &Registry,
    request: peer::DigestRequest,
    timeout: Duration,
) -> Result<peer::DigestResponse, ApiError> {
    let to = request.to.ok_or_else(|| Violation::new("to", "is missing"))?;
    let id = PartitionId(to.group);
    let replica = registry.replica(id, Epoch(0), timeout).await?;
    let replica = replica.ok_or_else(|| ApiError::NotFound("replica of partition", id.to_string()))?;
    replica.report_digest(request.log_index, request.deep, &request.majority).await
}
