//! Compares segments that another replica has built with the local rows that they replace.
//!
//! A key and a write index identify a row on all replicas. So the segments of both sides may have any
//! boundaries, and any order of rows. A replica never takes records from the builder unchecked: otherwise one
//! faulty node could change them on all replicas, and their digests would still be equal.

use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;

use super::draft::CANCEL_CHECK_ROWS;
use super::{Draft, SealedSegment, Source};
use crate::growing::ChunkList;
use crate::shape::{Shapes, remove_dropped};
use crate::{Fault, SegmentView};

/// Local rows, each of which matches at most one row of the copied segments.
pub(crate) struct RowMatcher {
    sources: Vec<LocalRows>,
    shapes: Shapes,
    /// Number of copied rows that no source contains. This replica has already removed them.
    pub unknown_rows: u64,
}

struct LocalRows {
    source: Source,
    view: Box<dyn SegmentView>,
    is_matched: Vec<bool>,
}

impl RowMatcher {
    pub fn new(sources: Vec<Source>, shapes: Shapes) -> RowMatcher {
        let sources = sources.into_iter().map(|source| {
            let view: Box<dyn SegmentView> = match source.clone() {
                Source::Frozen(chunks) => Box::new(chunks.bind(0, 0, shapes.clone())),
                Source::Sealed(sealed) => Box::new(sealed.bind(0, 0)),
            };
            LocalRows { is_matched: vec![false; source.rows() as usize], source, view }
        });
        RowMatcher { sources: sources.collect(), shapes, unknown_rows: 0 }
    }

    /// Compares each row of `copy` with its local row. Returns a draft with the same rows, which provides
    /// their deletion marks.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if a row differs or cannot be read.
    pub fn compare(&mut self, copy: &Arc<SealedSegment>, progress: &Progress) -> Result<Draft, Fault> {
        let view = copy.clone().bind(0, 0);
        // Consecutive rows of the same source. `None` stands for unknown rows.
        let mut runs: Vec<(Option<usize>, Vec<u32>)> = Vec::new();
        let mut expected = (0, 0);
        for row in 0..copy.rows() {
            if row.is_multiple_of(CANCEL_CHECK_ROWS) && progress.is_cancelled() {
                return Err(Fault::Cancelled);
            }
            copy.read_ahead(row);
            let key = copy.key_bytes(row)?;
            let found = self.find(key, view.write_index(row), expected)?;
            let is_equal = match found {
                Some(position) => self.compare_row(position, &view, row)?,
                None => true,
            };
            if !is_equal || copy.files.keys.find(key)? != Some(row) {
                return Err(Fault::damaged(
                    copy.dir(),
                    row.into(),
                    "the row differs from that of this replica",
                ));
            }
            expected = found.map_or(expected, |(source, row)| (source, row + 1));
            self.unknown_rows += u64::from(found.is_none());
            let (source, local_row) = found.unzip();
            match runs.last_mut().filter(|(last, _)| *last == source) {
                Some((_, rows)) => rows.push(local_row.unwrap_or(0)),
                None => runs.push((source, vec![local_row.unwrap_or(0)])),
            }
        }
        let mut draft = Draft::default();
        for (source, rows) in runs {
            let empty = Source::Frozen(ChunkList::default());
            draft.push(source.map_or(empty, |source| self.sources[source].source.clone()), rows);
        }
        Ok(draft)
    }

    /// Returns the source and the position of a row. It usually follows the previous one, so it is the
    /// `expected` row of the source `first`.
    ///
    /// A branch of an earlier state can have a row in two segments, and has then deleted one of them from
    /// its start. The other one is matched first.
    fn find(
        &self,
        key: &[u8],
        write_index: LogIndex,
        (first, expected): (usize, u32),
    ) -> Result<Option<(usize, u32)>, Fault> {
        let is_preferred = |(position, row): (usize, u32)| {
            let LocalRows { source, is_matched, .. } = &self.sources[position];
            !is_matched[row as usize] && source.is_kept(row, write_index)
        };
        if let Some(LocalRows { source, .. }) = self.sources.get(first)
            && expected < source.rows()
            && is_preferred((first, expected))
            && source.write_index(expected) == write_index
            && source.key(expected)? == key
        {
            return Ok(Some((first, expected)));
        }
        let mut found = None;
        for position in (first..self.sources.len()).chain(0..first) {
            match self.sources[position].source.find(key, write_index)? {
                Some(row) if is_preferred((position, row)) => return Ok(Some((position, row))),
                Some(row) if !self.sources[position].is_matched[row as usize] => {
                    found = Some((position, row))
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// Returns whether the rows are equal.
    fn compare_row(
        &mut self,
        (source, local_row): (usize, u32),
        copy: &dyn SegmentView,
        row: u32,
    ) -> Result<bool, Fault> {
        let LocalRows { source, view, is_matched } = &mut self.sources[source];
        if let Source::Sealed(sealed) = source {
            sealed.read_ahead(local_row);
        }
        let mut both = [view.stored(local_row)?, copy.stored(row)?];
        both.iter_mut().for_each(|row| remove_dropped(&self.shapes, row));
        is_matched[local_row as usize] = true;
        Ok(both[0] == both[1]
            && view.version(local_row) == copy.version(row)
            && view.expires_at_ms(local_row)? == copy.expires_at_ms(row)?)
    }

    /// Whether the copies contain each local row that is live at `floor`.
    pub fn is_complete(&self, floor: LogIndex) -> bool {
        self.sources.iter().all(|LocalRows { source, is_matched, .. }| {
            (0..).zip(is_matched).all(|(row, is_matched)| *is_matched || !source.is_kept(row, floor))
        })
    }
}
