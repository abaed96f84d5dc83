//! The placement map: the nodes, the collections with their partitions, and the location of each replica. The
//! meta Raft group owns it; routers and clients watch it. A request uses one version of the map, so it sees
//! each slot in exactly one partition.

mod alias_table;
mod collection_table;

use std::sync::OnceLock;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

pub use self::alias_table::AliasTable;
pub use self::collection_table::{CollectionEditor, CollectionTable, ReplicaLayout, SharedCollection};
use crate::copy_on_write::CopyOnWrite;
use crate::ids::{CollectionId, Epoch, NodeId, PartitionId};
use crate::key_set::KeySet;
use crate::limits::{PARTITIONS_MAX, SLOTS};
use crate::record::Key;
use crate::ring;
use crate::schema::{CollectionSpec, Strategy};
use crate::stored::{closed, message};
use crate::tenant::Tenancy;

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, SmartDefault)]
pub struct Node {
    /// Number that the catalogue assigned to the node.
    pub id: NodeId,
    /// Identity stored in the data folder.
    pub uuid: uuid::Uuid,
    /// Address of the data API as `host:port`, or `inproc` for the node in the same process.
    pub address: String,
    /// Relative number of replicas that the node gets.
    #[default(1.0)]
    pub weight: f64,
    /// Address for other nodes as `host:port`; empty for a single node.
    pub peer_address: String,
    /// Zone of the node; may be empty. Replicas of a partition are spread over zones.
    pub zone: String,
    /// Kind of replicas that the node holds.
    pub role: NodeKind,
    /// Whether the node can get more replicas.
    pub state: NodeState,
    /// Ordinal in a StatefulSet, if any.
    pub ordinal: Option<u32>,
}
message!(Node {
    id = 1, uuid = 2, address = 3, weight = 4, peer_address = 5, zone = 6, role = 7, state = 8, ordinal = 9,
});

/// The kind of replicas that a node holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum NodeKind {
    /// Voting replicas.
    #[default]
    Shard,
    /// Learners only.
    Replica,
}
closed!(NodeKind);

/// Whether a node can get more replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// The node can get more replicas.
    #[default]
    Active,
    /// The node gets no new replicas, and its replicas move to other nodes.
    Draining,
}
closed!(NodeState);

impl Node {
    /// Creates an active shard node without a zone.
    pub fn new(id: NodeId, uuid: uuid::Uuid, address: impl Into<String>) -> Node {
        Node { id, uuid, address: address.into(), ..Node::default() }
    }

    /// Returns whether the node can get voting replicas.
    pub fn accepts_replicas(&self) -> bool {
        self.role == NodeKind::Shard && self.state == NodeState::Active
    }
}

/// A partition and its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    /// Id of the partition and of its Raft group.
    pub id: PartitionId,
    /// Nodes with a voting replica. The first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// Nodes with a learner, which serves reads and does not vote.
    pub learners: Vec<NodeId>,
    /// Current change of the voting replicas.
    pub change: Option<ReplicaChange>,
}
message!(Partition { id = 1, replicas = 2, learners = 3, change = 4 });

/// Adds a voting replica, removes one, or both. If both are on the same node, the node rebuilds its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaChange {
    /// Id of the move that causes the change.
    pub id: u64,
    /// Node that gets a replica.
    pub add: Option<NodeId>,
    /// Node that loses its replica.
    pub remove: Option<NodeId>,
}
message!(ReplicaChange { id = 1, add = 2, remove = 3 });

impl Partition {
    /// Creates a partition without a change in progress.
    pub fn new(id: PartitionId, replicas: Vec<NodeId>) -> Partition {
        Partition { id, replicas, learners: Vec::new(), change: None }
    }

    /// Returns all nodes that hold a replica of any kind, including one that is being added or removed.
    pub fn replica_nodes(&self) -> impl Iterator<Item = NodeId> {
        let added = self.change.and_then(|change| change.add).filter(|node| !self.replicas.contains(node));
        self.replicas.iter().chain(&self.learners).copied().chain(added)
    }

    /// Returns the nodes with voting replicas after the current change.
    pub fn target_replicas(&self) -> Vec<NodeId> {
        let Some(change) = self.change else { return self.replicas.clone() };
        let mut target = self.replicas.clone();
        match (change.remove.and_then(|removed| target.iter().position(|node| *node == removed)), change.add)
        {
            (Some(index), Some(add)) => target[index] = add,
            (Some(index), None) => drop(target.remove(index)),
            (None, Some(add)) if !target.contains(&add) => target.push(add),
            (None, _) => {}
        }
        target
    }
}

