//! Computes the [evaluation](crate::machine::evaluation) of a command on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::limits::{MESSAGE_BYTES_MAX, PATCH_BYTES_MAX, PATCH_MATCHES_MAX};
use flotilla_model::payload_change::{CONDITION_FAILED, PayloadChange};
use flotilla_model::record::Key;
use flotilla_model::schema::VectorSlot;
use flotilla_storage::{Fault, InPlace, Store, StoredRow, View, with_requests};

use super::matching::{KEY_WORK, MatchingRows};
use super::patch::{PatchError, PatchSchema};
use super::record_condition::RecordCondition;
use super::verdicts::{copy_row, record_of, request_rows, write_index_of};
use crate::machine::command::{
    Author, Command, DeleteTarget, FieldTypes, Operation, PatchStep, PatchTarget, Upsert, WriteCondition,
};
use crate::machine::evaluation::{Evaluation, KeyVerdict, MACHINE_WORK_MAX, PAYLOAD_BYTE_WORK};
use crate::machine::log_format::encoded_size;
use crate::machine::moves::PublishedState;
use crate::machine::replacements::ReplacementStep;

/// Maximum number of JSON paths that the state machines remove from an evaluated row. Each one can select the
/// whole payload.
const MACHINE_PATHS_MAX: usize = 16;
/// A whole batch of rows with this size fits into a log entry, in bytes.
const SMALL_ROW_BYTES_MAX: usize = 32 << 10;
/// The state machines patch a larger row themselves, unless that needs more passes over it.
const MACHINE_PASSES_MAX: usize = 16;
/// With an object store, the commands of one request also contain larger rows and those of a filter, up to
/// this many bytes in all partitions together. They are copied before their memory is reserved.
const CARRIED_BYTES_MAX: usize = PATCH_BYTES_MAX / 4;
/// No row is added for the object store to a command of this size, in bytes.
const CARRYING_COMMAND_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;

/// A command with the results so far. It stays consistent if the meter stops [`Evaluator::run`].
pub struct Evaluator {
    /// The command to propose.
    pub command: Command,
    store: Arc<Store>,
    state: Arc<PublishedState>,
    matching: Option<MatchingRows>,
    /// The size of the matching rows after a patch by filter.
    patched_bytes: usize,
    /// Whether the rows of a patch by filter do not fit into its command.
    pub needs_steps: bool,
}

/// The space in a command for rows that the state machines would otherwise read from the object store. All
/// values are in bytes.
#[derive(Clone, Copy)]
struct RowRoom {
    /// The part of [`CARRIED_BYTES_MAX`] for this partition.
    share: usize,
    /// The first row, and small ones of listed keys, can exceed the share up to this total.
    total: usize,
    small_row_max: usize,
    used: usize,
}

impl RowRoom {
    fn new(command: &Command, store: &Store) -> RowRoom {
        let is_by_key = matches!(command.body, Operation::Patch(PatchTarget::Keys(..), _));
        RowRoom {
            share: CARRIED_BYTES_MAX / store.spec().partitions.max(1) as usize,
            total: CARRYING_COMMAND_BYTES_MAX.saturating_sub(encoded_size(&command.body)),
            small_row_max: if is_by_key { SMALL_ROW_BYTES_MAX } else { 0 },
            used: 0,
        }
    }

    fn next_row_bytes_max(self) -> usize {
        let wanted = if self.used == 0 { usize::MAX } else { self.share.saturating_sub(self.used) };
        wanted.max(self.small_row_max).min(self.total.saturating_sub(self.used))
    }
}

/// Returns [`Evaluation::weight_max`] for a filter and a change of this size. In the worst case, each of
/// their bytes is compared with each byte of a row.
fn weight_max(bytes: usize) -> usize {
    MACHINE_WORK_MAX / (PAYLOAD_BYTE_WORK + bytes)
}

impl Evaluator {
    /// Limits the work of the state machines for this command. Evaluates nothing yet.
    pub fn new(mut command: Command, store: Arc<Store>, state: Arc<PublishedState>) -> Evaluator {
        let weight_max = match &command.body {
            // The records of the simulator are small, and it must also reach the rejections.
            _ if flotilla_env::task::is_simulated() && flotilla_env::random::u64().is_multiple_of(3) => 0,
            Operation::Patch(PatchTarget::Keys(_, options, _), _) => weight_max(encoded_size(options)),
            body => body.filter().map_or(0, |filter| weight_max(encoded_size(filter))),
        };
        command.evaluation = Some(Evaluation { weight_max, ..Evaluation::default() });
        Evaluator { command, store, state, matching: None, patched_bytes: 0, needs_steps: false }
    }

