//! The commands in a partition's log. The leader encodes each command once, and every replica decodes it.
//!
//! Layout: a version byte, followed by postcard. A command contains everything that determines its result:
//! rows in their stored form, and the field types that the leader used to interpret a filter. The replicas
//! cannot use their own types, because they apply changes to the collection's fields at different times.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_model::filter::Filter;
use flotilla_model::ids::{CollectionId, LogIndex};
use flotilla_model::limits::{FILTER_VALUES_MAX, SMALL_FILTER_NODES_MAX};
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Key;
use flotilla_model::schema::{FieldType, VectorSlot};
use flotilla_storage::row::{StoredRow, StoredVector};
use serde::{Deserialize, Serialize};

use crate::machine::derived_vectors::DerivedVectors;
use crate::machine::moves::{ImportBatch, MoveStep};
use crate::machine::replacements::ReplacementStep;
use crate::machine::{Rejection, long_words};

const VERSION: u8 = 4;
/// The version of commands with a filter in which [`long_words`] count. The layout is the same.
const VERSION_WITH_LONG_WORDS: u8 = 5;
/// The version of commands from [`VERSIONS_COMMAND_SET`] on. Older programs would misread rows with versions.
const VERSION_WITH_ROW_VERSIONS: u8 = 6;
/// Maximum number of conditions that a write by keys tests on a worker thread of the runtime.
const FAST_CONDITIONS_MAX: usize = 32;

/// Identifies the operations that this version can apply. Increases with each new operation: see
/// [`Operation::command_set`]. Set 2 adds target recalls to the changes of the catalogue. Set 3 adds changes
/// of replication factors and of preferred leaders. Set 4 adds patterns that ignore case, and patches by
/// filter in steps. Set 5 adds text types and text settings to the catalogue. Set 6 adds annotations to the
/// catalogue. In filters, set 6 adds slices and higher limits. Set 7 adds empty sparse vectors, derived
/// vectors, and restores over a collection. Set 8 adds writes that keep the versions of records, and
/// replacements of any size. In filters, set 8 adds JSON paths.
pub const COMMAND_SET: u32 = 8;
/// See [`COMMAND_SET`].
pub const VERSIONS_COMMAND_SET: u32 = 8;

/// A command in a partition's log.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// The collection that the command was made for. Other incarnations of the collection reject it.
    pub collection: CollectionId,
    /// The client's request, for deduplication. Without it, every proposal of the command is applied.
    pub request: Option<RequestId>,
    /// The operation that every replica applies.
    pub body: Operation,
    /// The vectors that the leader knew, if the collection has added or dropped any. Replicas declare them
    /// before the operation.
    pub vectors: Vec<VectorSlot>,
}

/// Identifies a request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number that the client chose.
    pub client: u64,
    /// Increases with each write of the client.
    pub serial: u64,
    /// The [`content_hash`](flotilla_proto::content_hash) of the write, which is the same in a retry. 0:
    /// unknown.
    pub content_hash: u64,
}

impl RequestId {
    /// Creates an id without the hash of the write.
    pub fn new(client: u64, serial: u64) -> RequestId {
        RequestId { client, serial, content_hash: 0 }
    }
}

