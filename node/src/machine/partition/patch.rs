//! Patches: changes existing records at the command's position in the log.
//!
//! A patch applies to the record that results from all earlier commands. The state machine therefore
//! publishes these commands first, and keeps the command's own changes separately. A record is rejected and
//! stays unchanged if it does not exist, does not have the required version, cannot be changed as requested,
//! or would violate a rule of the collection. The command contains these rules, because replicas apply
//! changes to the collection's fields at different times.
//!
//! A patch by filter changes all matching records at once. Their number and total size are therefore limited.
//! If they exceed a limit, the command is rejected and changes nothing. The leader then proposes the patch in
//! steps ([`PatchStep`]).

use std::cell::Cell;
use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::limits::{CONFLICTS_MAX, PATCH_BYTES_MAX, PATCH_MATCHES_MAX};
use flotilla_model::patch::{PayloadEdit, ValueUpdates};
use flotilla_model::payload_change::{PatchOptions, PayloadChange};
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_raft::machine::{RejectedRecord, Rejection, Reply};
use flotilla_storage::row::{StoredVector, decoding_turn};
use flotilla_storage::{Fault, InPlace, Store, StoredRow, View, WriteCount};

use super::admit::{AdmittedItems, RejectedItems};
use super::apply_error::ApplyResult;
use super::record_condition::undecodable;
use super::verdicts::{record_of, write_index_of};
use super::{LogEntry, PartitionMachine};
use crate::machine::command::{Author, FilterPatch, PatchRow, PatchStep, PatchTarget, PayloadRules};
use crate::machine::dedup::{RejectedRecords, is_hashed};
use crate::machine::derived_vectors::DerivedVectors;
use crate::machine::evaluation::{Evaluation, KeyVerdict, PAYLOAD_BYTE_WORK};
use crate::machine::log_format::encoded_size;

const REASON_BYTES_MAX: usize = 300;

/// The reason why a record cannot be changed.
pub(super) struct PatchError(pub String);

/// The collection as the leader knew it.
pub(super) struct PatchSchema {
    spec: CollectionSpec,
    derived: DerivedVectors,
    updates: BTreeMap<usize, ValueUpdates>,
    compares_notations: bool,
    /// Only the first invalid row of a command gets the expensive search for a similar field name.
    suggests_name: Cell<bool>,
}

impl PatchSchema {
    pub fn new(store: &Store, rules: PayloadRules) -> PatchSchema {
        let PayloadRules { fields, lenient_fields, strict, derived, updates, compares_notations } = rules;
        PatchSchema {
            spec: CollectionSpec { fields, lenient_fields, strict, ..(*store.spec()).clone() },
            derived,
            updates,
            compares_notations,
            suggests_name: Cell::new(true),
        }
    }

    /// Returns the row after the patch at this position of its command. `is_checked`: an earlier patch of the
    /// command has already decoded and checked the same payload.
    pub fn patch_row(
        &self,
        mut row: StoredRow,
        position: usize,
        PatchRow { edit, vectors, unset_vectors, .. }: &PatchRow,
        options: &PatchOptions,
        is_checked: bool,
    ) -> Result<Result<StoredRow, PatchError>, Fault> {
        row.vectors.retain(|vector| !unset_vectors.contains(&vector.ordinal));
        let updates = self.updates.get(&position);
        let keeps_payload = edit.is_empty() && updates.is_none() && options.change.is_none();
        if is_checked && keeps_payload && self.derived.text_hashes.is_empty() {
            set_vectors(&mut row, vectors.iter());
            return Ok(Ok(row));
        }
        Ok(apply_edit(row, options.change.as_ref(), edit, updates, self)?.map(
            |EditedRow { mut row, texts }| {
                set_vectors(
                    &mut row,
                    vectors.iter().filter(|vector| self.derived.applies(position, vector.ordinal, &texts)),
                );
                row
            },
        ))
    }
}

