//! Converts commands to and from log entries. No other code for partitions depends on the layouts and command
//! sets of older versions.
//!
//! An entry is a version byte, followed by postcard. The newest layout is that of the types in
//! [`command`](super::command), with one upsert, one patch and one delete. Decoding translates all older
//! layouts.
//!
//! A replica skips an entry that it cannot decode, and then differs from the others. So a leader writes a new
//! layout only after the meta group has activated its command set, which excludes older programs for good.
//! During an upgrade, it writes the oldest layout that can express the command, and [`VersionGate`] rejects
//! the command if a replica lacks even that one.
//!
//! | set | partitions | catalogue ([`flotilla_meta`]) |
//! |---|---|---|
//! | 1 | filters on single records, changes for all patches, long words | |
//! | 2 | | target recalls |
//! | 3 | | replication factors, preferred leaders |
//! | 4 | patterns that ignore case, patches in steps | |
//! | 5 | | text types, text settings |
//! | 6 | slices, higher limits of filters | annotations |
//! | 7 | empty sparse vectors, derived vectors | derived vectors, restores over a collection |
//! | 8 | writes that keep versions, replacements of any size, JSON paths | |
//! | 9 | one layout for each operation, evaluations of the leader | the version of the cluster |
//! | 10 | | templates, further tenant classes, stored keys |
//! | 11 | steps of shared segments | templates complete their fills at once |
//! | 12 | steps of objects | the claim and the keys of the object store |
//! | 13 | stamps, steps of the history | branches, changes of names, syncs |
//! | 14 | stamps for steps of several writes, and for the work of the server | the times of aliases |

mod long_words;

use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_model::filter::Filter;
use flotilla_model::ids::CollectionId;
use flotilla_model::limits::{FILTER_VALUES_MAX, SMALL_FILTER_NODES_MAX};
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Key;
use flotilla_model::schema::{CollectionSpec, FieldType, check_max};
use flotilla_proto::api_error::ApiError;
use flotilla_raft::Group;
use flotilla_raft::machine::Rejection;
use flotilla_raft::peers::Peers;
use flotilla_storage::row::{StoredRow, StoredVector};
use serde::{Deserialize, Serialize};

use super::command::{
    Author, Command, DeleteTarget, FieldTypes, FilterPatch, Operation, PatchRow, PatchStep, PatchTarget,
    PayloadRules, Upsert, UpsertConditions, WriteCondition,
};
use super::derived_vectors::DerivedVectors;
use super::moves::MoveStep;
use super::replacements::ReplacementStep;
use super::request_id::RequestId;

const SINGLE_LAYOUT_COMMAND_SET: u32 = 9;
const ROW_VERSIONS_COMMAND_SET: u32 = 8;

const VERSION: u8 = 4;
/// The version of entries with a filter in which [`long_words`] count. The layout is the same.
const VERSION_WITH_LONG_WORDS: u8 = 5;
/// Older programs would misread rows with versions.
const VERSION_WITH_ROW_VERSIONS: u8 = 6;
pub(super) const NEWEST_VERSION: u8 = 7;

type ConditionalRows = Vec<(WriteCondition, StoredRow)>;

/// An [`Operation`] up to command set 8. The positions of the variants and of their fields must never change.
#[derive(Serialize, Deserialize)]
enum LogOperation {
    Upsert(Vec<StoredRow>),
    Delete(Vec<Key>),
    Digest(bool),
    DeleteMatching(Filter, FieldTypes, u64),
    Move(MoveStep),
    UpsertIf(ConditionalRows),
    Patch(Vec<PatchRow>, PayloadRules),
    PatchMatching(Filter, PayloadEdit, PayloadRules, u64),
    Expire(u64, Vec<Vec<u8>>),
    Replace(ReplacementStep),
    WithRecordLimit(u64, LimitedRows),
    Change(Vec<PatchRow>, PayloadRules, PatchOptions),
    UpsertMatching(ConditionalRows, Filter, FieldTypes, Option<u64>),
    PatchInSteps(Filter, PayloadEdit, PayloadRules, u64, PatchStep),
    Fill(Vec<PatchRow>, PayloadRules, PatchOptions),
}

#[derive(Serialize, Deserialize)]
enum LimitedRows {
    Unconditional(Vec<StoredRow>),
    Conditional(ConditionalRows),
}

