//! The description of a collection, its vectors and declared fields, and the checks of records against it.
//!
//! The router runs the checks first, so that a batch with one invalid record writes nothing. The node repeats
//! them, because it does not trust its callers.

mod annotations;
mod change;
mod datetime;
mod embedding;
mod field;
mod payload_check;
mod target_recall;
mod text_settings;
mod vector;

use std::collections::{BTreeMap, BTreeSet};

pub use annotations::{
    AnnotationSubject, Annotations, HISTORY_ANNOTATION, STORAGE_ANNOTATION, StorageClass, annotation_bytes,
    check_annotation_bytes,
};
pub use change::{CollectionChange, VectorSlot, next_name};
pub use datetime::{
    datetime_micros, datetime_period, datetime_text_micros, implausible_millis, sortable_datetime,
    sortable_instant,
};
pub use embedding::{Embedding, joined_text, picture_start, readable_text, text_hash};
pub use field::{FieldType, uuid_of, uuid_text};
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
pub use target_recall::TargetRecall;
pub use text_settings::{StopWordChoice, TextField, TextSettings, WordList};
pub use vector::{Datatype, VectorForm, VectorSpec, squared_length};

pub use crate::checks::{
    check_delimiter, check_key, check_key_prefix, check_max, check_name, check_path, check_range, check_ttl,
    check_values,
};
use crate::limits::*;
use crate::record::{Key, Record, Vector};
use crate::ring::slot_of_shard_key;
use crate::stored::{closed, message};
use crate::tenant::check_name_or_pattern;
use crate::{Violation, similar_names};

/// A distance function. Indexes use distances (smaller is nearer), the API uses scores (larger is better).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Distance {
    /// 1 - cosine similarity. The score is the similarity.
    Cosine,
    /// -(dot product). The score is the dot product.
    Dot,
    /// Squared euclidean distance. The score is -(euclidean distance).
    Euclidean,
    /// Sum of the absolute differences. The score is -(this sum).
    Manhattan,
    /// Number of different bits. The score is -(this number).
    Hamming,
}

/// Rounding leaves less than this cosine distance between equal vectors. They must reach the threshold 1.
const COSINE_ROUNDING: f32 = 8.0 * f32::EPSILON;

impl Distance {
    /// Converts a distance to the score that the API returns.
    pub fn score(self, distance: f32) -> f32 {
        match self {
            Distance::Cosine if distance < COSINE_ROUNDING => 1.0,
            Distance::Cosine => 1.0 - distance,
            Distance::Dot => -distance,
            Distance::Euclidean => -distance.max(0.0).sqrt(),
            Distance::Manhattan | Distance::Hamming => -distance,
        }
    }

    /// Returns the largest distance with a score of at least `score`. Exact inverse of [`Distance::score`].
    /// Returns `None` if no distance has such a score, or if `score` is NaN.
    pub fn max_distance(self, score: f32) -> Option<f32> {
        // The score decreases monotonically with the distance, so a binary search over the sorted floats
        // finds the limit.
        let mut near = float_rank(f32::NEG_INFINITY);
        let mut far = float_rank(f32::INFINITY);
        if !self.reaches(f32::NEG_INFINITY, score) {
            return None;
        }
        if self.reaches(f32::INFINITY, score) {
            return Some(f32::INFINITY);
        }
        while far - near > 1 {
            let middle = near + (far - near) / 2;
            if self.reaches(float_of_rank(middle), score) { near = middle } else { far = middle }
        }
        Some(float_of_rank(near))
    }

    fn reaches(self, distance: f32, score: f32) -> bool {
        self.score(distance) >= score
    }
}

/// Returns the index of a float in the sorted sequence of all floats.
fn float_rank(float: f32) -> i64 {
    let bits = i64::from(float.to_bits() & !SIGN);
    if float.is_sign_negative() { -bits - 1 } else { bits }
}

/// Returns the float with this index. Inverse of [`float_rank`].
fn float_of_rank(rank: i64) -> f32 {
    let (magnitude, sign) = if rank < 0 { (-rank - 1, SIGN) } else { (rank, 0) };
    f32::from_bits(u32::try_from(magnitude).unwrap_or(0) | sign)
}

const SIGN: u32 = 1 << 31;

/// Parameters of an HNSW (hierarchical navigable small world) graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hnsw {
    /// Links per vertex. Level 0 has twice as many.
    pub m: u32,
    /// Number of candidates kept while building.
    pub ef_construction: u32,
    /// Default number of candidates kept while searching.
    pub ef_search: u32,
}

/// The named presets.
pub const PRESETS: [(&str, Hnsw); 4] = [
    ("fast", Hnsw { m: 8, ef_construction: 100, ef_search: 50 }),
    ("balanced", Hnsw { m: 16, ef_construction: 200, ef_search: 100 }),
    ("high_recall", Hnsw { m: 32, ef_construction: 400, ef_search: 200 }),
    ("maximum_recall", Hnsw { m: 64, ef_construction: 800, ef_search: 400 }),
];

