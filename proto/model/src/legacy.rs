//! Reads the placement map and the schemas as formats 8 to 19 have stored them: in postcard, which has no
//! field numbers. Nothing writes these layouts, and they never change.
//!
//! Each crate with stored metadata has such a module, whose tables list the old fields in their order.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, Error as _, SeqAccess, Visitor};

use crate::placement::{
    AliasTable, CollectionPlacement, CollectionTable, CommittedReplacement, Node, OpenReplacement, Partition,
    PlacementMap, Replacements, ReplicaChange, SlotMove,
};
use crate::schema::{CollectionChange, CollectionSpec, Embedding, TextSettings};
use crate::tenant::{ClassLimits, Limits, Tenancy};

/// A type with an old layout: see [`legacy_layout!`].
pub trait Layout: Sized {
    /// Reads the old fields.
    fn read<'de, A: SeqAccess<'de>>(values: &mut A) -> Result<Self, A::Error>;
}

/// Deserializes the old layout of a type that has another serialization too.
pub struct Legacy<T>(pub T);

impl<T> Legacy<T> {
    /// Converts the values of a map.
    pub fn unwrap_values(map: BTreeMap<String, Legacy<T>>) -> BTreeMap<String, T> {
        map.into_iter().map(|(name, value)| (name, value.0)).collect()
    }
}

impl<'de, T: Layout> Deserialize<'de> for Legacy<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Legacy<T>, D::Error> {
        // postcard stores no length of a tuple, so the layout decides where it ends.
        deserializer.deserialize_tuple(usize::MAX, LayoutVisitor(PhantomData)).map(Legacy)
    }
}

struct LayoutVisitor<T>(PhantomData<T>);

impl<'de, T: Layout> Visitor<'de> for LayoutVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut std::fmt::Formatter) -> std::fmt::Result {
        formatter.write_str(std::any::type_name::<T>())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<T, A::Error> {
        T::read(&mut values)
    }
}

/// Reads the next field of a [`Layout`].
pub fn next<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(values: &mut A) -> Result<T, A::Error> {
    values.next_element()?.ok_or_else(|| A::Error::custom("a field is missing"))
}

/// Implements `Deserialize` for the old layout of a struct or an enum, or with `wrapped` for its [`Legacy`].
/// A field can name a function that converts its old value. Fields after a `;` are newer, and get their
/// default.
#[macro_export]
macro_rules! legacy_layout {
    (wrapped $name:ident { $($field:tt $(by $convert:path)?),* $(,)? $(; $($newer:ident),*)? }) => {
        impl $crate::legacy::Layout for $name {
            fn read<'de, A: serde::de::SeqAccess<'de>>(values: &mut A) -> Result<Self, A::Error> {
                Ok($name {
                    $($field: $($convert)?($crate::legacy::next(values)?),)*
                    $($($newer: Default::default(),)*)?
                })
            }
        }
    };
    (wrapped enum $name:ident { $($number:literal $variant:ident { $($field:tt $(by $convert:path)?),* }),* $(,)? }) => {
        impl $crate::legacy::Layout for $name {
            fn read<'de, A: serde::de::SeqAccess<'de>>(values: &mut A) -> Result<Self, A::Error> {
                match $crate::legacy::next::<u32, A>(values)? {
                    $($number => Ok($name::$variant { $($field: $($convert)?($crate::legacy::next(values)?)),* }),)*
                    _ => Err(serde::de::Error::custom("a variant is unknown")),
                }
            }
        }
    };
    (enum $name:ident $variants:tt) => {
        $crate::legacy_layout!(wrapped enum $name $variants);
        $crate::legacy_layout!($name);
    };
    ($name:ident) => {
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                serde::Deserialize::deserialize(deserializer).map($crate::legacy::unwrap)
            }
        }
    };
    ($name:ident $fields:tt) => {
        $crate::legacy_layout!(wrapped $name $fields);
        $crate::legacy_layout!($name);
    };
}

/// Converts a field of a [`legacy_layout!`].
pub fn unwrap<T>(value: Legacy<T>) -> T {
    value.0
}

legacy_layout!(wrapped CollectionSpec {
    name, vectors, fields, partitions, strict, replication_factor, strategy, lenient_fields, idf_vectors,
    vector_slots; target_recalls, text_settings, annotations, embeddings
});
legacy_layout!(wrapped Embedding {
    model, fields, query_prefix, passage_prefix, replaces, identity, pooling, max_tokens, is_filling,
});
legacy_layout!(wrapped TextSettings { k1, b, stop_words, synonyms });
legacy_layout!(CollectionChange {
    add_fields, is_lenient, drop_fields, add_vectors, drop_vectors, idf, ef_search;
    target_recalls, text_settings, annotations, embeddings, replication_factor
});

legacy_layout!(ClassLimits { 0 });
legacy_layout!(Limits {
    max_collections,
    max_vectors_per_collection,
    max_storage_bytes,
    max_requests_per_minute
});
legacy_layout!(Tenancy { tenant, class, isolation, limits, is_full });

legacy_layout!(PlacementMap { epoch, nodes, collections by CollectionTable::with_shared_slots, meta, aliases by aliases; entries });
legacy_layout!(Node { id, uuid, address, weight, peer_address, zone, role, state, ordinal });
legacy_layout!(CollectionPlacement {
    id, spec by unwrap, epoch, partitions, slots by Vec::<u16>::into, slot_move, replacements, tenancy,
});
legacy_layout!(Partition { id, replicas, learners, change });
legacy_layout!(ReplicaChange { id, add, remove });
legacy_layout!(SlotMove { id, from, to, slots });
legacy_layout!(Replacements { generation, committed, open });
legacy_layout!(OpenReplacement { id, request, opened_ms });
legacy_layout!(CommittedReplacement { generation, id, request, content_hash });

fn aliases(stored: imbl::OrdMap<String, String>) -> AliasTable {
    stored.into()
}
