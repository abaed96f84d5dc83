//! Describes the rows that have kept their vectors by their changed fields. No vector is read.

use flotilla_model::backup::BlobKind;

use super::{BlobSource, Export, OwnedRows, RowPosition};
use crate::backup::{PAGE_BYTES, RecordPatch};
use crate::field_changes::field_differences;
use crate::{Fault, StoredRow};

/// Number of remote payloads that are requested at once.
const REQUESTED_ROWS: usize = 64;

/// Two versions of a row, without the values of its vectors.
pub(super) struct PatchedRow {
    old: StoredRow,
    new: StoredRow,
    pub patch: RecordPatch,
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
    /// Adds pages for these rows, each of which has its earlier version in the base.
    pub(super) fn add_patched(&mut self, pairs: &[[RowPosition; 2]]) -> Result<(), Fault> {
        let mut digest = self.digest.clone();
        let mut ends = Vec::new();
        let mut bytes = 0;
        for (read, end) in self.read_patched(pairs).zip(1..) {
            let PatchedRow { old, new, patch } = read?;
            digest.replace_payload(&old, &new);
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
            let base = self.base.as_ref().ok_or(Fault::Cancelled)?;
            let old = base.segment(*base_ordinal)?.stored_without_values(*base_row)?;
            let new = segment.stored_without_values(*row)?;
            let [_, fields] =
                field_differences(&old.payload, &new.payload).map_err(|_| segment.payload_fault(*row))?;
            let version = segment.version(*row);
            let patch =
                RecordPatch { key: new.key.clone(), version, expires_at_ms: new.expires_at_ms(), fields };
            Ok(PatchedRow { old, new, patch })
        })
    }
}