impl Default for Hnsw {
    /// Returns the preset `balanced`.
    fn default() -> Hnsw {
        PRESETS[1].1
    }
}

/// The index of a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, SmartDefault)]
pub enum IndexKind {
    /// A graph with full vectors.
    Hnsw(Hnsw),
    /// No index: searches scan all vectors.
    Flat,
    /// A graph with quantized vectors.
    #[default]
    Quantized(Hnsw, Quantization),
    /// Locality-sensitive hashing.
    Lsh(Lsh),
}

/// Parameters of two-level locality-sensitive hashing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, SmartDefault)]
pub struct Lsh {
    /// Number of hash functions that select a bucket.
    #[default(16)]
    pub coarse: u32,
    /// Number of hash functions that rank the rows of a bucket.
    #[default(64)]
    pub fine: u32,
}

/// How a graph index compresses vectors. Searches re-rank the best candidates with the full vectors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Quantization {
    /// 8 bits per component, plus 1-bit sketches of the neighbours for a first selection.
    #[default]
    Scalar,
    /// 1 bit per component. The full vectors may stay on disk.
    Binary,
    /// Product quantization: 1 byte per 8 components. The full vectors may stay on disk.
    Product,
}

impl IndexKind {
    /// A placeholder in requests to create a collection: the server chooses the index. Never the index of an
    /// existing vector.
    pub const SERVER_DEFAULT: IndexKind =
        IndexKind::Quantized(Hnsw { m: 0, ef_construction: 0, ef_search: 0 }, Quantization::Scalar);

    /// Returns the parameters of the graph, if the index is one.
    pub fn hnsw(&self) -> Option<&Hnsw> {
        match self {
            IndexKind::Hnsw(hnsw) | IndexKind::Quantized(hnsw, _) => Some(hnsw),
            IndexKind::Flat | IndexKind::Lsh(_) => None,
        }
    }

    /// Returns the parameters of the graph for modification, if the index is one.
    pub fn hnsw_mut(&mut self) -> Option<&mut Hnsw> {
        match self {
            IndexKind::Hnsw(hnsw) | IndexKind::Quantized(hnsw, _) => Some(hnsw),
            IndexKind::Flat | IndexKind::Lsh(_) => None,
        }
    }

    /// Returns the quantization, if any.
    pub fn quantization(&self) -> Option<Quantization> {
        match self {
            IndexKind::Quantized(_, quantization) => Some(*quantization),
            IndexKind::Hnsw(_) | IndexKind::Flat | IndexKind::Lsh(_) => None,
        }
    }
}

/// The description of a collection, with all defaults filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionSpec {
    /// Name of the collection.
    pub name: String,
    /// Vectors by name. Empty for records without vectors.
    pub vectors: BTreeMap<String, VectorSpec>,
    /// Declared fields by dotted path.
    pub fields: BTreeMap<String, FieldType>,
    /// Number of partitions, from 1 to `PARTITIONS_MAX`.
    pub partitions: u32,
    /// Reject undeclared payload fields.
    pub strict: bool,
    /// Number of voting replicas per partition, one of [`REPLICATION_FACTORS`]; 0: the server's default, or
    /// else one per shard node, up to 3, which grows with the cluster.
    pub replication_factor: u32,
    /// How keys are assigned to slots.
    pub strategy: Strategy,
    /// The declared fields that accept values of any type. Their index contains the values of the declared
    /// type.
    #[serde(default)]
    pub lenient_fields: BTreeSet<String>,
    /// The sparse vectors for which searches weight each index by its inverse document frequency.
    #[serde(default)]
    pub idf_vectors: BTreeSet<String>,
    /// How nodes store the vectors, after one was added or dropped: see [`CollectionSpec::stored_vectors`].
    /// Only the server sets it.
    #[serde(default)]
    pub vector_slots: Vec<VectorSlot>,
    /// The target recall of vectors with an approximate index, by name. The others have the default: see
    /// [`CollectionSpec::target_recall`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub target_recalls: BTreeMap<String, TargetRecall>,
    /// The settings of text fields that differ from the defaults, by dotted path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub text_settings: BTreeMap<String, TextSettings>,
    /// Texts that nodes do not interpret: see [`AnnotationSubject`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: Annotations,
    /// The definitions of the derived vectors, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub embeddings: BTreeMap<String, Embedding>,
}
message!(CollectionSpec {
    name = 1, vectors = 2, fields = 3, partitions = 4, strict = 5, replication_factor = 6, strategy = 7,
    lenient_fields = 8, idf_vectors = 9, vector_slots = 10, target_recalls = 11, text_settings = 12,
    annotations = 13, embeddings = 14,
});

