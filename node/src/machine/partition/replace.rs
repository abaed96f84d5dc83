//! Applies the steps of replacements to the rows.
//! [`PartitionReplacements`](crate::machine::replacements::PartitionReplacements) manages the staged records.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::placement::ReplacementId;
use flotilla_raft::machine::{Rejection, Reply};
use flotilla_storage::{Fault, RowDifference, StoredRow};

use super::PartitionMachine;
use super::apply_error::{ApplyError, ApplyResult};
use super::matching::{KEY_WORK, MatchingRows};
use super::record_condition::undecodable;
use crate::machine::evaluation::Evaluation;
use crate::machine::replacements::{
    AppliedReplacement, DIFFERENT, ReplaceRejection, ReplacementStep, StagedReplacement, UNCHANGED,
};

impl PartitionMachine {
    pub(super) fn replace(
        &mut self,
        index: LogIndex,
        step: ReplacementStep,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult {
        self.has_new_replacements = true;
        let affected = match step {
            ReplacementStep::Begin { .. } if !self.moves.is_settled() => {
                return Err(Rejection::Replace(ReplaceRejection::Moving).into());
            }
            ReplacementStep::Begin { id, epoch, filter, fields } => {
                let buffer = BTreeMap::new();
                let new = StagedReplacement {
                    id,
                    epoch,
                    begun: index,
                    filter,
                    fields,
                    sequence: 0,
                    buffer,
                    patch_bytes: 0,
                };
                self.replaces.begin(new).map_err(Rejection::Replace)?;
                self.replaces.generation
            }
            ReplacementStep::Stage { id, sequence, rows } => self.stage(index, id, sequence, rows)?,
            ReplacementStep::Settle { id, generation } => {
                self.settle(index, id, generation, evaluation)?;
                self.replaces.generation
            }
            ReplacementStep::Forget { ids } => {
                for staged in ids.into_iter().filter_map(|id| self.replaces.remove_staged(id)) {
                    self.store.discard_staged(index, staged.begun);
                }
                0
            }
        };
        self.replaces.update_filters(&mut self.published_state.staged_filters.lock());
        Ok(Reply::Written { affected, inserted: 0, log_index: index })
    }

    /// Stages a part. Returns the number of its records, or 0 for a repeated part.
    fn stage(
        &mut self,
        index: LogIndex,
        id: ReplacementId,
        sequence: u64,
        mut rows: Vec<StoredRow>,
    ) -> ApplyResult<u64> {
        let Some(position) = self.replaces.find_part(id, sequence).map_err(Rejection::Replace)? else {
            return Ok(0);
        };
        // The leader has compared these rows with the stored ones. Those can have changed since.
        let mut patch_bytes = 0;
        for row in rows.iter_mut().filter(|row| row.version != 0) {
            if self.store.version_of(&row.key)? != Some(row.version) {
                return Err(Rejection::Replace(ReplaceRejection::Changed).into());
            }
            let difference = RowDifference::decode(row);
            patch_bytes += difference.as_ref().map_or(0, RowDifference::patch_bytes);
            row.version = if difference.is_some() { DIFFERENT } else { UNCHANGED };
        }
        self.replaces.staged[position].patch_bytes += patch_bytes;
        self.replaces.staged[position].sequence = sequence;
        let count = rows.len() as u64;
        rows.into_iter().try_for_each(|row| self.stage_row(index, position, row))?;
        self.write_full_buffer(index)?;
        Ok(count)
    }

    fn stage_row(&mut self, index: LogIndex, position: usize, row: StoredRow) -> Result<(), Fault> {
        meter::charge(row.size());
        self.store.unstage(index, self.replaces.staged[position].begun, &row.key)?;
        self.replaces.buffer(position, row);
        Ok(())
    }

    /// Returns the version of the staged row with this key: [`UNCHANGED`], [`DIFFERENT`] or any other number.
    fn staged_version(&self, staged: &StagedReplacement, key: &[u8]) -> Result<Option<u64>, Fault> {
        match staged.buffer.get(key) {
            Some(row) => Ok(Some(row.version)),
            None => self.store.staged_version(staged.begun, key),
        }
    }

    fn staged_difference(&self, staged: &StagedReplacement, key: &[u8]) -> Result<RowDifference, Fault> {
        let row = match staged.buffer.get(key) {
            Some(row) => Some(row.clone()),
            None => self.store.staged_row(staged.begun, key)?,
        };
        row.as_ref()
            .and_then(RowDifference::decode)
            .ok_or_else(|| undecodable(&StoredRow::of_key(key.to_vec(), 0)))
    }

    /// Returns the stored record after a difference.
    fn changed_row(&self, key: &[u8], difference: &RowDifference) -> Result<StoredRow, Fault> {
        let row = self.store.row_of(key)?.and_then(|stored| difference.apply(stored));
        row.ok_or_else(|| undecodable(&StoredRow::of_key(key.to_vec(), 0)))
    }

    fn write_difference(
        &mut self,
        index: LogIndex,
        staged: &StagedReplacement,
        key: &[u8],
    ) -> Result<(), Fault> {
        let difference = self.staged_difference(staged, key)?;
        self.stage_copies(index, [key].into_iter())?;
        if !self.store.apply_difference(index, key, self.new_version(index, key), &difference)? {
            // The server has added a derived vector meanwhile.
            self.write(index, vec![self.changed_row(key, &difference)?])?;
        }
        Ok(())
    }

    /// Gives complete rows to the open replacements that refer to the stored records of these keys. Must
    /// precede each write of a user and each delete.
    pub(super) fn stage_copies<'a>(
        &mut self,
        index: LogIndex,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), Fault> {
        if !self.replaces.has_staged() {
            return Ok(());
        }
        let mut can_write = true;
        for key in keys {
            for position in 0..self.replaces.staged.len() {
                let staged = &self.replaces.staged[position];
                let complete = match self.staged_version(staged, key)? {
                    Some(UNCHANGED) => self.store.row_of(key)?,
                    Some(DIFFERENT) => Some(self.changed_row(key, &self.staged_difference(staged, key)?)?),
                    _ => None,
                };
                if let Some(row) = complete {
                    self.stage_row(index, position, row)?;
                    can_write = can_write && self.write_full_buffer(index)?;
                }
            }
        }
        Ok(())
    }

