//! Hides the rows of certain keys from reads.
//!
//! While slots are moved between partitions, a partition contains rows that belong to another one. Reads then
//! use wrapped segments, which treat hidden rows like deleted ones in every method. In a sealed segment, the
//! hidden rows depend only on the keys. They are computed once per segment and cached until the hidden keys
//! change. Growing segments are small and are checked on each read.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use flotilla_index::{Bitset, Calibration, Clusters, Neighbor, Stats, metered};
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::key_set::KeySet;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Vector};
use flotilla_storage::RowsByKey;
use flotilla_storage::payload_reader::FieldCallback;
use flotilla_storage::{
    AcceptedVectors, Fault, FieldColumn, FilterMatches, NearestQuery, PrefetchPart, SegmentView, SparseIndex,
    SparseStats, StoredRow, SumKey, TextField, WordIndexPart,
};
use parking_lot::Mutex;

/// Hides the rows of certain keys. Reuse it for all reads, because it caches the hidden rows.
#[derive(Debug, Default)]
pub struct KeyMask {
    hidden: KeySet,
    sealed: Mutex<BTreeMap<u64, Arc<Bitset>>>,
}

impl KeyMask {
    /// Hides the keys in this set.
    pub fn new(hidden: KeySet) -> KeyMask {
        KeyMask { hidden, sealed: Mutex::default() }
    }

    /// Returns the keys that reads skip, as passed to [`KeyMask::new`].
    pub fn hidden(&self) -> &KeySet {
        &self.hidden
    }

    /// Calls `read` with the segments, without the hidden rows if there is a mask.
    pub fn apply<T>(
        mask: Option<&KeyMask>,
        segments: &[&dyn SegmentView],
        read: impl FnOnce(&[&dyn SegmentView]) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let Some(mask) = mask else { return read(segments) };
        let masked = mask.mask_segments(segments)?;
        let masked: Vec<&dyn SegmentView> =
            masked.iter().map(|segment| segment as &dyn SegmentView).collect();
        read(&masked)
    }

    /// Wraps the segments so that they do not contain the hidden rows.
    pub fn mask_segments<'a>(
        &self,
        segments: &[&'a dyn SegmentView],
    ) -> Result<Vec<MaskedSegment<'a>>, Fault> {
        let masked = segments.iter().map(|segment| self.mask_segment(*segment)).collect();
        let mut sealed = self.sealed.lock();
        sealed.retain(|number, _| segments.iter().any(|segment| segment.identity() == Some(*number)));
        masked
    }

    fn mask_segment<'a>(&self, segment: &'a dyn SegmentView) -> Result<MaskedSegment<'a>, Fault> {
        let cached = segment.identity().and_then(|number| self.sealed.lock().get(&number).cloned());
        let hidden = match cached {
            Some(hidden) => hidden,
            None => {
                let hidden = Arc::new(self.hidden_rows(segment)?);
                if let Some(number) = segment.identity() {
                    self.sealed.lock().insert(number, hidden.clone());
                }
                hidden
            }
        };
        let rows = segment.rows();
        let mut shown = if segment.live() == rows {
            Bitset::full(rows as usize)
        } else {
            Bitset::with_rows(rows as usize, metered::each(2, 0..rows).filter(|row| segment.is_live(*row)))
        };
        shown.and_not(&hidden);
        meter::charge(rows as usize / 32);
        let live = u32::try_from(shown.count()).unwrap_or(u32::MAX);
        Ok(MaskedSegment { segment, shown: shown.into(), not_shown: OnceLock::new(), live })
    }

    /// Includes deleted rows, so that the cached result is valid for every view of a sealed segment.
    fn hidden_rows(&self, segment: &dyn SegmentView) -> Result<Bitset, Fault> {
        let mut hidden = Bitset::new(segment.rows() as usize);
        for row in 0..segment.rows() {
            if self.hidden.contains(&segment.key(row)?.to_bytes()) {
                hidden.insert(row);
            }
        }
        Ok(hidden)
    }
}