/// Moves slots from one partition of a collection to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMove {
    /// Id of the move in the catalogue.
    pub id: u64,
    /// Partition that loses the slots.
    pub from: PartitionId,
    /// Partition that gets the slots.
    pub to: PartitionId,
    /// The slots, ascending.
    pub slots: Vec<u16>,
}
message!(SlotMove { id = 1, from = 2, to = 3, slots = 4 });

/// A collection, its partitions and the owners of its slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionPlacement {
    /// Id of the collection; unique for each creation.
    pub id: CollectionId,
    /// Description of the collection.
    pub spec: CollectionSpec,
    /// Epoch of the last change of the placement or the description.
    pub epoch: Epoch,
    /// The partitions, including new ones without slots.
    pub partitions: Vec<Partition>,
    /// The owner of each slot, as an index into `partitions`.
    pub slots: CopyOnWrite<Vec<u16>>,
    /// Current move of slots. A collection has at most one at a time.
    pub slot_move: Option<SlotMove>,
    /// Replacements (`Records.Replace`). Only nodes use them, and messages do not contain them.
    pub replacements: Replacements,
    /// The tenant that owns the collection, if any.
    pub tenancy: Option<Tenancy>,
}
message!(CollectionPlacement {
    id = 1, spec = 2, epoch = 3, partitions = 4, slots = 5, slot_move = 6, replacements = 7, tenancy = 8,
});

/// Id of a replacement, or of the request that it belongs to: client and serial. Each attempt of a request is
/// another replacement, so that the records of several attempts never mix.
pub type ReplacementId = (u64, u64);

/// A replacement that can still be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenReplacement {
    /// Identifies this attempt of the client's request.
    pub id: ReplacementId,
    /// Id of the client's request.
    pub request: ReplacementId,
    /// Time of the start, in milliseconds since 1970.
    pub opened_ms: u64,
}
message!(OpenReplacement { id = 1, request = 2, opened_ms = 3 });

/// A replacement that the partitions apply or have applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedReplacement {
    /// The generation that it started.
    pub generation: u64,
    /// Identifies the committed attempt of the client's request.
    pub id: ReplacementId,
    /// Id of the client's request.
    pub request: ReplacementId,
    /// The hash of its filter and records.
    pub content_hash: u64,
}
message!(CommittedReplacement { generation = 1, id = 2, request = 3, content_hash = 4 });

/// The open and the recently committed replacements of a collection.
///
/// A partition buffers records for an open replacement and applies committed ones in order. It discards the
/// buffer of a replacement that is neither open nor committed. Changes of the fields or slots of the
/// collection close all open replacements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replacements {
    /// Number of replacements committed so far.
    pub generation: u64,
    /// The last committed replacements, oldest first.
    pub committed: Vec<CommittedReplacement>,
    /// Replacements that can still be committed.
    pub open: Vec<OpenReplacement>,
}
message!(Replacements { generation = 1, committed = 2, open = 3 });

impl Replacements {
    /// Returns the replacement with this id, if it was committed recently.
    pub fn committed_by_id(&self, id: ReplacementId) -> Option<&CommittedReplacement> {
        self.committed.iter().find(|committed| committed.id == id)
    }

    /// Returns the replacement of this request, if it was committed recently.
    pub fn committed_by_request(&self, request: ReplacementId) -> Option<&CommittedReplacement> {
        self.committed.iter().find(|committed| committed.request == request)
    }

    /// Returns whether the replacement can still be committed.
    pub fn is_open(&self, id: ReplacementId) -> bool {
        self.open.iter().any(|open| open.id == id)
    }
}

impl CollectionPlacement {
    /// Whether the slots have the owners of [`ring_slots`], so that files and messages can omit them.
    pub fn has_ring_slots(&self) -> bool {
        self.slots.len() == SLOTS && self.slots == ring_slots(self.spec.partitions)
    }

    /// Returns the partition that owns `key`. `None` means that the map is damaged.
    pub fn partition_of(&self, key: &Key) -> Option<&Partition> {
        self.partitions.get(self.ordinal_of(key)?)
    }

    /// Returns the index of the partition that owns `key`.
    pub fn ordinal_of(&self, key: &Key) -> Option<usize> {
        self.slots.get(self.spec.strategy.slot(key)).map(|ordinal| usize::from(*ordinal))
    }

    /// Returns whether the partition at index `ordinal` can own keys that start with `prefix`.
    pub fn may_own_prefix(&self, ordinal: usize, prefix: &str) -> bool {
        let slots = self.slots.get(self.spec.strategy.slots_of_prefix(prefix)).unwrap_or(&self.slots);
        slots.iter().any(|owner| usize::from(*owner) == ordinal)
    }

