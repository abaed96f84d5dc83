//! The growing segment: rows in memory, made durable by the Raft log.
//!
//! **Idea.** Each command appends one immutable [`Chunk`]. Neighbouring chunks of similar size are merged
//! like the digits of a binary counter, so that there are O(log rows) chunks and each row is copied O(log
//! rows) times. A view contains its own list of chunks: nothing in it moves, and readers never wait. Chunks
//! with megabytes of vectors stay separate while there are few of them.
//!
//! **Deletions.** A deletion atomically stores its log index in the row's mark. A chunk that was merged into
//! another no longer receives deletions. Views that still use it are older than these deletions, so the row
//! is live for them in any case.
//!
//! A **frozen** segment contains the same chunks, but no writer appends to them. Its rows can still be marked
//! as deleted.

mod chunk;
mod index_set;
mod lazy_index;
mod view;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) use chunk::Chunk;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};
use view::GrowingView;

use super::patches::{Patch, PatchLog, PatchedView, SegmentBuilders};
use super::row::StoredRow;
use super::shape::{Shapes, VectorShape, remove_dropped};
use super::{Fault, SegmentView, vectors};

/// Rows that are in no sealed segment, each with its write index, in the order of their writes.
pub(super) type InlineRows = Vec<(LogIndex, StoredRow)>;

/// Number of chunks from which large chunks are merged too. With the default size of a seal, there are fewer.
const LARGE_CHUNKS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct GrowingSegment {
    chunks: Vec<Arc<Chunk>>,
    /// The newest row of each key.
    newest: HashMap<Box<[u8]>, u32, RandomState>,
    /// (expiry time, row) of the live rows that expire.
    expiring: BTreeSet<(u64, u32)>,
    rows: u32,
    dead: u32,
    /// Size of each row in bytes.
    row_bytes: Vec<u32>,
    bytes: usize,
    dead_bytes: usize,
    vector_bytes: usize,
    is_queried: Arc<AtomicBool>,
    patches: Arc<Mutex<PatchLog>>,
}

/// Whether a row can be stored: its vectors match the collection's, in ascending order, and its key is valid.
pub(super) fn fits(row: &StoredRow, shapes: &[VectorShape]) -> bool {
    !row.has_kept_vectors() && fits_with_kept(row, shapes)
}

/// Like [`fits`], but allows placeholders for vectors.
pub(super) fn fits_with_kept(row: &StoredRow, shapes: &[VectorShape]) -> bool {
    let vectors_fit = row.vectors.iter().all(|vector| {
        let shape = shapes.get(usize::from(vector.ordinal));
        shape.is_some_and(|shape| vector.is_kept() || vectors::fits(&shape.spec, &vector.values))
    });
    vectors_fit
        && row.vectors.is_sorted_by(|a, b| a.ordinal < b.ordinal)
        && Key::from_bytes(&row.key).is_some()
}

/// Applies the log of a view at `at` to a segment. Searches find its patched vectors in growing segments.
pub(crate) fn with_patches(
    segment: Arc<dyn SegmentView>,
    log: PatchLog,
    at: LogIndex,
    shapes: &Shapes,
) -> Arc<dyn SegmentView> {
    let builders = SegmentBuilders {
        layer: |view, ordinal, rows, shapes| {
            let layer = GrowingSegment::layer_of(view, ordinal, rows, shapes)?;
            Ok(layer.chunks().bind(LogIndex::MAX, layer.live(), shapes.clone()))
        },
        rows: |rows, shapes| {
            let mut segment = GrowingSegment::default();
            segment.append(1, rows, shapes);
            segment.chunks().bind(LogIndex::MAX, segment.live(), shapes.clone())
        },
    };
    PatchedView::of(segment, log, at, shapes, builders)
}

impl GrowingSegment {
    /// Creates a segment with the rows of a manifest and their marks; `None` if one of them does not fit.
    pub fn restore(rows: &InlineRows, marks: &[LogIndex], shapes: &[VectorShape]) -> Option<GrowingSegment> {
        let mut segment = GrowingSegment::default();
        for command in rows.chunk_by(|(a, _), (b, _)| a == b) {
            let rows = command.iter().map(|(_, row)| fits(row, shapes).then(|| row.clone()));
            segment.append(command[0].0, &rows.collect::<Option<Vec<_>>>()?, shapes);
        }
        (0..).zip(marks).filter(|(_, mark)| **mark != 0).for_each(|(row, mark)| segment.mark(row, *mark));
        Some(segment)
    }

    /// Creates the rows of a [layer](crate::layers) with one vector of these rows. The version of each one is
    /// the number of its row in `segment`, plus 1.
    pub fn layer_of(
        segment: &dyn SegmentView,
        ordinal: u16,
        rows: &[u32],
        shapes: &[VectorShape],
    ) -> Result<GrowingSegment, Fault> {
        let mut copies = Vec::with_capacity(rows.len());
        for row in rows {
            let mut copy = StoredRow::of_key(segment.key(*row)?.to_bytes(), u64::from(*row) + 1);
            copy.vectors.extend(segment.stored_vector(ordinal, *row)?);
            flotilla_meter::charge(copy.size());
            if !fits(&copy, shapes) {
                return Err(Fault::damaged(
                    "patches",
                    u64::from(*row),
                    "a vector does not fit the collection",
                ));
            }
            copies.push(copy);
        }
        let mut layer = GrowingSegment::default();
        layer.append(1, &copies, shapes);
        Ok(layer)
    }

