//! Converts an operator's goal into moves, and queues them.
//!
//! A plan is computed from the map, the open moves and the status of the nodes. Applying a plan computes it
//! again. If the request contains the epoch of a map, it fails if the map has changed since. Growing a
//! collection adds the partitions first and then queues slot moves.

mod automatic;

use std::collections::BTreeMap;

use flotilla_meta::catalogue::moves::{Move, MoveControl, MoveKind, MoveState, PlannedMove};
use flotilla_meta::catalogue::replica_placement::with_absent_voters;
use flotilla_meta::catalogue::scaling::voting_replicas;
use flotilla_meta::catalogue::{Change, Outcome};
use flotilla_meta::plan;
use flotilla_meta::plan::{Goal, Plan, PlanInput};
use flotilla_model::Violation;
use flotilla_model::ids::{CollectionId, Epoch, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Partition, PlacementMap};
use flotilla_model::schema::{Strategy, check_range};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal as WireGoal;

use super::node_handles::NodeHandles;
use super::node_status;
use super::splits::choose_split_keys;

/// Maximum number of attempts to queue moves while the map changes.
const ATTEMPTS_MAX: u32 = 20;
/// Copy rate in bytes per second that plans assume if there is no rate limit.
const ASSUMED_BYTES_PER_SECOND: u64 = 64 << 20;

/// Plans and queues moves: see the module.
#[derive(Clone)]
pub(crate) struct MovePlanner {
    pub node: NodeHandles,
}

enum RequestedGoal {
    Replicas(Goal),
    Leave(NodeId),
    Grow(String, u32),
    Scale(u32),
}

fn goal_from_wire(request: &v1::PlanRequest) -> RequestedGoal {
    match &request.goal {
        None | Some(WireGoal::Rebalance(_)) => RequestedGoal::Replicas(Goal::Rebalance),
        Some(WireGoal::Drain(node)) => RequestedGoal::Replicas(Goal::Drain(NodeId(*node))),
        Some(WireGoal::Scale(target)) => RequestedGoal::Scale(*target),
        Some(WireGoal::Remove(node)) => RequestedGoal::Leave(NodeId(*node)),
        Some(WireGoal::Replace(v1::Replace { node, new_node })) => RequestedGoal::Replicas(Goal::Replace(
            NodeId(*node),
            (*new_node != 0).then_some(NodeId(*new_node)),
        )),
        Some(WireGoal::MoveReplica(v1::MoveReplica { partition, from, to })) => {
            RequestedGoal::Replicas(Goal::Move(PartitionId(*partition), NodeId(*from), NodeId(*to)))
        }
        Some(WireGoal::AddPartitions(v1::AddPartitions { collection, partitions })) => {
            RequestedGoal::Grow(collection.clone(), *partitions)
        }
    }
}

impl MovePlanner {
    async fn plan_input(&self) -> Result<PlanInput, ApiError> {
        // Only the leader has the list of reachable nodes.
        self.node.meta.read_fence().await?;
        Ok(node_status::collect(&self.node, &BTreeMap::new()).await.plan_input)
    }

    /// Returns the moves that a goal requires, without starting them.
    pub async fn plan(&self, request: v1::PlanRequest) -> Result<v1::PlanResponse, ApiError> {
        let plan_input = self.plan_input().await?;
        let map = self.node.meta.map();
        match goal_from_wire(&request) {
            RequestedGoal::Replicas(goal) => {
                let (_, planned) = self.plan_replicas(&goal, &plan_input)?;
                let is_impossible = planned.check_possible(&goal).is_err();
                Ok(v1::PlanResponse { is_impossible, ..self.plan_to_wire(&map, planned) })
            }
            RequestedGoal::Leave(node) => {
                let warnings = vec![removal_warning(&map, node)?];
                let is_impossible = voting_replicas(&map, node) > 0;
                Ok(v1::PlanResponse { epoch: map.epoch.0, warnings, is_impossible, ..Default::default() })
            }
            RequestedGoal::Grow(name, partitions) => {
                let placement = find_collection(&map, &name)?;
                check_growth(placement, partitions)?;
                let mut grown = self.after_open_moves(placement);
                // The new partitions get their ids when the plan is applied.
                grown.partitions.resize(partitions as usize, Partition::new(PartitionId(0), Vec::new()));
                let moves = slot_moves(&grown, &plan_input);
                let warnings = range_warnings(placement);
                Ok(self.plan_to_wire(&map, Plan { moves, warnings, ..Plan::default() }))
            }
            RequestedGoal::Scale(target) => {
                let catalogue = self.node.meta.read_catalogue(Clone::clone);
                let scaled = plan::plan_scale(catalogue, target, &plan_input)?;
                let scale = Some(v1::ScalePlan {
                    leaving: scaled.leaving.iter().map(|node| node.0).collect(),
                    returning: scaled.returning.iter().map(|node| node.0).collect(),
                });
                let is_impossible = !scaled.plan.is_complete();
                Ok(v1::PlanResponse { scale, is_impossible, ..self.plan_to_wire(&map, scaled.plan) })
            }
        }
    }

