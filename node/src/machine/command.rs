//! The commands of a partition. [`log_format`](super::log_format) converts them to and from log entries.
//!
//! A command contains everything that determines its result:
//! rows in their stored form, and the field types that the leader used to interpret a filter. The replicas
//! cannot use their own types, because they apply changes to the collection's fields at different times.
//!
//! These types are also the newest layout of the log, so a change of their fields needs a new command set.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::filter::Filter;
use flotilla_model::ids::{CollectionId, LogIndex, NodeId};
use flotilla_model::patch::{PayloadEdit, ValueUpdates};
use flotilla_model::payload_change::{PatchOptions, PayloadChange};
use flotilla_model::record::Key;
use flotilla_model::schema::{FieldType, VectorSlot};
use flotilla_model::stored::closed;
use flotilla_storage::InPlace;
use flotilla_storage::row::{StoredRow, StoredVector};
use flotilla_storage::store::SegmentList;
use serde::{Deserialize, Serialize};

use super::timeline::{HistoryStep, Stamp};
use crate::machine::derived_vectors::DerivedVectors;
use crate::machine::evaluation::Evaluation;
use crate::machine::moves::{ImportBatch, MoveStep};
use crate::machine::replacements::ReplacementStep;
use crate::machine::request_id::RequestId;
use crate::machine::stored_objects::ObjectStep;

/// A command in a partition's log.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// Without it, as in all older layouts, the state machine evaluates the operation at any cost.
    pub evaluation: Option<Evaluation>,
    /// The collection that the command was made for. Other incarnations of the collection reject it.
    pub collection: CollectionId,
    /// The client's request, for deduplication. Without it, every proposal of the command is applied.
    pub request: Option<RequestId>,
    /// The operation that every replica applies.
    pub body: Operation,
    /// The vectors that the leader knew, if the collection has added or dropped any. Replicas declare them
    /// before the operation.
    pub vectors: Vec<VectorSlot>,
    /// Lowers the bytes of rejected records that the partition keeps for retries.
    pub rejection_bytes_max: Option<usize>,
    /// For the history.
    pub stamp: Option<Stamp>,
    /// Lets the command patch rows in place.
    pub in_place: Option<InPlace>,
}

/// The operation of a command.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// Inserts or replaces records.
    Upsert(Upsert),
    /// Changes existing records, which must then satisfy the rules. Filters use the fields of the rules.
    Patch(PatchTarget, PayloadRules),
    /// Deletes records.
    Delete(DeleteTarget),
    /// Changes no records. Stores the digest of the current state, and with `deep` also a view of it for a
    /// limited time.
    Digest {
        /// Whether the records will be read.
        deep: bool,
    },
    /// Applies a step of a slot move.
    Move(MoveStep),
    /// Deletes those of the records that have expired.
    Expire {
        /// Time up to which records expire, in milliseconds since 1970, from the leader's clock.
        until_ms: u64,
        /// The encoded keys.
        keys: Vec<Vec<u8>>,
    },
    /// Applies a step of a replacement.
    Replace(ReplacementStep),
    /// Changes no records. Lets the replicas use the segments of the leader.
    Segments(SegmentStep),
    /// Changes no records. Decides which objects exist, and which files the replicas read from them.
    Objects(ObjectStep),
    /// Changes no records. Requires a stamp.
    History(HistoryStep),
    /// Changes no records. Erases the keys of rejected records that are stored for retries, up to this log
    /// index.
    EraseRejectedKeys(LogIndex),
}

/// A step of building segments once for all replicas.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum SegmentStep {
    /// Ends the growing segment.
    Freeze,
    /// Replaces the segments that the replicas should have.
    List(LeaderSegments),
}

/// The sealed segments of a leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LeaderSegments {
    /// The node that had all files when it proposed the list.
    pub leader: NodeId,
    /// The segments, and the log index of their state.
    pub list: SegmentList,
}
closed!(LeaderSegments);

/// The declared fields that the leader used to interpret a filter.
pub type FieldTypes = BTreeMap<String, FieldType>;

/// Rows to write, in order. The last row of each key wins.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Upsert {
    /// The records in their stored form.
    pub rows: Vec<StoredRow>,
    /// With conditions, the reply lists the rejected rows.
    pub conditions: Option<UpsertConditions>,
    /// Rejects the whole command if it adds records, and the partition would then exceed this number.
    pub records_max: Option<u64>,
}

impl From<Vec<StoredRow>> for Upsert {
    fn from(rows: Vec<StoredRow>) -> Upsert {
        Upsert { rows, conditions: None, records_max: None }
    }
}

/// The conditions of an upsert on the existing records.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UpsertConditions {
    /// One condition for each row.
    pub by_row: Vec<WriteCondition>,
    /// An existing record is replaced only if it matches.
    pub filter: Option<Filter>,
    /// The fields of the filter. The leader sets them when it admits the write.
    pub fields: FieldTypes,
}

/// The records that a patch changes.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum PatchTarget {
    /// Single records, in order. The options contain a condition and a change for all of them.
    Keys(Vec<PatchRow>, PatchOptions, Author),
    /// All records that match a filter. If they are too many for one command, each command has a step.
    Matching(FilterPatch, Option<PatchStep>),
}

/// The origin of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The records get new versions.
    User,
    /// The fill of derived vectors. The records keep their versions.
    Server,
}

/// The records that a delete removes.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum DeleteTarget {
    /// The records with these keys.
    Keys(Vec<Key>),
    /// All records that match the filter, unless `layout` has changed.
    Matching {
        /// Selects the records.
        filter: Filter,
        /// The fields of the filter.
        fields: FieldTypes,
        /// The leader's value of [`ownership_version`](flotilla_storage::OwnershipDiff::ownership_version).
        layout: u64,
    },
}

