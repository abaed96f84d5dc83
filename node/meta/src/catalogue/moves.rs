//! Moves of replicas between nodes, and of slots between partitions.
//!
//! A move is queued, started and ended. A started move is part of the map, and the leader of its partition
//! carries it out. Moves start in the order of their ids: one at a time per partition, and one slot move at a
//! time per collection. An abort removes the change from the map, and the leader then undoes it. Ended moves
//! cannot be aborted.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::history::entry_name;
use flotilla_model::ids::{CollectionId, Epoch, NodeId, PartitionId};
use flotilla_model::placement::{NodeKind, NodeState, ReplicaChange, SlotMove};
use flotilla_model::stored::{closed, message, oneof};
use serde::{Deserialize, Serialize};

use super::{Catalogue, ChangeError, Outcome};

/// Maximum number of queued and running moves.
const MOVES_MAX: usize = 10_000;
/// Number of ended moves to keep.
const ENDED_MAX: usize = 200;

/// Reason of the moves that give a silent node its vote before it has the data.
pub const ABSENT_VOTER_REASON: &str = "absent voter";

/// Returns the name of the entry which states that the Raft group of a partition exists. A voter without a
/// replica must then join the group. If it created one, its empty log could win an election.
pub fn started_entry(collection: CollectionId, partition: PartitionId) -> String {
    entry_name(collection, &format!("started/{partition}"))
}

/// All queued, running and recently ended moves.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MoveList {
    pub(crate) last: u64,
    pub(crate) list: BTreeMap<u64, Move>,
    /// Whether moves are paused: queued ones do not start.
    pub is_paused: bool,
    /// Rate limit for copying, in bytes per second and node; 0: unlimited.
    pub bytes_per_second: u64,
}
message!(MoveList { last = 1, list = 2, is_paused = 3, bytes_per_second = 4 });

/// The subject of a move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveKind {
    /// Adds a replica, removes one, or both.
    Replica {
        /// The partition that gets or loses a replica.
        partition: PartitionId,
        /// Node that gets a replica.
        add: Option<NodeId>,
        /// Node that loses its replica.
        remove: Option<NodeId>,
    },
    /// Changes the owner of slots.
    Slots {
        /// Former owner.
        from: PartitionId,
        /// New owner.
        to: PartitionId,
        /// The slots, ascending.
        slots: Vec<u16>,
    },
}
oneof!(MoveKind {
    Replica = 1 { partition = 1, add = 2, remove = 3 },
    Slots = 2 { from = 1, to = 2, slots = 3 },
});

impl MoveKind {
    /// Returns the partition, the former node and the new node of a replica that changes its node.
    pub fn relocation(&self) -> Option<(PartitionId, NodeId, NodeId)> {
        match *self {
            MoveKind::Replica { partition, add: Some(to), remove: Some(from) } => Some((partition, from, to)),
            _ => None,
        }
    }
}

/// A move that has no id yet, because it is not queued.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedMove {
    /// The collection of the replica or the slots.
    pub collection: CollectionId,
    /// Replica or slots to move.
    pub kind: MoveKind,
    /// Estimated number of bytes to copy.
    pub bytes: u64,
    /// Purpose of the move, for operators.
    pub reason: String,
}
message!(PlannedMove { collection = 1, kind = 2, bytes = 3, reason = 4 });

/// The stage of a move between its request and its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    /// Waits for earlier moves or for capacity.
    Queued,
    /// Is part of the map.
    Running,
    /// Ended successfully.
    Done,
    /// Failed without effect.
    Failed,
    /// Aborted by an operator, without effect.
    Aborted,
}
closed!(MoveState);

/// A move with its state.
#[derive(Clone, Debug, PartialEq)]
pub struct Move {
    /// Unique number. Moves start in the order of their ids.
    pub id: u64,
    /// The replica or the slots to move, and the purpose.
    pub planned: PlannedMove,
    /// Whether the move waits, runs or has ended.
    pub state: MoveState,
    /// Progress in thousandths.
    pub permille: u16,
    /// The condition that it waits for, or the reason of its failure.
    pub note: String,
}
message!(Move { id = 1, planned = 2, state = 3, permille = 4, note = 5 });

