//! The implementation of [`SegmentView`] for sealed segments.

mod search;

use std::sync::{Arc, OnceLock};

use flotilla_env::objects;
use flotilla_index::{AnyIndex, Bitset, Calibration, Clusters, Neighbor, RowFilter, Stats, metered};
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Vector};

use super::super::payload_reader::FieldCallback;
use super::parts::damaged_vector;
use super::versions::RowVersions;
use super::{Folded, LayerFolder, SealedSegment, header, keys};
use crate::column::{AcceptedVectors, RowVisibility, SegmentBlock, VectorColumn};
use crate::evaluate::RowLookup;
use crate::field_changes::collect_payload;
use crate::filter_cache::FilterCache;
use crate::payload_index::Payloads;
use crate::row::StoredVector;
use crate::shape::ordinal;
use crate::{
    Fault, FieldColumn, FilterMatches, NearestQuery, PrefetchPart, RowsByKey, SegmentView, SparseIndex,
    SparseStats, StoredRow, SumKey, TermCounts, TextField, VectorLayer, WordIndexPart, vectors,
};

/// A sealed segment as a view sees it. All its row versions are older than the view.
#[derive(Debug)]
pub(crate) struct SealedView {
    sealed: Arc<SealedSegment>,
    folded: Option<Arc<Folded>>,
    at: LogIndex,
    live: u32,
    /// The rows that are deleted in this view, computed on first use.
    dead: OnceLock<Bitset>,
}

impl SealedView {
    /// Creates the view of `sealed` at the log index `at`, with `live` live rows.
    pub fn new(
        sealed: Arc<SealedSegment>,
        folded: Option<Arc<Folded>>,
        at: LogIndex,
        live: u32,
    ) -> SealedView {
        assert!(live <= sealed.rows(), "a view cannot have more live rows than rows");
        SealedView { sealed, folded, at, live, dead: OnceLock::new() }
    }

    fn payloads(&self) -> Payloads<'_> {
        let groups = self.folded.as_ref().map_or(&[][..], |folded| &folded.groups);
        Payloads { stored: &self.sealed.files.payloads, groups }
    }

    fn versions(&self) -> &RowVersions {
        self.folded.as_ref().map_or(self.sealed.versions(), |folded| &folded.versions)
    }

    fn filters(&self) -> &FilterCache {
        self.folded.as_ref().map_or(&self.sealed.filters, |folded| &folded.filters)
    }

    fn with_vectors(&self, row: u32, vectors: Vec<StoredVector>) -> Result<StoredRow, Fault> {
        let payload = match self.folded {
            Some(_) => collect_payload(self.expires_at_ms(row)?, |each| self.fields(row, None, each))?,
            None => self.sealed.stored_payload(row)?,
        };
        Ok(StoredRow { key: self.sealed.key_bytes(row)?.to_vec(), vectors, payload, version: 0 })
    }

    fn visibility<'a>(&'a self, rows: Option<&'a Bitset>) -> RowVisibility<'a> {
        RowVisibility { deleted_at: &self.sealed.deleted_at, at: self.at, rows, base: 0 }
    }

    /// Iterates over the ordinals of the stored vectors and of those in layers.
    fn ordinals(&self) -> impl Iterator<Item = u16> {
        let layers = self.folded.iter().flat_map(|folded| &folded.layers);
        0..layers.map(|layer| layer.ordinal + 1).fold(self.sealed.files.columns.len() as u16, u16::max)
    }

    /// Returns the column with the present vector of a row, and its row there; `None` if the row lacks it.
    fn column_of(&self, ordinal: u16, row: u32) -> Option<(&SealedSegment, VectorColumn<'_>, u32)> {
        let (segment, row) = self.sealed.holder_of(self.folded.as_deref(), ordinal.into(), row);
        let column = segment.column(ordinal.into())?;
        column.slot(row).map(|_| (segment, column, row))
    }

    /// Reads that vector. Fails if it does not match its checksum.
    fn read_vector<T>(
        &self,
        ordinal: u16,
        row: u32,
        read: impl Fn(&VectorColumn<'_>, u32) -> Option<T>,
    ) -> Result<Option<T>, Fault> {
        let Some((segment, column, row)) = self.column_of(ordinal, row) else { return Ok(None) };
        objects::reading(|| {
            if column.is_intact(row) {
                return Ok(read(&column, row));
            }
            let slot = column.slot(row).unwrap_or_default();
            Err(damaged_vector(&segment.part_path(ordinal.into(), slot), slot as usize))
        })
    }

    /// Iterates over the layers of a vector, the oldest first.
    fn layers(&self, vector: &str) -> impl Iterator<Item = &Arc<LayerFolder>> {
        let layers = self.folded.iter().flat_map(|folded| &folded.layers);
        layers.filter(move |layer| layer.name() == vector)
    }

    fn rows_with_vector(&self, vector: &str) -> Bitset {
        let rows = self.rows() as usize;
        let stored = self.ordinal(vector).and_then(|ordinal| self.sealed.column(ordinal));
        let mut found = stored.map_or_else(|| Bitset::new(rows), |column| column.row_set(rows));
        self.layers(vector).for_each(|layer| layer.update_rows_with_vector(&mut found));
        found
    }

    fn ordinal(&self, vector: &str) -> Option<usize> {
        ordinal(&self.sealed.files.header.shapes, vector)
    }

    fn index(&self, vector: &str) -> Option<&AnyIndex> {
        let (_, index) = self.sealed.graphs[self.ordinal(vector)?].as_ref()?;
        Some(index)
    }

    fn dead(&self) -> Option<&Bitset> {
        let rows = self.rows();
        (self.live < rows)
            .then(|| self.dead.get_or_init(|| Bitset::with_rows(rows as usize, self.dead_rows())))
    }
}