    /// Copies the rows that are not deleted at or before `start` for a manifest, without dropped vectors.
    /// Also returns their marks.
    pub fn inline_rows(
        &self,
        start: LogIndex,
        shapes: &Shapes,
    ) -> Result<(InlineRows, Vec<LogIndex>), Fault> {
        let chunks = self.chunks();
        let view = self.chunks().bind(LogIndex::MAX, self.live(), Arc::clone(shapes));
        let rows =
            (0..).zip(chunks.marks()).filter(|(_, mark)| !(1..=start).contains(mark)).map(|(row, mark)| {
                let mut stored = StoredRow { version: view.version(row), ..view.stored(row)? };
                remove_dropped(shapes, &mut stored);
                Ok(((view.write_index(row), stored), mark))
            });
        rows.collect()
    }

    /// Appends the rows of one command. Their keys must be distinct.
    pub fn append(&mut self, index: LogIndex, rows: &[StoredRow], shapes: &[VectorShape]) {
        if rows.is_empty() {
            return;
        }
        debug_assert!(rows.iter().all(|row| fits(row, shapes)), "the caller rejects rows that do not fit");
        for (row, position) in rows.iter().zip(self.rows..) {
            self.newest.insert(row.key.as_slice().into(), position);
            // The map of the newest rows also contains the key.
            let row_bytes = row.size() + row.key.len();
            self.bytes += row_bytes;
            self.row_bytes.push(u32::try_from(row_bytes).unwrap_or(u32::MAX));
            self.vector_bytes += row.vector_size();
            self.expiring.extend(row.expires_at_ms().map(|expires_at| (expires_at, position)));
        }
        let mut last = Chunk::of(self.rows, index, rows, shapes);
        self.rows = self.rows.saturating_add(last.len());
        assert_eq!(self.row_bytes.len(), self.rows as usize, "each row has one size");
        // Like the carry of a binary counter, the new chunk absorbs all previous ones that are not larger.
        let has_few_chunks = self.chunks.len() < LARGE_CHUNKS_MAX;
        while let Some(previous) = self
            .chunks
            .pop_if(|previous| previous.len() <= last.len() && !(has_few_chunks && previous.is_large()))
        {
            last = Chunk::join(&previous, &last);
        }
        assert_eq!(last.base() + last.len(), self.rows, "the last chunk ends with the last row");
        self.chunks.push(Arc::new(last));
    }

    /// Returns the live row of a key, with its chunk and its position there.
    pub fn live_row(&self, key: &[u8]) -> Option<(&Chunk, u32)> {
        let (chunk, local) = locate(&self.chunks, *self.newest.get(key)?)?;
        let mark = chunk.deleted_at().get(local as usize)?.load(Ordering::Relaxed);
        (mark == 0).then_some((chunk, local))
    }

    /// Marks a live row as deleted at the log index `at`.
    pub fn mark(&mut self, row: u32, at: LogIndex) {
        if let Some((chunk, local)) = locate(&self.chunks, row)
            && let Some(mark) = chunk.deleted_at().get(local as usize)
        {
            debug_assert_eq!(mark.load(Ordering::Relaxed), 0, "row {row} is deleted twice");
            mark.store(at, Ordering::Relaxed);
            self.dead += 1;
            self.dead_bytes += self.row_bytes.get(row as usize).map_or(0, |bytes| *bytes as usize);
            assert!(self.dead <= self.rows, "each row is counted as deleted at most once");
            if let Some(expires_at) = self.expires_at_ms(row) {
                self.expiring.remove(&(expires_at, row));
            }
        }
    }

    /// Patches a live row. Returns the memory of the patch, in bytes.
    pub fn patch(&mut self, patch: &Patch<'_>) -> usize {
        if let Some(expires_at) = self.expires_at_ms(patch.row) {
            self.expiring.remove(&(expires_at, patch.row));
        }
        self.expiring.extend(patch.after.expires_at_ms.map(|expires_at| (expires_at, patch.row)));
        self.patches().push(patch)
    }