    fn plan_to_wire(&self, map: &PlacementMap, planned: Plan) -> v1::PlanResponse {
        let Plan { moves, mut warnings, open_moves, .. } = planned;
        if !open_moves.is_empty() {
            let count = open_moves.len();
            warnings.push(format!("earlier moves for the same purpose have not finished yet: {count}"));
        }
        let rate = self.rate();
        let moves: Vec<v1::Move> =
            moves.iter().map(|planned_move| planned_to_wire(planned_move, map, rate)).collect();
        v1::PlanResponse {
            epoch: map.epoch.0,
            bytes: moves.iter().map(|m| m.bytes).sum(),
            seconds: moves.iter().map(|m| m.seconds).sum(),
            moves,
            warnings,
            ..Default::default()
        }
    }

    fn rate(&self) -> u64 {
        match self.node.meta.read_catalogue(|catalogue| catalogue.moves.bytes_per_second) {
            0 => ASSUMED_BYTES_PER_SECOND,
            rate => rate,
        }
    }

    /// Grows a collection to this number of partitions.
    pub async fn grow(&self, collection: String, partitions: u32) -> Result<(), ApiError> {
        let goal = Some(WireGoal::AddPartitions(v1::AddPartitions { collection, partitions }));
        self.apply(v1::ApplyRequest { plan: Some(v1::PlanRequest { goal }), epoch: 0 }).await.map(drop)
    }

    /// Applies a plan.
    pub async fn apply(&self, request: v1::ApplyRequest) -> Result<v1::ApplyResponse, ApiError> {
        let moves = self.execute_plan(request).await?;
        Ok(v1::ApplyResponse { moves, epoch: self.node.meta.map().epoch.0 })
    }

    /// Makes the changes of a plan. Returns the ids of its moves, including earlier ones that serve the same
    /// goal and have not ended.
    async fn execute_plan(&self, request: v1::ApplyRequest) -> Result<Vec<u64>, ApiError> {
        let goal = goal_from_wire(&request.plan.unwrap_or_default());
        let plan_input = self.plan_input().await?;
        let map = self.node.meta.map();
        check_epoch(request.epoch, map.epoch)?;
        match goal {
            RequestedGoal::Replicas(goal) => {
                self.queue_replica_moves(&goal, request.epoch, &plan_input).await
            }
            RequestedGoal::Leave(node) => {
                // The cluster may have removed a stopped node already.
                if !self.node.meta.read_catalogue(|catalogue| catalogue.is_removed(node)) {
                    self.node.meta.change(Change::RemoveNode { node }).await?;
                }
                Ok(Vec::new())
            }
            RequestedGoal::Grow(name, partitions) => {
                let placement = find_collection(&map, &name)?;
                check_growth(placement, partitions)?;
                let alive: Vec<NodeId> = plan_input.alive.iter().copied().collect();
                let alive =
                    with_absent_voters(&map, &alive, placement.spec.replication_factor).unwrap_or(alive);
                let splits = choose_split_keys(&self.node, placement, partitions, &plan_input).await?;
                let grow = Change::Grow { name, partitions, alive, splits };
                let grown = if placement.partitions.len() as u32 == partitions {
                    placement.clone()
                } else {
                    self.node.meta.change_collection(grow).await?
                };
                self.queue_slots(grown.id, &plan_input).await
            }
            RequestedGoal::Scale(_) => {
                Err(Violation::new("plan.scale", "is only for Plan: call Scale").into())
            }
        }
    }

    /// Plans a goal behind the open moves. Returns the epoch of the map that the plan uses.
    fn plan_replicas(&self, goal: &Goal, plan_input: &PlanInput) -> Result<(Epoch, Plan), ApiError> {
        let (map, open) = self.node.meta.read_catalogue(|catalogue| {
            (catalogue.map.share(), catalogue.moves.open().cloned().collect::<Vec<Move>>())
        });
        Ok((map.epoch, plan::plan_behind(&open, map, goal, plan_input)?))
    }

