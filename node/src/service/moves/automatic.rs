//! Queues the moves that the cluster plans by itself. Periodic calls continue the work after failed or
//! aborted moves.

use std::collections::BTreeSet;

use flotilla_meta::catalogue::Change;
use flotilla_meta::catalogue::moves::{MoveKind, PlannedMove};
use flotilla_meta::plan::{Goal, PlanInput, SCALE_REASON};
use flotilla_meta::replication::{BALANCE_REASON, HEAL_REASON};
use flotilla_meta::{plan, replication};
use flotilla_model::ids::{Epoch, NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;

use super::MovePlanner;

/// Maximum number of moves that balancing queues at once. The next plan uses newer sizes and loads.
const BALANCING_MOVES_MAX: usize = 64;
/// An evacuation queues further moves only while fewer than this number are open.
const EVACUATION_MOVES_MAX: usize = 1_000;

impl MovePlanner {
    /// Queues the remaining moves away from the nodes in `failed`, and from those that a scale-in request
    /// drains. Returns why a replica of a failed node cannot move, or an empty text.
    pub async fn queue_evacuations(
        &self,
        failed: &BTreeSet<NodeId>,
        input: &PlanInput,
    ) -> Result<String, ApiError> {
        let leaving = self.node.meta.read_catalogue(|catalogue| catalogue.scaling.leaving.clone());
        let mut obstacle = String::new();
        for node in failed.union(&leaving) {
            let moving = self.partitions_with_open_moves();
            let has_backlog = self.node.meta.read_catalogue(|catalogue| {
                let relocations = catalogue.moves.open().filter_map(|m| m.planned.kind.relocation());
                relocations.filter(|(_, from, _)| from == node).count() >= EVACUATION_MOVES_MAX
            });
            if has_backlog {
                continue;
            }
            let (epoch, mut planned) = self.plan_replicas(&Goal::Drain(*node), input)?;
            if let Some(warning) = planned.warnings.pop().filter(|_| failed.contains(node)) {
                obstacle = warning;
            }
            planned
                .moves
                .retain(|m| m.kind.relocation().is_some_and(|(partition, ..)| !moving.contains(&partition)));
            planned.moves.truncate(EVACUATION_MOVES_MAX);
            let reason = if leaving.contains(node) { SCALE_REASON } else { HEAL_REASON };
            self.queue_as(reason, epoch, planned.moves).await?;
        }
        Ok(obstacle)
    }

    /// Queues the additions of missing replicas, and the removals of those above the replication factor.
    pub async fn queue_replication(&self, input: &PlanInput) -> Result<(), ApiError> {
        let moving = self.partitions_with_open_moves();
        let map = self.node.meta.map();
        let mut moves = replication::missing_replicas(&map, input, &moving);
        let missing = moves.len();
        moves.extend(replication::surplus_replicas(&map, input, &moving));
        if !moves.is_empty() {
            let surplus = moves.len() - missing;
            self.node.meta.change(Change::QueueMoves { epoch: map.epoch, moves }).await?;
            tracing::info!(missing, surplus, "adjusting the number of replicas");
        }
        Ok(())
    }

    /// Queues moves that even out the nodes. Returns whether there are any.
    pub async fn queue_balancing(&self, input: &PlanInput) -> Result<bool, ApiError> {
        let map = self.node.meta.map();
        let planned = plan::plan(&map, &Goal::Balance(BALANCING_MOVES_MAX), input)?;
        self.queue_as(BALANCE_REASON, map.epoch, planned.moves).await
    }

    /// Queues the moves with this reason. Returns whether there are any.
    async fn queue_as(
        &self,
        reason: &str,
        epoch: Epoch,
        mut moves: Vec<PlannedMove>,
    ) -> Result<bool, ApiError> {
        let replicas = moves.len();
        if replicas > 0 {
            moves.iter_mut().for_each(|planned| reason.clone_into(&mut planned.reason));
            self.node.meta.change(Change::QueueMoves { epoch, moves }).await?;
            tracing::info!(replicas, reason, "moving replicas");
        }
        Ok(replicas > 0)
    }

    /// Returns the partitions with queued or running moves of replicas.
    fn partitions_with_open_moves(&self) -> BTreeSet<PartitionId> {
        self.node.meta.read_catalogue(|catalogue| {
            let partitions = catalogue.moves.open().filter_map(|m| match m.planned.kind {
                MoveKind::Replica { partition, .. } => Some(partition),
                MoveKind::Slots { .. } => None,
            });
            partitions.collect()
        })
    }
}
