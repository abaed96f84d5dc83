//! The values of one vector for a block of rows, in a memory chunk or in a mapped file.
//!
//! Values are stored in consecutive **slots**. If every row of the block has the vector, the slot number
//! equals the row number; otherwise an ascending table contains the row of each slot. A slot of a sparse
//! vector or a multi-vector contains a list: the values are then the rows of all lists, and a table contains
//! the end of each list. So does a slot with passages. Their indexes contain these rows, and a search keeps
//! the nearest one of each slot.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::atomic::AtomicU64;

use flotilla_index::{
    Bitset, CodeSlots, Distance, Neighbor, RowFilter, RowLists, Rows, Stats, TopK, VectorBlock, VectorQuery,
};
use flotilla_meter as meter;
use flotilla_model::record::Vector;
use flotilla_model::schema::VectorForm;

use super::lazy_codes::{CODED_ROWS, LazyCodes};
use super::row::StoredVector;
use super::shape::VectorShape;
use super::{NearestQuery, vectors};

/// Maximum number of passages per hit that the first search of an index requests.
pub const FIRST_PASSAGES_PER_HIT: usize = 3;
/// Each further search requests this many times as many.
pub const PASSAGES_GROWTH: usize = 4;
/// Maximum number of vectors that are copied for their verification at a time.
const VERIFIED_HITS_MAX: usize = 256;

/// The borrowed values of one vector.
#[derive(Clone, Copy, Debug)]
pub(super) struct VectorColumn<'a> {
    /// The values, slot by slot.
    pub rows: Rows<'a>,
    /// End of each slot's list in `rows`; `None` if each slot is one row.
    pub ends: Option<&'a [u32]>,
    /// Two numbers for each of `rows` if they are passages, otherwise none.
    pub spans: &'a [u32],
    /// The vector's declaration.
    pub shape: &'a VectorShape,
    /// The distance function.
    pub distance: Distance,
    /// The row of each slot, ascending; `None` if slot = row.
    pub slot_rows: Option<&'a [u32]>,
    /// Factor for each slot that restores the user's values; `None` if no vector was normalized.
    pub norms: Option<&'a [f32]>,
    /// The checksum of each slot; `None` in memory.
    pub checksums: Option<&'a [u32]>,
    /// The codes of the slots for searches without a graph.
    pub codes: &'a LazyCodes,
    /// The codes of the slots for exact scans.
    pub code_slots: &'a CodeSlots,
}

/// Consecutive rows of a segment with at most one dense vector each, which a device can scan.
#[derive(Clone, Copy, Debug)]
pub struct SegmentBlock<'a> {
    column: VectorColumn<'a>,
    /// Position of the block's first row in the segment.
    base: u32,
}

impl<'a> SegmentBlock<'a> {
    /// Returns `None` if a slot of the column contains a list.
    pub(super) fn new(column: VectorColumn<'a>, base: u32) -> Option<SegmentBlock<'a>> {
        column.lists().is_none().then_some(SegmentBlock { column, base })
    }

    /// Returns the vectors, one row for each slot.
    pub fn vectors(&self) -> VectorBlock<'a> {
        VectorBlock { rows: self.column.rows, distance: self.column.distance, slots: self.column.code_slots }
    }

    /// Converts a set of rows of the segment to rows of [`SegmentBlock::vectors`].
    pub fn slots<'b>(&self, rows: &'b Bitset) -> Cow<'b, Bitset> {
        if self.base == 0 && self.column.is_aligned() {
            return Cow::Borrowed(rows);
        }
        let len = self.column.len();
        meter::charge(len);
        let slots = (0..len as u32).filter(|slot| rows.contains(self.base + self.column.row_of(*slot)));
        Cow::Owned(Bitset::with_rows(len, slots))
    }

    /// Converts a row of [`SegmentBlock::vectors`] to a row of the segment.
    pub fn in_segment(&self, neighbor: Neighbor) -> Neighbor {
        self.column.in_segment(neighbor, self.base)
    }
}

/// Returns the checksum of a slot: CRC-32 of its words and its norm.
pub(super) fn slot_checksum(words: &[f32], norm: f32) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(bytemuck::cast_slice(words));
    hasher.update(&norm.to_bits().to_le_bytes());
    hasher.finalize()
}

