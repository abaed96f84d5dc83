//! Applies the steps of replacements to the rows.
//! [`PartitionReplacements`](crate::machine::replacements::PartitionReplacements) manages the staged records.

use std::collections::BTreeSet;

use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::placement::ReplacementId;
use flotilla_query;
use flotilla_storage::{Fault, SegmentView, StoredRow, WriteCount};

use super::PartitionMachine;
use crate::machine::replacements::{
    AppliedReplacement, ReplaceRejection, ReplacementStep, StagedReplacement,
};
use crate::machine::{Rejection, Reply};

impl PartitionMachine {
    pub(super) fn replace(&mut self, index: LogIndex, step: ReplacementStep) -> Result<Reply, Fault> {
        let result = match step {
            ReplacementStep::Begin { .. } if !self.moves.is_settled() => Err(ReplaceRejection::Moving),
            ReplacementStep::Begin { id, epoch, filter, fields } => {
                let new = StagedReplacement {
                    id,
                    epoch,
                    begun: index,
                    filter,
                    fields,
                    sequence: 0,
                    rows: Vec::new(),
                };
                self.replaces.begin(new).map(|()| self.replaces.generation)
            }
            ReplacementStep::Stage { id, sequence, rows } => self.replaces.stage(id, sequence, rows),
            ReplacementStep::Settle { id, generation } => {
                self.settle(index, id, generation)?;
                Ok(self.replaces.generation)
            }
            ReplacementStep::Forget { ids } => {
                ids.into_iter().for_each(|id| drop(self.replaces.remove_staged(id)));
                Ok(0)
            }
        };
        self.has_new_replacements = true;
        Ok(match result {
            Ok(affected) => Reply::Written { affected, inserted: 0, log_index: index },
            Err(rejection) => Reply::Rejected(Rejection::Replace(rejection)),
        })
    }

    /// Applies a committed replacement, if the partition has staged it, and begins its generation.
    fn settle(&mut self, index: LogIndex, id: ReplacementId, generation: u64) -> Result<(), Fault> {
        if generation <= self.replaces.generation {
            return Ok(());
        }
        if let Some(staged) = self.replaces.remove_staged(id) {
            // The filter applies to the result of all commands before this one.
            self.store.publish(index - 1);
            let applied = self.apply_staged(index, staged)?;
            self.replaces.record_applied(applied);
        }
        self.replaces.generation = generation;
        self.update_presence();
        Ok(())
    }

    fn apply_staged(
        &mut self,
        index: LogIndex,
        staged: StagedReplacement,
    ) -> Result<AppliedReplacement, Fault> {
        let StagedReplacement { id, begun, filter, fields, rows, .. } = staged;
        let new_keys: BTreeSet<&[u8]> = rows.iter().map(|row| row.key.as_slice()).collect();
        let spec = self.spec_for_filter(fields);
        let mut deleted = Vec::new();
        // Invalid filters were rejected before the proposal.
        if let Ok(filter) = CompiledFilter::new(&filter, &spec) {
            let view = self.store.view();
            let segments: Vec<&dyn SegmentView> = view.segments().collect();
            for key in flotilla_query::matching_keys(&segments, &filter)? {
                let bytes = key.to_bytes();
                if !new_keys.contains(bytes.as_slice()) && self.is_replaceable(&bytes, begun)? {
                    deleted.push(key);
                }
            }
        }
        let mut new_rows: Vec<StoredRow> = Vec::with_capacity(rows.len());
        for row in rows {
            if self.is_replaceable(&row.key, begun)? {
                new_rows.push(row);
            }
        }
        let removed = self.delete_keys(index, &deleted)?;
        let WriteCount { affected: written, inserted } = self.write(index, new_rows)?;
        Ok(AppliedReplacement { id, written, inserted, removed, index })
    }

    /// Whether the key has no record, or one that a replacement with its `Begin` at log index `begun` replaces.
    fn is_replaceable(&self, key: &[u8], begun: LogIndex) -> Result<bool, Fault> {
        let version = self.store.version_of(key)?;
        Ok(version.is_none_or(|version| self.replaces.is_replaceable(version, begun)))
    }
}