    /// Queues the moves that a goal still requires. Returns their ids, and those of the open moves that serve
    /// the same goal.
    async fn queue_replica_moves(
        &self,
        goal: &Goal,
        mut requested_epoch: u64,
        plan_input: &PlanInput,
    ) -> Result<Vec<u64>, ApiError> {
        let (epoch, planned) = self.plan_replicas(goal, plan_input)?;
        check_epoch(requested_epoch, epoch)?;
        planned.check_possible(goal)?;
        for id in planned.impossible_moves {
            match self.node.meta.change(Change::ControlMoves(MoveControl::Abort(Some(id)))).await {
                Ok(outcome) => requested_epoch = epoch_after_abort(requested_epoch, &outcome),
                // The move has ended in the meantime.
                Err(ApiError::Aborted(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.queue(|| {
            let (epoch, planned) = self.plan_replicas(goal, plan_input)?;
            check_epoch(requested_epoch, epoch)?;
            planned.check_possible(goal)?;
            let is_complete = planned.is_complete();
            let Plan { moves, open_moves, .. } = planned;
            let change = match *goal {
                // One command for both changes: if its outcome is unknown, the state of the node still
                // matches its moves.
                Goal::Drain(node) | Goal::Replace(node, _) if is_complete => {
                    Some(Change::Drain { node, epoch, moves })
                }
                _ if moves.is_empty() => None,
                // A node that keeps some of its replicas also keeps its state.
                _ => Some(Change::QueueMoves { epoch, moves }),
            };
            Ok((open_moves, change))
        })
        .await
    }

    /// Makes the change that `plan` returns. Returns the ids of its moves, after those that `plan` returns.
    /// Plans again if the map changes meanwhile.
    async fn queue(
        &self,
        plan: impl Fn() -> Result<(Vec<u64>, Option<Change>), ApiError>,
    ) -> Result<Vec<u64>, ApiError> {
        let mut attempts = 0;
        loop {
            let (open_moves, change) = plan()?;
            let Some(change) = change else { return Ok(open_moves) };
            attempts += 1;
            match self.node.meta.change(change).await {
                Ok(Outcome::Moves(moves)) => return Ok([open_moves, moves].concat()),
                Ok(other) => return Err(ApiError::Internal(format!("unexpected outcome: {other:?}"))),
                Err(ApiError::Aborted(_)) if attempts < ATTEMPTS_MAX => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the collection as it will be after all open slot moves.
    fn after_open_moves(&self, placement: &CollectionPlacement) -> CollectionPlacement {
        let mut expected = placement.clone();
        let open: Vec<PlannedMove> = self
            .node
            .meta
            .read_catalogue(|catalogue| catalogue.moves.open().map(|m| m.planned.clone()).collect());
        for planned_move in open.into_iter().filter(|planned_move| planned_move.collection == placement.id) {
            let MoveKind::Slots { to, slots, .. } = planned_move.kind else { continue };
            let Some(owner) = placement.partitions.iter().position(|p| p.id == to) else { continue };
            for slot in slots {
                if let Some(slot_owner) = expected.slots.get_mut(usize::from(slot)) {
                    *slot_owner = owner as u16;
                }
            }
        }
        expected
    }

    /// Queues the slot moves that balance a collection, behind the open moves. Returns only the new ones.
    async fn queue_slots(
        &self,
        collection: CollectionId,
        plan_input: &PlanInput,
    ) -> Result<Vec<u64>, ApiError> {
        self.queue(|| {
            let map = self.node.meta.map();
            let placement = map
                .collection_by_id(collection)
                .ok_or_else(|| ApiError::NotFound("collection", collection.to_string()))?;
            let moves = slot_moves(&self.after_open_moves(placement), plan_input);
            let is_balanced = moves.is_empty();
            let change = Change::QueueMoves { epoch: map.epoch, moves };
            Ok((Vec::new(), (!is_balanced).then_some(change)))
        })
        .await
    }

    /// Returns all recorded moves.
    pub async fn moves(&self) -> Result<v1::MovesResponse, ApiError> {
        self.node.meta.read_fence().await?;
        let map = self.node.meta.map();
        let rate = self.rate();
        Ok(self.node.meta.read_catalogue(|catalogue| v1::MovesResponse {
            moves: catalogue.moves.all().map(|m| move_to_wire(m, &map, rate)).collect(),
            paused: catalogue.moves.is_paused,
            bytes_per_second: catalogue.moves.bytes_per_second,
            epoch: catalogue.map.epoch.0,
        }))
    }

    /// Pauses, resumes or aborts moves, or sets their rate limit.
    pub async fn control(&self, request: v1::ControlRequest) -> Result<(), ApiError> {
        let mut controls = Vec::new();
        match request.control() {
            v1::MoveControl::Pause => controls.push(MoveControl::Pause),
            v1::MoveControl::Resume => controls.push(MoveControl::Resume),
            v1::MoveControl::Abort if request.r#move == 0 => controls.push(MoveControl::Abort(None)),
            v1::MoveControl::Abort => controls.push(MoveControl::Abort(Some(request.r#move))),
            v1::MoveControl::Unspecified if request.bytes_per_second.is_some() => {}
            v1::MoveControl::Unspecified => {
                return Err(Violation::new("control", "is missing").into());
            }
        }
        controls.extend(request.bytes_per_second.map(MoveControl::Rate));
        for control in controls {
            self.node.meta.change(Change::ControlMoves(control)).await?;
        }
        Ok(())
    }

    /// Queues the rebuild of a failed replica, unless another move of its partition is open.
    pub async fn rebuild(&self, partition: PartitionId, node: NodeId) -> Result<(), ApiError> {
        let open_move: Option<Move> = self.node.meta.read_catalogue(|catalogue| {
            let mut open = catalogue.moves.open();
            open.find(|m| matches!(m.planned.kind, MoveKind::Replica { partition: p, .. } if p == partition))
                .cloned()
        });
        if let Some(open_move) = open_move {
            let is_adding =
                matches!(open_move.planned.kind, MoveKind::Replica { add: Some(add), .. } if add == node);
            if !is_adding || open_move.state != MoveState::Running {
                return Ok(());
            }
            // The replica failed while it was being added. End this move as failed, then remove the replica
            // and add it again.
            let failure = Some("the new replica failed during the copy".to_owned());
            self.node.meta.change(Change::EndMove { id: open_move.id, failure }).await?;
        }
        let map = self.node.meta.map();
        let can_spare = map
            .partition(partition)
            .is_some_and(|(_, p)| p.replicas.len() >= 3 || !p.replicas.contains(&node));
        if !can_spare {
            return Err(ApiError::FailedPrecondition(format!(
                "partition {partition} has fewer than 3 replicas: add a replica before you rebuild this one"
            )));
        }
        let planned = plan::plan(&map, &Goal::Rebuild(partition, node), &PlanInput::default())?;
        self.node.meta.change(Change::QueueMoves { epoch: map.epoch, moves: planned.moves }).await.map(drop)
    }
}

fn find_collection<'a>(map: &'a PlacementMap, name: &str) -> Result<&'a CollectionPlacement, ApiError> {
    map.collection(name).ok_or_else(|| ApiError::NotFound("collection", name.to_owned()))
}

/// Rejects a plan for another map. `requested` is 0 for a plan that is made now.
fn check_epoch(requested: u64, current: Epoch) -> Result<(), ApiError> {
    if requested != 0 && requested != current.0 {
        let reason =
            format!("the plan is for map epoch {requested}, but the map is at epoch {current}: plan again");
        return Err(ApiError::Aborted(reason));
    }
    Ok(())
}

/// Returns the epoch that a plan requires after it has aborted a move. The abort of a running move raises the
/// epoch by one. After a larger increase, the map also contains another change, so the plan remains outdated.
fn epoch_after_abort(requested: u64, outcome: &Outcome) -> u64 {
    let next = requested.saturating_add(1);
    if requested != 0 && *outcome == Outcome::Epoch(Epoch(next)) { next } else { requested }
}

fn check_growth(placement: &CollectionPlacement, partitions: u32) -> Result<(), ApiError> {
    let current = placement.partitions.len() as u32;
    let max = flotilla_model::limits::PARTITIONS_MAX;
    check_range("grow.partitions", current, max, partitions)?;
    Ok(())
}

/// Returns a warning for ranges: the plan does not contain all moves.
fn range_warnings(placement: &CollectionPlacement) -> Vec<String> {
    match placement.spec.strategy {
        Strategy::ConsistentHash | Strategy::ShardKey { .. } => Vec::new(),
        Strategy::Range { .. } => {
            vec![
                "ranges are split first, at keys that are chosen when the plan is applied; this adds moves"
                    .into(),
            ]
        }
    }
}

/// Returns the slot moves that balance a collection: one for each pair of partitions.
fn slot_moves(placement: &CollectionPlacement, plan_input: &PlanInput) -> Vec<PlannedMove> {
    let moves = plan::slot_moves(placement);
    let moves = moves.into_iter().map(|(from, to, slots)| {
        let source = placement.partitions.get(usize::from(from)).map_or(PartitionId(0), |p| p.id);
        let target = placement.partitions.get(usize::from(to)).map_or(PartitionId(0), |p| p.id);
        let owned_slots = placement.slots.iter().filter(|owner| **owner == from).count().max(1) as u64;
        let bytes = plan_input.bytes.get(&source).copied().unwrap_or(0) * slots.len() as u64 / owned_slots;
        let kind = MoveKind::Slots { from: source, to: target, slots };
        PlannedMove { collection: placement.id, kind, bytes, reason: "grow".to_owned() }
    });
    moves.collect()
}

fn planned_to_wire(planned_move: &PlannedMove, map: &PlacementMap, rate: u64) -> v1::Move {
    let mut wire = v1::Move {
        collection: map
            .collection_by_id(planned_move.collection)
            .map(|c| c.spec.name.clone())
            .unwrap_or_default(),
        bytes: planned_move.bytes,
        seconds: planned_move.bytes as f64 / rate.max(1) as f64,
        reason: planned_move.reason.clone(),
        ..Default::default()
    };
    match &planned_move.kind {
        MoveKind::Replica { partition, add, remove } => {
            wire.partition = partition.0;
            wire.add = add.map_or(0, |node| node.0);
            wire.remove = remove.map_or(0, |node| node.0);
        }
        MoveKind::Slots { from, to, slots } => {
            wire.partition = from.0;
            wire.to_partition = to.0;
            wire.slots = slots.iter().map(|slot| u32::from(*slot)).collect();
        }
    }
    wire
}

fn move_to_wire(m: &Move, map: &PlacementMap, rate: u64) -> v1::Move {
    let state = match m.state {
        MoveState::Queued => v1::MoveState::Queued,
        MoveState::Running => v1::MoveState::Running,
        MoveState::Done => v1::MoveState::Done,
        MoveState::Failed => v1::MoveState::Failed,
        MoveState::Aborted => v1::MoveState::Aborted,
    };
    v1::Move {
        id: m.id,
        state: state.into(),
        progress: f64::from(m.permille) / 1000.0,
        note: m.note.clone(),
        ..planned_to_wire(&m.planned, map, rate)
    }
}

fn removal_warning(map: &PlacementMap, node: NodeId) -> Result<String, ApiError> {
    map.node(node).ok_or_else(|| Violation::new("remove", format!("node {node} does not exist")))?;
    let count = map.count_partitions(|p, _| p.replica_nodes().any(|other| other == node));
    Ok(format!(
        "node {node} stores {count} replicas; it can be removed once none of them is a voter, and it cannot rejoin"
    ))
}

#[cfg(test)]
mod tests {
    use flotilla_meta::catalogue::{Catalogue, decode_outcome};
    use flotilla_model::placement::Node;
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    fn apply(catalogue: &mut Catalogue, change: &Change) -> Outcome {
        let reply = catalogue.apply(&change.encode());
        decode_outcome(&reply).unwrap().unwrap()
    }

    #[test]
    fn plan_remains_valid_after_its_own_aborts() {
        let mut catalogue = Catalogue::default();
        for n in 1..=2 {
            apply(&mut catalogue, &Change::AddNode(Node::new(NodeId(0), uuid::Uuid::from_u128(n), "h:1")));
        }
        let spec =
            CollectionSpec { name: "a".into(), partitions: 2, replication_factor: 1, ..Default::default() };
        let id = uuid::Uuid::nil();
        apply(&mut catalogue, &Change::Create { id, spec, alive: vec![NodeId(1)], owner: None });
        let to_node_2 = |partition| PlannedMove {
            collection: id,
            kind: MoveKind::Replica { partition, add: Some(NodeId(2)), remove: Some(NodeId(1)) },
            bytes: 0,
            reason: String::new(),
        };
        let moves = [1, 2].map(|partition| to_node_2(PartitionId(partition))).into();
        let epoch = catalogue.map.epoch;
        apply(&mut catalogue, &Change::QueueMoves { epoch, moves });
        apply(&mut catalogue, &Change::StartMove { id: 1 });
        let mut requested = catalogue.map.epoch.0;
        for id in [1, 2] {
            let outcome = apply(&mut catalogue, &Change::ControlMoves(MoveControl::Abort(Some(id))));
            requested = epoch_after_abort(requested, &outcome);
            assert_eq!(check_epoch(requested, catalogue.map.epoch), Ok(()), "move {id}");
        }
        let later = Outcome::Epoch(Epoch(requested + 2));
        assert_eq!(
            epoch_after_abort(requested, &later),
            requested,
            "the map has also changed in another way"
        );
        assert_eq!(epoch_after_abort(0, &Outcome::Epoch(Epoch(1))), 0, "the request contains no epoch");
    }
}
