//! The catalogue: a pure, deterministic state machine that contains the placement map.
//!
//! It applies each [`Change`] from the meta group's log and returns an [`Outcome`] or an error; both are the
//! same on every replica. It reads no clock and makes no calls. All inputs, such as new ids, reachable nodes
//! or partition sizes, are part of the change. Every change of the map creates a new epoch.
//!
//! Submodules: [`nodes`] (membership), [`collections`] (collections and partitions), [`aliases`], [`moves`]
//! (moves of replicas and slots), [`replica_placement`] (choice of nodes for replicas), [`replacements`]
//! (atomic replacements of records), [`tenants`] (owners and limits), [`scaling`] (requested number of
//! nodes).

mod aliases;
pub mod bulk_change;
mod collections;
mod keys;
pub mod lost_nodes;
pub mod moves;
pub mod names;
mod nodes;
pub mod objects;
pub mod replacements;
pub mod replica_placement;
pub mod restore;
pub mod scaling;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::copy_on_write::CopyOnWrite;
use flotilla_model::ids::{CollectionId, Epoch, NodeId, PartitionId};
use flotilla_model::placement::{
    AliasChange, CollectionPlacement, CommittedReplacement, Node, NodeKind, PlacementMap, ReplacementId,
};
use flotilla_model::schema::{CollectionChange, CollectionSpec};
use flotilla_model::stored::{self, closed, message, oneof};
use flotilla_model::template::is_template;
use flotilla_model::tenant::{ClassLimits, Isolation, Tenancy, TenantClass, TenantLimit};
use flotilla_proto::api_error::ApiError;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use uuid::Uuid;

use self::bulk_change::BulkChange;
use self::moves::{MoveControl, MoveList, PlannedMove};
use self::replacements::ReplacementPhase;
use self::scaling::ScaleTarget;
use crate::command_sets::COMMAND_SET_MIN;

const VERSION: u8 = 7;