/// The operation of a command.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// Writes these rows. The last row of each key wins.
    Upsert(Vec<StoredRow>),
    /// Deletes the records with these keys.
    Delete(Vec<Key>),
    /// Changes no records. Stores the digest of the current state, and with `deep` also a view of it for a
    /// limited time.
    Digest {
        /// Whether the records will be read.
        deep: bool,
    },
    /// Deletes all records that match the filter, unless `layout` has changed.
    DeleteMatching {
        /// Selects the records to delete.
        filter: Filter,
        /// The declared fields that the leader used to interpret the filter.
        fields: BTreeMap<String, FieldType>,
        /// The leader's value of [`ownership_version`](flotilla_storage::OwnershipDiff::ownership_version).
        layout: u64,
    },
    /// Applies a step of a slot move.
    Move(MoveStep),
    /// Writes each row if its condition holds. Rows are processed in order.
    UpsertIf(Vec<(WriteCondition, StoredRow)>),
    /// Changes records in order.
    Patch {
        /// The changes.
        patches: Vec<PatchRow>,
        /// Rules that the changed records must satisfy.
        rules: PayloadRules,
    },
    /// Changes all records that match the filter, unless `layout` has changed.
    PatchMatching {
        /// The filter, interpreted with the fields in `rules`.
        filter: Filter,
        /// The change.
        edit: PayloadEdit,
        /// Rules that the changed records must satisfy.
        rules: PayloadRules,
        /// The leader's value of [`ownership_version`](flotilla_storage::OwnershipDiff::ownership_version).
        layout: u64,
    },
    /// Deletes those of the records that have expired.
    Expire {
        /// Time up to which records expire, in milliseconds since 1970, from the leader's clock.
        until_ms: u64,
        /// The encoded keys.
        keys: Vec<Vec<u8>>,
    },
    /// Applies a step of a replacement.
    Replace(ReplacementStep),
    /// Writes rows, unless the partition would then exceed its record limit.
    WithRecordLimit {
        /// Maximum number of records in the partition.
        records_max: u64,
        /// The rows to write, with or without conditions.
        rows: LimitedRows,
    },
    /// Like [`Operation::Patch`], with a condition or a change for all records.
    Change {
        /// The changes of single records.
        patches: Vec<PatchRow>,
        /// Rules that the changed records must satisfy. The condition is interpreted with their fields.
        rules: PayloadRules,
        /// The condition and the change.
        options: PatchOptions,
    },
    /// Like [`Operation::UpsertIf`], but replaces an existing record only if it matches the filter.
    UpsertMatching {
        /// The rows to write.
        rows: Vec<(WriteCondition, StoredRow)>,
        /// The condition on existing records.
        filter: Filter,
        /// The declared fields that the leader used to interpret the filter.
        fields: BTreeMap<String, FieldType>,
        /// Maximum number of records in the partition.
        records_max: Option<u64>,
    },
    /// Applies a step of a patch by filter that is too large for [`Operation::PatchMatching`].
    PatchInSteps(FilterPatch, PatchStep),
    /// Like [`Operation::Change`], for the server's own fill of derived vectors. The records keep their
    /// versions.
    Fill {
        /// The vectors of single records.
        patches: Vec<PatchRow>,
        /// Rules that the records must satisfy.
        rules: PayloadRules,
        /// The condition.
        options: PatchOptions,
    },
}

/// A patch by filter, with the same fields as [`Operation::PatchMatching`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FilterPatch {
    /// The filter, interpreted with the fields in `rules`.
    pub filter: Filter,
    /// The change.
    pub edit: PayloadEdit,
    /// Rules that the changed records must satisfy.
    pub rules: PayloadRules,
    /// The leader's value of [`ownership_version`](flotilla_storage::OwnershipDiff::ownership_version).
    pub layout: u64,
}

/// A step of a large patch by filter. All steps have the id of the request.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum PatchStep {
    /// Changes those of the records that still match the filter. The reply counts only these, and is not
    /// stored.
    Change(Vec<Key>),
    /// Stores the result of all steps for retries of the request.
    Finish {
        /// Number of changed records.
        affected: u64,
        /// Number of rejected records.
        rejected: u64,
    },
}

impl Operation {
    /// Returns the first [`COMMAND_SET`] with this operation. A replica with an older one would skip the
    /// command.
    pub fn command_set(&self) -> u32 {
        if self.keeps_versions() {
            return VERSIONS_COMMAND_SET;
        }
        let has_derived = self.rules().is_some_and(|rules| !rules.derived.fields.is_empty());
        let for_vectors = if self.has_empty_vector() || has_derived { 7 } else { 0 };
        if let Operation::PatchInSteps(patch, _) = self {
            return filter_command_set(&patch.filter).max(for_vectors).max(4);
        }
        let is_new = matches!(self, Operation::Change { .. } | Operation::UpsertMatching { .. });
        let for_filter = self.filter().or(self.condition()).map_or(0, filter_command_set);
        for_filter.max(for_vectors).max(u32::from(is_new || self.has_long_words()))
    }