/// How keys are assigned to slots. Each slot belongs to one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// By the hash of the key, in [`SLOTS`] slots.
    #[default]
    ConsistentHash,
    /// By the order of the keys. A slot is the range between two split points.
    Range {
        /// The first key of each range except the first, ascending.
        splits: Vec<Key>,
    },
    /// By the hash of the part of a key before the first delimiter ([`slot_of_shard_key`]), in [`SLOTS`]
    /// slots.
    ShardKey {
        /// A printable ASCII character.
        delimiter: u8,
    },
}
closed!(Strategy);

impl Strategy {
    /// A placeholder in requests to create a collection: the server chooses the strategy. Never the strategy
    /// of an existing collection.
    pub const SERVER_DEFAULT: Strategy = Strategy::ShardKey { delimiter: 0 };

    /// Returns the number of slots: [`SLOTS`], or one per range of keys.
    pub fn slots(&self) -> usize {
        match self {
            Strategy::ConsistentHash | Strategy::ShardKey { .. } => SLOTS,
            Strategy::Range { splits } => splits.len() + 1,
        }
    }

    /// Returns the slot of `key`, which is less than [`Strategy::slots`].
    pub fn slot(&self, key: &Key) -> usize {
        match self {
            Strategy::ConsistentHash => crate::ring::slot(key),
            Strategy::Range { splits } => splits.partition_point(|split| split <= key),
            Strategy::ShardKey { delimiter } => slot_of_shard_key(&key.to_bytes(), *delimiter),
        }
    }

    /// Returns the slots that can contain keys with this prefix.
    pub fn slots_of_prefix(&self, prefix: &str) -> std::ops::Range<usize> {
        match self {
            Strategy::ShardKey { delimiter } if prefix.as_bytes().contains(delimiter) => {
                let slot = self.slot(&Key::Text(prefix.to_owned()));
                slot..slot + 1
            }
            Strategy::ConsistentHash | Strategy::ShardKey { .. } => 0..SLOTS,
            Strategy::Range { splits } => {
                let first = self.slot(&Key::Text(prefix.to_owned()));
                let further = splits
                    .iter()
                    .skip(first)
                    .take_while(|split| matches!(split, Key::Text(text) if text.starts_with(prefix)))
                    .count();
                // Numbers with the prefix `42` begin at 42, and all numbers precede the texts.
                self.slot(&prefix.into())..first + further + 1
            }
        }
    }

    /// Returns whether the hash of the key determines the slot, so that partitions with equal slots have
    /// equal sizes.
    pub fn is_hashed(&self) -> bool {
        !matches!(self, Strategy::Range { .. })
    }

    fn check(&self, partitions: u32) -> Result<(), Violation> {
        let splits = match self {
            Strategy::ConsistentHash => return Ok(()),
            Strategy::ShardKey { delimiter } => return check_delimiter(char::from(*delimiter)),
            Strategy::Range { splits } => splits,
        };
        splits.iter().try_for_each(|key| check_key("spec.split_points", key))?;
        if let Some(pair) = splits.windows(2).find(|pair| pair[0] >= pair[1]) {
            let description = format!("must ascend, but `{}` comes before `{}`", pair[0], pair[1]);
            return Err(Violation::new("spec.split_points", description));
        }
        let split_count = splits.len();
        let partition_count = partitions as usize;
        check_range("spec.split_points", 0, SLOTS - 1, split_count)?;
        if split_count + 1 < partition_count {
            let description = format!(
                "{partition_count} partitions with strategy range need at least {} split points, got {split_count}. Without split \
                 points, create 1 partition, and add others with `flotilla grow` once the collection contains records",
                partition_count - 1
            );
            return Err(Violation::new("spec.split_points", description));
        }
        Ok(())
    }
}

impl CollectionSpec {
    /// Returns the declared type of the field at `path`, or `None` if it is undeclared. `location` is the
    /// name of the option in errors.
    ///
    /// # Errors
    /// `path` is not a dotted path, or a strict collection does not declare it.
    pub fn declared_type(&self, location: &str, path: &str) -> Result<Option<FieldType>, Violation> {
        check_path(location, path)?;
        let kind = self.fields.get(path).cloned();
        if self.strict && kind.is_none() {
            let declared = similar_names::list(path, self.fields.keys().map(String::as_str));
            let description = format!(
                "collection `{}` is strict and does not declare `{path}`; it declares {declared}",
                self.name
            );
            return Err(Violation::new(location, description));
        }
        Ok(kind)
    }