/// A change of the catalogue, as stored in the meta group's log.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Adds a node (id 0), or updates its address.
    AddNode(Node),
    /// Creates a collection.
    Create {
        /// Unique id; a later collection of the same name has another one.
        id: CollectionId,
        /// Schema. With the replication factor 0, the number of replicas follows the size of the cluster.
        spec: CollectionSpec,
        /// Only these nodes receive replicas.
        alive: Vec<NodeId>,
        /// The tenant that owns it, if any.
        owner: Option<Owner>,
    },
    /// Changes the fields, the vectors and the search defaults of a collection.
    Update {
        /// Name of the collection.
        name: String,
        /// The change.
        change: CollectionChange,
    },
    /// Deletes a collection with its records.
    Delete {
        /// Name of the collection.
        name: String,
    },
    /// Marks a node as draining and queues the moves of its replicas, as [`Change::QueueMoves`] does. If the
    /// moves are rejected, the state of the node does not change either.
    Drain {
        /// The node to drain.
        node: NodeId,
        /// Epoch of the map that the plan used.
        epoch: Epoch,
        /// The moves of the plan, in order.
        moves: Vec<PlannedMove>,
    },
    /// Removes a node without voting replicas from the cluster for good.
    RemoveNode {
        /// The node to remove. It cannot join again.
        node: NodeId,
    },
    /// Records the voters of the meta group.
    SetVoters(Vec<NodeId>),
    /// Queues moves; those of one partition run in this order. Rejected if the map changed since `epoch`.
    QueueMoves {
        /// Epoch of the map that the plan used.
        epoch: Epoch,
        /// The moves of the plan, in order.
        moves: Vec<PlannedMove>,
    },
    /// Starts a queued move.
    StartMove {
        /// Id of the move, as returned in [`Outcome::Moves`].
        id: u64,
    },
    /// Ends a running move.
    EndMove {
        /// Id of the move, as returned in [`Outcome::Moves`].
        id: u64,
        /// Reason of the failure; `None` on success.
        failure: Option<String>,
    },
    /// Reports the progress of a move.
    ReportMove {
        /// Id of the move, as returned in [`Outcome::Moves`].
        id: u64,
        /// Progress in thousandths.
        permille: u16,
        /// The condition that the move waits for.
        note: String,
    },
    /// Pauses, resumes, aborts or throttles moves.
    ControlMoves(MoveControl),
    /// Adds partitions, which own no slots at first.
    Grow {
        /// Name of the collection.
        name: String,
        /// New total number of partitions.
        partitions: u32,
        /// Only these nodes receive replicas.
        alive: Vec<NodeId>,
        /// With strategy `range`: keys at which to split ranges first.
        splits: Vec<flotilla_model::record::Key>,
    },
    /// Changes nothing; returns the current epoch.
    ReadEpoch,
    /// A step of an atomic replacement of records.
    Replace {
        /// The collection that contains the records.
        collection: CollectionId,
        /// Identifies this attempt of the client's request.
        id: ReplacementId,
        /// The step.
        turn: ReplacementPhase,
    },
    /// Replaces the limits of all tenant classes.
    SetTenantClasses(ClassLimits),
    /// Moves a tenant to another class, which determines its limits.
    SetTenantClass {
        /// Name of the tenant.
        tenant: String,
        /// The class that determines the limits from now on.
        class: TenantClass,
    },
    /// The tenants that have reached their storage limit; replaces the former set.
    SetFullTenants(BTreeSet<String>),
    /// Requests a number of shard nodes. `None` cancels the request.
    Scale(Option<u32>),
    /// Drains this node and all nodes with higher ordinals.
    Leave(NodeId),
    /// Cancels the draining of this node and of all nodes with lower ordinals.
    Stay(NodeId),
    /// Changes aliases in order, all or none. Only old logs contain it without a time.
    UpdateAliases(Vec<AliasChange>),
    /// Creates a collection from staged partitions.
    Restore(restore::RestoredCollection),
    /// Removes nodes that are lost for good, with their replicas: see [`lost_nodes`].
    RemoveLostNodes(BTreeSet<NodeId>),
    /// Sets the number of voting replicas that the partitions of a collection should have.
    SetReplicationFactor {
        /// Name of the collection.
        name: String,
        /// The new value of [`CollectionSpec::replication_factor`].
        factor: u32,
    },
    /// Makes these nodes the preferred leaders of the partitions, if they have a voting replica.
    SetPreferredLeaders(BTreeMap<PartitionId, NodeId>),
    /// Like [`Change::Restore`], but atomically replaces the collection of the same name if it has this id.
    RestoreOver(restore::RestoredCollection, CollectionId),
    /// Marks the derived vector in this column as complete, if it still exists.
    CompleteFill(CollectionId, String),
    /// Makes each node lock a command set. Activates the set if all nodes have already locked it.
    RaiseCommandSet {
        /// The newest set that all nodes support.
        command_set: u32,
        /// The nodes that have reported their lock.
        locked: Vec<NodeId>,
    },
    /// Like [`Change::Create`], with the schema of the name's template. Accepts an existing name.
    CreateFromTemplate {
        /// Unique id.
        id: CollectionId,
        /// Full name of the collection.
        name: String,
        /// Only these nodes receive replicas.
        alive: Vec<NodeId>,
        /// The tenant that owns it, if any.
        owner: Option<Owner>,
    },
    /// Starts to delete all collections of this tenant, and revokes its stored keys.
    DeleteTenant(String),
    /// Applies the next step of the unfinished [`BulkChange`], if there is one.
    ContinueBulkChange,
    /// Adds an API key.
    AddKey {
        /// Public part of the key.
        id: String,
        /// Empty for a key without a tenant.
        tenant: String,
        /// The hash and the grants, which only routers interpret.
        definition: String,
    },
    /// Revokes an API key, if it exists.
    RevokeKey {
        /// Public part of the key.
        id: String,
        /// The tenant that the key must have; empty: any.
        tenant: String,
    },
    /// Sets an entry of the map if it has the expected value: see [`objects`].
    SwapEntry {
        /// The name of the entry.
        name: String,
        /// `None` if the entry must not exist.
        expected: Option<Bytes>,
        /// The new value. An empty one removes the entry.
        value: Bytes,
    },
    /// Creates a collection from replicas that nodes have forked.
    Branch(restore::RestoredCollection, names::BranchOrigin),
    /// Renames a collection, promotes a branch, or deletes a collection so that it can be restored.
    SetName(names::NameChange),
    /// Gives a collection a new epoch, if it exists. This lifts a fence of its partitions.
    RenewEpoch(CollectionId),
    /// Like [`Change::UpdateAliases`], at this time in milliseconds since 1970.
    UpdateAliasesAt(Vec<AliasChange>, u64),
    /// Replaces the learners of each partition of a collection, if it still has this epoch.
    SetLearners(CollectionId, Epoch, Vec<Vec<NodeId>>),
}
oneof!(Change {
    AddNode = 1 (node = 1),
    Create = 2 { id = 1, spec = 2, alive = 3, owner = 4 },
    Update = 3 { name = 1, change = 2 },
    Delete = 4 { name = 1 },
    Drain = 5 { node = 1, epoch = 2, moves = 3 },
    RemoveNode = 6 { node = 1 },
    SetVoters = 7 (voters = 1),
    QueueMoves = 8 { epoch = 1, moves = 2 },
    StartMove = 9 { id = 1 },
    EndMove = 10 { id = 1, failure = 2 },
    ReportMove = 11 { id = 1, permille = 2, note = 3 },
    ControlMoves = 12 (control = 1),
    Grow = 13 { name = 1, partitions = 2, alive = 3, splits = 4 },
    ReadEpoch = 14,
    Replace = 15 { collection = 1, id = 2, turn = 3 },
    SetTenantClasses = 16 (classes = 1),
    SetTenantClass = 17 { tenant = 1, class = 2 },
    SetFullTenants = 18 (tenants = 1),
    Scale = 19 (target = 1),
    Leave = 20 (node = 1),
    Stay = 21 (node = 1),
    UpdateAliases = 22 (changes = 1),
    Restore = 23 (restored = 1),
    RemoveLostNodes = 24 (lost = 1),
    SetReplicationFactor = 25 { name = 1, factor = 2 },
    SetPreferredLeaders = 26 (leaders = 1),
    RestoreOver = 27 (restored = 1, replaced = 2),
    CompleteFill = 28 (id = 1, column = 2),
    RaiseCommandSet = 29 { command_set = 1, locked = 2 },
    CreateFromTemplate = 30 { id = 1, name = 2, alive = 3, owner = 4 },
    DeleteTenant = 31 (tenant = 1),
    ContinueBulkChange = 32,
    AddKey = 33 { id = 1, tenant = 2, definition = 3 },
    RevokeKey = 34 { id = 1, tenant = 2 },
    SwapEntry = 35 { name = 1, expected = 2, value = 3 },
    Branch = 36 (restored = 1, origin = 2),
    SetName = 37 (change = 1),
    RenewEpoch = 38 (id = 1),
    UpdateAliasesAt = 39 (changes = 1, time_ms = 2),
    SetLearners = 40 (id = 1, epoch = 2, learners = 3),
});

