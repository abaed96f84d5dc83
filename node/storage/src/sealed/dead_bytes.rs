//! Estimates the disk space that a rewrite of a segment frees.
//!
//! The number of deleted rows is not sufficient, because few large records can fill most of a segment. So the
//! estimate uses the sizes of their keys, payloads and vectors, and assumes that the indexes shrink by the
//! same share.

use flotilla_model::ids::LogIndex;

use super::{SealedSegment, SegmentPatches};
use crate::Fault;
use crate::shape::VectorShape;

/// Approximate size of the version, the offsets and the checksums of a row, in bytes.
const ROW_BYTES: usize = 32;

impl SealedSegment {
    /// Returns the approximate size of the live records, in bytes. Patches count with their growth.
    pub fn stored_bytes(&self) -> u64 {
        let SegmentPatches { log, saved } = self.patches().clone();
        let pending: u64 = saved.pending.iter().map(|file| file.entry.len).sum();
        let bytes = self
            .disk_bytes()
            .saturating_sub(pending + saved.folded.map_or(0, |folded| folded.replaced_bytes));
        (log.grown(bytes) as f64 * f64::from(self.live()) / f64::from(self.rows().max(1))) as u64
    }

    /// Returns the approximate size on disk of the rows deleted at or before `at`, and of the vectors that
    /// are dropped in `shapes`.
    pub fn dead_bytes(&self, at: LogIndex, shapes: &[VectorShape]) -> Result<u64, Fault> {
        let deleted: Vec<u32> = self.deleted_rows_at(at).collect();
        if deleted.len() == self.rows() as usize {
            return Ok(self.disk_bytes());
        }
        let (mut dead, mut total) = self.files.payloads.compressed_bytes(&deleted)?;
        for row in &deleted {
            dead += ROW_BYTES + self.key_bytes(*row)?.len();
        }
        total += ROW_BYTES * self.rows() as usize + self.files.keys.bytes() as usize;
        for (ordinal, (mapped, shape)) in self.files.columns.iter().zip(shapes).enumerate() {
            total += mapped.values.bytes() as usize;
            if shape.is_dropped {
                dead += mapped.values.bytes() as usize;
            } else if let Some(column) = self.column(ordinal) {
                let slots = deleted.iter().filter_map(|row| column.slot(*row));
                dead += slots.map(|slot| column.word_range(slot).len() * size_of::<f32>()).sum::<usize>();
            }
        }
        // Each folded value has replaced one of about the same size, unless its field is new.
        let folded_bytes = self.folded().map_or(0, |folded| folded.value_bytes());
        dead += folded_bytes.min(self.files.payloads.file.total_bytes());
        total += folded_bytes;
        dead += self.folded().map_or(0, |folded| folded.replaced_bytes as usize);
        for layer in self.layers() {
            let bytes = layer.segment.disk_bytes() as usize;
            dead += if shapes.get(usize::from(layer.ordinal)).is_some_and(|shape| shape.is_dropped) {
                bytes
            } else {
                0
            };
            total += bytes;
        }
        let share = (dead as f64 / total.max(1) as f64).min(1.0);
        Ok((self.disk_bytes() as f64 * share).ceil() as u64)
    }
}