    /// Returns the number of voting replicas of the partition with the fewest.
    pub fn replicas_min(&self) -> u32 {
        let counts = self.partitions.iter().map(|partition| partition.replicas.len());
        u32::try_from(counts.min().unwrap_or(0)).unwrap_or(u32::MAX)
    }

    /// Returns the partition with this id, or `None` if it does not belong to the collection.
    pub fn partition(&self, id: PartitionId) -> Option<&Partition> {
        self.partitions.iter().find(|partition| partition.id == id)
    }

    /// Returns the keys that the partition owns. Empty if the partition does not exist.
    pub fn owned_keys(&self, id: PartitionId) -> KeySet {
        let ordinal = self.partitions.iter().position(|partition| partition.id == id);
        let owned = self.slots.iter().enumerate();
        let owned = owned.filter(|(_, owner)| Some(usize::from(**owner)) == ordinal).map(|(slot, _)| slot);
        KeySet::of(&self.spec.strategy, owned)
    }

    /// Returns the keys in the slots that are moving.
    pub fn moving_keys(&self) -> KeySet {
        let slots = self.slot_move.iter().flat_map(|m| &m.slots).map(|slot| usize::from(*slot));
        KeySet::of(&self.spec.strategy, slots)
    }

    /// Returns the maximum number of records of this partition, if a tenant owns the collection. The limit of
    /// the collection is divided by owned slots, and the shares add up to the limit. A record counts once for
    /// each vector that the collection declares.
    pub fn records_max(&self, id: PartitionId) -> Option<u64> {
        let vectors = self.spec.vectors.len() as u64;
        let max = self.tenancy.as_ref()?.limits.max_vectors_per_collection.checked_div(vectors)?;
        let slots = (self.slots.len() as u64).max(1);
        let owned =
            |ordinal: usize| self.slots.iter().filter(|owner| usize::from(**owner) == ordinal).count() as u64;
        let floor =
            |ordinal: usize| (u128::from(max) * u128::from(owned(ordinal)) / u128::from(slots)) as u64;
        let index = self.partitions.iter().position(|partition| partition.id == id)?;
        let assigned: u64 = (0..self.partitions.len()).map(floor).sum();
        // The remainder goes to the first partitions that own slots.
        let owners = (0..index).filter(|ordinal| owned(*ordinal) > 0).count() as u64;
        let extra = u64::from(owned(index) > 0 && owners < max - assigned);
        Some(floor(index) + extra)
    }
}

/// The placement map. See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PlacementMap {
    /// Version of the map.
    pub epoch: Epoch,
    /// The nodes, sorted by id.
    pub nodes: Vec<Node>,
    /// The collections, sorted by name.
    pub collections: CollectionTable,
    /// Nodes that vote in the meta group.
    pub meta: Vec<NodeId>,
    /// The name of the collection of each alias.
    pub aliases: AliasTable,
    /// Further replicated state, such as API keys. Routers receive it, but clients never do.
    pub entries: MapEntries,
}
message!(PlacementMap { epoch = 1, nodes = 2, collections = 3, meta = 4, aliases = 5, entries = 6 });

/// Encoded values by name: see [`PlacementMap::entries`].
pub type MapEntries = imbl::OrdMap<String, Bytes>;

/// A change of an alias, which is another name of a collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AliasChange {
    /// Creates an alias, or switches it to another collection.
    Set {
        /// Has the form of a collection name. No collection has this name.
        alias: String,
        /// The name of an existing collection.
        collection: String,
    },
    /// Gives an existing alias another name.
    Rename {
        /// The present name.
        alias: String,
        /// The new name. Replaces an alias with this name.
        to: String,
    },
    /// Removes an alias, if it exists.
    Remove {
        /// The name of the alias.
        alias: String,
    },
}
closed!(AliasChange);

impl PlacementMap {
    /// Returns the collection with this name, or `None` if it does not exist.
    pub fn collection(&self, name: &str) -> Option<&CollectionPlacement> {
        Some(self.collections.get(name)?)
    }

    /// Like [`PlacementMap::collection`], but `name` can also be an alias.
    pub fn resolve(&self, name: &str) -> Option<&SharedCollection> {
        self.collections.get(name).or_else(|| self.collections.get(self.aliases.get(name)?))
    }

    /// Returns the collection with this id.
    pub fn collection_by_id(&self, id: CollectionId) -> Option<&CollectionPlacement> {
        Some(self.collections.by_id(id)?)
    }