/// The tenant that owns a new collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// Name of the tenant.
    pub tenant: String,
    /// Class that sets its limits.
    pub class: TenantClass,
    /// How its data is separated from that of other tenants.
    pub isolation: Isolation,
}
message!(Owner { tenant = 1, class = 2, isolation = 3 });

impl From<Tenancy> for Owner {
    fn from(Tenancy { tenant, class, isolation, .. }: Tenancy) -> Owner {
        Owner { tenant, class, isolation }
    }
}

/// Result of a successful change.
#[derive(Clone, Debug, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "there is one per change of the catalogue, and changes are rare"
)]
pub enum Outcome {
    /// The new state of the collection.
    Placement(CollectionPlacement),
    /// First epoch that contains the change.
    Epoch(Epoch),
    /// Id of the added or updated node.
    Node(NodeId),
    /// Ids of the queued moves.
    Moves(Vec<u64>),
    /// Result of a step of a replacement.
    Replaced {
        /// First epoch that contains the step.
        epoch: Epoch,
        /// The committed replacement; `None` before the commit.
        committed: Option<CommittedReplacement>,
    },
}
oneof!(Outcome {
    Placement = 1 (placement = 1),
    Epoch = 2 (epoch = 1),
    Node = 3 (id = 1),
    Moves = 4 (ids = 1),
    Replaced = 5 { epoch = 1, committed = 2 },
});