    /// Whether the state machines probably need no results: for a patch without a filter, and for a retry.
    pub fn is_optional(&self) -> bool {
        let Command { body, request, .. } = &self.command;
        // A merge into each element of a list can multiply the size of a row, which needs a reservation.
        let is_plain = matches!(body, Operation::Patch(PatchTarget::Keys(_, options, _), _)
            if !matches!(options.change, Some(PayloadChange::Merge { path: Some(_), .. })));
        // A failure of the object store must reach the caller, because it would block the state machines.
        (is_plain && body.filter().is_none() && !self.store.uses_objects())
            || request.is_some_and(|request| self.state.dedup.lock().find_reply(None, request).is_some())
    }

    /// Estimates the size of the evaluated rows that the state machine writes again.
    pub fn rewritten_bytes(&self) -> usize {
        let edit_bytes = match &self.command.body {
            Operation::Patch(PatchTarget::Matching(patch, _), _) => encoded_size(&patch.edit),
            _ => 0,
        };
        let verdicts = self.command.evaluation.iter().flat_map(|evaluation| evaluation.verdicts.values());
        self.patched_bytes + verdicts.map(|verdict| verdict.rewritten_bytes + edit_bytes).sum::<usize>()
    }

    /// Evaluates the rows that were written since the last call, or all of them in the first one.
    pub fn run(&mut self) -> Result<(), Fault> {
        let view = self.store.view();
        request_rows(&view, self.command.in_place.as_ref(), self.command.body.read_keys());
        let slots = self.vector_slots();
        // A command that contains its rows is applied and replayed without the object store.
        let mut room = self.store.uses_objects().then(|| RowRoom::new(&self.command, &self.store));
        let Command { evaluation: Some(evaluation), body, in_place, .. } = &mut self.command else {
            return Ok(());
        };
        let condition = if let Operation::Replace(ReplacementStep::Settle { id, .. }) = body {
            let Some(staged) = self.state.staged_filters.lock().get(id).cloned() else { return Ok(()) };
            evaluation.weight_max = weight_max(encoded_size(&staged.0));
            Some(RecordCondition::new(&staged.0, &staged.1, slots))
        } else {
            body.filter()
                .zip(field_types(body))
                .map(|(filter, fields)| RecordCondition::new(filter, fields, slots))
        };
        let Ok(condition) = condition.transpose() else {
            // A vector of the filter was dropped. The state machines get the same error, before any other
            // work.
            self.command.evaluation = None;
            return Ok(());
        };
        if let Some(positions) = positions_by_key(body) {
            let schema = if let Operation::Patch(_, rules) = body {
                Some(PatchSchema::new(&self.store, rules.clone()))
            } else {
                None
            };
            let items = ListedItems { view, body, condition, schema };
            for (key, positions) in positions {
                meter::charge(KEY_WORK);
                let write_index = write_index_of(&items.view, &key)?;
                if evaluation.verdicts.get(&key).is_none_or(|verdict| verdict.write_index != write_index) {
                    let carried_max = room.map_or(0, RowRoom::next_row_bytes_max);
                    let row_max = if in_place.is_some() { 0 } else { carried_max };
                    let verdict = items.decide(in_place.as_ref(), &key, &positions, row_max)?;
                    evaluation.verdicts.insert(key.clone(), KeyVerdict { write_index, ..verdict });
                    // A patch in place needs the row before it, which has the values that it replaces.
                    if let Some(in_place) =
                        in_place.as_mut().filter(|_| room.is_some() && items.schema.is_some())
                    {
                        in_place.rows.remove(&key);
                        let row = record_of(&items.view, Some(in_place), &key)?;
                        let row = write_index.zip(row.filter(|row| row.size() <= carried_max));
                        in_place.rows.extend(row.map(|row| (key.clone(), row)));
                    }
                }
                if let Some(room) = &mut room {
                    let carried = in_place.as_ref().and_then(|in_place| Some(&in_place.rows.get(&key)?.1));
                    room.used += evaluation.verdicts[&key]
                        .row
                        .iter()
                        .chain(carried)
                        .map(StoredRow::size)
                        .sum::<usize>();
                }
            }
        } else if let Some(condition) = condition {
            let matching = match &self.matching {
                Some(earlier) => earlier.advance(view, &condition)?,
                None => MatchingRows::find(view, &condition)?,
            };
            if let Operation::Patch(PatchTarget::Matching(patch, _), _) = body {
                if let Some(room) = room {
                    let edit_bytes = encoded_size(&patch.edit);
                    let Some(mut rows) = copy_rows(&matching, in_place.as_ref(), edit_bytes, room.share)?
                    else {
                        self.needs_steps = true;
                        return Ok(());
                    };
                    if let Some(in_place) = in_place {
                        let carried = rows.iter_mut().filter_map(|(key, verdict)| {
                            Some((key.clone(), (verdict.write_index?, verdict.row.take()?)))
                        });
                        in_place.rows = carried.collect();
                    }
                    evaluation.verdicts = rows;
                } else {
                    self.patched_bytes =
                        patched_bytes(&matching, in_place.as_ref(), encoded_size(&patch.edit))?;
                }
            }
            evaluation.matches = matching.encode()?;
            evaluation.at = matching.view.at;
            self.matching = Some(matching);
        }
        let is_long = self.rewritten_bytes() * PAYLOAD_BYTE_WORK > MACHINE_WORK_MAX;
        if let Some(evaluation) = &mut self.command.evaluation {
            evaluation.is_long = is_long;
        }
        Ok(())
    }

