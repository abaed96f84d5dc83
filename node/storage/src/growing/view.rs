//! The implementation of [`SegmentView`] for growing and frozen segments.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_index::row_lists::pairs;
use flotilla_index::{Bitset, Neighbor, RowFilter, Stats, TopK, metered};
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Vector};

use super::{Chunk, ChunkList};
use crate::column::{RowVisibility, SegmentBlock, VectorColumn};
use crate::evaluate::{FilterNode, RowLookup};
use crate::payload_filter::PayloadFilter;
use crate::payload_reader::FieldCallback;
use crate::row::{StoredRow, decode_payload, for_each_stored_field};
use crate::shape::{Shapes, ordinal};
use crate::{
    Fault, FieldColumn, FilterMatches, Method, NearestQuery, ROW_COST, RowsByKey, SegmentView, SparseStats,
    SumKey, TextField, WordIndexPart,
};

/// A growing or frozen segment as a view sees it.
#[derive(Debug)]
pub(crate) struct GrowingView {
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
    pub(super) fn new(chunks: ChunkList, at: LogIndex, live: u32, shapes: Shapes) -> GrowingView {
        assert!(live <= chunks.rows, "a view cannot have more live rows than rows");
        GrowingView { chunks, at, live, shapes, deleted: OnceLock::new() }
    }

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
            Ok(WordIndexPart { base: chunk.base(), index, layers: Vec::new() })
        });
        parts.collect()
    }

    fn deleted_sum(&self, _: SumKey, sum_of: &dyn Fn(&[u32]) -> u64) -> u64 {
        meter::charge(5 * (self.rows() - self.live) as usize);
        sum_of(self.deleted.get_or_init(|| (0..self.rows()).filter(|row| !self.is_live(*row)).collect()))
    }

    fn stored(&self, row: u32) -> Result<StoredRow, Fault> {
        let (chunk, local) = self.chunks.place(row).ok_or_else(|| invalid_row(row))?;
        let vectors = (0..).zip(&*self.shapes).filter_map(|(ordinal, shape)| {
            chunk.column(ordinal.into(), shape)?.stored_vector(ordinal, local)
        });
        Ok(StoredRow {
            key: chunk.key(local).to_vec(),
            vectors: vectors.collect(),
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

    fn vector_blocks(&self, vector: &str) -> Vec<SegmentBlock<'_>> {
        let blocks = self.columns(vector).map(|(chunk, column)| SegmentBlock::new(column, chunk.base()));
        blocks.collect::<Option<_>>().unwrap_or_default()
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
