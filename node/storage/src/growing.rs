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

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
pub(super) use chunk::Chunk;
use flotilla_index::row_lists::pairs;
use flotilla_index::{Bitset, Neighbor, RowFilter, Stats, TopK, metered};
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Vector};

use super::column::{RowVisibility, VectorColumn, stored_vectors};
use super::evaluate::{FilterNode, RowLookup};
use super::payload_filter::PayloadFilter;
use super::payload_reader::FieldCallback;
use super::row::{StoredRow, decode_payload, for_each_stored_field};
use super::shape::{Shapes, VectorShape, ordinal, remove_dropped};
use super::{
    Fault, FieldColumn, FilterMatches, Method, NearestQuery, ROW_COST, RowsByKey, SegmentView, SparseStats,
    SumKey, TextField, WordIndexPart, vectors,
};

/// Rows that are in no sealed segment, each with its write index, in the order of their writes.
pub(super) type InlineRows = Vec<(LogIndex, StoredRow)>;

/// Number of chunks from which large chunks are merged too. With the default size of a seal, there are fewer.
const LARGE_CHUNKS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct GrowingSegment {
    chunks: Vec<Arc<Chunk>>,
    /// The newest row of each key.
    newest: HashMap<Box<[u8]>, u32>,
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
}

/// Whether a row can be stored: its vectors match the collection's, in ascending order, and its key is valid.
pub(super) fn fits(row: &StoredRow, shapes: &[VectorShape]) -> bool {
    let vectors_fit = row.vectors.iter().all(|vector| {
        let shape = shapes.get(usize::from(vector.ordinal));
        shape.is_some_and(|shape| vectors::fits(&shape.spec, &vector.values))
    });
    vectors_fit
        && row.vectors.is_sorted_by(|a, b| a.ordinal < b.ordinal)
        && Key::from_bytes(&row.key).is_some()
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
            if let Some(expires_at) = chunk.expires_at_ms(local) {
                self.expiring.remove(&(expires_at, row));
            }
        }
    }

    /// Returns when the row expires; `None` if it never does.
    pub fn expires_at_ms(&self, row: u32) -> Option<u64> {
        locate(&self.chunks, row).and_then(|(chunk, local)| chunk.expires_at_ms(local))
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

    /// Returns the part of the memory that vectors use, in bytes.
    pub fn vector_bytes(&self) -> usize {
        self.vector_bytes
    }

    /// Whether a filter, a text search or an aggregation has read the segment.
    pub fn is_queried(&self) -> bool {
        self.is_queried.load(Ordering::Relaxed)
    }

    pub fn chunks(&self) -> ChunkList {
        ChunkList { list: self.chunks.clone(), rows: self.rows, is_queried: Arc::clone(&self.is_queried) }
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

    /// Binds the chunks to a view at `at` that sees `live` rows.
    pub fn bind(self, at: LogIndex, live: u32, shapes: Shapes) -> GrowingView {
        assert!(live <= self.rows, "a view cannot have more live rows than rows");
        GrowingView { chunks: self, at, live, shapes, deleted: OnceLock::new() }
    }
}

/// A growing or frozen segment as a view sees it.
#[derive(Debug)]
pub(super) struct GrowingView {
    chunks: ChunkList,
    at: LogIndex,
    live: u32,
    shapes: Shapes,
    /// The rows that are deleted in this view, computed on first use.
    deleted: OnceLock<Vec<u32>>,
}

/// Number of payload bytes that a condition reads in the time of one index value.
const PAYLOAD_BYTES_PER_COST: u64 = 32;

/// Returns the error for invalid data in memory. This should be impossible, but is reported as damage instead
/// of a panic.
fn invalid_row(row: u32) -> Fault {
    Fault::damaged("growing segment", u64::from(row), "the row in memory is invalid")
}

impl GrowingView {
    fn record_query(&self) {
        // The load avoids that all queries write to the same cache line.
        if !self.chunks.is_queried.load(Ordering::Relaxed) {
            self.chunks.is_queried.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the values of a vector in each chunk.
    fn columns(&self, vector: &str) -> impl Iterator<Item = (&Chunk, VectorColumn<'_>)> {
        let ordinal = ordinal(&self.shapes, vector);
        self.chunks.list.iter().filter_map(move |chunk| {
            let ordinal = ordinal?;
            Some((&**chunk, chunk.column(ordinal, &self.shapes[ordinal])?))
        })
    }

    fn visibility<'a>(&self, chunk: &'a Chunk, rows: Option<&'a Bitset>) -> RowVisibility<'a> {
        RowVisibility { deleted_at: chunk.deleted_at(), at: self.at, rows, base: chunk.base() }
    }

    fn is_live_in(&self, chunk: &Chunk, local: u32) -> bool {
        RowFilter::Live { deleted_at: chunk.deleted_at(), at: self.at }.contains(local)
            && chunk.write_index(local) <= self.at
    }
}

impl SegmentView for GrowingView {
    fn rows(&self) -> u32 {
        self.chunks.rows
    }

    fn live(&self) -> u32 {
        self.live
    }

    fn is_live(&self, row: u32) -> bool {
        self.chunks.place(row).is_some_and(|(chunk, local)| self.is_live_in(chunk, local))
    }

    fn key(&self, row: u32) -> Result<Key, Fault> {
        meter::charge(30);
        let found = self.chunks.place(row).and_then(|(chunk, local)| Key::from_bytes(chunk.key(local)));
        found.ok_or_else(|| invalid_row(row))
    }

    fn version(&self, row: u32) -> u64 {
        self.chunks.place(row).map_or(0, |(chunk, local)| chunk.version(local))
    }

    fn write_index(&self, row: u32) -> LogIndex {
        self.chunks.place(row).map_or(0, |(chunk, local)| chunk.write_index(local))
    }

    fn expires_at_ms(&self, row: u32) -> Result<Option<u64>, Fault> {
        Ok(self.chunks.place(row).and_then(|(chunk, local)| chunk.expires_at_ms(local)))
    }

    fn find(&self, key: &Key) -> Result<Option<u32>, Fault> {
        meter::charge(50 * self.chunks.list.len());
        let key = key.to_bytes();
        let found = self.chunks.list.iter().rev().find_map(|chunk| {
            let row = metered::each(10, chunk.rows_of(&key)).find(|row| self.is_live_in(chunk, *row))?;
            Some(chunk.base() + row)
        });
        Ok(found)
    }

    fn payload(&self, row: u32) -> Result<Payload, Fault> {
        let (chunk, local) = self.chunks.place(row).ok_or_else(|| invalid_row(row))?;
        decode_payload(chunk.read_payload(local)).map_err(|_| invalid_row(row))
    }

    fn fields(
        &self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        let (chunk, local) = self.chunks.place(row).ok_or_else(|| invalid_row(row))?;
        for_each_stored_field(chunk.read_payload(local), wanted, each).map_err(|_| invalid_row(row))
    }

    fn payload_fault(&self, row: u32) -> Fault {
        invalid_row(row)
    }

    fn column(&self, _: &str) -> Result<Option<FieldColumn>, Fault> {
        self.record_query();
        Ok(None)
    }

    fn words(&self, field: &TextField) -> Result<Vec<WordIndexPart>, Fault> {
        self.record_query();
        let parts = self.chunks.list.iter().map(|chunk| {
            meter::charge(100);
            let index = chunk.lazy_indexes().words(chunk, field).ok_or_else(|| invalid_row(chunk.base()))?;
            Ok(WordIndexPart { base: chunk.base(), index })
        });
        parts.collect()
    }

    fn deleted_sum(&self, _: SumKey, sum_of: &dyn Fn(&[u32]) -> u64) -> u64 {
        meter::charge(5 * (self.rows() - self.live) as usize);
        sum_of(self.deleted.get_or_init(|| (0..self.rows()).filter(|row| !self.is_live(*row)).collect()))
    }

    fn stored(&self, row: u32) -> Result<StoredRow, Fault> {
        let (chunk, local) = self.chunks.place(row).ok_or_else(|| invalid_row(row))?;
        let columns = self.shapes.iter().enumerate().map(|(ordinal, shape)| chunk.column(ordinal, shape));
        Ok(StoredRow {
            key: chunk.key(local).to_vec(),
            vectors: stored_vectors(columns, local),
            payload: Bytes::copy_from_slice(chunk.payload(local)),
            version: 0,
        })
    }

    fn vector(&self, name: &str, row: u32) -> Result<Option<Vector>, Fault> {
        let location = ordinal(&self.shapes, name).zip(self.chunks.place(row));
        Ok(location.and_then(|(ordinal, (chunk, local))| {
            chunk.column(ordinal, &self.shapes[ordinal])?.vector(local)
        }))
    }

    fn evaluates_cheaply(&self, _: &CompiledFilter) -> bool {
        // Growing segments are sealed before they become large, so reading all rows is cheap.
        true
    }

    fn cost(&self, filter: &CompiledFilter) -> u64 {
        let conditions = filter.condition_count() as u64;
        let costs = self.chunks.list.iter().map(|chunk| {
            let rows = u64::from(chunk.len());
            if chunk.lazy_indexes().is_indexed(filter) {
                return rows * conditions;
            }
            // In the worst case, each condition reads each payload completely.
            (rows * ROW_COST).max(chunk.payload_bytes() as u64 * conditions / PAYLOAD_BYTES_PER_COST)
        });
        costs.sum()
    }

    fn matching(&self, filter: &CompiledFilter) -> Result<FilterMatches, Fault> {
        self.record_query();
        let payload_filter = PayloadFilter::of(filter);
        let mut matches = Bitset::new(self.chunks.rows as usize);
        for chunk in &self.chunks.list {
            let lookup = RowLookup {
                rows: chunk.len(),
                key_of: &|row| Key::from_bytes(chunk.key(row)).ok_or_else(|| invalid_row(row)),
                row_of: &|key| {
                    Ok(metered::each(10, chunk.rows_of(&key.to_bytes()))
                        .find(|row| self.is_live_in(chunk, *row)))
                },
                rows_with_vector: &|name| {
                    let ordinal = ordinal(&self.shapes, name)?;
                    Some(chunk.column(ordinal, &self.shapes[ordinal])?.row_set(chunk.rows()))
                },
            };
            let node = FilterNode::of(filter, lookup)?;
            let partial = node.known(&**chunk)?;
            meter::charge(chunk.rows());
            let found = partial.resolve_undecided(|local| {
                if !self.is_live_in(chunk, local) {
                    return Ok(false);
                }
                let fields = payload_filter.decode(chunk.read_payload(local));
                Ok(node.matches(local, &fields.map_err(|_| invalid_row(chunk.base() + local))?))
            })?;
            for local in found.iter().filter(|local| self.is_live_in(chunk, *local)) {
                matches.insert(chunk.base() + local);
            }
        }
        Ok(matches.into())
    }

    fn nearest(&self, request: &NearestQuery<'_>, stats: &mut Stats) -> Result<Vec<Neighbor>, Fault> {
        let mut top = TopK::new(request.limit);
        for (chunk, column) in self.columns(request.vector) {
            let visibility = self.visibility(chunk, request.rows.map(|rows| &**rows));
            match request.method {
                Method::Codes => column.scan_codes(request, &visibility, &mut top, stats),
                _ => column.scan(request, &visibility, &mut top, stats),
            }
        }
        Ok(top.into_sorted())
    }

    fn add_sparse_stats(
        &self,
        vector: &str,
        rows: Option<&FilterMatches>,
        stats: &mut SparseStats,
    ) -> Result<(), Fault> {
        for (chunk, column) in self.columns(vector) {
            for slot in column.accepted_slots(&self.visibility(chunk, rows.map(|rows| &**rows))) {
                meter::charge(10 + 5 * column.words(slot).len());
                stats.add_record(pairs(column.words(slot)).map(|(index, _)| index));
            }
        }
        Ok(())
    }

    fn identity(&self) -> Option<u64> {
        None
    }

    fn is_indexed(&self, _: &str) -> bool {
        false
    }

    fn has_codes(&self, vector: &str) -> bool {
        self.columns(vector).any(|(_, column)| column.has_codes())
    }

    fn passages_per_row(&self, vector: &str) -> usize {
        let passages: usize = self.columns(vector).map(|(_, column)| column.spans.len() / 2).sum();
        passages.div_ceil(self.rows().max(1) as usize).max(1)
    }

    fn creates_codes(&self, vector: &str) -> bool {
        self.columns(vector).any(|(_, column)| column.creates_codes())
    }

    fn by_key(&self, after: Option<&Key>) -> RowsByKey<'_> {
        let after = after.map(Key::to_bytes);
        let cursors = self.chunks.list.iter().map(|chunk| (&**chunk, chunk.after(after.as_deref())));
        Box::new(KeyOrderIter { view: self, cursors: cursors.collect() })
    }
}

/// Merges the chunks in key order. At most one row of a key is live, so there are no ties.
struct KeyOrderIter<'a> {
    view: &'a GrowingView,
    cursors: Vec<(&'a Chunk, usize)>,
}

impl Iterator for KeyOrderIter<'_> {
    type Item = Result<(Key, u32), Fault>;

    fn next(&mut self) -> Option<Self::Item> {
        meter::charge(20 * self.cursors.len());
        for (chunk, position) in &mut self.cursors {
            while chunk.by_key(*position).is_some_and(|row| !self.view.is_live_in(chunk, row)) {
                *position += 1;
            }
        }
        let heads = self.cursors.iter_mut().filter_map(|(chunk, position)| {
            let row = chunk.by_key(*position)?;
            Some((chunk.key(row), chunk.base() + row, position))
        });
        let (key, row, position) = heads.min_by_key(|(key, ..)| *key)?;
        *position += 1;
        Some(Key::from_bytes(key).map(|key| (key, row)).ok_or_else(|| invalid_row(row)))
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