impl LogOperation {
    fn new(operation: Operation) -> LogOperation {
        match operation {
            Operation::Upsert(Upsert { rows, conditions: None, records_max }) => match records_max {
                None => Self::Upsert(rows),
                Some(max) => Self::WithRecordLimit(max, LimitedRows::Unconditional(rows)),
            },
            Operation::Upsert(Upsert { rows, conditions: Some(conditions), records_max }) => {
                assert_eq!(conditions.by_row.len(), rows.len(), "each row has one condition");
                let rows = conditions.by_row.into_iter().zip(rows).collect();
                match (conditions.filter, records_max) {
                    (None, None) => Self::UpsertIf(rows),
                    (None, Some(max)) => Self::WithRecordLimit(max, LimitedRows::Conditional(rows)),
                    (Some(filter), _) => Self::UpsertMatching(rows, filter, conditions.fields, records_max),
                }
            }
            Operation::Patch(PatchTarget::Keys(patches, options, author), rules) => match author {
                Author::User if options == PatchOptions::default() => Self::Patch(patches, rules),
                Author::User => Self::Change(patches, rules, options),
                Author::Server => Self::Fill(patches, rules, options),
            },
            Operation::Patch(PatchTarget::Matching(patch, step), rules) => match step {
                None => Self::PatchMatching(patch.filter, patch.edit, rules, patch.layout),
                Some(step) => Self::PatchInSteps(patch.filter, patch.edit, rules, patch.layout, step),
            },
            Operation::Delete(DeleteTarget::Keys(keys)) => Self::Delete(keys),
            Operation::Delete(DeleteTarget::Matching { filter, fields, layout }) => {
                Self::DeleteMatching(filter, fields, layout)
            }
            Operation::Digest { deep } => Self::Digest(deep),
            // No older layout has these steps. They change no records either.
            Operation::Segments(_) | Operation::Objects(_) | Operation::History(_) => Self::Digest(false),
            Operation::Move(step) => Self::Move(step),
            Operation::Expire { until_ms, keys } => Self::Expire(until_ms, keys),
            Operation::Replace(step) => Self::Replace(step),
        }
    }

    fn translate(self) -> Operation {
        match self {
            Self::Upsert(rows) => Operation::Upsert(rows.into()),
            Self::WithRecordLimit(max, LimitedRows::Unconditional(rows)) => {
                Operation::Upsert(Upsert { rows, conditions: None, records_max: Some(max) })
            }
            Self::UpsertIf(rows) => upsert_if(rows, None, FieldTypes::new(), None),
            Self::WithRecordLimit(max, LimitedRows::Conditional(rows)) => {
                upsert_if(rows, None, FieldTypes::new(), Some(max))
            }
            Self::UpsertMatching(rows, filter, fields, max) => upsert_if(rows, Some(filter), fields, max),
            Self::Patch(patches, rules) => Self::Change(patches, rules, PatchOptions::default()).translate(),
            Self::Change(patches, rules, options) => {
                Operation::Patch(PatchTarget::Keys(patches, options, Author::User), rules)
            }
            Self::Fill(patches, rules, options) => {
                Operation::Patch(PatchTarget::Keys(patches, options, Author::Server), rules)
            }
            Self::PatchMatching(filter, edit, rules, layout) => {
                Operation::Patch(PatchTarget::Matching(FilterPatch { filter, edit, layout }, None), rules)
            }
            Self::PatchInSteps(filter, edit, rules, layout, step) => {
                let patch = FilterPatch { filter, edit, layout };
                Operation::Patch(PatchTarget::Matching(patch, Some(step)), rules)
            }
            Self::Delete(keys) => Operation::Delete(DeleteTarget::Keys(keys)),
            Self::DeleteMatching(filter, fields, layout) => {
                Operation::Delete(DeleteTarget::Matching { filter, fields, layout })
            }
            Self::Digest(deep) => Operation::Digest { deep },
            Self::Move(step) => Operation::Move(step),
            Self::Expire(until_ms, keys) => Operation::Expire { until_ms, keys },
            Self::Replace(step) => Operation::Replace(step),
        }
    }

    /// Returns the filter of a layout that version 0.1.0 also has. In the others, long words always count.
    fn original_filter(&mut self) -> Option<&mut Filter> {
        match self {
            Self::DeleteMatching(filter, ..)
            | Self::PatchMatching(filter, ..)
            | Self::Replace(ReplacementStep::Begin { filter, .. }) => Some(filter),
            _ => None,
        }
    }
}

fn upsert_if(
    rows: ConditionalRows,
    filter: Option<Filter>,
    fields: FieldTypes,
    records_max: Option<u64>,
) -> Operation {
    let (by_row, rows) = rows.into_iter().unzip();
    let conditions = Some(UpsertConditions { by_row, filter, fields });
    Operation::Upsert(Upsert { rows, conditions, records_max })
}