    /// Whether applying the operation can take seconds, because it tests all records or many conditions.
    pub(super) fn is_slow(&self) -> bool {
        match self {
            Operation::DeleteMatching { .. }
            | Operation::PatchMatching { .. }
            | Operation::PatchInSteps(..)
            | Operation::Replace(ReplacementStep::Settle { .. }) => true,
            _ => {
                self.condition().is_some_and(|filter| filter.condition_count(&|_| true) > FAST_CONDITIONS_MAX)
            }
        }
    }

    fn keeps_versions(&self) -> bool {
        match self {
            Operation::Fill { .. } | Operation::Move(MoveStep::RaiseVersions { .. }) => true,
            Operation::Move(MoveStep::Import(ImportBatch { rows, .. }))
            | Operation::Replace(ReplacementStep::Stage { rows, .. }) => {
                rows.iter().any(|row| row.version != 0)
            }
            _ => false,
        }
    }

    pub(super) fn rules(&self) -> Option<&PayloadRules> {
        match self {
            Operation::Patch { rules, .. }
            | Operation::Change { rules, .. }
            | Operation::Fill { rules, .. }
            | Operation::PatchMatching { rules, .. }
            | Operation::PatchInSteps(FilterPatch { rules, .. }, _) => Some(rules),
            _ => None,
        }
    }

    /// Returns the rules of a patch, or `None` for other operations.
    pub fn rules_mut(&mut self) -> Option<&mut PayloadRules> {
        match self {
            Operation::Patch { rules, .. }
            | Operation::Fill { rules, .. }
            | Operation::Change { rules, .. }
            | Operation::PatchMatching { rules, .. }
            | Operation::PatchInSteps(FilterPatch { rules, .. }, _) => Some(rules),
            _ => None,
        }
    }

    fn has_empty_vector(&self) -> bool {
        let has_empty = |vectors: &[StoredVector]| vectors.iter().any(|vector| vector.values.is_empty());
        match self {
            Operation::Upsert(rows)
            | Operation::WithRecordLimit { rows: LimitedRows::Unconditional(rows), .. }
            | Operation::Move(MoveStep::Import(ImportBatch { rows, .. }))
            | Operation::Replace(ReplacementStep::Stage { rows, .. }) => {
                rows.iter().any(|row| has_empty(&row.vectors))
            }
            Operation::UpsertIf(rows)
            | Operation::UpsertMatching { rows, .. }
            | Operation::WithRecordLimit { rows: LimitedRows::Conditional(rows), .. } => {
                rows.iter().any(|(_, row)| has_empty(&row.vectors))
            }
            Operation::Patch { patches, .. } | Operation::Change { patches, .. } => {
                patches.iter().any(|patch| has_empty(&patch.vectors))
            }
            _ => false,
        }
    }

    fn has_long_words(&self) -> bool {
        self.filter().is_some_and(long_words::are_in)
    }

    /// Returns the filter of an operation that version 0.1.0 also has.
    fn filter(&self) -> Option<&Filter> {
        match self {
            Operation::DeleteMatching { filter, .. }
            | Operation::PatchMatching { filter, .. }
            | Operation::Replace(ReplacementStep::Begin { filter, .. }) => Some(filter),
            _ => None,
        }
    }

    /// Returns the condition on the single records of a write by keys.
    fn condition(&self) -> Option<&Filter> {
        match self {
            Operation::Change { options, .. } => options.condition.as_ref(),
            Operation::UpsertMatching { filter, .. } => Some(filter),
            _ => None,
        }
    }

    fn filter_mut(&mut self) -> Option<&mut Filter> {
        match self {
            Operation::DeleteMatching { filter, .. }
            | Operation::PatchMatching { filter, .. }
            | Operation::Replace(ReplacementStep::Begin { filter, .. }) => Some(filter),
            _ => None,
        }
    }
}

