//! Converts commands to and from log entries. No other code for partitions depends on the layouts and command
//! sets of older versions.
//!
//! An entry is a version byte, followed by postcard. The newest layout is that of the types in
//! [`command`](super::command), with one upsert, one patch and one delete. Decoding translates all older
//! layouts.
//!
//! A replica skips an entry that it cannot decode, and then differs from the others. So a leader writes the
//! commands of a set after that of version 0.2.0 only when the meta group has activated it, which excludes
//! older programs for good.
//!
//! | set | partitions | catalogue ([`flotilla_meta`]) |
//! |---|---|---|
//! | 1 to 8 | the older layouts, which are only read | |
//! | 9 to 13 | the newest layout, as in version 0.2.0 | the version of the cluster |
//! | 14 | stamps for steps of several writes, and for the work of the server | the times of aliases |
//! | 15 | | learners on shard nodes, and copy sets |
//! | 16 | version 8 of an entry: patches in place, counters and lists | |

mod long_words;

use bytes::Bytes;
use flotilla_model::filter::Filter;
use flotilla_model::ids::CollectionId;
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Key;
use flotilla_model::{DecodeError, EncodeError};
use flotilla_raft::machine::Rejection;
use flotilla_storage::row::StoredRow;
use serde::{Deserialize, Serialize};

use super::command::{
    Author, Command, DeleteTarget, FieldTypes, FilterPatch, Operation, PatchRow, PatchStep, PatchTarget,
    PayloadRules, Upsert, UpsertConditions, WriteCondition,
};
use super::derived_vectors::DerivedVectors;
use super::moves::MoveStep;
use super::replacements::ReplacementStep;
use super::request_id::RequestId;

/// The first version. Versions 5 and 6 have the same layout, but [`long_words`] count in all their filters.
const VERSION: u8 = 4;
/// The version with the layout of [`Command`].
const COMMAND_VERSION: u8 = 7;
/// The same layout with more parts after the command. Only entries that need them have this version.
const PATCHES_VERSION: u8 = 8;

type ConditionalRows = Vec<(WriteCondition, StoredRow)>;

/// An [`Operation`] up to command set 8. The positions of the variants and of their fields must never change.
#[derive(Deserialize)]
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

#[derive(Deserialize)]
enum LimitedRows {
    Unconditional(Vec<StoredRow>),
    Conditional(ConditionalRows),
}

impl LogOperation {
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
    /// Encodes the command in the newest layout.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let derived = if let Operation::Patch(_, rules) = &self.body { Some(&rules.derived) } else { None };
        let updates = if let Operation::Patch(_, rules) = &self.body { Some(&rules.updates) } else { None };
        if self.in_place.is_some() || updates.is_some_and(|updates| !updates.is_empty()) {
            return encode_entry(
                &(PATCHES_VERSION, self, derived.zip(updates), &self.stamp, &self.in_place),
                None,
            );
        }
        match &self.stamp {
            Some(stamp) => match derived {
                Some(derived) => encode_entry(&(COMMAND_VERSION, self, derived, stamp), None),
                None => encode_entry(&(COMMAND_VERSION, self, stamp), None),
            },
            None => encode_entry(&(COMMAND_VERSION, self), derived),
        }
    }

    /// Decodes an entry of this or any older version. All replicas reject an entry that they cannot decode.
    pub fn decode(bytes: &[u8]) -> Result<Command, Rejection> {
        match bytes.split_first() {
            Some((&version @ VERSION..=PATCHES_VERSION, entry)) => {
                decode_entry(version, entry).map_err(|error| Rejection::Unreadable(error.to_string()))
            }
            Some((version, _)) => Err(Rejection::Unreadable(format!("unknown command version {version}"))),
            None => Err(Rejection::Unreadable("empty command".to_owned())),
        }
    }
}

fn encode_entry(entry: &impl Serialize, derived: Option<&DerivedVectors>) -> Result<Bytes, EncodeError> {
    // A buffer that grows would copy the records of a large command again.
    let mut bytes = postcard::serialize_with_flavor(entry, Vec::with_capacity(encoded_size(entry)))?;
    if let Some(derived) = derived.filter(|derived| **derived != DerivedVectors::default()) {
        bytes = postcard::serialize_with_flavor(derived, bytes)?;
    }
    Ok(bytes.into())
}

/// Returns the size of a value in a log entry, in bytes.
pub(crate) fn encoded_size(value: &impl Serialize) -> usize {
    postcard::serialized_size(value).unwrap_or(0)
}

/// Whether an entry has an older layout of an operation that [needs an
/// evaluation](Operation::needs_evaluation). Reads only its first bytes.
pub(super) fn is_unbounded(entry: &[u8]) -> bool {
    // The last two numbers are the variants of `LogOperation` and of `ReplacementStep`.
    let head = postcard::from_bytes::<(u8, CollectionId, Option<RequestId>, (u8, u8))>(entry);
    matches!(head, Ok((VERSION..COMMAND_VERSION, _, _, (3 | 6 | 7 | 11..=14, _) | (9, 2))))
}

/// Whether an entry has an evaluation, so that it may read stored records. Reads only its first bytes.
pub(super) fn is_evaluated(entry: &[u8]) -> bool {
    matches!(entry, [COMMAND_VERSION | PATCHES_VERSION, 1, ..])
}

/// Whether an entry [is unbounded](is_unbounded), or its evaluation marks it as long.
pub(super) fn is_deferrable(entry: &[u8]) -> bool {
    matches!(entry, [COMMAND_VERSION | PATCHES_VERSION, 1, 1, ..]) || is_unbounded(entry)
}

/// Estimates the work to decode an entry and to store its rows. Reads only its first bytes.
pub(super) fn linear_work(entry: &[u8]) -> usize {
    // Rows are only copied, but the filters and edits of evaluated commands consist of many small values.
    entry.len() * if matches!(entry, [COMMAND_VERSION | PATCHES_VERSION, 0, ..]) { 1 } else { 16 }
}

fn decode_entry(version: u8, entry: &[u8]) -> Result<Command, DecodeError> {
    if version == PATCHES_VERSION {
        let (mut command, parts, stamp, in_place): (Command, Option<_>, _, _) = postcard::from_bytes(entry)?;
        if let (Operation::Patch(_, rules), Some(parts)) = (&mut command.body, parts) {
            (rules.derived, rules.updates) = parts;
        }
        return Ok(Command { stamp, in_place, ..command });
    }
    let (mut command, mut rest) = if version == COMMAND_VERSION {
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
    if version == COMMAND_VERSION && !rest.is_empty() {
        command.stamp = Some(postcard::from_bytes(rest)?);
    }
    Ok(command)
}

#[cfg(test)]
mod tests;