/// An operator's command for moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveControl {
    /// Prevents queued moves from starting.
    Pause,
    /// Lets queued moves start again.
    Resume,
    /// Aborts one move, or all.
    Abort(Option<u64>),
    /// Sets the rate limit in bytes per second; 0: unlimited.
    Rate(u64),
}
closed!(MoveControl);

impl Move {
    /// Whether the move is done, failed or aborted.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, MoveState::Done | MoveState::Failed | MoveState::Aborted)
    }

    /// Two moves with the same subject never run at the same time.
    fn exclusive_key(&self) -> (CollectionId, Option<PartitionId>) {
        match self.planned.kind {
            MoveKind::Replica { partition, .. } => (self.planned.collection, Some(partition)),
            MoveKind::Slots { .. } => (self.planned.collection, None),
        }
    }
}

impl MoveList {
    /// All moves, by id.
    pub fn all(&self) -> impl Iterator<Item = &Move> {
        self.list.values()
    }

    /// Returns the move with this id, or `None` if it is unknown or ended long ago.
    pub fn get(&self, id: u64) -> Option<&Move> {
        self.list.get(&id)
    }

    /// Queued and running moves.
    pub fn open(&self) -> impl Iterator<Item = &Move> {
        self.list.values().filter(|m| !m.has_ended())
    }

    /// Whether a move is queued or running.
    pub fn has_open(&self) -> bool {
        self.open().next().is_some()
    }

    /// Returns the queued moves that may start: the first open move of each subject.
    pub fn startable(&self) -> Vec<&Move> {
        if self.is_paused {
            return Vec::new();
        }
        let mut first = BTreeMap::new();
        for open in self.open() {
            first.entry(open.exclusive_key()).or_insert(open);
        }
        let mut due: Vec<&Move> = first.into_values().filter(|m| m.state == MoveState::Queued).collect();
        due.sort_by_key(|m| m.id);
        due
    }

    /// Aborts the moves of a deleted collection.
    pub(super) fn abort_collection(&mut self, collection: CollectionId) {
        for m in self.list.values_mut().filter(|m| m.planned.collection == collection && !m.has_ended()) {
            m.state = MoveState::Aborted;
            m.note = "the collection was deleted".to_owned();
        }
    }

    fn drop_oldest(&mut self) {
        let ended: Vec<u64> = self.list.values().filter(|m| m.has_ended()).map(|m| m.id).collect();
        for id in ended.iter().take(ended.len().saturating_sub(ENDED_MAX)) {
            self.list.remove(id);
        }
    }

    fn get_mut(&mut self, id: u64) -> Result<&mut Move, ChangeError> {
        self.list.get_mut(&id).ok_or(ChangeError::NoMove(id))
    }
}

impl Catalogue {
    pub(super) fn queue(&mut self, epoch: Epoch, moves: Vec<PlannedMove>) -> Result<Outcome, ChangeError> {
        if epoch != self.map.epoch {
            let reason = format!(
                "the plan is for map epoch {epoch}, but the map is at epoch {}: plan again",
                self.map.epoch
            );
            return Err(ChangeError::Stale(reason));
        }
        if self.moves.open().count() + moves.len() > MOVES_MAX {
            return Err(ChangeError::Full(format!("the limit of {MOVES_MAX} open moves is reached")));
        }
        let first = self.moves.last + 1;
        for planned in moves {
            self.moves.last += 1;
            let id = self.moves.last;
            let queued = Move { id, planned, state: MoveState::Queued, permille: 0, note: String::new() };
            self.moves.list.insert(id, queued);
        }
        self.moves.drop_oldest();
        Ok(Outcome::Moves((first..=self.moves.last).collect()))
    }

    /// Queues the moves away from a node and marks it as draining, or changes nothing.
    pub(super) fn drain(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        moves: Vec<PlannedMove>,
    ) -> Result<Outcome, ChangeError> {
        if self.map.node(node).is_none() {
            return Err(ChangeError::NoNode(node.0));
        }
        let queued = self.queue(epoch, moves)?;
        self.set_node_state(node, NodeState::Draining)?;
        Ok(queued)
    }

