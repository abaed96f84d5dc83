//! Answers the calls of other replicas about the files of sealed segments.

use std::time::Duration;

use flotilla_env::{clock, task};
use flotilla_model::Violation;
use flotilla_model::ids::{Epoch, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer;
use flotilla_storage::{FileRange, SegmentName, SegmentRead};

use crate::partition::registry::Registry;
use crate::worker::HeldObjectsQuery;

/// The caller has already checked the cluster and the node id of the request.
pub async fn read(
    registry: &Registry,
    id: PartitionId,
    request: peer::ReadSegmentRequest,
    timeout: Duration,
) -> Result<peer::ReadSegmentResponse, ApiError> {
    let name = request.segment[..].try_into().map_err(|_| {
        Violation::new("segment", format!("has {} bytes instead of 16", request.segment.len()))
    })?;
    let ranges = request.ranges.into_iter();
    let ranges = ranges.map(|range| FileRange { file: range.file, offset: range.offset, len: range.bytes });
    let read = SegmentRead { segment: SegmentName(name), ranges: ranges.collect() };
    let replica = registry.replica(id, Epoch(0), timeout).await?;
    let replica = replica.ok_or_else(|| ApiError::NotFound("replica of partition", id.to_string()))?;
    if request.is_searched {
        // Otherwise a leader without searches of its own would postpone the indexes.
        replica.worker.record_search(clock::now());
    }
    let store = replica.store.clone();
    let data = task::spawn_cpu(move || store.read_segment(&read)).await;
    let data = data.map_err(|error| ApiError::Internal(error.to_string()))?;
    let data = data.map_err(|fault| ApiError::Unavailable(fault.to_string()))?;
    let data = data.ok_or_else(|| ApiError::NotFound("segment of partition", id.to_string()))?;
    Ok(peer::ReadSegmentResponse { data: data.into() })
}

/// Answers a [`HeldObjectsQuery`]. Only a replica that serves knows its objects.
pub async fn held_objects(
    registry: &Registry,
    id: PartitionId,
    body: &[u8],
    timeout: Duration,
) -> Result<peer::Envelope, ApiError> {
    let query: HeldObjectsQuery =
        postcard::from_bytes(body).map_err(|_| Violation::new("body", "is incomplete or damaged"))?;
    let replica = registry.replica(id, Epoch(0), timeout).await?;
    let replica = replica.ok_or_else(|| ApiError::NotFound("replica of partition", id.to_string()))?;
    replica.group().wait_applied(query.applied_min).await?;
    let held = postcard::to_vec(&replica.worker.held_objects(query.objects));
    Ok(peer::Envelope { to: None, body: held.map_err(|error| ApiError::Internal(error.to_string()))?.into() })
}