/// Returns the first [`COMMAND_SET`] that accepts the filter.
fn filter_command_set(filter: &Filter) -> u32 {
    let mut command_set = 0;
    let mut remaining = vec![filter];
    while let Some(filter) = remaining.pop() {
        command_set = command_set.max(match filter {
            Filter::ValueAt(..) => 8,
            Filter::Slice(_) => 6,
            Filter::Except(_, values) if values.len() > FILTER_VALUES_MAX => 6,
            Filter::GlobIgnoringCase(..) => 4,
            _ => 0,
        });
        remaining.extend(filter.parts());
    }
    // Without the types of the fields, this is an upper bound.
    if filter.condition_count(&|_| true) > SMALL_FILTER_NODES_MAX { command_set.max(6) } else { command_set }
}

/// Rows of a write with a record limit.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum LimitedRows {
    /// Like [`Operation::Upsert`].
    Unconditional(Vec<StoredRow>),
    /// Like [`Operation::UpsertIf`].
    Conditional(Vec<(WriteCondition, StoredRow)>),
}

/// Rules for the payloads of a collection, taken from the leader's specification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PayloadRules {
    /// The declared fields.
    pub fields: BTreeMap<String, FieldType>,
    /// The declared fields that accept values of any type.
    pub lenient_fields: BTreeSet<String>,
    /// Whether other fields are rejected.
    pub strict: bool,
    /// In the log, they follow the command, which keeps the layout of version 0.1.0.
    #[serde(skip)]
    pub derived: DerivedVectors,
}

/// A change of a record, in its stored form.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PatchRow {
    /// The encoded key.
    pub key: Vec<u8>,
    /// The changes to the payload.
    pub edit: PayloadEdit,
    /// Vectors to replace, sorted by ordinal.
    pub vectors: Vec<StoredVector>,
    /// Ordinals of the vectors to remove.
    pub unset_vectors: Vec<u16>,
    /// If set, the change requires this version of the record.
    pub if_version: Option<LogIndex>,
}

/// Condition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteCondition {
    /// The key has no record.
    Absent,
    /// The key has a record.
    Present,
    /// The key has a record with this version.
    Version(LogIndex),
    /// The key has a record or none. Only in [`Operation::UpsertMatching`].
    Any,
}

impl WriteCondition {
    /// Whether the condition holds. `present` is the version of the existing record, if any.
    pub fn holds(self, present: Option<LogIndex>) -> bool {
        match self {
            WriteCondition::Absent => present.is_none(),
            WriteCondition::Present => present.is_some(),
            WriteCondition::Version(version) => present == Some(version),
            WriteCondition::Any => true,
        }
    }

    /// Returns the reason for the rejection if the condition does not hold.
    pub fn rejection_reason(self, present: Option<LogIndex>) -> String {
        match (self, present) {
            (_, None) => "the record does not exist".to_owned(),
            (WriteCondition::Version(version), Some(present)) => {
                format!("the record has version {present}, not {version}")
            }
            (_, Some(_)) => "the record already exists".to_owned(),
        }
    }
}

impl Command {
    /// Creates a command that declares no vectors.
    pub fn new(collection: CollectionId, request: Option<RequestId>, body: Operation) -> Command {
        Command { collection, request, body, vectors: Vec::new() }
    }

    /// Encodes the command for the log.
    pub fn encode(&self) -> Result<Bytes, postcard::Error> {
        // A buffer that grows would copy the records of a large command again.
        let size: usize = postcard::serialize_with_flavor(self, postcard::ser_flavors::Size::default())?;
        let mut bytes = Vec::with_capacity(1 + size);
        bytes.push(if self.body.keeps_versions() {
            VERSION_WITH_ROW_VERSIONS
        } else if self.body.has_long_words() {
            VERSION_WITH_LONG_WORDS
        } else {
            VERSION
        });
        bytes = postcard::to_extend(self, bytes)?;
        if let Some(rules) = self.body.rules().filter(|rules| rules.derived != DerivedVectors::default()) {
            bytes = postcard::to_extend(&rules.derived, bytes)?;
        }
        Ok(bytes.into())
    }