impl Operation {
    /// Returns the filter that selects the records, or that each single record must match.
    pub(super) fn filter(&self) -> Option<&Filter> {
        match self {
            Operation::Upsert(upsert) => upsert.conditions.as_ref()?.filter.as_ref(),
            Operation::Patch(PatchTarget::Keys(_, options, _), _) => options.condition.as_ref(),
            Operation::Patch(PatchTarget::Matching(FilterPatch { filter, .. }, _), _)
            | Operation::Delete(DeleteTarget::Matching { filter, .. })
            | Operation::Replace(ReplacementStep::Begin { filter, .. }) => Some(filter),
            _ => None,
        }
    }

    /// Returns the complete rows that the operation contains.
    pub fn rows(&self) -> &[StoredRow] {
        match self {
            Operation::Upsert(Upsert { rows, .. })
            | Operation::Move(MoveStep::Import(ImportBatch { rows, .. }))
            | Operation::Replace(ReplacementStep::Stage { rows, .. }) => rows,
            _ => &[],
        }
    }

    /// Returns the keys of the single records that the operation reads.
    pub fn read_keys(&self) -> impl Iterator<Item = Key> {
        let (patched, stepped, written): (&[PatchRow], &[Key], &[StoredRow]) = match self {
            Operation::Patch(PatchTarget::Keys(rows, ..), _) => (rows, &[], &[]),
            Operation::Patch(PatchTarget::Matching(_, Some(PatchStep::Change(keys))), _) => (&[], keys, &[]),
            Operation::Upsert(upsert) if self.filter().is_some() => (&[], &[], &upsert.rows),
            _ => Default::default(),
        };
        let encoded = patched.iter().map(|row| &row.key).chain(written.iter().map(|row| &row.key));
        encoded.filter_map(|key| Key::from_bytes(key)).chain(stepped.iter().cloned())
    }

    /// Returns the ordinals of the stored vectors that the operation may replace or remove, while it keeps
    /// others. The change of a text removes the vectors that are derived from it.
    pub fn replaced_vectors(&self) -> BTreeSet<u16> {
        let Operation::Patch(target, PayloadRules { derived, updates, .. }) = self else {
            return BTreeSet::new();
        };
        let mut ordinals = BTreeSet::new();
        let mut paths: Vec<&str> =
            updates.values().flat_map(ValueUpdates::paths).map(String::as_str).collect();
        match target {
            PatchTarget::Matching(patch, _) => paths.extend(patch.edit.paths().map(String::as_str)),
            PatchTarget::Keys(patches, options, _) => {
                for patch in patches {
                    ordinals.extend(patch.vectors.iter().map(|vector| vector.ordinal));
                    ordinals.extend(&patch.unset_vectors);
                    paths.extend(patch.edit.paths().map(String::as_str));
                }
                match &options.change {
                    None => {}
                    Some(PayloadChange::Replace(_)) => ordinals.extend(derived.fields.keys()),
                    Some(PayloadChange::Merge { path: None, entries }) => {
                        paths.extend(entries.keys().map(String::as_str))
                    }
                    Some(PayloadChange::Merge { path: Some(path), .. }) => paths.push(path.first_field()),
                    Some(PayloadChange::Remove(removed)) => {
                        paths.extend(removed.iter().map(|path| path.first_field()))
                    }
                }
            }
        }
        let roots: BTreeSet<_> = paths.iter().map(|path| path.split('.').next()).collect();
        let stale = derived
            .fields
            .iter()
            .filter(|(_, texts)| texts.iter().any(|text| roots.contains(&text.split('.').next())));
        ordinals.extend(stale.map(|(ordinal, _)| ordinal));
        ordinals
    }

    /// Whether the work of the operation depends on the contents of stored records.
    pub fn needs_evaluation(&self) -> bool {
        match self {
            Operation::Patch(PatchTarget::Matching(_, Some(PatchStep::Finish { .. })), _) => false,
            Operation::Patch(..) => true,
            Operation::Replace(step) => matches!(step, ReplacementStep::Settle { .. }),
            _ => self.filter().is_some(),
        }
    }
}

/// Changes all records that match the filter, unless `layout` has changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FilterPatch {
    /// Selects the records.
    pub filter: Filter,
    /// The change.
    pub edit: PayloadEdit,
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

/// Rules for the payloads of a collection, taken from the leader's specification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PayloadRules {
    /// The declared fields.
    pub fields: BTreeMap<String, FieldType>,
    /// The declared fields that accept values of any type.
    pub lenient_fields: BTreeSet<String>,
    /// Whether other fields are rejected.
    pub strict: bool,
    /// The derived vectors of the collection.
    pub derived: DerivedVectors,
    /// The changes of counters and lists, by the position of their patch.
    pub updates: BTreeMap<usize, ValueUpdates>,
    /// Whether the elements of lists are equal only in the same notation. An entry of an older layout sets
    /// it, because other replicas may have applied the entry in this way.
    #[serde(skip)]
    pub compares_notations: bool,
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

impl PatchRow {
    /// Returns the condition on the existing record.
    pub fn condition(&self) -> WriteCondition {
        self.if_version.map_or(WriteCondition::Present, WriteCondition::Version)
    }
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
    /// The key has a record or none.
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
        Command {
            evaluation: None,
            collection,
            request,
            body,
            vectors: Vec::new(),
            rejection_bytes_max: None,
            stamp: None,
            in_place: None,
        }
    }
}