    /// Returns the vectors of the store after the command has declared its own.
    fn vector_slots(&self) -> Vec<VectorSlot> {
        let mut slots = self.store.vector_slots();
        for (ordinal, declared) in self.command.vectors.iter().enumerate() {
            match slots.get_mut(ordinal) {
                Some(slot) => slot.is_dropped |= declared.is_dropped,
                None => slots.push(declared.clone()),
            }
        }
        slots
    }
}

/// Estimates the size of the rows after an edit. Returns 0 if the state machine rejects them before any edit.
fn patched_bytes(
    matching: &MatchingRows,
    in_place: Option<&InPlace>,
    edit_bytes: usize,
) -> Result<usize, Fault> {
    let mut bytes_min = 0;
    let mut bytes = 0;
    for (position, found) in matching.iter().enumerate() {
        let row_bytes = copy_row(&matching.view, in_place, found)?.size();
        meter::charge(row_bytes);
        bytes_min += row_bytes.max(edit_bytes);
        bytes += row_bytes + edit_bytes;
        if position >= PATCH_MATCHES_MAX || bytes_min > PATCH_BYTES_MAX {
            return Ok(0);
        }
    }
    Ok(bytes.min(PATCH_BYTES_MAX))
}

/// Returns the matching rows for a command, or `None` if they exceed a limit.
fn copy_rows(
    matching: &MatchingRows,
    in_place: Option<&InPlace>,
    edit_bytes: usize,
    bytes_max: usize,
) -> Result<Option<BTreeMap<Vec<u8>, KeyVerdict>>, Fault> {
    if matching.iter().nth(PATCH_MATCHES_MAX).is_some() {
        return Ok(None);
    }
    let mut verdicts = BTreeMap::new();
    let mut bytes = 0;
    let has_vectors =
        in_place.is_none_or(|in_place| !in_place.omits_values || !in_place.replaced_vectors.is_empty());
    for (segment, row) in with_requests(matching.iter(), has_vectors) {
        let copy = copy_row(&matching.view, in_place, (segment, row))?;
        meter::charge(copy.size());
        bytes += copy.size().max(edit_bytes);
        if bytes > bytes_max {
            return Ok(None);
        }
        let verdict = KeyVerdict {
            write_index: Some(segment.write_index(row)),
            rewritten_bytes: copy.size(),
            ..KeyVerdict::default()
        };
        verdicts.insert(copy.key.clone(), KeyVerdict { row: Some(copy), ..verdict });
    }
    Ok(Some(verdicts))
}

fn field_types(body: &Operation) -> Option<&FieldTypes> {
    match body {
        Operation::Upsert(upsert) => Some(&upsert.conditions.as_ref()?.fields),
        Operation::Patch(_, rules) => Some(&rules.fields),
        Operation::Delete(DeleteTarget::Matching { fields, .. }) => Some(fields),
        _ => None,
    }
}