/// The rows of a block that a search may return.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowVisibility<'a> {
    /// The log index of each row's deletion; 0 for live rows.
    pub deleted_at: &'a [AtomicU64],
    /// The view's log index.
    pub at: u64,
    /// If set, only these rows of the segment may be returned. The block starts at the row `base` of the
    /// segment.
    pub rows: Option<&'a Bitset>,
    /// Position of the block's first row in the segment.
    pub base: u32,
}

impl RowVisibility<'_> {
    /// Whether a search may return this row of the block.
    pub fn accepts(&self, row: u32) -> bool {
        match self.rows {
            Some(rows) => rows.contains(self.base + row),
            None => RowFilter::Live { deleted_at: self.deleted_at, at: self.at }.contains(row),
        }
    }

    /// Returns the slots of `map` that a search may return.
    pub fn slots(&self, map: &[u32]) -> Bitset {
        meter::charge(map.len());
        let accepted = map.iter().zip(0..).filter(|(row, _)| self.accepts(**row));
        Bitset::with_rows(map.len(), accepted.map(|(_, slot)| slot))
    }
}

/// The dense vectors that a search may return.
#[derive(Debug)]
pub struct AcceptedVectors<'a> {
    pub(super) column: VectorColumn<'a>,
    pub(super) rows: RowFilter<'a>,
    /// Replaces `rows` unless the column [is aligned](VectorColumn::is_aligned).
    pub(super) values: Option<Bitset>,
}

impl AcceptedVectors<'_> {
    /// Returns the query for the index. Its rows are those of the values.
    pub fn query<'q>(&'q self, vector: &'q [f32], distance_max: f32) -> VectorQuery<'q> {
        let VectorColumn { rows, distance, .. } = self.column;
        let filter = self.values.as_ref().map_or(self.rows, RowFilter::Bits);
        VectorQuery { rows, distance, vector, filter, distance_max }
    }

    /// Converts the results of that query to rows of the segment, each once.
    pub fn convert_to_rows(&self, found: &mut Vec<Neighbor>) {
        self.column.convert_to_rows(found, 0);
        if self.column.lists().is_some() {
            self.column.verify_hits(found);
        }
    }
}

impl NearestQuery<'_> {
    /// Returns the number of values to re-rank if `count` of them are requested for the limit.
    pub(super) fn rerank_count_for(&self, count: usize) -> Option<usize> {
        self.rerank_count.map(|rows| rows.saturating_mul(count.div_ceil(self.limit.max(1))))
    }
}

impl<'a> VectorColumn<'a> {
    /// Returns a row's vector, bit-identical to the written one. The norm of a vector that was not normalized
    /// is 1, even if its block has no norms.
    pub fn stored_vector(&self, ordinal: u16, row: u32) -> Option<StoredVector> {
        let slot = self.slot(row)?;
        let values = [self.words(slot), bytemuck::cast_slice(self.spans_of(slot))].concat();
        Some(StoredVector { ordinal, norm: self.norm(slot), values })
    }

    /// Whether the row has exactly this vector.
    pub fn has_vector(&self, row: u32, vector: &StoredVector) -> bool {
        let (words, _) = vectors::split_spans(&self.shape.spec, &vector.values);
        self.slot(row).filter(|_| self.may_have_vector(row, vector)).is_some_and(|slot| {
            bytemuck::cast_slice::<f32, u32>(self.words(slot)) == bytemuck::cast_slice::<f32, u32>(words)
        })
    }

    /// Like [`VectorColumn::has_vector`], but reads no values. Most other vectors fail on their checksum.
    pub fn may_have_vector(&self, row: u32, vector: &StoredVector) -> bool {
        let Some(slot) = self.slot(row) else { return false };
        let (words, spans) = vectors::split_spans(&self.shape.spec, &vector.values);
        self.norm(slot).to_bits() == vector.norm.to_bits()
            && self
                .checksums
                .is_none_or(|sums| sums.get(slot as usize) == Some(&slot_checksum(words, vector.norm)))
            && self.spans_of(slot) == spans
    }