impl SegmentView for SealedView {
    fn rows(&self) -> u32 {
        self.sealed.rows()
    }

    fn live(&self) -> u32 {
        self.live
    }

    fn is_live(&self, row: u32) -> bool {
        RowFilter::Live { deleted_at: &self.sealed.deleted_at, at: self.at }.contains(row)
    }

    fn key(&self, row: u32) -> Result<Key, Fault> {
        meter::charge(30);
        Key::from_bytes(self.sealed.key_bytes(row)?).ok_or_else(|| {
            Fault::damaged(self.sealed.dir().join(keys::KEYS), u64::from(row), "the key is invalid")
        })
    }

    fn version(&self, row: u32) -> u64 {
        self.versions().version(row)
    }

    fn write_index(&self, row: u32) -> LogIndex {
        self.versions().write_index(row)
    }

    fn origin_index(&self, row: u32) -> LogIndex {
        self.sealed.versions().origin_index(row)
    }

    fn patched_after(&self, at: LogIndex) -> Vec<u32> {
        let has_patches = self.folded.is_some() || self.versions().has_origins();
        let rows = if has_patches && self.versions().last_write() > at { self.rows() } else { 0 };
        meter::charge(rows as usize);
        let later = (0..rows).filter(|row| self.write_index(*row) > at);
        later.filter(|row| self.write_index(*row) != self.origin_index(*row)).collect()
    }

    fn expires_at_ms(&self, row: u32) -> Result<Option<u64>, Fault> {
        Ok(self.sealed.expiry_times(self.folded.as_deref()).and_then(|times| times.of(row)))
    }

    fn dead_rows(&self) -> Vec<u32> {
        let logged = self.sealed.dead.log.rows(self.at, (self.rows() - self.live) as usize);
        logged.unwrap_or_else(|| self.sealed.deleted_rows_at(self.at).collect())
    }

    fn find(&self, key: &Key) -> Result<Option<u32>, Fault> {
        meter::charge(100);
        let is_written = |row| !self.sealed.has_repeated_keys || self.origin_index(row) <= self.at;
        self.sealed.files.keys.find_where(&key.to_bytes(), |row| self.is_live(row) && is_written(row))
    }

    fn payload(&self, row: u32) -> Result<Payload, Fault> {
        self.payloads().decode(row, None)
    }