/// Returns the positions of the items of each key, or `None` if a filter selects the records.
fn positions_by_key(body: &Operation) -> Option<BTreeMap<Vec<u8>, Vec<usize>>> {
    let keys: Vec<Vec<u8>> = match body {
        Operation::Upsert(upsert) => upsert.rows.iter().map(|row| row.key.clone()).collect(),
        Operation::Patch(PatchTarget::Keys(patches, ..), _) => {
            patches.iter().map(|patch| patch.key.clone()).collect()
        }
        Operation::Patch(PatchTarget::Matching(_, Some(PatchStep::Change(keys))), _) => {
            keys.iter().map(Key::to_bytes).collect()
        }
        _ => return None,
    };
    let mut positions: BTreeMap<Vec<u8>, Vec<usize>> = BTreeMap::new();
    for (position, key) in keys.into_iter().enumerate() {
        positions.entry(key).or_default().push(position);
    }
    Some(positions)
}

/// The items of a command, and the state on which the leader tries them.
struct ListedItems<'a> {
    view: View,
    body: &'a Operation,
    condition: Option<RecordCondition>,
    schema: Option<PatchSchema>,
}

impl ListedItems<'_> {
    /// Decides the items of one key in order, so that each one sees the effects of those before it.
    /// The verdict of a patch contains its row at least if that has up to `carried_max` bytes.
    fn decide(
        &self,
        in_place: Option<&InPlace>,
        key: &[u8],
        positions: &[usize],
        carried_max: usize,
    ) -> Result<KeyVerdict, Fault> {
        let mut verdict = KeyVerdict::default();
        let mut present = record_of(&self.view, in_place, key)?;
        let mut is_written = false;
        let mut patch_work = 0;
        for (nth, &position) in (0..).zip(positions) {
            meter::charge(present.as_ref().map_or(0, StoredRow::size));
            if !self.passes(position, present.as_ref(), is_written)? {
                verdict.rejected.insert(nth, CONDITION_FAILED.to_owned());
                continue;
            }
            if let Operation::Patch(PatchTarget::Keys(patches, options, _), _) = self.body
                && let Some((schema, row)) = self.schema.as_ref().zip(present.clone())
            {
                let old_bytes = row.size();
                let work_before = meter::usage().work;
                let patched = schema.patch_row(row, position, &patches[position], options, is_written)?;
                patch_work += old_bytes + (meter::usage().work - work_before) as usize;
                match patched {
                    Ok(row) => verdict.rewritten_bytes = old_bytes.max(present.insert(row).size()),
                    Err(PatchError(reason)) => {
                        verdict.rejected.insert(nth, reason);
                        continue;
                    }
                }
            } else if matches!(self.body, Operation::Patch(..)) {
                verdict.rewritten_bytes = present.as_ref().map_or(0, StoredRow::size);
                verdict.row = present.take().filter(|row| row.size() <= carried_max);
            } else {
                present = self.body.rows().get(position).cloned();
            }
            is_written = true;
        }
        if let Operation::Patch(PatchTarget::Keys(_, options, _), _) = self.body {
            let has_many_paths = matches!(&options.change, Some(PayloadChange::Remove(paths)) if paths.len() > MACHINE_PATHS_MAX);
            let is_worth_sending = verdict.rewritten_bytes <= SMALL_ROW_BYTES_MAX
                || patch_work > MACHINE_PASSES_MAX * PAYLOAD_BYTE_WORK * verdict.rewritten_bytes;
            let is_expensive = positions.len() > 1 || has_many_paths;
            verdict.row = present
                .filter(|row| is_written && (is_worth_sending && is_expensive || row.size() <= carried_max));
        }
        Ok(verdict)
    }

    /// Whether the conditions of an item hold. The state machine tests versions again, for their reasons.
    fn passes(&self, position: usize, present: Option<&StoredRow>, is_written: bool) -> Result<bool, Fault> {
        let (required, author) = match self.body {
            Operation::Upsert(Upsert { conditions: Some(conditions), .. }) => {
                (conditions.by_row[position], Author::User)
            }
            Operation::Patch(PatchTarget::Keys(patches, _, author), _) => {
                (patches[position].condition(), *author)
            }
            _ => (WriteCondition::Present, Author::User),
        };
        // No caller can have read the version that an earlier item of this command assigns.
        let is_outdated =
            is_written && author == Author::User && matches!(required, WriteCondition::Version(_));
        if is_outdated || !required.holds(present.map(|row| row.version)) {
            return Ok(false);
        }
        self.condition.as_ref().zip(present).map_or(Ok(true), |(condition, row)| condition.holds(row))
    }
}