    /// Returns the entries with this prefix, each with the rest of its name.
    pub fn entries_with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a Bytes)> {
        let rest = self.entries.range(prefix.to_owned()..);
        rest.map_while(move |(name, value)| Some((name.strip_prefix(prefix)?, value)))
    }

    /// Returns a map with only the epoch, the nodes and the voters of the meta group.
    pub fn members(&self) -> PlacementMap {
        PlacementMap {
            epoch: self.epoch,
            nodes: self.nodes.clone(),
            meta: self.meta.clone(),
            ..Default::default()
        }
    }

    /// Returns the node with this id, or `None` if it is not a member of the cluster.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|n| n.id == id)
    }

    /// Returns the partition with this id, and its collection.
    pub fn partition(&self, id: PartitionId) -> Option<(&CollectionPlacement, &Partition)> {
        let collection = self.collections.by_partition(id)?;
        Some((collection, collection.partition(id)?))
    }

    /// Returns every partition with its collection.
    pub fn partitions(&self) -> impl Iterator<Item = (&CollectionPlacement, &Partition)> {
        self.collections.iter().flat_map(|c| c.partitions.iter().map(move |p| (&**c, p)))
    }

    /// Returns the partitions that satisfy a condition on their replicas and their replication factor. Reads
    /// no collection if there are none. The condition must ignore the id.
    pub fn partitions_where(
        &self,
        condition: impl Fn(&Partition, u32) -> bool,
    ) -> impl Iterator<Item = (&CollectionPlacement, &Partition)> {
        let count = self.count_partitions(&condition);
        self.partitions()
            .filter(move |(c, partition)| condition(partition, c.spec.replication_factor))
            .take(count)
    }

    /// Counts the result of [`PlacementMap::partitions_where`] without reading a collection.
    pub fn count_partitions(&self, condition: impl Fn(&Partition, u32) -> bool) -> usize {
        let layouts = self.collections.layouts();
        let matching = layouts.filter(|(layout, _)| condition(&layout.partition, layout.replication_factor));
        matching.map(|(_, count)| count).sum()
    }

    /// Returns the number of voting replicas that each partition of `collection` should have: its replication
    /// factor or the default, at most one for each node that accepts replicas.
    pub fn replicas_wanted(&self, collection: &CollectionPlacement) -> u32 {
        self.replicas_for_factor(collection.spec.replication_factor)
    }

    /// Like [`PlacementMap::replicas_wanted`], for the replication factor of a collection.
    pub fn replicas_for_factor(&self, replication_factor: u32) -> u32 {
        let factor = match replication_factor {
            0 => crate::limits::REPLICATION_FACTOR_DEFAULT,
            factor => factor,
        };
        self.nodes.iter().filter(|node| node.accepts_replicas()).take(factor as usize).count() as u32
    }
}

/// Returns the first owner of each slot, as the ordinal of a partition. The ring uses ordinals, not ids, so
/// all collections with the same number of partitions have the same layout. With strategy `range`, each
/// partition gets an equal share of adjacent ranges.
pub fn initial_slots(spec: &CollectionSpec) -> CopyOnWrite<Vec<u16>> {
    match &spec.strategy {
        Strategy::ConsistentHash | Strategy::ShardKey { .. } => ring_slots(spec.partitions),
        Strategy::Range { splits } => {
            let ranges = splits.len() + 1;
            let partitions = spec.partitions as usize;
            let owners = (0..ranges).map(|n| u16::try_from(n * partitions / ranges).unwrap_or(u16::MAX));
            owners.collect::<Vec<_>>().into()
        }
    }
}

