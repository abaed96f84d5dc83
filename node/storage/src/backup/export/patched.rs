//! Describes patched rows by their changed fields and vectors. No other vector is read.

use std::collections::BTreeSet;

use flotilla_model::backup::BlobKind;

use super::{BlobSource, Export, OwnedRows, RowPosition, has_same_files};
use crate::backup::page::ALL_FIELDS;
use crate::backup::{PAGE_BYTES, RecordPatch};
use crate::field_changes::{FieldChanges, field_differences, row_differences};
use crate::shape::remove_dropped;
use crate::{Fault, SegmentView, StoredRow};

/// Number of remote payloads that are requested at once.
const REQUESTED_ROWS: usize = 64;

/// Two versions of a row, without the values of the vectors that no patch has changed.
pub(super) struct PatchedRow {
    old: StoredRow,
    new: StoredRow,
    pub patch: RecordPatch,
}

impl PatchedRow {
    fn new(old: StoredRow, new: StoredRow, version: u64, fields: Vec<u8>) -> PatchedRow {
        let patch = RecordPatch { key: new.key.clone(), version, expires_at_ms: new.expires_at_ms(), fields };
        PatchedRow { old, new, patch }
    }
}

impl OwnedRows {
    /// Removes the rows of which `other` has another version, and returns each with that version.
    pub(super) fn take_patched(
        &self,
        positions: &mut Vec<RowPosition>,
        other: &OwnedRows,
    ) -> Result<Vec<[RowPosition; 2]>, Fault> {
        let mut patched = Vec::new();
        for (ordinal, row) in std::mem::take(positions) {
            let segment = self.segment(ordinal)?;
            match other.find(segment, row)? {
                Some(found) if other.segment(found.0)?.origin_index(found.1) == segment.origin_index(row) => {
                    patched.push([(ordinal, row), found]);
                }
                _ => positions.push((ordinal, row)),
            }
        }
        Ok(patched)
    }
}

impl Export {
    /// Adds pages for these rows, each with its earlier version in the base, unless that is lost.
    pub(super) fn add_patched(&mut self, pairs: &[[RowPosition; 2]]) -> Result<(), Fault> {
        let mut digest = self.digest.clone();
        let mut ends = Vec::new();
        let mut bytes = 0;
        for (read, end) in self.read_patched(pairs).zip(1..) {
            let PatchedRow { old, new, patch } = read?;
            digest.replace(&old, &new);
            // Each read of the page compares the whole payloads again.
            bytes += patch.size() + new.payload.len() / 16;
            if bytes >= PAGE_BYTES || end == pairs.len() {
                ends.push(end);
                bytes = 0;
            }
        }
        self.digest = digest;
        let mut start = 0;
        for end in ends {
            self.add_page(BlobKind::WrittenRows, BlobSource::Patched(pairs[start..end].to_vec()))?;
            start = end;
        }
        Ok(())
    }

    pub(super) fn read_patched(
        &self,
        pairs: &[[RowPosition; 2]],
    ) -> impl Iterator<Item = Result<PatchedRow, Fault>> {
        let requested = pairs.chunks(REQUESTED_ROWS).inspect(|pairs| {
            for [(ordinal, row), _] in *pairs {
                self.rows.segment(*ordinal).iter().for_each(|segment| segment.request(*row, true, false));
            }
        });
        requested.flatten().map(|[(ordinal, row), (base_ordinal, base_row)]| {
            let segment = self.rows.segment(*ordinal)?;
            let Some(base) = &self.base else { return self.read_without_base(segment, *row) };
            let earlier = base.segment(*base_ordinal)?;
            let mut old = earlier.stored_without_values(*base_row)?;
            let mut new = segment.stored_without_values(*row)?;
            let since = if has_same_files(segment, earlier) { u64::MAX } else { base.view.at };
            for ordinal in segment.patched_vectors(*row, since) {
                old.set_vector(ordinal, earlier.stored_vector(ordinal, *base_row)?);
                new.set_vector(ordinal, segment.stored_vector(ordinal, *row)?);
            }
            // A merge can have removed a dropped vector from one of them.
            [&mut old, &mut new].into_iter().for_each(|row| remove_dropped(self.rows.view.shapes(), row));
            let fields = row_differences(&old, &new).ok_or_else(|| segment.payload_fault(*row))?;
            Ok(PatchedRow::new(old, new, segment.version(*row), fields))
        })
    }

    /// Returns a patch with all fields of a row, and the vectors that may have changed since the lost base.
    fn read_without_base(&self, segment: &dyn SegmentView, row: u32) -> Result<PatchedRow, Fault> {
        let new = segment.stored_without_values(row)?;
        let [_, fields] = field_differences(&[0], &new.payload).map_err(|_| segment.payload_fault(row))?;
        let mut fields = [&ALL_FIELDS[..], &fields].concat();
        for ordinal in BTreeSet::from_iter(segment.patched_vectors(row, self.lost_base_index)) {
            FieldChanges::push_vector(&mut fields, ordinal, segment.stored_vector(ordinal, row)?.as_ref());
        }
        // The digest of such an export is computed separately.
        Ok(PatchedRow::new(new.clone(), new, segment.version(row), fields))
    }
}