    /// Returns the slot of a row; `None` if the row lacks the vector.
    pub fn slot(&self, row: u32) -> Option<u32> {
        match self.slot_rows {
            Some(map) => map.binary_search(&row).ok().and_then(|slot| u32::try_from(slot).ok()),
            None => ((row as usize) < self.len()).then_some(row),
        }
    }

    /// Returns the rows with this vector, of a block with `rows` rows.
    pub fn row_set(&self, rows: usize) -> Bitset {
        self.slot_rows.map_or_else(|| Bitset::full(rows), |map| Bitset::with_rows(rows, map.iter().copied()))
    }

    /// Iterates over the slots of the accepted rows.
    pub fn accepted_slots<'b>(&'b self, visibility: &'b RowVisibility<'b>) -> impl Iterator<Item = u32> + 'b {
        (0..self.len() as u32).filter(|slot| visibility.accepts(self.row_of(*slot)))
    }

    /// Number of slots.
    pub fn len(&self) -> usize {
        self.ends.map_or(self.rows.len(), <[u32]>::len)
    }

    /// Returns the list of each slot; `None` if each slot is one row.
    pub fn lists(&self) -> Option<RowLists<'a>> {
        // Short texts are searched exactly like dense vectors.
        let ends =
            self.ends.filter(|ends| !self.shape.spec.form.has_passages() || ends.len() != self.rows.len());
        ends.map(|ends| RowLists::from_checked(self.rows, ends))
    }

    /// Whether each row of the block is the row of the values with the same number.
    pub fn is_aligned(&self) -> bool {
        self.slot_rows.is_none() && self.lists().is_none()
    }

    /// Returns the rows of the values of a slot.
    pub fn members(&self, slot: u32) -> Range<u32> {
        let (start, end) = self.lists().map_or((slot, slot + 1), |lists| lists.bounds(slot));
        start..end
    }

    /// Returns the rows of the values of these rows of the block.
    pub fn values_of(&self, rows: &Bitset) -> Bitset {
        let mut values = Bitset::new(self.rows.len());
        let mut insert = |slot| {
            let members = self.members(slot);
            meter::charge(2 * members.len());
            members.for_each(|row| _ = values.insert(row));
        };
        match self.slot_rows {
            Some(map) => {
                meter::charge(map.len());
                (0..).zip(map).filter(|(_, row)| rows.contains(**row)).for_each(|(slot, _)| insert(slot));
            }
            None => rows.iter().for_each(insert),
        }
        values
    }

    /// Returns the start and the end of each passage of a slot.
    pub fn spans_of(&self, slot: u32) -> &'a [u32] {
        let Range { start, end } = self.members(slot);
        self.spans.get(2 * start as usize..2 * end as usize).unwrap_or_default()
    }

    /// Returns the mean number of passages of a slot, rounded up; 1 for other vectors.
    pub fn passages_per_slot(&self) -> usize {
        (self.spans.len() / 2).div_ceil(self.len().max(1)).max(1)
    }

    /// Returns the `limit` nearest rows of the segment, in which the block starts at `base`. `search` returns
    /// a number of the nearest values. It is repeated if these are the passages of too few rows.
    pub fn nearest_rows(
        &self,
        limit: usize,
        base: u32,
        mut search: impl FnMut(usize) -> Option<Vec<Neighbor>>,
    ) -> Option<Vec<Neighbor>> {
        let mut count = limit.saturating_mul(self.passages_per_slot().min(FIRST_PASSAGES_PER_HIT));
        loop {
            let mut found = search(count)?;
            let is_complete = found.len() < count;
            self.convert_to_rows(&mut found, base);
            if is_complete || found.len() >= limit.min(self.len()) {
                found.truncate(limit);
                return Some(found);
            }
            count = count.saturating_mul(PASSAGES_GROWTH);
        }
    }

    /// Converts rows of the values, nearest first, to rows of the segment. Keeps the first one of each slot.
    fn convert_to_rows(&self, found: &mut Vec<Neighbor>, base: u32) {
        if let Some(lists) = self.lists() {
            let mut seen = rustc_hash::FxHashSet::default();
            found.retain_mut(|neighbor| {
                meter::charge(100);
                neighbor.row = lists.list_of(neighbor.row);
                seen.insert(neighbor.row)
            });
        }
        found.iter_mut().for_each(|neighbor| *neighbor = self.in_segment(*neighbor, base));
    }

    /// Returns the values of a slot without a [check](VectorColumn::is_intact).
    pub fn words(&self, slot: u32) -> &'a [f32] {
        let Range { start, end } = self.members(slot);
        self.rows.unverified(start as usize..end as usize)
    }

    /// [Stops](meter::stop) the search if the vector of one of these rows is damaged.
    pub fn verify_hits(&self, hits: &[Neighbor]) {
        let slots: Vec<u32> = hits.iter().filter_map(|hit| self.slot(hit.row)).collect();
        // Vectors on disk must not become resident, and their reader verifies its copies.
        let file = self.rows.file().filter(|_| self.lists().is_none());
        for slots in slots.chunks(VERIFIED_HITS_MAX) {
            slots.iter().for_each(|slot| meter::charge(50 + self.word_range(*slot).len() / 2));
            if file.and_then(|file| file.vectors(slots, &|row| self.rows.row(row))).is_none() {
                for Range { start, end } in slots.iter().map(|slot| self.members(*slot)) {
                    self.rows.verify(start as usize..end as usize);
                }
            }
        }
    }

    /// Returns the position of a slot's words among those of all slots.
    pub fn word_range(&self, slot: u32) -> Range<usize> {
        let Range { start, end } = self.members(slot);
        start as usize * self.rows.dims()..end as usize * self.rows.dims()
    }

    /// Returns the range of [`VectorColumn::rows`] with the vectors of these rows of the block.
    pub fn value_rows(&self, rows: Range<u32>) -> Range<usize> {
        let [start, end] = [rows.start, rows.end].map(|row| {
            let slot = self
                .slot_rows
                .map_or((row as usize).min(self.len()), |map| map.partition_point(|other| *other < row));
            self.ends.map_or(slot, |ends| ends[..slot].last().map_or(0, |end| *end as usize))
        });
        start..end
    }

    /// Returns the row's vector as the user wrote it.
    pub fn vector(&self, row: u32) -> Option<Vector> {
        let slot = self.slot(row)?;
        meter::read(size_of_val(self.words(slot)));
        Some(vectors::unpack_split(&self.shape.spec, self.words(slot), self.spans_of(slot), self.norm(slot)))
    }

    /// Whether the row's vector matches its checksum. Checked before a vector is returned or copied.
    pub fn is_intact(&self, row: u32) -> bool {
        let (Some(checksums), Some(slot)) = (self.checksums, self.slot(row)) else { return true };
        checksums
            .get(slot as usize)
            .is_some_and(|expected| *expected == slot_checksum(self.words(slot), self.norm(slot)))
    }

    /// Returns the factor that restores the user's values of a slot.
    pub fn norm(&self, slot: u32) -> f32 {
        self.norms.and_then(|norms| norms.get(slot as usize)).copied().unwrap_or(1.0)
    }

    /// Adds every accepted row to `top`, as a row of the segment.
    pub fn scan(
        &self,
        request: &NearestQuery<'_>,
        visibility: &RowVisibility<'_>,
        top: &mut TopK,
        stats: &mut Stats,
    ) {
        let mut nearest = TopK::new(top.k());
        if let Some(lists) = self.lists() {
            self.scan_lists(lists, request, visibility, &mut nearest, stats);
        } else {
            let RowVisibility { deleted_at, at, rows, base } = *visibility;
            let slots = self.slot_rows.map(|map| visibility.slots(map));
            let (filter, base_row, output) = match (&slots, rows) {
                (Some(slots), _) => (RowFilter::Bits(slots), 0, &mut nearest),
                // These are already rows of the segment, so they need no conversion.
                (None, Some(rows)) => (RowFilter::Bits(rows), base, &mut *top),
                (None, None) => (RowFilter::Live { deleted_at, at }, 0, &mut nearest),
            };
            let query = VectorQuery::new(self.rows, self.distance, request.query).with_filter(filter);
            let scanned = query.scan(base_row, output);
            stats.visited += scanned;
            stats.distances += scanned;
        }
        for neighbor in nearest.into_sorted() {
            top.push(self.in_segment(neighbor, visibility.base));
        }
    }

    /// Whether [`VectorColumn::scan_codes`] is faster than [`VectorColumn::scan`].
    pub fn has_codes(&self) -> bool {
        CODED_ROWS.contains(&self.rows.len()) && self.shape.has_lazy_codes()
    }

    /// Whether [`VectorColumn::scan_codes`] may have to create the codes first.
    pub fn creates_codes(&self) -> bool {
        self.has_codes() && self.codes.are_missing()
    }

    /// Like [`VectorColumn::scan`], but reads quantized codes instead of most vectors. May miss rows.
    pub fn scan_codes(
        &self,
        request: &NearestQuery<'_>,
        visibility: &RowVisibility<'_>,
        top: &mut TopK,
        stats: &mut Stats,
    ) {
        let distance_max = request.distance_max.min(top.bound());
        let vector_query =
            VectorQuery { distance_max, ..VectorQuery::new(self.rows, self.distance, request.query) };
        let found = self.nearest_rows(top.k(), visibility.base, |count| {
            let accepted = self.has_codes().then(|| self.accepted_slots(visibility))?;
            let rerank_count = request.rerank_count_for(count);
            if self.lists().is_none() {
                return self.codes.scan(&vector_query, accepted, count, rerank_count, stats);
            }
            self.codes.scan(
                &vector_query,
                accepted.flat_map(|slot| self.members(slot)),
                count,
                rerank_count,
                stats,
            )
        });
        let Some(found) = found else { return self.scan(request, visibility, top, stats) };
        for neighbor in found {
            top.push(neighbor);
        }
    }

    /// Returns the row of the block that a slot belongs to.
    pub fn row_of(&self, slot: u32) -> u32 {
        self.slot_rows.map_or(slot, |map| map.get(slot as usize).copied().unwrap_or(u32::MAX))
    }

    /// Returns the distance of a slot's multi-vector from the query. See [`NearestQuery::sums_squares`].
    pub fn multi_distance(
        &self,
        lists: RowLists<'_>,
        slot: u32,
        query: Rows<'_>,
        sums_squares: bool,
        stats: &mut Stats,
    ) -> f32 {
        // The Euclidean kernels return squares.
        let metric = self.shape.spec.distance;
        let similarity = |distance: f32| if sums_squares { -distance } else { metric.score(distance) };
        let sum = lists.late_interaction(slot, self.distance, query, similarity, stats);
        if sums_squares { sum.max(0.0).sqrt() } else { sum }
    }

    fn scan_lists(
        &self,
        lists: RowLists<'_>,
        request: &NearestQuery<'_>,
        visibility: &RowVisibility<'_>,
        nearest: &mut TopK,
        stats: &mut Stats,
    ) {
        let accepts = |slot| visibility.accepts(self.row_of(slot));
        let NearestQuery { query, sums_squares, .. } = *request;
        match (self.shape.spec.form, Rows::new(query, self.rows.dims())) {
            (VectorForm::Multi(_), Ok(query)) => {
                let multi_distance =
                    |slot| Some(self.multi_distance(lists, slot, query, sums_squares, stats));
                lists.scan(accepts, multi_distance, nearest);
            }
            (VectorForm::Passages(_), Ok(query)) => {
                let negated = |distance: f32| -distance;
                lists.scan(
                    accepts,
                    |slot| Some(lists.late_interaction(slot, self.distance, query, negated, stats)),
                    nearest,
                );
            }
            _ => {
                let sparse_distance = |slot| {
                    stats.visited += 1;
                    stats.distances += 1;
                    lists.sparse_distance(slot, query)
                };
                lists.scan(accepts, sparse_distance, nearest);
            }
        }
    }

    /// Converts a neighbour from a slot to a row of the segment. Slots and rows have the same order, so ties
    /// keep their order.
    pub fn in_segment(&self, neighbor: Neighbor, base: u32) -> Neighbor {
        Neighbor { row: base.saturating_add(self.row_of(neighbor.row)), distance: neighbor.distance }
    }
}
