//! Id types. Distinct types prevent passing the id of a partition as the id of a node.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::record::Key;
use crate::stored::{EncodedField, InvalidMessage, Stored};

/// Id of a node. Never reused.
#[derive(
    Clone, Copy, Debug, Default, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u64);

/// Id of a partition and of its Raft group. Unique in the cluster and never reused. 0 is the meta group.
#[derive(
    Clone, Copy, Debug, Default, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PartitionId(pub u64);

/// Version of the placement map. Increases by 1 with each change.
#[derive(
    Clone, Copy, Debug, Default, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);

macro_rules! stored_as_number {
    ($($name:ident),*) => {$(
        impl Stored for $name {
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                self.0.write(number, out);
            }

            fn read(field: EncodedField<'_>) -> Result<$name, InvalidMessage> {
                u64::read(field).map($name)
            }
        }
    )*};
}

stored_as_number!(NodeId, PartitionId, Epoch);

/// The meta group: the Raft group that owns the placement map.
pub const META_GROUP: PartitionId = PartitionId(0);

/// Id of a collection. Each creation gets a new id, so that a collection never reads data of a deleted one
/// with the same name.
pub type CollectionId = uuid::Uuid;

/// How a collection stores keys that are UUIDs.
///
/// The id of a collection contains its rule. So the rule never changes, and older versions pass it on
/// unchanged in placement maps, logs and backups, which have no field for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRule {
    /// All records have the [canonical](Key::canonical) notation.
    Canonical,
    /// Version 0.1.0 has created the collection, and has stored each key as it was written. The router looks
    /// for a record in all [notations](Key::notations). New records have the canonical one.
    AnyNotation,
}

/// The first 32 bits of the id of a collection with [`KeyRule::Canonical`]. The other ids are random.
const CANONICAL_PREFIX: u128 = 0xf107_111a;
const PREFIX_SHIFT: u32 = 96;

impl KeyRule {
    /// Returns the rule of the collection with this id.
    pub fn of(id: CollectionId) -> KeyRule {
        if id.as_u128() >> PREFIX_SHIFT == CANONICAL_PREFIX {
            KeyRule::Canonical
        } else {
            KeyRule::AnyNotation
        }
    }

    /// Returns the id of a new collection with this rule.
    pub fn collection_id(self, random: uuid::Uuid) -> CollectionId {
        match self {
            KeyRule::Canonical => {
                let rest = random.as_u128() & ((1 << PREFIX_SHIFT) - 1);
                CollectionId::from_u128(CANONICAL_PREFIX << PREFIX_SHIFT | rest)
            }
            KeyRule::AnyNotation => random,
        }
    }

    /// Whether the record of `key` can only have this very key.
    pub fn is_stored_form(self, key: &Key) -> bool {
        match self {
            KeyRule::Canonical => key.is_canonical(),
            KeyRule::AnyNotation => key.uuid().is_none(),
        }
    }
}

/// Position in the Raft log of a partition. The first entry has index 1.
pub type LogIndex = u64;