    fn fields(
        &self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        self.payloads().fields(row, wanted, each)
    }

    fn prefetch(&self, row: u32, part: PrefetchPart) {
        self.sealed.prefetch(row, part);
    }

    fn request_if_small(&self) {
        self.sealed.request_if_small();
    }

    fn request(&self, row: u32, has_payload: bool, has_vectors: bool) {
        self.sealed.request_row(row, has_payload, has_vectors);
    }

    fn payload_fault(&self, row: u32) -> Fault {
        self.sealed.files.payloads.payload_fault(row)
    }

    fn stored(&self, row: u32) -> Result<StoredRow, Fault> {
        let vectors = self.ordinals().filter_map(|ordinal| self.stored_vector(ordinal, row).transpose());
        self.with_vectors(row, vectors.collect::<Result<_, _>>()?)
    }

    fn stored_without_values(&self, row: u32) -> Result<StoredRow, Fault> {
        let present = self.ordinals().filter(|ordinal| self.column_of(*ordinal, row).is_some());
        self.with_vectors(row, present.map(StoredVector::kept).collect())
    }

    fn stored_vector(&self, ordinal: u16, row: u32) -> Result<Option<StoredVector>, Fault> {
        self.read_vector(ordinal, row, |column, row| column.stored_vector(ordinal, row))
    }

    fn vector(&self, name: &str, row: u32) -> Result<Option<Vector>, Fault> {
        let stored = self.ordinal(name).map(|ordinal| ordinal as u16);
        let ordinal = stored.or_else(|| self.layers(name).next().map(|layer| layer.ordinal));
        ordinal.map_or(Ok(None), |ordinal| self.read_vector(ordinal, row, |column, row| column.vector(row)))
    }

    fn patched_vectors(&self, row: u32, at: LogIndex) -> Vec<u16> {
        let layers = self.folded.iter().flat_map(|folded| &folded.layers);
        let folded = layers.filter(|layer| layer.position(row).is_some()).map(|layer| layer.ordinal);
        let merged = (0..).zip(&self.sealed.files.columns).filter(|(_, column)| column.last_patch > at);
        folded.chain(merged.map(|(ordinal, _)| ordinal)).collect()
    }

    fn has_vector_layers(&self, vector: &str) -> bool {
        self.layers(vector).next().is_some()
    }

    fn vector_layers(&self, vector: &str) -> Result<Vec<VectorLayer>, Fault> {
        let layers = self.layers(vector).map(|layer| {
            let view = layer.segment.clone().bind_stored(0, layer.segment.rows());
            VectorLayer { segment: Arc::new(view), rows: layer.rows.clone() }
        });
        Ok(layers.collect())
    }

    fn column(&self, field: &str) -> Result<Option<FieldColumn>, Fault> {
        self.payloads().only_index_of(field).map_or(Ok(None), |index| index.column(field))
    }

    fn term_counts(&self, field: &str, terms_max: usize) -> Result<Option<TermCounts>, Fault> {
        if self.live < self.sealed.rows() {
            return Ok(None);
        }
        self.payloads().only_index_of(field).map_or(Ok(None), |index| index.term_counts(field, terms_max))
    }

    fn evaluates_cheaply(&self, filter: &CompiledFilter) -> bool {
        self.payloads().evaluates_cheaply(filter)
    }

    fn cost(&self, filter: &CompiledFilter) -> u64 {
        self.payloads().cost(filter)
    }

    fn has_cached_matches(&self, filter: &CompiledFilter) -> bool {
        self.filters().contains(filter)
    }