    /// Starts a move and adds it to the map. A move that is no longer possible fails instead.
    pub(super) fn start_move(&mut self, id: u64) -> Result<Outcome, ChangeError> {
        let started = self.moves.get_mut(id)?;
        if started.state != MoveState::Queued {
            return Ok(Outcome::Epoch(self.map.epoch));
        }
        let collection = started.planned.collection;
        let kind = started.planned.kind.clone();
        if let Err(reason) = self.add_to_map(id, collection, kind) {
            let failed = self.moves.get_mut(id)?;
            failed.state = MoveState::Failed;
            failed.note = reason;
            return Ok(Outcome::Epoch(self.map.epoch));
        }
        self.moves.get_mut(id)?.state = MoveState::Running;
        Ok(Outcome::Epoch(self.next_epoch()))
    }

    fn add_to_map(&mut self, id: u64, collection: CollectionId, kind: MoveKind) -> Result<(), String> {
        if let MoveKind::Replica { add: Some(node), remove: None, .. } = kind
            && self.map.node(node).is_some_and(|n| n.role == NodeKind::Shard && !n.accepts_replicas())
        {
            // The moves of the drain are already planned, so this replica would stay on the node.
            return Err(format!("node {node} is draining"));
        }
        let nodes: Vec<NodeId> = self.map.nodes.iter().map(|node| node.id).collect();
        let learners = self.read_replicas();
        let epoch = Epoch(self.map.epoch.0 + 1);
        let mut placement = self.map.collections.by_id_mut(collection).ok_or("the collection was deleted")?;
        match kind {
            MoveKind::Replica { partition, add, remove } => {
                let found = placement.partitions.iter_mut().find(|p| p.id == partition);
                let partition = found.ok_or("the partition does not exist")?;
                if partition.change.is_some() {
                    return Err("another change of the partition is running".into());
                }
                if let Some(unknown) = add.filter(|node| !nodes.contains(node)) {
                    return Err(format!("node {unknown} is not a member"));
                }
                if let Some(learner) = add.or(remove).filter(|node| learners.contains(node)) {
                    // A learner has no vote: the map changes at once, and the move ends when the Raft group
                    // matches the map.
                    partition.learners.retain(|node| *node != learner);
                    partition.learners.extend(add);
                    partition.change = Some(ReplicaChange { id, add: None, remove: None });
                    placement.epoch = epoch;
                    return Ok(());
                }
                if add.is_some_and(|node| partition.replicas.contains(&node)) {
                    return Err("the node already has a replica".into());
                }
                if remove.is_some_and(|node| !partition.replicas.contains(&node)) {
                    return Err("the node has no replica".into());
                }
                if add.is_none() && partition.replicas.len() < 2 {
                    return Err("the last replica cannot be removed".into());
                }
                // A learner on that node keeps its data, and becomes the new voter.
                partition.learners.retain(|node| Some(*node) != add);
                partition.change = Some(ReplicaChange { id, add, remove });
            }
            MoveKind::Slots { from, to, slots } => {
                if placement.slot_move.is_some() {
                    return Err("other slots of the collection are moving".into());
                }
                let owner = placement.partitions.iter().position(|p| p.id == from);
                let Some(owner) = owner.filter(|_| placement.partitions.iter().any(|p| p.id == to)) else {
                    return Err("a partition does not exist".into());
                };
                let owner = u16::try_from(owner).ok();
                if slots.iter().any(|slot| placement.slots.get(usize::from(*slot)).copied() != owner) {
                    return Err("a slot belongs to another partition".into());
                }
                placement.slot_move = Some(SlotMove { id, from, to, slots });
            }
        }
        Ok(())
    }