    /// Rejects a description that breaks a limit or contradicts itself.
    pub fn check(&self) -> Result<(), Violation> {
        // The router creates hidden collections, and no request can name one here.
        check_name_or_pattern("spec.name", self.name.split('@').next().unwrap_or_default())?;
        check_max("spec.vectors", "vectors", VECTORS_MAX, self.vectors.len())?;
        check_max("spec.fields", "fields", FIELDS_MAX, self.fields.len())?;
        check_range("spec.partitions", 1, PARTITIONS_MAX, self.partitions)?;
        if self.replication_factor != 0 && !REPLICATION_FACTORS.contains(&self.replication_factor) {
            let description =
                format!("must be one of {REPLICATION_FACTORS:?}, got {}", self.replication_factor);
            return Err(Violation::new("spec.replication_factor", description));
        }
        self.strategy.check(self.partitions)?;
        self.check_embeddings()?;
        for (name, vector) in &self.vectors {
            check_name("spec.vectors", name)?;
            vector.check(name)?;
        }
        for name in &self.idf_vectors {
            if self.vectors.get(name).is_none_or(|vector| vector.form != VectorForm::Sparse) {
                return Err(Violation::new(format!("spec.vectors[{name}].idf"), "requires a sparse vector"));
            }
        }
        self.check_target_recalls()?;
        self.check_text_settings()?;
        self.check_annotations()?;
        self.check_fields()
    }

    /// Returns the declared fields that reject values of other types.
    pub fn checked_fields(&self) -> impl Iterator<Item = (&String, &FieldType)> + Clone {
        self.fields.iter().filter(|(path, _)| !self.lenient_fields.contains(*path))
    }

    fn check_fields(&self) -> Result<(), Violation> {
        if let Some(path) = self.lenient_fields.iter().find(|path| !self.fields.contains_key(*path)) {
            return Err(Violation::new("spec.lenient_fields", format!("field `{path}` is not declared")));
        }
        self.fields.keys().try_for_each(|path| check_path("spec.fields", path))?;
        for (path, _) in self.checked_fields() {
            if let Some(other) =
                self.checked_fields().map(|(other, _)| other).find(|other| is_nested_in(other, path))
            {
                return Err(Violation::new(
                    "spec.fields",
                    format!("field `{path}` cannot hold both values and the declared field `{other}`"),
                ));
            }
        }
        Ok(())
    }

    /// Returns the vector with this name. An empty name selects the only vector, or `default`.
    pub fn vector(&self, name: &str) -> Result<(&str, &VectorSpec), Violation> {
        let found = match name {
            "" if self.vectors.len() == 1 => self.vectors.iter().next(),
            "" => self.vectors.get_key_value("default"),
            name => self.vectors.get_key_value(name),
        };
        found.map(|(name, spec)| (name.as_str(), spec)).ok_or_else(|| {
            let names = similar_names::list(name, self.vectors.keys().map(String::as_str));
            let problem = match name {
                "" if self.vectors.is_empty() => "has no vectors".to_owned(),
                "" => format!("has several vectors: set vector_name (--vector-name) to one of {names}"),
                name => format!("has no vector `{name}`; it has {names}"),
            };
            Violation::new("vector_name", format!("collection `{}` {problem}", self.name))
        })
    }

    /// Rejects an invalid record. `location` is its path in the request, for example `records[3]`.
    pub fn check_record(&self, location: &str, record: &Record) -> Result<(), Violation> {
        check_key("key", &record.key).map_err(|violation| violation.with_prefix(location))?;
        if let Some(expires_at) =
            record.expires_at_ms.filter(|expires_at| !(1..=EXPIRES_AT_MS_MAX).contains(expires_at))
        {
            return Err(Violation::range(
                format!("{location}.expires_at_ms"),
                1,
                EXPIRES_AT_MS_MAX,
                expires_at,
            ));
        }
        self.check_vectors(location, &record.vectors)?;
        self.check_payload(location, &record.payload)
    }

    /// Like [`CollectionSpec::check_record`] for the record at index `n`. Builds the path only if the check
    /// fails.
    pub fn check_record_at(&self, n: usize, record: &Record) -> Result<(), Violation> {
        self.check_record("", record).or_else(|_| self.check_record(&format!("records[{n}]"), record))
    }

    /// Rejects vectors that the collection does not declare, and invalid vectors.
    pub fn check_vectors(&self, location: &str, vectors: &BTreeMap<String, Vector>) -> Result<(), Violation> {
        for (name, values) in vectors {
            let field = format!("{location}.vectors[{name}]");
            let Some(spec) = self.vectors.get(name) else { return Err(self.missing_vector(field)) };
            spec.check_stored_vector(&field, values)?;
        }
        Ok(())
    }
}

fn is_nested_in(other: &str, path: &str) -> bool {
    other.len() > path.len() && other.starts_with(path) && other.as_bytes()[path.len()] == b'.'
}

#[cfg(test)]
mod tests;