    pub fn patches(&self) -> MutexGuard<'_, PatchLog> {
        self.patches.lock()
    }

    /// Returns when the row expires; `None` if it never does.
    pub fn expires_at_ms(&self, row: u32) -> Option<u64> {
        match self.patches().state(row) {
            Some(state) => state.expires_at_ms,
            None => locate(&self.chunks, row).and_then(|(chunk, local)| chunk.expires_at_ms(local)),
        }
    }

    /// Returns the earliest expiry time of the live rows.
    pub fn next_expiry(&self) -> Option<u64> {
        self.expiring.first().map(|(time, _)| *time)
    }

    /// Iterates over the keys of live rows that expire at or before `until`, the earliest first.
    pub fn expired_keys(&self, until: u64) -> impl Iterator<Item = &[u8]> {
        let due = self.expiring.range(..=(until, u32::MAX));
        due.filter_map(|(_, row)| locate(&self.chunks, *row).map(|(chunk, local)| chunk.key(local)))
    }

    /// Returns the write index of the oldest row; the highest log index if there is none.
    pub fn first_write_index(&self) -> LogIndex {
        self.chunks.first().map_or(LogIndex::MAX, |chunk| chunk.write_index(0))
    }

    /// Number of rows, including deleted ones.
    pub fn rows(&self) -> u32 {
        self.rows
    }

    /// Number of live rows.
    pub fn live(&self) -> u32 {
        self.rows - self.dead
    }

    /// Returns the approximate memory size, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes + self.chunks.iter().map(|chunk| chunk.lazy_bytes()).sum::<usize>()
    }

    /// Returns the approximate size of the live rows, in bytes.
    pub fn live_bytes(&self) -> usize {
        self.bytes.saturating_sub(self.dead_bytes)
    }

    /// Returns the approximate size of the deleted rows, in bytes.
    pub fn dead_bytes(&self) -> usize {
        self.dead_bytes
    }

    /// Returns the part of the memory that vectors use, in bytes.
    pub fn vector_bytes(&self) -> usize {
        self.vector_bytes
    }

    /// Whether a filter, a text search or an aggregation has read the segment.
    pub fn is_queried(&self) -> bool {
        self.is_queried.load(Ordering::Relaxed)
    }

    pub fn chunks(&self) -> ChunkList {
        ChunkList {
            list: self.chunks.clone(),
            rows: self.rows,
            is_queried: Arc::clone(&self.is_queried),
            patches: Arc::clone(&self.patches),
        }
    }
}

fn locate(chunks: &[Arc<Chunk>], row: u32) -> Option<(&Chunk, u32)> {
    let after = chunks.partition_point(|chunk| chunk.base() <= row);
    let chunk = chunks.get(after.checked_sub(1)?)?;
    let local = row - chunk.base();
    (local < chunk.len()).then_some((chunk, local))
}

/// The chunks of a growing or frozen segment at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkList {
    list: Vec<Arc<Chunk>>,
    rows: u32,
    is_queried: Arc<AtomicBool>,
    patches: Arc<Mutex<PatchLog>>,
}

impl ChunkList {
    pub fn rows(&self) -> u32 {
        self.rows
    }

    /// Returns the chunk that contains a row, and the row's position in it.
    pub fn place(&self, row: u32) -> Option<(&Chunk, u32)> {
        locate(&self.list, row)
    }

    /// Iterates over the deletion marks of all rows.
    pub fn marks(&self) -> impl Iterator<Item = LogIndex> + '_ {
        self.list.iter().flat_map(|chunk| chunk.deleted_at()).map(|mark| mark.load(Ordering::Relaxed))
    }

    /// Iterates over all rows with this key, also the deleted ones.
    pub fn rows_of<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = u32> + 'a {
        self.list.iter().flat_map(move |chunk| chunk.rows_of(key).map(|row| chunk.base() + row))
    }

    /// Locks the patches of the segment, also the later ones.
    pub fn patches(&self) -> MutexGuard<'_, PatchLog> {
        self.patches.lock()
    }

    /// Returns a number that is equal for all lists of one segment.
    pub fn address(&self) -> usize {
        Arc::as_ptr(&self.patches).addr()
    }

    /// Binds the chunks to a view at `at` that sees `live` rows.
    pub fn bind(self, at: LogIndex, live: u32, shapes: Shapes) -> Arc<dyn SegmentView> {
        let log = self.patches().until(at);
        with_patches(Arc::new(self.bind_stored(at, live, shapes.clone())), log, at, &shapes)
    }

    /// Like [`ChunkList::bind`], without the patches.
    pub fn bind_stored(self, at: LogIndex, live: u32, shapes: Shapes) -> GrowingView {
        GrowingView::new(self, at, live, shapes)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Record;

    use super::*;
    use crate::test_data;

    #[test]
    fn large_chunks_are_not_copied_until_there_are_many() {
        let spec = test_data::spec(1_024);
        let shapes: Vec<VectorShape> = spec.initial_vectors().iter().map(VectorShape::of).collect();
        let row = StoredRow::from_domain(&Record::new(0).vector("a", vec![1.0; 1_024]), &spec).unwrap();
        let mut rows = vec![row; 1_024];
        let mut segment = GrowingSegment::default();
        for count in 1..=LARGE_CHUNKS_MAX + 1 {
            assert_eq!(segment.chunks.len(), count - 1);
            for (row, key) in rows.iter_mut().zip(u64::from(segment.rows())..) {
                row.key = Key::Number(key).to_bytes();
            }
            segment.append(count as u64, &rows, &shapes);
        }
        assert!(segment.chunks.len() <= LARGE_CHUNKS_MAX);
    }
}