impl Command {
    /// Encodes the command in the oldest layout that can express it.
    pub fn encode(mut self) -> Result<Bytes, postcard::Error> {
        let derived = match &mut self.body {
            Operation::Patch(_, rules) => std::mem::take(&mut rules.derived),
            _ => DerivedVectors::default(),
        };
        let keeps_versions = self.body.keeps_versions();
        let mut body = LogOperation::new(self.body);
        let version = match body.original_filter() {
            _ if keeps_versions => VERSION_WITH_ROW_VERSIONS,
            Some(filter) if long_words::are_in(filter) => VERSION_WITH_LONG_WORDS,
            _ => VERSION,
        };
        let entry = (version, self.collection, self.request, body, self.vectors);
        encode_entry(&entry, Some(&derived))
    }

    /// Encodes the command in the newest layout: see [`VersionGate::allows_newest`].
    pub fn encode_newest(&self) -> Result<Bytes, postcard::Error> {
        let derived = if let Operation::Patch(_, rules) = &self.body { Some(&rules.derived) } else { None };
        match &self.stamp {
            Some(stamp) => match derived {
                Some(derived) => encode_entry(&(NEWEST_VERSION, self, derived, stamp), None),
                None => encode_entry(&(NEWEST_VERSION, self, stamp), None),
            },
            None => encode_entry(&(NEWEST_VERSION, self), derived),
        }
    }

    /// Decodes an entry of this or any older version. All replicas reject an entry that they cannot decode.
    pub fn decode(bytes: &[u8]) -> Result<Command, Rejection> {
        match bytes.split_first() {
            Some((&version @ VERSION..=NEWEST_VERSION, entry)) => {
                decode_entry(version, entry).map_err(|error| Rejection::Unreadable(error.to_string()))
            }
            Some((version, _)) => Err(Rejection::Unreadable(format!("unknown command version {version}"))),
            None => Err(Rejection::Unreadable("empty command".to_owned())),
        }
    }
}

fn encode_entry(entry: &impl Serialize, derived: Option<&DerivedVectors>) -> Result<Bytes, postcard::Error> {
    // A buffer that grows would copy the records of a large command again, and `to_extend` copies each
    // byte separately.
    let mut bytes = postcard::to_io(entry, Vec::with_capacity(encoded_size(entry)))?;
    // At the end, where version 0.1.0 ignores them.
    if let Some(derived) = derived.filter(|derived| **derived != DerivedVectors::default()) {
        bytes = postcard::to_extend(derived, bytes)?;
    }
    Ok(bytes.into())
}

/// Returns the size of a value in a log entry, in bytes.
pub(crate) fn encoded_size(value: &impl Serialize) -> usize {
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default()).unwrap_or(0)
}

/// Whether an entry has an older layout of an operation that [needs an
/// evaluation](Operation::needs_evaluation). Reads only its first bytes.
pub(super) fn is_unbounded(entry: &[u8]) -> bool {
    // The last two numbers are the variants of `LogOperation` and of `ReplacementStep`.
    let head = postcard::from_bytes::<(u8, CollectionId, Option<RequestId>, (u8, u8))>(entry);
    matches!(head, Ok((VERSION..NEWEST_VERSION, _, _, (3 | 6 | 7 | 11..=14, _) | (9, 2))))
}

/// Whether an entry has an evaluation, so that it may read stored records. Reads only its first bytes.
pub(super) fn is_evaluated(entry: &[u8]) -> bool {
    entry.starts_with(&[NEWEST_VERSION, 1])
}

/// Whether an entry [is unbounded](is_unbounded), or its evaluation marks it as long.
pub(super) fn is_deferrable(entry: &[u8]) -> bool {
    entry.starts_with(&[NEWEST_VERSION, 1, 1]) || is_unbounded(entry)
}

/// Estimates the work to decode an entry and to store its rows. Reads only its first bytes.
pub(super) fn linear_work(entry: &[u8]) -> usize {
    // Rows are only copied, but the filters and edits of evaluated commands consist of many small values.
    entry.len() * if entry.starts_with(&[NEWEST_VERSION, 0]) { 1 } else { 16 }
}

