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

use std::collections::BTreeMap;

use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::ids::LogIndex;
use flotilla_model::limits::{CONFLICTS_MAX, PATCH_BYTES_MAX, PATCH_MATCHES_MAX};
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::{CONDITION_FAILED, PatchOptions, PayloadChange};
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_storage::row::StoredVector;
use flotilla_storage::{Fault, StoredRow, View, WriteCount};

use super::PartitionMachine;
use super::admit::{AdmittedItems, RejectedItems};
use super::apply::Author;
use crate::machine::command::{FilterPatch, PatchRow, PatchStep, PayloadRules, RequestId, WriteCondition};
use crate::machine::dedup::{RejectedRecords, WindowId};
use crate::machine::derived_vectors::DerivedVectors;
use crate::machine::{RejectedRecord, Rejection, Reply};

const REASON_BYTES_MAX: usize = 300;

/// The reason why a record cannot be changed.
struct PatchError(String);

/// The collection as the leader knew it.
struct PatchSchema {
    spec: CollectionSpec,
    derived: DerivedVectors,
}

/// A row after an edit, with the texts of its derived vectors.
struct EditedRow {
    row: StoredRow,
    texts: Vec<Option<String>>,
}

/// Returns the row after the change and the edit, or the reason why it cannot be changed.
fn apply_edit(
    mut row: StoredRow,
    change: Option<&PayloadChange>,
    edit: &PayloadEdit,
    PatchSchema { spec, derived }: &PatchSchema,
) -> Result<Result<EditedRow, PatchError>, postcard::Error> {
    let mut payload = row.decode()?;
    let old_texts = derived.texts(&payload);
    if let Some(Err(violation)) = change.map(|change| change.apply(&mut payload)) {
        return Ok(Err(PatchError(violation.to_string())));
    }
    if let Err(error) = edit.apply(&mut payload) {
        return Ok(Err(PatchError(error.to_string())));
    }
    if let Err(violation) = spec.check_payload("record", &payload) {
        return Ok(Err(PatchError(violation.to_string())));
    }
    row.replace_payload(&payload)?;
    let texts = derived.texts(&payload);
    derived.remove_stale(&mut row.vectors, &old_texts, &texts);
    Ok(Ok(EditedRow { row, texts }))
}

fn set_vectors<'a>(row: &mut StoredRow, vectors: impl Iterator<Item = &'a StoredVector>) {
    for vector in vectors {
        match row.vectors.binary_search_by_key(&vector.ordinal, |existing| existing.ordinal) {
            Ok(index) => row.vectors[index] = vector.clone(),
            Err(index) => row.vectors.insert(index, vector.clone()),
        }
    }
}

fn truncate_reason(mut reason: String) -> String {
    let end = (0..=REASON_BYTES_MAX.min(reason.len())).rev().find(|end| reason.is_char_boundary(*end));
    reason.truncate(end.unwrap_or(0));
    reason
}

/// Returns the reason for a rejection if the record does not exist or does not have the required version.
fn version_conflict(if_version: Option<LogIndex>, present: Option<LogIndex>) -> Option<String> {
    let condition = if_version.map_or(WriteCondition::Present, WriteCondition::Version);
    (!condition.holds(present)).then(|| condition.rejection_reason(present))
}

impl PartitionMachine {
    /// Returns the collection's specification with the rules of a command.
    fn patch_schema(&self, rules: PayloadRules) -> PatchSchema {
        let PayloadRules { fields, lenient_fields, strict, derived } = rules;
        let spec = CollectionSpec { fields, lenient_fields, strict, ..(*self.store.spec()).clone() };
        PatchSchema { spec, derived }
    }

    /// Publishes all commands before `index`, and returns their view.
    pub(super) fn view_before(&self, index: LogIndex) -> View {
        self.store.publish(index - 1);
        self.store.view()
    }

    pub(super) fn undecodable_record(&self, index: LogIndex, key: &[u8]) -> Fault {
        let reason = format!("cannot decode the record with key {key:02x?} for the command at {index}");
        Fault::damaged(self.store.manifest_path(), index, reason)
    }