    /// Decodes a command. All replicas reject a command that they cannot decode.
    pub fn decode(bytes: &[u8]) -> Result<Command, Rejection> {
        match bytes.split_first() {
            Some((&version @ VERSION..=VERSION_WITH_ROW_VERSIONS, body)) => {
                let (mut command, rest) = postcard::take_from_bytes::<Command>(body)
                    .map_err(|e| Rejection::Unreadable(e.to_string()))?;
                if let Some(rules) = command.body.rules_mut().filter(|_| !rest.is_empty()) {
                    rules.derived =
                        postcard::from_bytes(rest).map_err(|e| Rejection::Unreadable(e.to_string()))?;
                }
                if let Some(filter) = command.body.filter_mut().filter(|_| version == VERSION) {
                    long_words::remove_from(filter);
                }
                Ok(command)
            }
            Some((version, _)) => Err(Rejection::Unreadable(format!("unknown command version {version}"))),
            None => Err(Rejection::Unreadable("empty command".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_words_count_only_in_commands_of_the_newer_version() {
        let delete = |query: String| {
            let words = Filter::Match { field: "t".to_owned(), query, any: false };
            let filter = Filter::All(vec![Filter::Not(Box::new(words))]);
            let body = Operation::DeleteMatching { filter, fields: BTreeMap::new(), layout: 0 };
            Command::new(CollectionId::from_u128(1), None, body)
        };
        assert_eq!(delete("a".repeat(39)).encode().unwrap()[0], VERSION, "older replicas can decode it");
        let command = delete(format!("commit {}", "a".repeat(40)));
        assert_eq!(command.body.command_set(), 1, "the leader waits until all replicas are upgraded");
        let mut bytes = command.encode().unwrap().to_vec();
        assert_eq!(Command::decode(&bytes).unwrap(), command);
        bytes[0] = VERSION;
        assert_eq!(Command::decode(&bytes).unwrap(), delete(format!("commit {}", " ".repeat(40))));
    }

    #[test]
    fn empty_vectors_wait_for_upgraded_replicas() {
        for (values, expected) in [(vec![0.0; 2], 0), (Vec::new(), 7)] {
            let vectors = vec![StoredVector { ordinal: 0, norm: 1.0, values }];
            let row = StoredRow { vectors, ..StoredRow::of_key(vec![1], 0) };
            assert_eq!(Operation::Upsert(vec![row]).command_set(), expected);
        }
    }

    #[test]
    fn newer_filters_wait_for_upgraded_replicas() {
        assert_eq!(filter_command_set(&Filter::Except("a".into(), vec![1.into(); 10_001])), 6);
        assert_eq!(filter_command_set(&Filter::In("a".into(), vec!["2026-01-31".into(); 1_024])), 6);
        let wide = vec!["a = 1"; SMALL_FILTER_NODES_MAX].join(" or ");
        for (text, expected) in [
            ("a = 1 and b !~ '*x'", [0, 1, 1]),
            ("a = 1 and b !~* '*x'", [4, 4, 4]),
            ("not slice(0, 2)", [6, 6, 6]),
            (&wide, [6, 6, 6]),
        ] {
            let filter = flotilla_model::filter::text::parse(text).unwrap();
            let options = PatchOptions { condition: Some(filter.clone()), change: None };
            let operations = [
                Operation::DeleteMatching { filter: filter.clone(), fields: BTreeMap::new(), layout: 0 },
                Operation::Change { patches: Vec::new(), rules: PayloadRules::default(), options },
                Operation::UpsertMatching {
                    rows: Vec::new(),
                    filter,
                    fields: BTreeMap::new(),
                    records_max: None,
                },
            ];
            assert_eq!(operations.each_ref().map(Operation::command_set), expected, "{text}");
        }
    }
}