/// Error of a change. Every replica returns the same one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ChangeError {
    NoCollection(String),
    NoAlias(String),
    NoNode(u64),
    NoMove(u64),
    Exists(String),
    Invalid(String, String),
    Full(String),
    Stale(String),
    Limited {
        tenant: String,
        limit: TenantLimit,
        max: u64,
    },
    /// Unlike `Full`, this does not end by itself.
    LimitReached(String),
}
closed!(ChangeError);

impl From<Violation> for ChangeError {
    fn from(v: Violation) -> ChangeError {
        ChangeError::Invalid(v.field, v.description)
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> ApiError {
        match error {
            ChangeError::NoCollection(name) => ApiError::NotFound("collection", name),
            ChangeError::NoAlias(name) => ApiError::NotFound("alias", name),
            ChangeError::NoNode(id) => ApiError::NotFound("node", id.to_string()),
            ChangeError::NoMove(id) => ApiError::NotFound("move", id.to_string()),
            ChangeError::Exists(name) => ApiError::AlreadyExists("collection", name),
            ChangeError::Invalid(field, description) => ApiError::Invalid(Violation { field, description }),
            ChangeError::Full(what) => {
                ApiError::Exhausted { what, retry_after: std::time::Duration::from_secs(60) }
            }
            ChangeError::Stale(reason) => ApiError::Aborted(reason),
            ChangeError::Limited { tenant, limit, max } => {
                let advice = "delete a collection, or have the limit raised".to_owned();
                ApiError::QuotaExceeded { tenant, limit, max, advice }
            }
            ChangeError::LimitReached(what) => ApiError::LimitReached(what),
        }
    }
}

/// State of the catalogue.
#[derive(Clone, Debug, PartialEq, SmartDefault)]
pub struct Catalogue {
    /// The placement map, as the rest of the cluster sees it.
    pub map: CopyOnWrite<PlacementMap>,
    /// Queued, running and recently ended moves.
    pub moves: MoveList,
    /// Limits of each tenant class.
    pub classes: ClassLimits,
    /// The requested number of shard nodes.
    pub scaling: ScaleTarget,
    /// The active command set. Some changes depend on it, so that an old log replays with the same results.
    pub command_set: u32,
    /// The unfinished change of many collections.
    pub bulk_change: Option<BulkChange>,
    #[default(1)]
    pub(crate) next_partition: u64,
    #[default(1)]
    pub(crate) next_node: u64,
    /// Identities of removed nodes, which cannot join again.
    pub(crate) removed_nodes: BTreeMap<Uuid, NodeId>,
}
message!(Catalogue {
    map = 1, moves = 2, classes = 3, scaling = 4, command_set = 5, bulk_change = 6, next_partition = 7,
    next_node = 8, removed_nodes = 9,
});

impl Change {
    /// Encodes the change for the log: a version byte, then a message.
    pub fn encode(&self) -> Bytes {
        stored::encode(self, vec![VERSION]).into()
    }

    /// Returns the name of the template, if the change also applies to its collections.
    pub(crate) fn changed_template(&self) -> Option<&str> {
        let (Change::Update { name, .. } | Change::SetReplicationFactor { name, .. }) = self else {
            return None;
        };
        is_template(name).then_some(name.as_str())
    }

    /// Decodes a command of the log.
    pub(crate) fn decode(command: &[u8]) -> Result<Change, String> {
        match command.split_first() {
            Some((&VERSION, body)) => stored::decode(body),
            _ => Change::decode_legacy(command),
        }
        .map_err(|error| error.to_string())
    }
}

/// Decodes the reply of the group.
pub fn decode_outcome(bytes: &[u8]) -> Result<Result<Outcome, ApiError>, ApiError> {
    let outcome: Result<Outcome, ChangeError> =
        stored::decode(bytes).map_err(|e| ApiError::Internal(e.to_string()))?;
    Ok(outcome.map_err(ApiError::from))
}

impl Catalogue {
    /// Applies an encoded change and returns the encoded outcome.
    pub fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        if command.first() == Some(&VERSION) {
            self.command_set = self.command_set.max(COMMAND_SET_MIN);
        }
        let outcome = match Change::decode(command) {
            Ok(change) => match change.changed_template() {
                Some(name) => self.update_template(name, &change, command),
                None => self.apply_change(change),
            },
            Err(reason) => Err(ChangeError::Invalid("change".to_owned(), reason)),
        };
        stored::encode(&outcome, Vec::new())
    }

