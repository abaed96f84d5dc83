//! Reads the log entries of command sets 1 to 16. Each is a version byte, followed by postcard.

use flotilla_model::DecodeError;
use flotilla_model::filter::Filter;
use flotilla_model::ids::CollectionId;
use flotilla_model::legacy::{Legacy, unwrap};
use flotilla_model::legacy_layout;
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Key;
use flotilla_storage::row::StoredRow;
use serde::Deserialize;

use super::long_words;
use crate::machine::command::{
    Author, Command, DeleteTarget, FieldTypes, FilterPatch, Operation, PatchRow, PatchStep, PatchTarget,
    PayloadRules, Upsert, UpsertConditions, WriteCondition,
};
use crate::machine::moves::MoveStep;
use crate::machine::replacements::ReplacementStep;
use crate::machine::request_id::RequestId;

/// The first version. Versions 5 and 6 have the same layout, but [`long_words`] count in all their filters.
pub const FIRST_VERSION: u8 = 4;
/// The first version that starts like a [`Command`]. Its derived vectors and its stamp can follow.
pub const COMMAND_VERSION: u8 = 7;
/// The same layout, always followed by all parts that it lacks.
const PATCHES_VERSION: u8 = 8;

legacy_layout!(wrapped Command {
    evaluation, collection, request, body by unwrap, vectors, rejection_bytes_max; stamp, in_place
});
legacy_layout!(wrapped enum Operation {
    0 Upsert { 0 },
    1 Patch { 0, 1 by unwrap },
    2 Delete { 0 },
    3 Digest { deep },
    4 Move { 0 },
    5 Expire { until_ms, keys },
    6 Replace { 0 },
    7 Segments { 0 },
    8 Objects { 0 },
    9 History { 0 },
});
legacy_layout!(wrapped PayloadRules { fields, lenient_fields, strict; derived, updates, compares_notations });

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
    Patch(Vec<PatchRow>, Legacy<PayloadRules>),
    PatchMatching(Filter, PayloadEdit, Legacy<PayloadRules>, u64),
    Expire(u64, Vec<Vec<u8>>),
    Replace(ReplacementStep),
    WithRecordLimit(u64, LimitedRows),
    Change(Vec<PatchRow>, Legacy<PayloadRules>, PatchOptions),
    UpsertMatching(ConditionalRows, Filter, FieldTypes, Option<u64>),
    PatchInSteps(Filter, PayloadEdit, Legacy<PayloadRules>, u64, PatchStep),
    Fill(Vec<PatchRow>, Legacy<PayloadRules>, PatchOptions),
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
            Self::Change(patches, Legacy(rules), options) => {
                Operation::Patch(PatchTarget::Keys(patches, options, Author::User), rules)
            }
            Self::Fill(patches, Legacy(rules), options) => {
                Operation::Patch(PatchTarget::Keys(patches, options, Author::Server), rules)
            }
            Self::PatchMatching(filter, edit, Legacy(rules), layout) => {
                Operation::Patch(PatchTarget::Matching(FilterPatch { filter, edit, layout }, None), rules)
            }
            Self::PatchInSteps(filter, edit, Legacy(rules), layout, step) => {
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

/// Whether an entry has an older layout of an operation that [needs an
/// evaluation](Operation::needs_evaluation). Reads only its first bytes.
pub fn is_unbounded(entry: &[u8]) -> bool {
    // The last two numbers are the variants of `LogOperation` and of `ReplacementStep`.
    let head = postcard::from_bytes::<(u8, CollectionId, Option<RequestId>, (u8, u8))>(entry);
    matches!(head, Ok((FIRST_VERSION..COMMAND_VERSION, _, _, (3 | 6 | 7 | 11..=14, _) | (9, 2))))
}

/// Decodes an entry without its version byte.
pub fn decode_entry(version: u8, entry: &[u8]) -> Result<Command, DecodeError> {
    if version == PATCHES_VERSION {
        let (Legacy(mut command), parts, stamp, in_place): (Legacy<Command>, Option<_>, _, _) =
            postcard::from_bytes(entry)?;
        if let (Operation::Patch(_, rules), Some(parts)) = (&mut command.body, parts) {
            (rules.derived, rules.updates) = parts;
            rules.compares_notations = true;
        }
        return Ok(Command { stamp, in_place, ..command });
    }
    let (mut command, mut rest) = if version == COMMAND_VERSION {
        postcard::take_from_bytes(entry).map(|(Legacy(command), rest)| (command, rest))?
    } else {
        let ((collection, request, mut body, vectors), rest) = postcard::take_from_bytes(entry)?;
        if let Some(filter) = LogOperation::original_filter(&mut body).filter(|_| version == FIRST_VERSION) {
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