/// Returns the slot owners for this number of equal partitions; none for an invalid number. All collections
/// share the result. It must never change, because large catalogues and their backups omit it.
pub fn ring_slots(partitions: u32) -> CopyOnWrite<Vec<u16>> {
    const COUNTS: usize = PARTITIONS_MAX as usize + 1;
    static CACHE: [OnceLock<CopyOnWrite<Vec<u16>>>; COUNTS] = [const { OnceLock::new() }; COUNTS];
    let Some(cached) = CACHE.get(partitions as usize) else { return CopyOnWrite::default() };
    let members = (0..u64::from(partitions)).map(|n| (n, 1.0));
    cached.get_or_init(|| ring::assign_slots(&members.collect::<Vec<_>>()).into()).clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Distance, IndexKind, VectorSpec};
    use crate::tenant::{Isolation, Limits, TenantClass};

    fn collection(name: String, id: u64) -> CollectionPlacement {
        let class = [TenantClass::Default, TenantClass::Enterprise][id as usize % 2];
        let tenant = name[..1].to_owned();
        CollectionPlacement {
            id: uuid::Uuid::from_u128(id.into()),
            spec: CollectionSpec { name, partitions: 1, ..Default::default() },
            epoch: Epoch(id),
            partitions: vec![Partition::new(PartitionId(id), vec![NodeId(id % 3)])],
            slots: ring_slots(1),
            slot_move: None,
            replacements: Default::default(),
            tenancy: Some(Tenancy {
                tenant,
                class,
                isolation: Isolation::None,
                limits: class.limits(),
                is_full: false,
            }),
        }
    }

    #[test]
    fn indexes_and_changes_match_a_plain_map() {
        let mut map = PlacementMap::default();
        let mut model = std::collections::BTreeMap::new();
        let mut follower = CollectionTable::default();
        for round in 0..300_u64 {
            let former = map.collections.clone();
            for id in round * 8 + 1..round * 8 + 9 {
                let random = xxhash_rust::xxh3::xxh3_64(&id.to_le_bytes());
                let name = (random % 701).to_string();
                if random >> 62 == 0 {
                    assert_eq!(map.collections.remove(&name).as_deref(), model.remove(&name).as_ref());
                    continue;
                }
                let next = collection(name.clone(), id);
                if random >> 62 == 1 || map.collections.update(&name, |c| *c = next.clone()).is_none() {
                    map.collections.insert(next.clone());
                }
                model.insert(name, next);
            }
            for (old, new) in map.collections.changes_since(&former) {
                assert_ne!(old, new);
                assert_eq!(follower.remove(&old.or(new).unwrap().spec.name).as_ref(), old);
                new.into_iter().for_each(|new| follower.insert_shared(new.clone()));
            }
            assert!(follower.iter().map(|c| &**c).eq(model.values()));
            assert_eq!(map.collections.partition_count(), model.len());
            for expected in model.values() {
                assert_eq!(map.collection_by_id(expected.id), Some(expected));
                assert_eq!(map.partition(expected.partitions[0].id).unwrap().0, expected);
            }
            let owned = model.values().filter(|c| c.spec.name.starts_with('3'));
            assert!(map.collections.of_tenant("3").map(|c| &**c).eq(owned.clone()));
            assert_eq!(map.collections.tenancies("3").map(|(_, n)| n).sum::<usize>(), owned.clone().count());
            for after in ["", "3", "35", "4"] {
                let expected = owned.clone().filter(|c| c.spec.name.as_str() > after);
                assert!(map.collections.with_prefix("3", after).map(|c| &**c).eq(expected));
            }
            let on_node = model.values().filter(|c| c.partitions[0].replicas == [NodeId(1)]);
            assert_eq!(map.count_partitions(|p, _| p.replicas == [NodeId(1)]), on_node.count());
        }
    }

    #[test]
    fn stored_table_omits_the_slots_of_the_ring() {
        let ids = 0..10_u64;
        let mut table: CollectionTable = ids.map(|id| collection(id.to_string(), id)).collect();
        table.get_mut("7").unwrap().slots[5] = 1;
        let bytes = crate::stored::encode(&table, Vec::new());
        assert!(bytes.len() < 200 * table.len() + 3 * 1024);
        assert!(crate::stored::decode(&bytes) == Ok(table));
    }

    #[test]
    fn partition_shares_add_up_to_the_limit() {
        let vector = VectorSpec::new(2, Distance::Dot, IndexKind::Flat);
        for (max, vectors) in [(100, 1), (7, 1), (0, 1), (1_001, 2), (u64::MAX, 1)] {
            let named = (0..vectors).map(|n| (format!("v{n}"), vector));
            let limits = Limits { max_vectors_per_collection: max, ..TenantClass::Default.limits() };
            let placement = CollectionPlacement {
                id: uuid::Uuid::nil(),
                spec: CollectionSpec { vectors: named.collect(), ..Default::default() },
                epoch: Epoch(1),
                partitions: (1..=4).map(|id| Partition::new(PartitionId(id), Vec::new())).collect(),
                // The third partition owns no slots.
                slots: (0..1_024).map(|n| [0, 1, 3][n % 3]).collect::<Vec<u16>>().into(),
                slot_move: None,
                replacements: Default::default(),
                tenancy: Some(Tenancy {
                    tenant: "acme".into(),
                    class: TenantClass::Default,
                    isolation: Isolation::None,
                    limits,
                    is_full: false,
                }),
            };
            let shares: Vec<u64> = (1..=4).filter_map(|id| placement.records_max(PartitionId(id))).collect();
            assert_eq!(shares.iter().sum::<u64>(), max / vectors, "{shares:?}");
            assert_eq!(shares[2], 0);
        }
    }
}