/// A segment with some rows hidden.
pub struct MaskedSegment<'a> {
    segment: &'a dyn SegmentView,
    shown: FilterMatches,
    /// The hidden and the deleted rows, computed on first use.
    not_shown: OnceLock<Vec<u32>>,
    live: u32,
}

impl SegmentView for MaskedSegment<'_> {
    fn request(&self, row: u32, has_payload: bool, has_vectors: bool) {
        self.segment.request(row, has_payload, has_vectors);
    }

    fn request_if_small(&self) {
        self.segment.request_if_small();
    }

    fn rows(&self) -> u32 {
        self.segment.rows()
    }

    fn live(&self) -> u32 {
        self.live
    }

    fn is_live(&self, row: u32) -> bool {
        self.shown.contains(row)
    }

    fn key(&self, row: u32) -> Result<Key, Fault> {
        self.segment.key(row)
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

    fn prefetch(&self, row: u32, part: PrefetchPart) {
        self.segment.prefetch(row, part);
    }

    fn payload_fault(&self, row: u32) -> Fault {
        self.segment.payload_fault(row)
    }

    fn vector(&self, name: &str, row: u32) -> Result<Option<Vector>, Fault> {
        self.segment.vector(name, row)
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
        Ok(self.segment.matching(filter)?.within(&self.shown))
    }

    fn nearest(&self, request: &NearestQuery<'_>, stats: &mut Stats) -> Result<Vec<Neighbor>, Fault> {
        let rows = request.rows.or(Some(&self.shown));
        self.segment.nearest(&NearestQuery { rows, ..*request }, stats)
    }

    fn stored(&self, row: u32) -> Result<StoredRow, Fault> {
        self.segment.stored(row)
    }

    fn identity(&self) -> Option<u64> {
        None
    }

    fn is_indexed(&self, vector: &str) -> bool {
        self.segment.is_indexed(vector)
    }

    fn calibration(&self, vector: &str) -> Option<Calibration> {
        self.segment.calibration(vector)
    }

    fn clusters(&self, vector: &str) -> Option<&Clusters> {
        self.segment.clusters(vector)
    }

    fn accepted_vectors<'a>(
        &'a self,
        vector: &str,
        rows: Option<&'a FilterMatches>,
    ) -> Option<AcceptedVectors<'a>> {
        self.segment.accepted_vectors(vector, rows.or(Some(&self.shown)))
    }

    fn packs_all_codes(&self, vector: &str) -> bool {
        self.segment.packs_all_codes(vector)
    }

    fn packs_codes(&self, vector: &str, rows: &FilterMatches) -> bool {
        self.segment.packs_codes(vector, rows)
    }

    fn has_codes(&self, vector: &str) -> bool {
        self.segment.has_codes(vector)
    }

    fn passages_per_row(&self, vector: &str) -> usize {
        self.segment.passages_per_row(vector)
    }

    fn creates_codes(&self, vector: &str) -> bool {
        self.segment.creates_codes(vector)
    }

    fn has_words(&self, field: &TextField) -> bool {
        self.segment.has_words(field)
    }

    fn words(&self, field: &TextField) -> Result<Vec<WordIndexPart>, Fault> {
        self.segment.words(field)
    }

    fn deleted_sum(&self, _: SumKey, sum_of: &dyn Fn(&[u32]) -> u64) -> u64 {
        sum_of(self.not_shown.get_or_init(|| (0..self.rows()).filter(|row| !self.is_live(*row)).collect()))
    }

    fn sparse_index(&self, vector: &str) -> Option<SparseIndex<'_>> {
        self.segment.sparse_index(vector)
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
        let keys = self.segment.by_key(after);
        Box::new(keys.filter(|item| item.as_ref().map_or(true, |(_, row)| self.shown.contains(*row))))
    }
}