    /// Applies the result of a move to the map, or removes the failed move from it.
    pub(super) fn end_move(&mut self, id: u64, failure: Option<String>) -> Result<Outcome, ChangeError> {
        let ended = self.moves.get_mut(id)?;
        match ended.state {
            MoveState::Running => {}
            MoveState::Done if failure.is_none() => return Ok(Outcome::Epoch(self.map.epoch)),
            state => {
                return Err(ChangeError::Stale(format!("move {id} is not running: its state is {state:?}")));
            }
        }
        let has_succeeded = failure.is_none();
        ended.state = if has_succeeded { MoveState::Done } else { MoveState::Failed };
        ended.note = failure.unwrap_or_default();
        if has_succeeded {
            ended.permille = 1000;
        }
        let collection = ended.planned.collection;
        if let MoveKind::Replica { partition, .. } = ended.planned.kind
            && has_succeeded
            && ended.planned.reason == ABSENT_VOTER_REASON
        {
            self.mark_started(collection, partition);
        }
        self.remove_from_map(id, collection, has_succeeded);
        self.moves.drop_oldest();
        Ok(Outcome::Epoch(self.map.epoch))
    }

    /// See [`started_entry`].
    pub(super) fn mark_started(&mut self, collection: CollectionId, partition: PartitionId) {
        self.map.entries.insert(started_entry(collection, partition), Bytes::from_static(&[1]));
    }

    fn remove_from_map(&mut self, id: u64, collection: CollectionId, has_succeeded: bool) {
        let epoch = self.next_epoch();
        let learner = match self.moves.get(id).map(|m| &m.planned.kind) {
            Some(MoveKind::Replica { remove: Some(node), .. }) => Some(*node),
            _ => None,
        };
        let learner =
            learner.filter(|node| self.map.node(*node).is_some_and(|n| n.role == NodeKind::Replica));
        let Some(mut placement) = self.map.collections.by_id_mut(collection) else { return };
        placement.epoch = epoch;
        for partition in &mut placement.partitions {
            if partition.change.is_some_and(|change| change.id == id) {
                match learner.filter(|_| !has_succeeded) {
                    // The removal failed, so the learner stays.
                    Some(learner) => partition.learners.push(learner),
                    None if has_succeeded => partition.replicas = partition.target_replicas(),
                    None => {}
                }
                partition.change = None;
            }
        }
        if let Some(slots) = placement.slot_move.take_if(|m| m.id == id)
            && has_succeeded
            && let Some(owner) = placement.partitions.iter().position(|p| p.id == slots.to)
            && let Ok(owner) = u16::try_from(owner)
        {
            // Open replacements have split their staged records by the former slots.
            placement.replacements.open.clear();
            for slot in slots.slots {
                if let Some(slot_owner) = placement.slots.get_mut(usize::from(slot)) {
                    *slot_owner = owner;
                }
            }
        }
    }

    pub(super) fn report(&mut self, id: u64, permille: u16, note: String) -> Result<Outcome, ChangeError> {
        let reported = self.moves.get_mut(id)?;
        if !reported.has_ended() {
            reported.permille = permille.min(999);
            reported.note = note;
        }
        Ok(Outcome::Epoch(self.map.epoch))
    }

    pub(super) fn control(&mut self, control: MoveControl) -> Result<Outcome, ChangeError> {
        match control {
            MoveControl::Pause => self.moves.is_paused = true,
            MoveControl::Resume => self.moves.is_paused = false,
            MoveControl::Rate(rate) => self.moves.bytes_per_second = rate,
            MoveControl::Abort(Some(id)) => self.abort(id)?,
            MoveControl::Abort(None) => {
                let open: Vec<u64> = self.moves.open().map(|m| m.id).collect();
                open.into_iter().try_for_each(|id| self.abort(id))?;
            }
        }
        Ok(Outcome::Epoch(self.map.epoch))
    }

    pub(super) fn abort(&mut self, id: u64) -> Result<(), ChangeError> {
        let aborted = self.moves.get_mut(id)?;
        if aborted.has_ended() {
            return Err(ChangeError::Stale(format!("move {id} has already ended")));
        }
        let was_running = aborted.state == MoveState::Running;
        aborted.state = MoveState::Aborted;
        let collection = aborted.planned.collection;
        if was_running {
            self.remove_from_map(id, collection, false);
        }
        Ok(())
    }
}