    fn matching(&self, filter: &CompiledFilter) -> Result<FilterMatches, Fault> {
        let keys = &self.sealed.files.keys;
        let payloads = self.payloads();
        let lookup = RowLookup {
            rows: self.rows(),
            key_of: &|row| self.key(row),
            row_of: &|key| {
                if self.sealed.has_repeated_keys { self.find(key) } else { keys.find(&key.to_bytes()) }
            },
            rows_with_vector: &|name| Some(self.rows_with_vector(name)),
        };
        if self.sealed.has_repeated_keys {
            // The row of a key depends on the view, so the cache must not keep the result.
            return Ok(FilterMatches::live(
                FilterCache::new(0, 0).get(filter, || payloads.matching_rows(filter, lookup))?,
                self.dead(),
            ));
        }
        let matches = self.filters().get(filter, || payloads.matching_rows(filter, lookup))?;
        meter::charge(self.rows() as usize / 64);
        Ok(FilterMatches::live(matches, self.dead()))
    }

    fn few_matching(&self, filter: &CompiledFilter, max: usize) -> Result<Option<Vec<u32>>, Fault> {
        let CompiledFilter::Leaf(leaf) = filter else { return Ok(None) };
        let Some(index) = self.payloads().only_index_of(&leaf.field) else { return Ok(None) };
        let mut rows = index.few_matching(filter, max)?;
        if let Some(rows) = rows.as_mut().filter(|_| self.live < self.rows()) {
            rows.retain(|row| self.is_live(*row));
        }
        Ok(rows)
    }

    fn has_words(&self, field: &TextField) -> bool {
        self.payloads().has_words(field)
    }

    fn words(&self, field: &TextField) -> Result<Vec<WordIndexPart>, Fault> {
        Ok(vec![self.payloads().words(field)?])
    }

    fn deleted_sum(&self, key: SumKey, sum_of: &dyn Fn(&[u32]) -> u64) -> u64 {
        let count = (self.rows() - self.live) as usize;
        let all_rows = || self.dead().into_iter().flat_map(Bitset::iter).collect();
        self.sealed.dead.log.sum(key, self.at, count, all_rows, sum_of)
    }

    fn nearest(&self, request: &NearestQuery<'_>, stats: &mut Stats) -> Result<Vec<Neighbor>, Fault> {
        let Some(ordinal) = self.ordinal(request.vector) else { return Ok(Vec::new()) };
        let Some(column) = self.sealed.column(ordinal) else {
            let path = self.sealed.dir().join(header::HEADER);
            return Err(Fault::damaged(path, 0, "a vector file has a wrong length"));
        };
        meter::catch(|| self.search(ordinal, &column, request, stats))
    }

    fn nearest_batch(&self, requests: &[NearestQuery<'_>]) -> Result<Vec<(Vec<Neighbor>, Stats)>, Fault> {
        let results = meter::catch::<Fault, _>(|| self.search_graph_batch(requests))?;
        results.map_or_else(|| crate::nearest_each(self, requests), Ok)
    }

    fn vector_blocks(&self, vector: &str) -> Vec<SegmentBlock<'_>> {
        let columns = &self.sealed.files.columns;
        let local = self.ordinal(vector).filter(|ordinal| !columns[*ordinal].values.is_remote());
        Vec::from_iter(local.and_then(|ordinal| SegmentBlock::new(self.sealed.column(ordinal)?, 0)))
    }

    fn live_set(&self) -> Bitset {
        let mut live = Bitset::full(self.rows() as usize);
        self.dead().inspect(|dead| live.and_not(dead));
        live
    }

