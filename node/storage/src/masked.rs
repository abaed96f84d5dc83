//! Hides rows of a segment from reads, like deleted ones.

use std::ops::Deref;
use std::sync::OnceLock;

use flotilla_index::{Bitset, Neighbor, Stats};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Vector};

use crate::forward::forward_row_access;
use crate::payload_reader::FieldCallback;
use crate::row::StoredVector;
use crate::{
    AcceptedVectors, Fault, FieldColumn, FilterMatches, NearestQuery, RowsByKey, SegmentView, SparseStats,
    StoredRow, SumKey, TextField, VectorLayer, WordIndexPart,
};

/// A scan sorts up to this number of shown rows, instead of passing over the keys of all rows.
const SORTED_ROWS_MAX: u32 = 2_000;

/// A segment with some rows hidden.
pub struct MaskedSegment<S> {
    segment: S,
    shown: FilterMatches,
    /// The hidden and the deleted rows, computed on first use.
    not_shown: OnceLock<Vec<u32>>,
    live: u32,
}

impl<S> MaskedSegment<S> {
    /// Shows only these rows, which must be live in `segment`.
    pub fn new(segment: S, shown: Bitset) -> MaskedSegment<S> {
        let live = u32::try_from(shown.count()).unwrap_or(u32::MAX);
        MaskedSegment { segment, shown: shown.into(), not_shown: OnceLock::new(), live }
    }
}

impl<S: Deref<Target: SegmentView> + Send + Sync> SegmentView for MaskedSegment<S> {
    forward_row_access!();

    fn live(&self) -> u32 {
        self.live
    }

    fn is_live(&self, row: u32) -> bool {
        self.shown.contains(row)
    }

    fn live_among(&self, rows: FilterMatches) -> FilterMatches {
        rows.within(&self.shown)
    }

    fn dead_rows(&self) -> Vec<u32> {
        let mut rows = Bitset::full(self.rows() as usize);
        rows.and_not(&self.shown);
        rows.iter().collect()
    }

    fn version(&self, row: u32) -> LogIndex {
        self.segment.version(row)
    }

    fn write_index(&self, row: u32) -> LogIndex {
        self.segment.write_index(row)
    }

    fn expires_at_ms(&self, row: u32) -> Result<Option<u64>, Fault> {
        self.segment.expires_at_ms(row)
    }

    fn find(&self, key: &Key) -> Result<Option<u32>, Fault> {
        Ok(self.segment.find(key)?.filter(|row| self.shown.contains(*row)))
    }

    fn payload(&self, row: u32) -> Result<Payload, Fault> {
        self.segment.payload(row)
    }

    fn fields(
        &self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        self.segment.fields(row, wanted, each)
    }

    fn column(&self, field: &str) -> Result<Option<FieldColumn>, Fault> {
        self.segment.column(field)
    }

    fn live_rows(&self) -> Box<dyn Iterator<Item = u32> + Send + '_> {
        Box::new(self.shown.iter())
    }

    fn evaluates_cheaply(&self, filter: &CompiledFilter) -> bool {
        self.segment.evaluates_cheaply(filter)
    }

    fn cost(&self, filter: &CompiledFilter) -> u64 {
        self.segment.cost(filter)
    }

    fn matching(&self, filter: &CompiledFilter) -> Result<FilterMatches, Fault> {
        Ok(self.live_among(self.segment.matching(filter)?))
    }

    fn nearest(&self, request: &NearestQuery<'_>, stats: &mut Stats) -> Result<Vec<Neighbor>, Fault> {
        let rows = request.rows.or(Some(&self.shown));
        self.segment.nearest(&NearestQuery { rows, ..*request }, stats)
    }

    fn stored(&self, row: u32) -> Result<StoredRow, Fault> {
        self.segment.stored(row)
    }

    fn stored_without_values(&self, row: u32) -> Result<StoredRow, Fault> {
        self.segment.stored_without_values(row)
    }

    fn stored_vector(&self, ordinal: u16, row: u32) -> Result<Option<StoredVector>, Fault> {
        self.segment.stored_vector(ordinal, row)
    }

    fn vector(&self, name: &str, row: u32) -> Result<Option<Vector>, Fault> {
        self.segment.vector(name, row)
    }

    fn patched_vectors(&self, row: u32, at: LogIndex) -> Vec<u16> {
        self.segment.patched_vectors(row, at)
    }

    fn has_vector_layers(&self, vector: &str) -> bool {
        self.segment.has_vector_layers(vector)
    }

    fn vector_layers(&self, vector: &str) -> Result<Vec<VectorLayer>, Fault> {
        self.segment.vector_layers(vector)
    }

    fn indexes_patched_words(&self, field: &TextField) -> bool {
        self.segment.indexes_patched_words(field)
    }

    fn patched_after(&self, at: LogIndex) -> Vec<u32> {
        self.segment.patched_after(at)
    }

    fn identity(&self) -> Option<u64> {
        None
    }

    fn accepted_vectors<'a>(
        &'a self,
        vector: &str,
        rows: Option<&'a FilterMatches>,
    ) -> Option<AcceptedVectors<'a>> {
        self.segment.accepted_vectors(vector, rows.or(Some(&self.shown)))
    }

    fn has_words(&self, field: &TextField) -> bool {
        self.segment.has_words(field)
    }

    fn words(&self, field: &TextField) -> Result<Vec<WordIndexPart>, Fault> {
        self.segment.words(field)
    }

    fn deleted_sum(&self, _: SumKey, sum_of: &dyn Fn(&[u32]) -> u64) -> u64 {
        sum_of(self.not_shown.get_or_init(|| self.dead_rows()))
    }

    fn add_sparse_stats(
        &self,
        vector: &str,
        rows: Option<&FilterMatches>,
        stats: &mut SparseStats,
    ) -> Result<(), Fault> {
        self.segment.add_sparse_stats(vector, rows.or(Some(&self.shown)), stats)
    }

    fn by_key(&self, after: Option<&Key>) -> RowsByKey<'_> {
        if self.live <= SORTED_ROWS_MAX {
            let rows = self.shown.iter().map(|row| Ok((self.key(row)?, row)));
            let mut rows: Vec<(Key, u32)> = match rows.collect() {
                Ok(rows) => rows,
                Err(fault) => return Box::new(std::iter::once(Err(fault))),
            };
            rows.retain(|(key, _)| after.is_none_or(|after| key > after));
            rows.sort_unstable();
            return Box::new(rows.into_iter().map(Ok));
        }
        let keys = self.segment.by_key(after);
        Box::new(keys.filter(|item| item.as_ref().map_or(true, |(_, row)| self.shown.contains(*row))))
    }
}