    /// Changes these records. Rejected records stay unchanged.
    pub(super) fn patch(
        &mut self,
        index: LogIndex,
        request: Option<RequestId>,
        patches: Vec<PatchRow>,
        rules: PayloadRules,
        options: PatchOptions,
        author: Author,
    ) -> Result<Reply, Fault> {
        let condition =
            options.condition.as_ref().map(|filter| self.record_condition(filter, rules.fields.clone()));
        let condition = match condition.transpose() {
            Ok(condition) => condition,
            Err(rejection) => return Ok(Reply::Rejected(rejection)),
        };
        let schema = self.patch_schema(rules);
        let view = self.view_before(index);
        let changes =
            patches.into_iter().enumerate().map(|(position, patch)| (patch.key.clone(), (position, patch)));
        self.decide_items(index, request, changes, |machine, items| {
            let mut changed: BTreeMap<Vec<u8>, StoredRow> = BTreeMap::new();
            let mut rejected = RejectedItems::new();
            for item in items {
                let (position, PatchRow { edit, vectors, unset_vectors, if_version, .. }) = &item.change;
                let present = match changed.get(item.key()) {
                    Some(row) => Some(row.clone()),
                    None => view.copy_of(item.key())?,
                };
                let version = present.as_ref().map(|row| row.version);
                let (None, Some(mut row)) = (version_conflict(*if_version, version), present) else {
                    rejected.push(
                        item.refused(version, version_conflict(*if_version, version).unwrap_or_default()),
                    );
                    continue;
                };
                if let Some(condition) = &condition
                    && !condition.holds(&row).map_err(|_| machine.undecodable_record(index, item.key()))?
                {
                    rejected.push(item.refused(version, CONDITION_FAILED.to_owned()));
                    continue;
                }
                if author == Author::User {
                    row.version = machine.new_version(index, item.key());
                }
                row.vectors.retain(|vector| !unset_vectors.contains(&vector.ordinal));
                // An earlier patch of this command has already decoded and checked the same payload.
                let needs_payload =
                    !edit.is_empty() || options.change.is_some() || !schema.derived.text_hashes.is_empty();
                if !needs_payload && changed.contains_key(item.key()) {
                    set_vectors(&mut row, vectors.iter());
                    changed.insert(item.key().to_vec(), row);
                    continue;
                }
                let edited = apply_edit(row, options.change.as_ref(), edit, &schema);
                match edited.map_err(|_| machine.undecodable_record(index, item.key()))? {
                    Ok(EditedRow { mut row, texts }) => {
                        let fitting = vectors
                            .iter()
                            .filter(|vector| schema.derived.applies(*position, vector.ordinal, &texts));
                        set_vectors(&mut row, fitting);
                        changed.insert(item.key().to_vec(), row);
                    }
                    Err(PatchError(reason)) => rejected.push(item.refused(version, truncate_reason(reason))),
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
    pub(super) fn patch_matching(
        &mut self,
        index: LogIndex,
        request: Option<RequestId>,
        filter: &Filter,
        edit: &PayloadEdit,
        rules: PayloadRules,
        layout: u64,
    ) -> Result<Reply, Fault> {
        let mut admitted = match self.admit_all_keys(request) {
            Ok(admitted) => admitted,
            Err(rejection) => return Ok(Reply::Rejected(rejection)),
        };
        let schema = self.patch_schema(rules);
        if !admitted.new_items.is_empty()
            && let Err(rejection) = self.select_bounded(index, filter, &schema.spec, layout, &mut admitted)?
        {
            return Ok(Reply::Rejected(rejection));
        }
        let repeated: Vec<WindowId> = admitted.repeated_items.iter().map(|(window, _)| *window).collect();
        let stored = match self.stored_rejections(request, &repeated) {
            Ok(stored) => stored,
            Err(rejection) => return Ok(Reply::Rejected(rejection)),
        };
        let view = self.store.view();
        let mut changes = Vec::with_capacity(admitted.new_items.len());
        let mut bytes = 0;
        for (window, keys) in admitted.new_items {
            let change = self.edit_rows(index, &view, keys, edit, &schema, &mut bytes)?;
            let Some((rows, rejected)) = change else { return Ok(Reply::Rejected(too_many_bytes())) };
            changes.push((window, rows, rejected));
        }
        let log_index = if changes.is_empty() { admitted.repeated_at } else { index };
        let mut affected = admitted.repeated_count.affected;
        let mut rejected = stored;
        for (window, rows, newly_rejected) in changes {
            let written = self.write(index, rows)?;
            affected += written.affected;
            rejected.push(newly_rejected.clone());
            self.store_result(window, request, index, written, newly_rejected);
        }
        Ok(combined_reply(affected, log_index, rejected))
    }

    /// Applies a step of a large patch by filter. Ignores the keys of windows that have already seen the
    /// request.
    pub(super) fn patch_step(
        &mut self,
        index: LogIndex,
        request: Option<RequestId>,
        patch: FilterPatch,
        step: PatchStep,
    ) -> Result<Reply, Fault> {
        let admitted = match self.admit_all_keys(request) {
            Ok(admitted) => admitted,
            Err(rejection) => return Ok(Reply::Rejected(rejection)),
        };
        if !admitted.new_items.is_empty() && self.has_other_layout(patch.layout) {
            return Ok(Reply::Rejected(Rejection::Moved));
        }
        match step {
            PatchStep::Change(mut keys) => {
                keys.retain(|key| self.is_open(&key.to_bytes(), &admitted));
                self.patch_if_matching(index, keys, patch)
            }
            PatchStep::Finish { affected, rejected } => {
                let rejected = RejectedRecords { listed: Vec::new(), unlisted: rejected };
                Ok(self.finish_steps(index, request, admitted, affected, rejected))
            }
        }
    }

    /// Whether slots have moved since the leader read `layout`, or are about to move.
    fn has_other_layout(&self, layout: u64) -> bool {
        layout != self.presence.ownership_version || !self.presence.write_paused.is_empty()
    }

    /// Whether the key can be written here, and its window has not seen the request.
    fn is_open(&self, key: &[u8], admitted: &AdmittedItems<Key>) -> bool {
        let window = self.published_state.dedup.lock().window_id(key);
        !self.presence.write_closed.contains(key) && admitted.new_items.iter().any(|(new, _)| *new == window)
    }

    /// Changes those of the records that match the filter. Rejects the command if they are too large
    /// together.
    fn patch_if_matching(
        &mut self,
        index: LogIndex,
        keys: Vec<Key>,
        patch: FilterPatch,
    ) -> Result<Reply, Fault> {
        let condition = match self.record_condition(&patch.filter, patch.rules.fields.clone()) {
            Ok(condition) => condition,
            Err(rejection) => return Ok(Reply::Rejected(rejection)),
        };
        let view = self.view_before(index);
        let mut matching = Vec::with_capacity(keys.len());
        for key in keys {
            let bytes = key.to_bytes();
            if let Some(row) = view.copy_of(&bytes)?
                && condition.holds(&row).map_err(|_| self.undecodable_record(index, &bytes))?
            {
                matching.push(key);
            }
        }
        let schema = self.patch_schema(patch.rules);
        let Some((rows, rejected)) = self.edit_rows(index, &view, matching, &patch.edit, &schema, &mut 0)?
        else {
            return Ok(Reply::Rejected(too_many_bytes()));
        };
        Ok(combined_reply(self.write(index, rows)?.affected, index, vec![rejected]))
    }

    /// Stores the result of all steps in the first new window, and an empty result in the others. Returns the
    /// reply to the request.
    fn finish_steps(
        &mut self,
        index: LogIndex,
        request: Option<RequestId>,
        admitted: AdmittedItems<Key>,
        affected: u64,
        rejected: RejectedRecords,
    ) -> Reply {
        let log_index = if admitted.new_items.is_empty() { admitted.repeated_at } else { index };
        let mut total = admitted.repeated_count.affected;
        let mut lists = Vec::new();
        let mut result = Some((affected, rejected));
        for (window, _) in admitted.new_items {
            let (affected, rejected) = result.take().unwrap_or_default();
            total += affected;
            lists.push(rejected.clone());
            self.store_result(window, request, index, WriteCount::from(affected), rejected);
        }
        let repeated: Vec<WindowId> = admitted.repeated_items.iter().map(|(window, _)| *window).collect();
        match self.stored_rejections(request, &repeated) {
            Ok(stored) => combined_reply(total, log_index, stored.into_iter().chain(lists).collect()),
            Err(rejection) => Reply::Rejected(rejection),
        }
    }

    /// Returns the changed rows and the rejected records; `None` if the rows exceed the size limit.
    #[allow(clippy::type_complexity)]
    fn edit_rows(
        &self,
        index: LogIndex,
        view: &View,
        keys: Vec<Key>,
        edit: &PayloadEdit,
        schema: &PatchSchema,
        bytes: &mut usize,
    ) -> Result<Option<(Vec<StoredRow>, RejectedRecords)>, Fault> {
        let mut rows = Vec::with_capacity(keys.len());
        let mut rejected = RejectedRecords::default();
        for key in keys.iter().map(Key::to_bytes) {
            let Some(row) = view.copy_of(&key)? else { continue };
            let version = row.version;
            match apply_edit(row, None, edit, schema).map_err(|_| self.undecodable_record(index, &key))? {
                Ok(EditedRow { row, .. }) => {
                    *bytes = bytes.saturating_add(row.size());
                    if *bytes > PATCH_BYTES_MAX {
                        return Ok(None);
                    }
                    rows.push(row);
                }
                Err(_) if rejected.listed.len() >= CONFLICTS_MAX => rejected.unlisted += 1,
                Err(PatchError(reason)) => {
                    rejected.listed.push(RejectedRecord {
                        key,
                        occurrence: 0,
                        version,
                        reason: truncate_reason(reason),
                    });
                }
            }
        }
        Ok(Some((rows, rejected)))
    }

    /// Adds the keys that match the filter to their windows. Rejects the command if there are too many.
    fn select_bounded(
        &mut self,
        index: LogIndex,
        filter: &Filter,
        spec: &CollectionSpec,
        layout: u64,
        admitted: &mut AdmittedItems<Key>,
    ) -> Result<Result<(), Rejection>, Fault> {
        if self.has_other_layout(layout) {
            return Ok(Err(Rejection::Moved));
        }
        match CompiledFilter::new(filter, &self.spec_for_filter(spec.fields.clone())) {
            Ok(filter) => self.select_matching(index, &filter, admitted)?,
            Err(error) => return Ok(Err(Rejection::Unreadable(error.to_string()))),
        }
        let found: usize = admitted.new_items.iter().map(|(_, keys)| keys.len()).sum();
        if found > PATCH_MATCHES_MAX {
            let reason = format!(
                "matches {found} records of a partition, the limit is {PATCH_MATCHES_MAX}: narrow the filter"
            );
            return Ok(Err(Rejection::LimitExceeded { field: "matching.filter".to_owned(), reason }));
        }
        admitted.new_items.iter_mut().for_each(|(_, keys)| keys.sort_unstable());
        Ok(Ok(()))
    }

    /// Returns the rejected records that these windows store for a repeated request, for their own keys only.
    fn stored_rejections(
        &self,
        request: Option<RequestId>,
        repeated: &[WindowId],
    ) -> Result<Vec<RejectedRecords>, Rejection> {
        let Some(request) = request else { return Ok(Vec::new()) };
        let dedup = self.published_state.dedup.lock();
        let rejections = repeated.iter().map(|window| {
            let rejected = dedup.find_rejected_records(*window, request);
            let RejectedRecords { listed, unlisted } =
                rejected.ok_or(Rejection::ResultForgotten { serial: request.serial })?;
            let own = listed.iter().filter(|record| dedup.window_id(&record.key) == *window);
            Ok(RejectedRecords { listed: own.cloned().collect(), unlisted: *unlisted })
        });
        rejections.collect()
    }
}

fn too_many_bytes() -> Rejection {
    let reason =
        format!("changes more than {PATCH_BYTES_MAX} bytes of records in a partition: narrow the filter");
    Rejection::LimitExceeded { field: "matching".to_owned(), reason }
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