    fn apply_change(&mut self, change: Change) -> Result<Outcome, ChangeError> {
        match change {
            Change::AddNode(node) => self.add_node(node),
            Change::CreateFromTemplate { id, name, alive, owner } => {
                self.create_from_template(id, name, &alive, owner)
            }
            Change::DeleteTenant(tenant) => self.delete_tenant(tenant),
            Change::ContinueBulkChange => self.continue_bulk_change(),
            Change::Create { id, spec, alive, owner } => self.create(id, spec, &alive, owner),
            Change::Restore(restored) => self.restore(restored),
            Change::RestoreOver(restored, replaced) => self.restore_over(restored, replaced),
            Change::Branch(restored, origin) => self.branch(restored, origin),
            Change::RenewEpoch(id) => Ok(self.renew_epoch(id)),
            Change::SetLearners(id, epoch, learners) => self.set_learners(id, epoch, learners),
            Change::SetName(change) => self.set_name(change),
            Change::Update { name, change } => self.update(&name, change),
            Change::CompleteFill(id, column) => Ok(self.complete_fill(id, &column)),
            Change::UpdateAliases(changes) => self.update_aliases(changes),
            Change::UpdateAliasesAt(changes, time_ms) => self.update_aliases_at(changes, time_ms),
            Change::Delete { name } => self.delete(&name),
            Change::Drain { node, epoch, moves } => self.drain(node, epoch, moves),
            Change::RemoveNode { node } => self.remove_node(node),
            Change::RemoveLostNodes(lost) => self.remove_lost_nodes(&lost),
            Change::SetVoters(voters) => self.set_voters(voters),
            Change::QueueMoves { epoch, moves } => self.queue(epoch, moves),
            Change::StartMove { id } => self.start_move(id),
            Change::EndMove { id, failure } => self.end_move(id, failure),
            Change::ReportMove { id, permille, note } => self.report(id, permille, note),
            Change::ControlMoves(control) => self.control(control),
            Change::RaiseCommandSet { command_set, locked } => {
                // A node can have joined since the leader collected the reports.
                if self.map.nodes.iter().all(|node| locked.contains(&node.id)) {
                    self.command_set = self.command_set.max(command_set);
                }
                Ok(Outcome::Epoch(self.map.epoch))
            }
            Change::AddKey { id, tenant, definition } => self.add_key(&id, &tenant, &definition),
            Change::RevokeKey { id, tenant } => Ok(self.revoke_key(&id, &tenant)),
            Change::SwapEntry { name, expected, value } => {
                Ok(self.swap_entry(name, expected.as_ref(), value))
            }
            Change::ReadEpoch => Ok(Outcome::Epoch(self.map.epoch)),
            Change::Grow { name, partitions, alive, splits } => self.grow(&name, partitions, &alive, splits),
            Change::Replace { collection, id, turn } => self.replace(collection, id, turn),
            Change::SetTenantClasses(classes) => Ok(self.set_classes(classes)),
            Change::SetTenantClass { tenant, class } => Ok(self.classify(&tenant, class)),
            Change::SetFullTenants(tenants) => Ok(self.set_full(&tenants)),
            Change::Scale(target) => self.scale(target),
            Change::Leave(node) => self.leave(node),
            Change::Stay(node) => self.stay(node),
            Change::SetReplicationFactor { name, factor } => self.set_replication_factor(&name, factor),
            Change::SetPreferredLeaders(leaders) => Ok(self.set_preferred_leaders(&leaders)),
        }
    }

    fn next_epoch(&mut self) -> Epoch {
        self.map.epoch.0 += 1;
        self.map.epoch
    }

    fn read_replicas(&self) -> Vec<NodeId> {
        self.map.nodes.iter().filter(|node| node.role == NodeKind::Replica).map(|node| node.id).collect()
    }

    fn collection(&self, name: &str) -> Result<&CollectionPlacement, ChangeError> {
        self.map.collection(name).ok_or_else(|| ChangeError::NoCollection(name.to_owned()))
    }
}

#[cfg(test)]
mod tests;
