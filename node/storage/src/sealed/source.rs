//! A growing, frozen or sealed segment, for work that treats them alike.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_model::ids::LogIndex;

use super::{Folded, SealedSegment, SegmentPatches};
use crate::column::VectorColumn;
use crate::growing::{ChunkList, with_patches};
use crate::patches::PatchLog;
use crate::shape::{Shapes, VectorShape};
use crate::{Fault, SegmentView};

/// A segment that provides rows.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Frozen(ChunkList),
    Sealed(Arc<SealedSegment>),
}

impl Source {
    pub fn rows(&self) -> u32 {
        match self {
            Source::Frozen(chunks) => chunks.rows(),
            Source::Sealed(sealed) => sealed.rows(),
        }
    }

    /// The log index at which the row was deleted; 0 if it is live. A row that does not exist counts as
    /// deleted.
    pub fn mark(&self, row: u32) -> LogIndex {
        let mark = match self {
            Source::Frozen(chunks) => {
                chunks.place(row).and_then(|(chunk, local)| chunk.deleted_at().get(local as usize))
            }
            Source::Sealed(sealed) => sealed.deleted_at().get(row as usize),
        };
        mark.map_or(1, |mark| mark.load(Ordering::Relaxed))
    }

    /// The log index of the last deletion; 0 if there is none.
    pub fn last_mark(&self) -> LogIndex {
        match self {
            Source::Frozen(chunks) => chunks.marks().max().unwrap_or(0),
            Source::Sealed(sealed) => sealed.last_mark(),
        }
    }

    /// Returns the range of the origins.
    pub fn origin_indexes(&self) -> RangeInclusive<LogIndex> {
        match self {
            Source::Frozen(_) => self.origin_index(0)..=self.origin_index(self.rows().saturating_sub(1)),
            Source::Sealed(sealed) => sealed.versions().origin_indexes(),
        }
    }

    /// Returns the patches after all commands so far.
    pub fn patches(&self) -> SegmentPatches {
        match self {
            Source::Frozen(chunks) => SegmentPatches { log: chunks.patches().clone(), ..Default::default() },
            Source::Sealed(sealed) => sealed.patches().clone(),
        }
    }

    /// Returns a number that is equal for all copies of the source.
    pub(super) fn address(&self) -> usize {
        match self {
            Source::Frozen(chunks) => chunks.address(),
            Source::Sealed(sealed) => Arc::as_ptr(&sealed.patches).addr(),
        }
    }

    /// Returns a view of the rows that are not deleted at or before `at`, with the values that they had then.
    /// `patches` are those of this source.
    pub fn bind(
        &self,
        at: LogIndex,
        shapes: &Shapes,
        patches: &SegmentPatches,
    ) -> Result<Arc<dyn SegmentView>, Fault> {
        Ok(self.bind_log(at, shapes, patches, patches.log_at(self.rows(), at)?))
    }

    /// Like [`Source::bind`], with the [log](SegmentPatches::log_at) for `at`.
    pub fn bind_log(
        &self,
        at: LogIndex,
        shapes: &Shapes,
        patches: &SegmentPatches,
        log: PatchLog,
    ) -> Arc<dyn SegmentView> {
        let view: Arc<dyn SegmentView> = match self {
            Source::Frozen(chunks) => {
                let live = chunks.marks().filter(|mark| !(1..=at).contains(mark)).count();
                Arc::new(chunks.clone().bind_stored(at, live as u32, shapes.clone()))
            }
            Source::Sealed(sealed) => {
                Arc::new(sealed.clone().bind_folded(at, sealed.kept_at(at), patches.saved.folded.clone()))
            }
        };
        with_patches(view, log, at, shapes)
    }

    /// Returns a view for reads of single rows, after all commands so far.
    pub fn latest(&self, shapes: &Shapes) -> Arc<dyn SegmentView> {
        match self {
            Source::Frozen(chunks) => chunks.clone().bind(LogIndex::MAX, 0, shapes.clone()),
            Source::Sealed(sealed) => sealed.clone().bind(LogIndex::MAX, 0, shapes),
        }
    }

    /// Returns the column with a vector of the row, and the row's position in it; `None` if it lacks it.
    /// Ignores the log.
    pub fn column_of<'a>(
        &'a self,
        folded: Option<&'a Folded>,
        row: u32,
        ordinal: usize,
        shape: &'a VectorShape,
    ) -> Option<(VectorColumn<'a>, u32)> {
        let (column, row) = match self {
            Source::Frozen(chunks) => {
                let (chunk, local) = chunks.place(row)?;
                (chunk.column(ordinal, shape)?, local)
            }
            Source::Sealed(sealed) => {
                let (segment, row) = sealed.holder_of(folded, ordinal, row);
                (segment.column(ordinal)?, row)
            }
        };
        column.slot(row).map(|_| (column, row))
    }

    /// Whether the row is not deleted at or before `floor`.
    pub fn is_kept(&self, row: u32, floor: LogIndex) -> bool {
        !(1..=floor).contains(&self.mark(row))
    }

    /// Whether a row that is live at `floor` was added after `index`.
    pub fn keeps_rows_after(&self, index: LogIndex, floor: LogIndex) -> bool {
        (0..self.rows()).any(|row| self.origin_index(row) > index && self.is_kept(row, floor))
    }

    /// Returns the row with this key and origin, also if it is deleted.
    pub fn find(&self, key: &[u8], origin: LogIndex) -> Result<Option<u32>, Fault> {
        let is_wanted = |row: &u32| self.origin_index(*row) == origin;
        match self {
            Source::Frozen(chunks) => Ok(chunks.rows_of(key).find(is_wanted)),
            Source::Sealed(sealed) => Ok(sealed.files.keys.find(key)?.filter(is_wanted)),
        }
    }

    pub fn key(&self, row: u32) -> Result<&[u8], Fault> {
        match self {
            Source::Frozen(chunks) => Ok(chunks.place(row).map_or(&[], |(chunk, local)| chunk.key(local))),
            Source::Sealed(sealed) => sealed.key_bytes(row),
        }
    }

    pub fn origin_index(&self, row: u32) -> LogIndex {
        match self {
            Source::Frozen(chunks) => chunks.place(row).map_or(0, |(chunk, local)| chunk.write_index(local)),
            Source::Sealed(sealed) => sealed.versions().origin_index(row),
        }
    }

    /// Returns the stored payload of a row, without its patches.
    pub(super) fn payload(&self, row: u32) -> Result<Bytes, Fault> {
        match self {
            Source::Frozen(chunks) => {
                let stored = chunks.place(row).map_or(&[][..], |(chunk, local)| chunk.payload(local));
                Ok(Bytes::copy_from_slice(stored))
            }
            Source::Sealed(sealed) => sealed.stored_payload(row),
        }
    }
}