/// The size of the rows that a patch by filter has edited so far.
struct PatchSize {
    bytes: usize,
    /// Each row counts with at least this size and its old size, also if it is rejected. `None` for older
    /// layouts, in which only the written rows count.
    edit_bytes: Option<usize>,
}

impl PatchSize {
    fn new(patch: &FilterPatch, evaluation: Option<&Evaluation>) -> PatchSize {
        PatchSize { bytes: 0, edit_bytes: evaluation.map(|_| encoded_size(&patch.edit)) }
    }
}

/// A row after an edit, with the texts of its derived vectors.
struct EditedRow {
    row: StoredRow,
    texts: Vec<Option<String>>,
}

/// Returns the row after the change, the edit and the updates, or the reason why it cannot be changed.
fn apply_edit(
    mut row: StoredRow,
    change: Option<&PayloadChange>,
    edit: &PayloadEdit,
    updates: Option<&ValueUpdates>,
    PatchSchema { spec, derived, compares_notations, suggests_name, .. }: &PatchSchema,
) -> Result<Result<EditedRow, PatchError>, Fault> {
    meter::charge(row.size() + row.payload.len() * PAYLOAD_BYTE_WORK);
    let _turn = decoding_turn(&row.payload);
    let mut payload = row.decode().map_err(|_| undecodable(&row))?;
    let old_texts = derived.texts(&payload);
    if let Some(Err(violation)) = change.map(|change| change.apply(&mut payload)) {
        return Ok(Err(truncate_reason(violation)));
    }
    if let Err(error) = edit.apply(&mut payload) {
        return Ok(Err(truncate_reason(error)));
    }
    let fields = (!compares_notations).then_some(&spec.fields);
    if let Some(Err(violation)) = updates.map(|updates| updates.apply(&mut payload, fields)) {
        return Ok(Err(truncate_reason(violation)));
    }
    if let Err(violation) = spec.check_payload_with("record", &payload, suggests_name.get()) {
        suggests_name.set(false);
        return Ok(Err(truncate_reason(violation)));
    }
    row.replace_payload(&payload).map_err(|_| undecodable(&row))?;
    let texts = derived.texts(&payload);
    derived.remove_stale(&mut row.vectors, &old_texts, &texts);
    Ok(Ok(EditedRow { row, texts }))
}

fn set_vectors<'a>(row: &mut StoredRow, vectors: impl Iterator<Item = &'a StoredVector>) {
    vectors.for_each(|vector| row.set_vector(vector.ordinal, Some(vector.clone())));
}

fn truncate_reason(error: impl ToString) -> PatchError {
    let mut reason = error.to_string();
    let end = (0..=REASON_BYTES_MAX.min(reason.len())).rev().find(|end| reason.is_char_boundary(*end));
    reason.truncate(end.unwrap_or(0));
    PatchError(reason)
}

impl PartitionMachine {
    /// Publishes all commands before `index`, and returns their view.
    pub(super) fn view_before(&self, index: LogIndex) -> View {
        self.store.publish(index - 1);
        self.store.view()
    }

