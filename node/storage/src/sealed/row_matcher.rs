//! Compares segments that another replica has built with the local rows that they replace.
//!
//! A key and an origin identify a row on all replicas. So the segments of both sides may have any
//! boundaries, and any order of rows. A replica never takes records from the builder unchecked: otherwise one
//! faulty node could change them on all replicas, and their digests would still be equal.
//!
//! A copy can contain an older version of a patched row. A patch with the local values then corrects it.

use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;

use super::draft::CANCEL_CHECK_ROWS;
use super::{Draft, SealedSegment, Source};
use crate::field_changes::{FieldChanges, row_differences};
use crate::growing::ChunkList;
use crate::patches::{Patch, PatchLog, RowState};
use crate::shape::{Shapes, remove_dropped};
use crate::{Fault, SegmentView};

/// Local rows, each of which matches at most one row of the copied segments.
pub(crate) struct RowMatcher {
    sources: Vec<LocalRows>,
    shapes: Shapes,
    floor: LogIndex,
    /// Number of copied rows, or versions of them, that this replica has already removed.
    pub unknown_rows: u64,
    /// The remaining memory for corrections, in bytes; `None` once it was insufficient.
    pub room: Option<usize>,
}

struct LocalRows {
    source: Source,
    view: Arc<dyn SegmentView>,
    is_matched: Vec<bool>,
}

/// The memory of a correction in the log besides its fields, in bytes.
const CORRECTION_BYTES: usize = 256;

/// The local version of a copied row.
struct Correction {
    row: u32,
    state: RowState<'static>,
    fields: Vec<u8>,
}

impl RowMatcher {
    /// Compares with the rows as they were at `floor`. `room` is the memory for corrections, in bytes.
    pub fn new(
        sources: &[Source],
        shapes: Shapes,
        floor: LogIndex,
        room: usize,
    ) -> Result<RowMatcher, Fault> {
        let sources = sources.iter().map(|source| {
            let view = source.bind(floor, &shapes, &source.patches())?;
            Ok(LocalRows { is_matched: vec![false; source.rows() as usize], source: source.clone(), view })
        });
        let sources = sources.collect::<Result<_, Fault>>()?;
        Ok(RowMatcher { sources, shapes, floor, unknown_rows: 0, room: Some(room) })
    }

    /// Compares each row of `copy` with its local row. Returns a draft with the same rows, which provides
    /// their deletion marks and patches, and the log that turns them into the local rows.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if a row differs or cannot be read.
    pub fn compare(
        &mut self,
        copy: &Arc<SealedSegment>,
        progress: &Progress,
    ) -> Result<(Draft, PatchLog), Fault> {
        let view = copy.clone().bind_stored(0, 0);
        let mut corrections = Vec::new();
        // Consecutive rows of the same source. `None` stands for unknown rows.
        let mut runs: Vec<(Option<usize>, Vec<u32>)> = Vec::new();
        let mut expected = (0, 0);
        for row in 0..copy.rows() {
            if row.is_multiple_of(CANCEL_CHECK_ROWS) && progress.is_cancelled() {
                return Err(Fault::Cancelled);
            }
            copy.read_ahead(row);
            let key = copy.key_bytes(row)?;
            let found = self.find(key, view.origin_index(row), expected)?;
            let is_equal = match found {
                Some(position) => self.compare_row(position, &view, row, &mut corrections)?,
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
        let mut draft = Draft::empty(self.floor);
        for (source, rows) in runs {
            let empty = Source::Frozen(ChunkList::default());
            draft.push(source.map_or(empty, |source| self.sources[source].source.clone()), rows);
        }
        corrections.sort_by_key(|correction: &Correction| correction.state.write_index);
        let mut log = PatchLog::default();
        for Correction { row, state, fields } in corrections {
            let after = RowState { fields: FieldChanges(&fields), ..state };
            log.push(&Patch { row, after, before: None });
        }
        Ok((draft, log))
    }

    /// Returns the source and the position of a row. It usually follows the previous one, so it is the
    /// `expected` row of the source `first`.
    ///
    /// A branch of an earlier state can have a row in two segments, and has then deleted one of them from
    /// its start. The other one is matched first.
    fn find(
        &self,
        key: &[u8],
        origin: LogIndex,
        (first, expected): (usize, u32),
    ) -> Result<Option<(usize, u32)>, Fault> {
        let is_preferred = |(position, row): (usize, u32)| {
            let LocalRows { source, is_matched, .. } = &self.sources[position];
            !is_matched[row as usize] && source.is_kept(row, origin)
        };
        if let Some(LocalRows { source, .. }) = self.sources.get(first)
            && expected < source.rows()
            && is_preferred((first, expected))
            && source.origin_index(expected) == origin
            && source.key(expected)? == key
        {
            return Ok(Some((first, expected)));
        }
        let mut found = None;
        for position in (first..self.sources.len()).chain(0..first) {
            match self.sources[position].source.find(key, origin)? {
                Some(row) if is_preferred((position, row)) => return Ok(Some((position, row))),
                Some(row) if !self.sources[position].is_matched[row as usize] => {
                    found = Some((position, row))
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// Returns whether the rows are equal, or two versions of one row.
    fn compare_row(
        &mut self,
        (source, local_row): (usize, u32),
        copy: &dyn SegmentView,
        row: u32,
        corrections: &mut Vec<Correction>,
    ) -> Result<bool, Fault> {
        let LocalRows { source, view, is_matched } = &mut self.sources[source];
        if let Source::Sealed(sealed) = source {
            sealed.read_ahead(local_row);
        }
        let mut both = [view.stored(local_row)?, copy.stored(row)?];
        both.iter_mut().for_each(|row| remove_dropped(&self.shapes, row));
        is_matched[local_row as usize] = true;
        let [local, copied] = both;
        if view.write_index(local_row) == copy.write_index(row) {
            return Ok(local == copied
                && view.version(local_row) == copy.version(row)
                && view.expires_at_ms(local_row)? == copy.expires_at_ms(row)?);
        }
        let Some(fields) = row_differences(&copied, &local) else { return Ok(false) };
        if let Source::Sealed(sealed) = source {
            self.unknown_rows += u64::from(copy.write_index(row) < sealed.versions().write_index(local_row));
        }
        self.room = self.room.and_then(|room| room.checked_sub(CORRECTION_BYTES + 2 * fields.len()));
        let state = RowState::of(&**view, local_row, &local.payload, &[]);
        corrections.extend(self.room.map(|_| Correction { row, state, fields }));
        Ok(true)
    }

    /// Whether the copies contain each local row that is live at `floor`.
    pub fn is_complete(&self, floor: LogIndex) -> bool {
        self.sources.iter().all(|LocalRows { source, is_matched, .. }| {
            (0..).zip(is_matched).all(|(row, is_matched)| *is_matched || !source.is_kept(row, floor))
        })
    }
}
