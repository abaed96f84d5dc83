//! The calls of a replacement to the meta group, which decides whether it is open, committed or cancelled.

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{CollectionId, Epoch};
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard::replace_request::Turn;
use flotilla_proto::{shard, v1};
use tonic::{Code, Status};

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::nodes::placement::PinnedPlacement;

/// How long a replacement waits for a slot move of the collection.
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);

/// Identifies a replacement at the meta group.
#[derive(Clone)]
pub(super) struct Registration {
    pub router: Arc<Router>,
    pub collection: CollectionId,
    pub id: v1::RequestId,
    /// The request that the replacement belongs to.
    pub request: v1::RequestId,
}

impl Registration {
    /// Opens the replacement. Waits while slots of the collection move.
    pub async fn open(&self, name: &str) -> Result<shard::ReplaceResponse, Status> {
        let deadline = Deadline::after(MOVE_TIMEOUT);
        let placement = &self.router.placement;
        let mut placements = placement.sequence(name, deadline);
        loop {
            let status = match self.report_turn(Turn::Open, 0, 0).await {
                Err(status) if status.code() == Code::Aborted => status,
                result => return result,
            };
            // The router's map can be older than the refusal. Each further placement is newer, or available
            // after a pause.
            if placements.next().await.is_err()
                || placement.wait_and_refresh(deadline, |map| is_settled(map, self.collection)).await.is_err()
            {
                return Err(status);
            }
        }
    }

    /// Reports a turn to the meta group. Idempotent.
    pub async fn report_turn(
        &self,
        turn: Turn,
        settled: u64,
        content_hash: u64,
    ) -> Result<shard::ReplaceResponse, Status> {
        let message = shard::ReplaceRequest {
            collection_id: self.collection.to_string(),
            id: Some(self.id),
            turn: turn.into(),
            settled,
            request: Some(self.request),
            content_hash,
        };
        let router = &self.router;
        router
            .run_part(|deadline| router.fanout.meta(deadline, ResendPolicy::Always, message, rpc!(replace)))
            .await
    }

    /// Returns the placement of the collection at this epoch or a later one.
    pub async fn placement_since(&self, epoch: u64, name: &str) -> Result<PinnedPlacement, Status> {
        let router = &self.router;
        let current = router.run_part(|deadline| async move {
            router.placement.wait_for(Epoch(epoch), deadline).await?;
            router.placement.pinned(name, deadline).await
        });
        current.await
    }

    /// Adds the cause to the error of a cancelled replacement, because the meta group does not store it.
    /// Returns other errors unchanged. `has_stalled` is whether a partition has waited long enough for a part
    /// to cancel it.
    pub async fn explain(&self, status: Status, begun_with: &PinnedPlacement, has_stalled: bool) -> Status {
        if status.code() != Code::Aborted {
            return status;
        }
        let Ok(closed) = self.report_turn(Turn::Close, 0, 0).await else { return status };
        let Ok(current) = self.placement_since(closed.epoch, &begun_with.spec.name).await else {
            return status;
        };
        let cause = if !current.has_layout_of(begun_with) {
            "the partitions of the collection have changed: send it again"
        } else if schema(&current.spec) != schema(&begun_with.spec) {
            "the schema of the collection has changed: send it again"
        } else if has_stalled {
            "a partition received no part of it for too long: send it again"
        } else {
            "another call with the same request id has begun"
        };
        ApiError::Aborted(format!("the replacement has changed nothing, because {cause}")).into()
    }
}

/// Returns the specification without the values that can change during a replacement.
fn schema(spec: &CollectionSpec) -> CollectionSpec {
    let mut schema = CollectionSpec { partitions: 0, replication_factor: 0, ..spec.clone() };
    schema.embeddings.values_mut().for_each(|embedding| embedding.is_filling = false);
    schema
}

/// Whether no slots of the collection are moving.
fn is_settled(map: &PlacementMap, id: CollectionId) -> bool {
    map.collection_by_id(id).is_none_or(|collection| collection.slot_move.is_none())
}
