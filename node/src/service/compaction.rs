//! Answers the calls of `flotilla collections compact`: each call advances the erasure on this node, and
//! returns its state.

use std::time::Duration;

use flotilla_meta::MetaGroup;
use flotilla_model::ids::Epoch;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::{shard, v1};

use super::parse_id;
use crate::partition::registry::{ErasureProgress, Registry};

/// Maximum number of descriptions of remaining work in a response.
const PENDING_MAX: usize = 10;
/// Maximum time that a call waits for the caller's placement map.
const MAP_WAIT_MAX: Duration = Duration::from_secs(2);

/// See `Meta.Compact`.
pub async fn compact(
    registry: &Registry,
    meta: &MetaGroup,
    request: shard::CompactRequest,
) -> Result<v1::CompactCollectionResponse, ApiError> {
    let shard::CompactRequest { node, epoch, collection_id, log_indexes, with_log } = request;
    if node != registry.node().0 {
        return Err(ApiError::Unavailable(format!("its address now belongs to node {}", registry.node())));
    }
    let only = (!collection_id.is_empty()).then(|| parse_id("collection_id", &collection_id)).transpose()?;
    if registry.wait_for_epoch(Epoch(epoch), MAP_WAIT_MAX).await.is_err() {
        let pending = vec![format!("the placement map of epoch {epoch} is not applied yet")];
        return Ok(v1::CompactCollectionResponse { pending, ..Default::default() });
    }
    let map = meta.map();
    // If the collection was deleted meanwhile, its files can only be found among those of all collections.
    if let Some(id) = only.filter(|id| !id.is_nil() && map.collection_by_id(*id).is_none()) {
        return Err(ApiError::NotFound("collection", id.to_string()));
    }
    let ErasureProgress { log_indexes, mut pending } = match only {
        Some(id) if id.is_nil() => registry.deleted_collections(&map),
        _ => registry.erase(&map, only, &log_indexes).await?,
    };
    if pending.is_empty() && with_log {
        pending.extend(registry.compact_log().await?);
    }
    pending.truncate(PENDING_MAX);
    Ok(v1::CompactCollectionResponse { log_indexes, pending, ..Default::default() })
}