fn decode_entry(version: u8, entry: &[u8]) -> Result<Command, postcard::Error> {
    let (mut command, mut rest) = if version == NEWEST_VERSION {
        postcard::take_from_bytes::<Command>(entry)?
    } else {
        let ((collection, request, mut body, vectors), rest) = postcard::take_from_bytes(entry)?;
        if let Some(filter) = LogOperation::original_filter(&mut body).filter(|_| version == VERSION) {
            long_words::remove_from(filter);
        }
        (Command { vectors, ..Command::new(collection, request, body.translate()) }, rest)
    };
    if let Operation::Patch(_, rules) = &mut command.body
        && !rest.is_empty()
    {
        (rules.derived, rest) = postcard::take_from_bytes(rest)?;
    }
    if version == NEWEST_VERSION && !rest.is_empty() {
        command.stamp = Some(postcard::from_bytes(rest)?);
    }
    Ok(command)
}

impl Operation {
    /// Returns the first command set with this operation.
    pub(super) fn command_set(&self) -> u32 {
        let without_filter = match self {
            _ if self.keeps_versions() => ROW_VERSIONS_COMMAND_SET,
            _ if self.rows().iter().any(|row| has_empty(&row.vectors)) => 7,
            Operation::Patch(target, rules) => match target {
                _ if !rules.derived.fields.is_empty() => 7,
                PatchTarget::Keys(patches, ..) if patches.iter().any(|patch| has_empty(&patch.vectors)) => 7,
                PatchTarget::Matching(_, Some(_)) => 4,
                PatchTarget::Keys(_, options, _) if *options != PatchOptions::default() => 1,
                _ => 0,
            },
            Operation::Upsert(_) if self.filter().is_some() => 1,
            _ => 0,
        };
        // The test for long words copies the filter, so it runs only if it can change the result.
        match without_filter.max(self.filter().map_or(0, filter_command_set)) {
            0 => u32::from(self.filter().is_some_and(long_words::are_in)),
            command_set => command_set,
        }
    }

    fn keeps_versions(&self) -> bool {
        match self {
            Operation::Patch(PatchTarget::Keys(.., author), _) => *author == Author::Server,
            Operation::Move(MoveStep::RaiseVersions { .. }) => true,
            Operation::Move(_) | Operation::Replace(_) => self.rows().iter().any(|row| row.version != 0),
            _ => false,
        }
    }
}

fn has_empty(vectors: &[StoredVector]) -> bool {
    vectors.iter().any(|vector| vector.values.is_empty())
}

/// Returns the first command set that accepts the filter.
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

/// Rejects commands on the leader while a replica of the group runs a version that would skip them.
pub(crate) struct VersionGate<'a> {
    pub peers: &'a Peers,
    pub group: &'a Group,
}

impl VersionGate<'_> {
    /// Whether all present and future replicas can decode [`Command::encode_newest`].
    pub fn allows_newest(&self) -> bool {
        self.is_active(SINGLE_LAYOUT_COMMAND_SET)
    }

    /// Whether all present and future replicas have this command set.
    pub fn is_active(&self, command_set: u32) -> bool {
        self.peers.version().active.load(Ordering::SeqCst) >= command_set
    }

    /// Adds the derived vectors of `spec` to a patch, and checks that the replicas can apply the operation.
    pub fn prepare(&self, operation: &mut Operation, spec: &CollectionSpec) -> Result<(), ApiError> {
        // A replica with an older version checks the number of vectors only if one of them is derived.
        if let Operation::Patch(_, rules) = operation
            && (!spec.embeddings.is_empty() || self.check_row_versions().is_ok())
        {
            rules.derived.update(spec);
        }
        if self.allows_newest() {
            return Ok(());
        }
        // With an older layout, each replica evaluates the filter, and cannot stop.
        if let Some(filter) = operation.filter() {
            let count = filter.condition_count(&|field| spec.fields.get(field) == Some(&FieldType::Datetime));
            check_max("filter", "conditions in a write during an upgrade", SMALL_FILTER_NODES_MAX, count)?;
        }
        match operation.command_set() {
            0 => Ok(()),
            command_set => self.check(command_set),
        }
    }

    /// Checks that the replicas support rows with versions, and replacements of any size.
    pub fn check_row_versions(&self) -> Result<(), ApiError> {
        self.check(ROW_VERSIONS_COMMAND_SET)
    }

    fn check(&self, command_set: u32) -> Result<(), ApiError> {
        if self.is_active(command_set) {
            return Ok(());
        }
        let Some(node) = self.peers.find_outdated(self.group.replica_nodes(), command_set) else {
            return Ok(());
        };
        Err(ApiError::FailedPrecondition(format!(
            "node {node} runs an older version, which cannot apply this write to partition {}: upgrade the node",
            self.group.id()
        )))
    }
}

#[cfg(test)]
mod tests;