    fn sparse_index(&self, vector: &str) -> Option<SparseIndex<'_>> {
        let ordinal = self.ordinal(vector)?;
        Some(SparseIndex {
            empty_slots: &self.sealed.files.columns.get(ordinal)?.empty_slots,
            index: self.sealed.inverted(ordinal)?,
            slot_rows: self.sealed.column(ordinal)?.slot_rows,
        })
    }

    fn add_sparse_stats(
        &self,
        vector: &str,
        rows: Option<&FilterMatches>,
        stats: &mut SparseStats,
    ) -> Result<(), Fault> {
        let Some(sparse) = self.sparse_index(vector) else { return Ok(()) };
        let inverted = sparse.index;
        let records = (inverted.len() - sparse.empty_slots.len()) as u64;
        if let Some(rows) = rows {
            let slots = sparse.slots(rows.iter());
            stats.add_counts(slots.len() as u64, |index| inverted.count_among(index, &slots) as u64);
        } else if self.live == self.rows() {
            stats.add_counts(records, |index| inverted.count(index) as u64);
        } else {
            let deleted = self.deleted_sum(SumKey::new(("vectors", vector)), &|rows| {
                sparse.slots(rows.iter().copied()).len() as u64
            });
            stats.add_counts(records - deleted, |index| {
                let deleted = self.deleted_sum(SumKey::new(("index", vector, index)), &|rows| {
                    inverted.count_among(index, &sparse.slots(rows.iter().copied())) as u64
                });
                inverted.count(index) as u64 - deleted
            });
        }
        Ok(())
    }

    fn identity(&self) -> Option<u64> {
        Some(self.sealed.number())
    }

    fn sealed_files(&self) -> Option<super::SealedFiles> {
        Some(super::SealedFiles(self.sealed.clone()))
    }

    fn is_indexed(&self, vector: &str) -> bool {
        self.ordinal(vector)
            .is_some_and(|index| self.sealed.graphs[index].is_some() || self.sealed.inverted(index).is_some())
    }

    fn calibration(&self, vector: &str) -> Option<Calibration> {
        Some(self.index(vector)?.calibration()).filter(|calibration| *calibration != Calibration::default())
    }

    fn clusters(&self, vector: &str) -> Option<&Clusters> {
        match self.index(vector)? {
            AnyIndex::Clusters(clusters) => Some(clusters),
            AnyIndex::Graph(_) | AnyIndex::Lsh(_) => None,
        }
    }

    fn accepted_vectors<'a>(
        &'a self,
        vector: &str,
        rows: Option<&'a FilterMatches>,
    ) -> Option<AcceptedVectors<'a>> {
        let column = self.sealed.column(self.ordinal(vector)?)?;
        vectors::has_dense_queries(&column.shape.spec).then(|| self.accepted_in(column, rows))
    }

    fn passages_per_row(&self, vector: &str) -> usize {
        let column = self.ordinal(vector).and_then(|ordinal| self.sealed.column(ordinal));
        column.map_or(1, |column| column.passages_per_slot())
    }

    fn packs_codes(&self, vector: &str, rows: &FilterMatches) -> bool {
        self.ordinal(vector).zip(self.index(vector)).is_some_and(|(ordinal, index)| {
            self.sealed.column(ordinal).is_some_and(|column| column.is_aligned())
                && rows.can_pack(ordinal, index.packed_row_bytes())
        })
    }

    fn packs_all_codes(&self, vector: &str) -> bool {
        self.index(vector).is_some_and(AnyIndex::packs_all_codes)
    }

    fn has_codes(&self, vector: &str) -> bool {
        // With several vectors per record, the graph's codes do not represent whole records.
        let shapes = &self.sealed.files.header.shapes;
        let ordinal =
            ordinal(shapes, vector).filter(|index| vectors::has_dense_queries(&shapes[*index].spec));
        ordinal.is_some_and(|ordinal| match &self.sealed.graphs[ordinal] {
            Some((_, graph)) => graph.has_codes(),
            None => self.sealed.column(ordinal).is_some_and(|column| column.has_codes()),
        })
    }

    fn creates_codes(&self, vector: &str) -> bool {
        self.ordinal(vector).is_some_and(|ordinal| {
            self.sealed.graphs[ordinal].is_none()
                && self.sealed.column(ordinal).is_some_and(|column| column.creates_codes())
        })
    }

    fn by_key(&self, after: Option<&Key>) -> RowsByKey<'_> {
        let keys = &self.sealed.files.keys;
        let start = match keys.after(after.map(Key::to_bytes).as_deref()) {
            Ok(start) => start,
            Err(fault) => return Box::new(std::iter::once(Err(fault))),
        };
        let rows = (start..self.rows() as usize).map_while(|position| keys.by_key(position));
        let live = metered::each(10, rows).filter(|row| self.is_live(*row));
        Box::new(live.map(|row| self.key(row).map(|key| (key, row))))
    }
}
