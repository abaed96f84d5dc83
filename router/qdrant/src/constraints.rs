//! The constraints of Qdrant's OpenAPI description on the settings of collections. They also apply to
//! settings without an effect in Flotilla. A wrong type has the status 400, and a value outside its
//! range 422. Unknown and null members are valid.

use serde::de::DeserializeOwned;
use serde_json::Value;

use self::Constraint::{
    Any, Boolean, Each, Fraction, Integer, Members, Name, Number, OneOf, OrText, Percent, Required, Text,
    Vectors,
};
use crate::failure::{Failure, at_least, in_range};
use crate::maps::json_object;

#[derive(Clone, Copy)]
pub(crate) enum Constraint {
    Any,
    Text,
    Number,
    /// An integer from 1 to 100.
    Percent,
    Boolean,
    /// With this minimum.
    Integer(u64),
    /// From this minimum to 1.
    Fraction(f64),
    /// The valid names, and the other names of the same type.
    Name(&'static [&'static str], &'static [&'static str]),
    Members(&'static [(&'static str, Constraint)]),
    /// An object with exactly one of these members.
    OneOf(&'static [(&'static str, Constraint)]),
    Required(&'static Constraint),
    /// An object with any names.
    Each(&'static Constraint),
    OrText(&'static Constraint, &'static str),
    /// One vector without a name, or vectors by name.
    Vectors,
}

pub(crate) const COLLECTION: Constraint = Members(&[
    ("vectors", Vectors),
    ("sparse_vectors", Each(&SPARSE_VECTOR)),
    ("shard_number", Integer(1)),
    ("sharding_method", Name(&["auto", "custom"], &[])),
    ("replication_factor", Integer(1)),
    ("write_consistency_factor", Integer(1)),
    ("on_disk_payload", Boolean),
    ("payload", PAYLOAD),
    ("id_tracker", ID_TRACKER),
    ("params", CHANGED_PARAMETERS),
    ("hnsw_config", GRAPH),
    ("quantization_config", QUANTIZATION),
    ("optimizers_config", OPTIMIZERS),
    ("wal_config", LOG),
    ("strict_mode_config", STRICT_MODE),
    ("metadata", Each(&Any)),
]);

/// Members, and the other spellings that Qdrant accepts for them.
const SPELLINGS: [(&str, &str); 6] = [
    ("quantization_config", "quantization"),
    ("optimizers_config", "optimizer_config"),
    ("max_segment_size", "max_segment_size_kb"),
    ("memmap_threshold", "memmap_threshold_kb"),
    ("indexing_threshold", "indexing_threshold_kb"),
    ("full_scan_threshold", "full_scan_threshold_kb"),
];

pub(crate) const ADDED_VECTOR: Constraint =
    Members(&[("dense", DENSE_VECTOR), ("sparse", Members(&[("datatype", SPARSE_DATATYPE)]))]);

const MEMORY: Constraint = Name(&["cold", "cached", "pinned"], &[]);
const UNPINNED_MEMORY: Constraint = Name(&["cold", "cached"], &["pinned"]);
const SPARSE_DATATYPE: Constraint = Name(&["float32", "float16", "uint8"], &["turbo4", "turbo8", "turbo16"]);
const PAYLOAD: Constraint = Members(&[("memory", UNPINNED_MEMORY)]);
const ID_TRACKER: Constraint = Members(&[("memory", MEMORY)]);

const CHANGED_PARAMETERS: Constraint = Members(&[
    ("replication_factor", Integer(1)),
    ("write_consistency_factor", Integer(1)),
    ("id_tracker", ID_TRACKER),
    ("read_fan_out_factor", Integer(0)),
    ("read_fan_out_delay_ms", Integer(0)),
    ("on_disk_payload", Boolean),
    ("payload", PAYLOAD),
]);

const DENSE_VECTOR: Constraint = Members(&[
    ("hnsw_config", GRAPH),
    ("quantization_config", QUANTIZATION),
    ("on_disk", Boolean),
    ("memory", UNPINNED_MEMORY),
    ("multivector_config", Members(&[("comparator", Name(&["max_sim"], &[]))])),
]);

const SPARSE_VECTOR: Constraint = Members(&[("index", SPARSE_INDEX)]);
const SPARSE_INDEX: Constraint = Members(&[
    ("full_scan_threshold", Integer(0)),
    ("on_disk", Boolean),
    ("memory", MEMORY),
    ("datatype", SPARSE_DATATYPE),
]);

const GRAPH: Constraint = Members(&[
    ("m", Integer(0)),
    ("ef_construct", Integer(4)),
    ("full_scan_threshold", Integer(10)),
    ("max_indexing_threads", Integer(0)),
    ("payload_m", Integer(0)),
    ("on_disk", Boolean),
    ("inline_storage", Boolean),
    ("memory", MEMORY),
]);

const QUANTIZATION: Constraint = OrText(
    &OneOf(&[("scalar", SCALAR), ("product", PRODUCT), ("binary", BINARY), ("turbo", TURBO)]),
    "Disabled",
);
const SCALAR: Constraint = Members(&[
    ("quantile", Fraction(0.5)),
    ("type", Required(&Name(&["int8"], &[]))),
    ("always_ram", Boolean),
    ("memory", MEMORY),
]);
const PRODUCT: Constraint = Members(&[
    ("compression", Required(&Name(&["x4", "x8", "x16", "x32", "x64"], &[]))),
    ("always_ram", Boolean),
    ("memory", MEMORY),
]);
const BINARY: Constraint = Members(&[
    ("encoding", Name(&["one_bit", "two_bits", "one_and_half_bits"], &[])),
    ("query_encoding", Name(&["default", "binary", "scalar4bits", "scalar8bits"], &[])),
    ("always_ram", Boolean),
    ("memory", MEMORY),
]);
const TURBO: Constraint = Members(&[
    ("bits", Name(&["bits1", "bits1_5", "bits2", "bits4", "bits8"], &[])),
    ("always_ram", Boolean),
    ("memory", MEMORY),
]);

const STRICT_MODE: Constraint = Members(&[
    ("enabled", Boolean),
    ("max_query_limit", Integer(1)),
    ("max_timeout", Integer(1)),
    ("unindexed_filtering_retrieve", Boolean),
    ("unindexed_filtering_update", Boolean),
    ("search_max_hnsw_ef", Integer(0)),
    ("search_allow_exact", Boolean),
    ("search_max_oversampling", Number),
    ("upsert_max_batchsize", Integer(0)),
    ("search_max_batchsize", Integer(0)),
    ("max_collection_vector_size_bytes", Integer(0)),
    ("max_collection_payload_size_bytes", Integer(0)),
    ("read_rate_limit", Integer(1)),
    ("write_rate_limit", Integer(1)),
    ("max_points_count", Integer(1)),
    ("filter_max_conditions", Integer(0)),
    ("condition_max_size", Integer(0)),
    ("multivector_config", Each(&Required(&Members(&[("max_vectors", Integer(1))])))),
    ("sparse_config", Each(&Required(&Members(&[("max_length", Integer(1))])))),
    ("max_payload_index_count", Integer(0)),
    ("max_resident_memory_percent", Percent),
]);

/// The parameters of all types of payload indexes, except those that the rules of a text field reproduce.
pub(crate) const PAYLOAD_INDEX: Constraint = Members(&[
    ("type", Text),
    ("on_disk", Boolean),
    ("memory", MEMORY),
    ("enable_hnsw", Boolean),
    ("nested", Text),
    ("is_tenant", Boolean),
    ("is_principal", Boolean),
    ("prefix", Boolean),
    ("lookup", Boolean),
    ("range", Boolean),
    ("lowercase", Boolean),
    ("ascii_folding", Boolean),
    ("phrase_matching", Boolean),
    ("stemmer", Members(&[("type", Text)])),
]);

const OPTIMIZERS: Constraint = Members(&[
    ("deleted_threshold", Fraction(0.0)),
    ("vacuum_min_vector_number", Integer(100)),
    ("default_segment_number", Integer(0)),
    ("max_segment_size", Integer(1)),
    ("memmap_threshold", Integer(0)),
    ("indexing_threshold", Integer(0)),
    ("flush_interval_sec", Integer(0)),
    ("max_optimization_threads", OrText(&Integer(0), "auto")),
    ("prevent_unoptimized", Boolean),
]);

const LOG: Constraint = Members(&[
    ("wal_capacity_mb", Integer(1)),
    ("wal_segments_ahead", Integer(0)),
    ("wal_retain_closed", Integer(0)),
]);

impl Constraint {
    /// Checks a body. Returns the settings that Flotilla uses, and the body with only the members that have a
    /// constraint.
    pub(crate) fn parse<T: DeserializeOwned>(self, mut body: Value) -> Result<(T, Value), Failure> {
        self.unify_spellings(&mut body);
        self.check("", &body)?;
        let used = T::deserialize(&body)?;
        self.retain_known(&mut body);
        Ok((used, body))
    }

    fn unify_spellings(self, value: &mut Value) {
        match (self, value) {
            (Members(known), Value::Object(members)) => {
                for (name, member) in known {
                    let spelling = SPELLINGS.iter().find(|(usual, _)| usual == name);
                    if let Some(value) = spelling.and_then(|(_, other)| members.remove(*other)) {
                        members.entry(*name).or_insert(value);
                    }
                    if let Some(value) = members.get_mut(*name) {
                        member.unify_spellings(value);
                    }
                }
            }
            (Vectors, value) if value["size"].is_number() => DENSE_VECTOR.unify_spellings(value),
            (Vectors, Value::Object(vectors)) => {
                vectors.values_mut().for_each(|vector| DENSE_VECTOR.unify_spellings(vector));
            }
            _ => {}
        }
    }

    /// Removes unknown and null members, because clients reject them in a description. A vector without a
    /// name gets the empty one.
    fn retain_known(self, value: &mut Value) {
        if matches!(self, Vectors) && value["size"].is_number() {
            *value = json_object([("", value.take())]);
        }
        match (self, value) {
            (Members(known) | OneOf(known), Value::Object(members)) => members.retain(|name, value| {
                let Some((_, member)) = known.iter().find(|(other, _)| other == name) else { return false };
                member.retain_known(value);
                !value.is_null()
            }),
            (Each(member), Value::Object(members)) => {
                members.values_mut().for_each(|value| member.retain_known(value))
            }
            (OrText(inner, _) | Required(inner), value) => inner.retain_known(value),
            (Vectors, value) => Each(&DENSE_VECTOR).retain_known(value),
            _ => {}
        }
    }

    fn check(self, path: &str, value: &Value) -> Result<(), Failure> {
        let expected = |kind: &str| {
            let member = if path.is_empty() { "body" } else { path };
            Failure::malformed(format!("{member}: expected {kind}, got {:.100}", value.to_string()))
        };
        match self {
            Required(_) if value.is_null() => Err(expected("a value")),
            Required(inner) => inner.check(path, value),
            _ if value.is_null() => Ok(()),
            Any => Ok(()),
            Text => value.as_str().map(drop).ok_or_else(|| expected("a text")),
            Number => value.as_f64().map(drop).ok_or_else(|| expected("a number")),
            Percent => in_range(path, value.as_u64().ok_or_else(|| expected("an unsigned integer"))?, 1, 100)
                .map(drop),
            Boolean => value.as_bool().map(drop).ok_or_else(|| expected("a boolean")),
            Integer(min) => {
                at_least(path, value.as_u64().ok_or_else(|| expected("an unsigned integer"))?, min).map(drop)
            }
            Fraction(min) => {
                in_range(path, value.as_f64().ok_or_else(|| expected("a number"))?, min, 1.0).map(drop)
            }
            Name(valid, _) if valid.iter().any(|name| value == name) => Ok(()),
            Name(valid, others) if others.iter().any(|name| value == name) => {
                Err(Failure::invalid(path, format!("value {value} invalid, must be one of {valid:?}")))
            }
            Name(valid, _) => Err(expected(&format!("one of {valid:?}"))),
            Members(_) if !value.is_object() => Err(expected("an object")),
            Members(members) => {
                members.iter().try_for_each(|(name, member)| member.check(&joined(path, name), &value[name]))
            }
            OneOf(members) if members.iter().filter(|(name, _)| !value[name].is_null()).count() == 1 => {
                Members(members).check(path, value)
            }
            OneOf(members) => {
                let names = Vec::from_iter(members.iter().map(|(name, _)| name));
                Err(expected(&format!("one of the members {names:?}")))
            }
            Each(member) => {
                let members = value.as_object().ok_or_else(|| expected("an object"))?;
                members.iter().try_for_each(|(name, value)| member.check(&joined(path, name), value))
            }
            OrText(_, text) if value == text => Ok(()),
            OrText(other, _) => other.check(path, value),
            Vectors if value["size"].is_number() => DENSE_VECTOR.check(path, value),
            Vectors => Each(&DENSE_VECTOR).check(path, value),
        }
    }
}

/// Returns the path of a member for errors. It shortens long names, which each nested member would copy.
fn joined(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name:.200}") }
}