    /// Writes the largest buffer to disk if the buffers are full. Returns false if the disk lacks the space;
    /// the rows then stay in memory, which changes no result, and the leader rejects further parts.
    fn write_full_buffer(&mut self, index: LogIndex) -> Result<bool, Fault> {
        let is_full = self.store.is_worth_staging(self.replaces.buffered_rows(), self.replaces.bytes);
        let Some(position) = is_full.then(|| self.replaces.largest_buffer()).flatten() else {
            return Ok(true);
        };
        let staged = &self.replaces.staged[position];
        let rows = staged.buffer.values().map(|row| StoredRow {
            version: if row.version >= DIFFERENT { row.version } else { self.new_version(index, &row.key) },
            ..row.clone()
        });
        match self.store.stage(index, staged.begun, rows) {
            Ok(()) => self.replaces.clear_buffer(position),
            Err(Fault::Io { is_full: true, .. }) => return Ok(false),
            Err(fault) => return Err(fault),
        }
        Ok(true)
    }

    /// Applies a committed replacement, if the partition has staged it, and begins its generation.
    fn settle(
        &mut self,
        index: LogIndex,
        id: ReplacementId,
        generation: u64,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult<()> {
        if generation <= self.replaces.generation {
            return Ok(());
        }
        let filter = self.published_state.staged_filters.lock().get(&id).cloned();
        let matching = match filter.map(|filter| self.matching_rows(index, &filter.0, &filter.1, evaluation))
        {
            // A vector of the filter was dropped. The replacement is committed, so it must not fail.
            Some(Err(ApplyError::Rejected(Rejection::Unreadable(_)))) => None,
            matching => matching.transpose()?,
        };
        if let Some(staged) = self.replaces.remove_staged(id) {
            let mut applied = AppliedReplacement { id, index, ..AppliedReplacement::default() };
            if let Some(matching) = matching {
                self.remove_missing(&matching, &staged, &mut applied)?;
            }
            self.write_staged(staged, &mut applied)?;
            self.replaces.record_applied(applied);
        }
        self.replaces.generation = generation;
        self.update_presence();
        Ok(())
    }

    /// Deletes the records that match the filter and are not in the new set.
    fn remove_missing(
        &mut self,
        matching: &MatchingRows,
        staged: &StagedReplacement,
        applied: &mut AppliedReplacement,
    ) -> Result<(), Fault> {
        let mut missing = Vec::new();
        for (segment, row) in matching.iter() {
            let key = segment.key(row)?;
            let bytes = key.to_bytes();
            if self.staged_version(staged, &bytes)?.is_some() {
                continue;
            }
            if self.is_replaceable(&bytes, segment.version(row), staged.begun) {
                missing.push(key);
            } else {
                applied.kept += 1;
            }
            if missing.len() == BATCH_MAX {
                applied.removed += self.delete_keys(applied.index, &std::mem::take(&mut missing))?;
            }
        }
        applied.removed += self.delete_keys(applied.index, &missing)?;
        Ok(())
    }

    fn write_staged(
        &mut self,
        staged: StagedReplacement,
        applied: &mut AppliedReplacement,
    ) -> Result<(), Fault> {
        let begun = staged.begun;
        let index = applied.index;
        self.store.clone().commit_staged(index, begun, |key, staged_version| {
            let is_written = self.count_staged(key, staged_version, begun, applied)?;
            if is_written && staged_version == DIFFERENT {
                return self.write_difference(index, &staged, key).map(|()| false);
            }
            self.stage_copies(index, is_written.then_some(key).into_iter())?;
            Ok(is_written)
        })?;
        let mut rows = Vec::new();
        for (key, row) in &staged.buffer {
            match self.count_staged(key, row.version, begun, applied)? {
                true if row.version == DIFFERENT => self.write_difference(index, &staged, key)?,
                is_written => rows.extend(is_written.then(|| row.clone())),
            }
        }
        self.write(index, rows).map(drop)
    }

    /// Counts a staged row in the result, and returns whether the replacement writes it.
    fn count_staged(
        &self,
        key: &[u8],
        staged_version: u64,
        begun: LogIndex,
        applied: &mut AppliedReplacement,
    ) -> Result<bool, Fault> {
        meter::charge(KEY_WORK);
        if staged_version == UNCHANGED {
            applied.unchanged += 1;
            return Ok(false);
        }
        let stored_version = self.store.version_of(key)?;
        if stored_version.is_some_and(|version| !self.is_replaceable(key, version, begun)) {
            applied.kept += 1;
            return Ok(false);
        }
        applied.written += 1;
        applied.inserted += u64::from(stored_version.is_none());
        Ok(true)
    }

    /// The offset of the versions does not change while a replacement is open.
    fn is_replaceable(&self, key: &[u8], version: u64, begun: LogIndex) -> bool {
        self.replaces.is_replaceable(version.saturating_sub(self.moves.version_offset_of(key)), begun)
    }
}