    /// Changes these records. Rejected records stay unchanged.
    pub(super) fn patch(
        &mut self,
        entry: LogEntry,
        target: PatchTarget,
        rules: PayloadRules,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult {
        // A leader with a stale placement may lack a derived vector whose text it changes. The router retries
        // the patch.
        if rules.derived.slots < self.store.vector_slots().len() {
            return Err(Rejection::Moved.into());
        }
        let schema = &PatchSchema::new(&self.store, rules);
        match target {
            PatchTarget::Keys(rows, options, author) => {
                self.patch_keys(entry, rows, schema, options, author, evaluation)
            }
            PatchTarget::Matching(patch, None) => self.patch_matching(entry, &patch, schema, evaluation),
            PatchTarget::Matching(patch, Some(PatchStep::Change(keys))) => {
                self.patch_step(entry, &keys, &patch, schema, evaluation)
            }
            PatchTarget::Matching(patch, Some(PatchStep::Finish { affected, rejected })) => {
                self.finish_steps(entry, patch.layout, affected, rejected)
            }
        }
    }

    fn patch_keys(
        &mut self,
        entry: LogEntry,
        patches: Vec<PatchRow>,
        schema: &PatchSchema,
        options: PatchOptions,
        author: Author,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult {
        let index = entry.index;
        let keys = patches.iter().map(|patch| patch.key.as_slice()).collect();
        let test =
            self.item_test(entry, keys, options.condition.as_ref(), &schema.spec.fields, evaluation)?;
        let changes =
            patches.into_iter().enumerate().map(|(position, patch)| (patch.key.clone(), (position, patch)));
        self.decide_items(entry, changes, |machine, items| {
            let mut changed: BTreeMap<Vec<u8>, StoredRow> = BTreeMap::new();
            let mut rejected = RejectedItems::new();
            for item in items {
                let (position, patch) = &item.change;
                let earlier = changed.get(&item.key);
                let version = match earlier.or(test.records.get(&item.key)) {
                    Some(row) => Some(row.version),
                    None => machine.store.version_of(&item.key)?,
                };
                let reason = if patch.condition().holds(version) {
                    test.rejection(machine.in_place.as_ref(), &item.key, item.nth, earlier)?
                } else {
                    Some(patch.condition().rejection_reason(version))
                };
                if let Some(reason) = reason {
                    rejected.push(item.refused(version, reason));
                    continue;
                }
                let patched =
                    match (test.verdicts.get(&item.key).and_then(|verdict| verdict.row.as_ref()), earlier) {
                        // The row of the leader contains all patches of this key.
                        (Some(_), Some(_)) => continue,
                        (Some(row), None) => Ok(row.clone()),
                        (None, Some(row)) => {
                            schema.patch_row(row.clone(), *position, patch, &options, true)?
                        }
                        (None, None) => match test.record(machine.in_place.as_ref(), &item.key)? {
                            Some(row) => schema.patch_row(row, *position, patch, &options, false)?,
                            None => Err(PatchError(patch.condition().rejection_reason(None))),
                        },
                    };
                match patched {
                    Ok(mut row) => {
                        if author == Author::User {
                            row.version = machine.new_version(index, &item.key);
                        }
                        changed.insert(item.key.clone(), row);
                    }
                    Err(PatchError(reason)) => rejected.push(item.refused(version, reason)),
                }
            }
            let rows = changed.into_values().collect();
            let written = match author {
                Author::User => machine.write(index, rows)?,
                Author::Server => machine.rewrite(index, rows)?,
            };
            Ok((written.inserted, rejected))
        })
    }

    /// Changes all records that match the filter. Rejected records stay unchanged.
    fn patch_matching(
        &mut self,
        entry: LogEntry,
        patch: &FilterPatch,
        schema: &PatchSchema,
        mut evaluation: Option<Evaluation>,
    ) -> ApplyResult {
        let mut size = PatchSize::new(patch, evaluation.as_ref());
        let verdicts = evaluation
            .as_mut()
            .map(|evaluation| std::mem::take(&mut evaluation.verdicts))
            .unwrap_or_default();
        let admitted =
            self.admit_matching(entry, &patch.filter, &schema.spec.fields, patch.layout, evaluation)?;
        let found: usize = admitted.new_items.iter().map(|(_, keys)| keys.len()).sum();
        if found > PATCH_MATCHES_MAX {
            let reason = format!(
                "matches {found} records of a partition, the limit is {PATCH_MATCHES_MAX}: narrow the filter"
            );
            return Err(Rejection::LimitExceeded { field: "matching.filter".to_owned(), reason }.into());
        }
        let mut rejected = self.stored_rejections(entry, &admitted)?;
        let log_index = admitted.reply_index(entry);
        // Edits the rows of all windows before the first write, so that a rejection changes nothing.
        let mut changes = Vec::with_capacity(admitted.new_items.len());
        for (window, keys) in admitted.new_items {
            changes.push((window, self.edit_rows(keys, &verdicts, &patch.edit, schema, &mut size)?));
        }
        let mut affected = admitted.repeated_count.affected;
        for (window, (rows, newly_rejected)) in changes {
            let written = self.write(entry.index, rows)?;
            affected += written.affected;
            rejected.push(newly_rejected.clone());
            self.store_result(window, entry, written, newly_rejected);
        }
        Ok(combined_reply(affected, log_index, rejected))
    }

    /// Changes those of the records that still match the filter. Ignores the keys of windows that have
    /// already seen the request.
    fn patch_step(
        &mut self,
        entry: LogEntry,
        keys: &[Key],
        patch: &FilterPatch,
        schema: &PatchSchema,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult {
        self.announce(usize::MAX)?;
        let mut size = PatchSize::new(patch, evaluation.as_ref());
        let admitted = self.admit_all_keys(entry, patch.layout)?;
        let open: Vec<Vec<u8>> =
            keys.iter().map(Key::to_bytes).filter(|key| self.is_open(key, &admitted)).collect();
        let keys = open.iter().map(Vec::as_slice).collect();
        let test = self.item_test(entry, keys, Some(&patch.filter), &schema.spec.fields, evaluation)?;
        let mut matching = Vec::with_capacity(open.len());
        for key in &open {
            if test.rejection(self.in_place.as_ref(), key, 0, None)?.is_none() {
                matching.extend(Key::from_bytes(key));
            }
        }
        let (rows, rejected) = self.edit_rows(matching, &test.verdicts, &patch.edit, schema, &mut size)?;
        Ok(combined_reply(self.write(entry.index, rows)?.affected, entry.index, vec![rejected]))
    }

    /// Stores the result of all steps in the first new window, and an empty result in the others. Returns the
    /// reply to the request.
    fn finish_steps(&mut self, entry: LogEntry, layout: u64, affected: u64, rejected: u64) -> ApplyResult {
        let admitted = self.admit_all_keys(entry, layout)?;
        let mut total = admitted.repeated_count.affected;
        let mut lists = Vec::new();
        let mut result = Some((affected, RejectedRecords { listed: Vec::new(), unlisted: rejected }));
        for (window, _) in &admitted.new_items {
            let (affected, rejected) = result.take().unwrap_or_default();
            total += affected;
            lists.push(rejected.clone());
            self.store_result(*window, entry, WriteCount::from(affected), rejected);
        }
        lists.extend(self.stored_rejections(entry, &admitted)?);
        Ok(combined_reply(total, admitted.reply_index(entry), lists))
    }

    /// Whether the key can be written here, and its window has not seen the request.
    fn is_open(&self, key: &[u8], admitted: &AdmittedItems<Key>) -> bool {
        let window = self.published_state.dedup.lock().window_id(key);
        !self.presence.write_closed.contains(key) && admitted.new_items.iter().any(|(new, _)| *new == window)
    }

    /// Returns the changed rows and the rejected records. Rejects the command if the rows are too large. The
    /// caller must have published the earlier commands.
    fn edit_rows(
        &self,
        keys: Vec<Key>,
        verdicts: &BTreeMap<Vec<u8>, KeyVerdict>,
        edit: &PayloadEdit,
        schema: &PatchSchema,
        size: &mut PatchSize,
    ) -> ApplyResult<(Vec<StoredRow>, RejectedRecords)> {
        let view = self.store.view();
        if let Some(edit_bytes) = size.edit_bytes {
            // The leader reserves no memory for a patch that is certain to be too large.
            let mut bytes_min = size.bytes;
            for key in &keys {
                let Some(row) = present_row(&view, self.in_place.as_ref(), verdicts, &key.to_bytes())? else {
                    continue;
                };
                meter::charge(row.size());
                bytes_min += edit_bytes.max(row.size());
                if bytes_min > PATCH_BYTES_MAX {
                    return Err(too_many_bytes().into());
                }
            }
        }
        let mut rows = Vec::with_capacity(keys.len());
        let mut rejected = RejectedRecords::default();
        for key in keys.iter().map(Key::to_bytes) {
            let Some(row) = present_row(&view, self.in_place.as_ref(), verdicts, &key)? else { continue };
            let version = row.version;
            let read_bytes = size.edit_bytes.map_or(0, |edit_bytes| edit_bytes.max(row.size()));
            meter::charge(read_bytes);
            let edited = apply_edit(row, None, edit, None, schema)?;
            size.bytes += read_bytes.max(edited.as_ref().map_or(0, |edited| edited.row.size()));
            if size.bytes > PATCH_BYTES_MAX {
                return Err(too_many_bytes().into());
            }
            match edited {
                Ok(EditedRow { row, .. }) => rows.push(row),
                Err(_) if rejected.listed.len() >= CONFLICTS_MAX => rejected.unlisted += 1,
                Err(PatchError(reason)) => {
                    rejected.listed.push(RejectedRecord { key, occurrence: 0, version, reason });
                }
            }
        }
        Ok((rows, rejected))
    }

    /// Returns the rejected records that these windows store for a repeated request, for their own keys only.
    fn stored_rejections(
        &self,
        entry: LogEntry,
        admitted: &AdmittedItems<Key>,
    ) -> Result<Vec<RejectedRecords>, Rejection> {
        let Some(request) = entry.request else { return Ok(Vec::new()) };
        let dedup = self.published_state.dedup.lock();
        let rejections = admitted.repeated_items.iter().map(|(window, _)| {
            let rejected = dedup.find_rejected_records(*window, request);
            let RejectedRecords { listed, unlisted } =
                rejected.ok_or(Rejection::ResultForgotten { serial: request.serial })?;
            if listed.iter().any(is_hashed) {
                return Ok(RejectedRecords { listed: Vec::new(), unlisted: unlisted + listed.len() as u64 });
            }
            let own = listed.iter().filter(|record| dedup.window_id(&record.key) == *window);
            Ok(RejectedRecords { listed: own.cloned().collect(), unlisted: *unlisted })
        });
        rejections.collect()
    }
}

/// Returns a copy of a record, from the command if that contains its present row.
fn present_row(
    view: &View,
    in_place: Option<&InPlace>,
    verdicts: &BTreeMap<Vec<u8>, KeyVerdict>,
    key: &[u8],
) -> Result<Option<StoredRow>, Fault> {
    match verdicts.get(key) {
        Some(KeyVerdict { row: Some(row), write_index, .. })
            if *write_index == write_index_of(view, key)? =>
        {
            Ok(Some(row.clone()))
        }
        _ => record_of(view, in_place, key),
    }
}

/// Returns the combined reply of all windows, with rejected records sorted by key.
fn combined_reply(affected: u64, log_index: LogIndex, lists: Vec<RejectedRecords>) -> Reply {
    let mut unlisted: u64 = lists.iter().map(|list| list.unlisted).sum();
    let mut listed: Vec<RejectedRecord> = lists.into_iter().flat_map(|list| list.listed).collect();
    listed.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    unlisted += listed.len().saturating_sub(CONFLICTS_MAX) as u64;
    listed.truncate(CONFLICTS_MAX);
    let rejected = listed.into_iter().map(|record| (0, record)).collect();
    Reply::PerRecord { affected, inserted: 0, log_index, rejected, unlisted }
}

fn too_many_bytes() -> Rejection {
    let reason =
        format!("changes more than {PATCH_BYTES_MAX} bytes of records in a partition: narrow the filter");
    Rejection::LimitExceeded { field: "matching".to_owned(), reason }
}
