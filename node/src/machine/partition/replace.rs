//! Applies the steps of replacements to the rows.
//! [`PartitionReplacements`](crate::machine::replacements::PartitionReplacements) manages the staged records.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::placement::ReplacementId;
use flotilla_raft::machine::{Rejection, Reply};
use flotilla_storage::{Fault, StoredRow};

use super::PartitionMachine;
use super::apply_error::{ApplyError, ApplyResult};
use super::matching::{KEY_WORK, MatchingRows};
use crate::machine::evaluation::Evaluation;
use crate::machine::replacements::{
    AppliedReplacement, ReplaceRejection, ReplacementStep, StagedReplacement, UNCHANGED,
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
                let new = StagedReplacement { id, epoch, begun: index, filter, fields, sequence: 0, buffer };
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
        // The leader found these rows equal to the stored ones. Another write can have changed those since.
        for row in rows.iter_mut().filter(|row| row.version != 0) {
            if self.store.version_of(&row.key)? != Some(row.version) {
                return Err(Rejection::Replace(ReplaceRejection::Changed).into());
            }
            row.version = UNCHANGED;
        }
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

    /// Returns the version of the staged row with this key: [`UNCHANGED`] or any other number.
    fn staged_version(&self, staged: &StagedReplacement, key: &[u8]) -> Result<Option<u64>, Fault> {
        match staged.buffer.get(key) {
            Some(row) => Ok(Some(row.version)),
            None => self.store.staged_version(staged.begun, key),
        }
    }

    /// Copies the stored records of these keys to the open replacements that have staged them as unchanged.
    /// Must precede each write of a user and each delete.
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
                if self.staged_version(&self.replaces.staged[position], key)? == Some(UNCHANGED)
                    && let Some(row) = self.store.row_of(key)?
                {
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
            version: if row.version == UNCHANGED { UNCHANGED } else { self.new_version(index, &row.key) },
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
        let StagedReplacement { begun, buffer, .. } = staged;
        let index = applied.index;
        self.store.clone().commit_staged(index, begun, |key, staged_version| {
            let is_written = self.count_staged(key, staged_version, begun, applied)?;
            self.stage_copies(index, is_written.then_some(key).into_iter())?;
            Ok(is_written)
        })?;
        let mut rows = Vec::new();
        for row in buffer.into_values() {
            if self.count_staged(&row.key, row.version, begun, applied)? {
                rows.push(row);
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
