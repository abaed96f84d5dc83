//! Combines a segment with the patches in its log.
//!
//! The indexes of the segment answer for all rows, and the patched values then correct the result. So the
//! additional work depends only on the patches of the fields that a read uses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use flotilla_index::{Bitset, Neighbor, Stats, metered};
use flotilla_meter as meter;
use flotilla_model::filter::{CompiledFilter, FieldCondition, Predicate};
use flotilla_model::ids::LogIndex;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Vector, names_on_path};

use super::log::{PatchLog, PatchedField, PatchedMatches};
use crate::field_changes::{collect_payload, vector_name};
use crate::filter_cache::cached_bytes;
use crate::forward::forward_row_access;
use crate::payload_filter::{PayloadFilter, decode_into};
use crate::payload_index::WordIndexBuilder;
use crate::payload_reader::FieldCallback;
use crate::row::StoredVector;
use crate::shape::{Shapes, ordinal};
use crate::{
    AcceptedVectors, Fault, FieldColumn, FilterMatches, NearestQuery, RowsByKey, SegmentBlock, SegmentView,
    SparseStats, StoredRow, SumKey, TermCounts, TextField, VectorLayer, WordIndexPart, WordLayer, vectors,
};

/// Maximum number of cached filter results of a log, and the maximum size of their filters in bytes.
const FILTERS_MAX: usize = 16;
const FILTER_BYTES_MAX: usize = 64 << 10;
/// Cost of testing a patched value, in index values read.
const PATCHED_VALUE_COST: u64 = 16;

/// From this number of conditions and of patched rows on, an index of these rows is cheaper than their tests.
const INDEXED_CONDITIONS_MIN: usize = 32;
const INDEXED_ROWS_MIN: usize = 8;
/// Such an index ends with the row that exceeds this size, in bytes.
const INDEXED_BYTES_MAX: usize = 4 << 20;

type LayerBuilder = fn(&dyn SegmentView, u16, &[u32], &Shapes) -> Result<Arc<dyn SegmentView>, Fault>;

/// Create segments in memory. Growing segments contain patches, so this module cannot create one.
pub(crate) struct SegmentBuilders {
    /// With one vector of some rows of a view.
    pub layer: LayerBuilder,
    /// With these rows.
    pub rows: fn(&[StoredRow], &Shapes) -> Arc<dyn SegmentView>,
}

/// A segment with patched rows, as a view sees it.
pub(crate) struct PatchedView {
    segment: Arc<dyn SegmentView>,
    log: PatchLog,
    at: LogIndex,
    shapes: Shapes,
    builders: SegmentBuilders,
}

impl PatchedView {
    /// Applies the log of a view at `at` to the segment.
    pub fn of(
        segment: Arc<dyn SegmentView>,
        log: PatchLog,
        at: LogIndex,
        shapes: &Shapes,
        builders: SegmentBuilders,
    ) -> Arc<dyn SegmentView> {
        if log.is_empty() {
            segment
        } else {
            Arc::new(PatchedView { segment, log, at, shapes: shapes.clone(), builders })
        }
    }

    fn record_query(&self) {
        // The load avoids that all queries write to the same cache line.
        if !self.log.is_queried() {
            self.log.cache.is_queried.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the patched ones among these top-level fields.
    fn patched<'a>(&self, names: impl Iterator<Item = &'a str>) -> Vec<&PatchedField> {
        let fields: Vec<_> = names.filter_map(|name| self.log.fields.get(name.as_bytes())).collect();
        if !fields.is_empty() {
            self.record_query();
        }
        fields
    }

    fn patched_on(&self, path: &str) -> Vec<&PatchedField> {
        self.patched(names_on_path(path))
    }

    /// Returns the patched fields and vectors that a filter may use. The lookups of missing vectors during a
    /// fill do not count as queries, because they would cause many small folds.
    fn patched_in(&self, filter: &CompiledFilter) -> Vec<&PatchedField> {
        let mut fields = self.patched(PayloadFilter::of(filter).fields().names().iter().map(String::as_str));
        if filter.uses_vectors() {
            fields.extend(
                self.log.vectors().filter_map(|ordinal| self.log.fields.get(&vector_name(ordinal)[..])),
            );
        }
        fields
    }

    /// Returns the ordinal of a vector, if the log has changed it in some row.
    fn patched_ordinal(&self, vector: &str) -> Option<u16> {
        let ordinal = ordinal(&self.shapes, vector)? as u16;
        self.log.fields.contains_key(&vector_name(ordinal)[..]).then_some(ordinal)
    }

    /// Returns the vector of a row; `None` if the log has not changed it.
    fn patched_vector(&self, ordinal: u16, row: u32) -> Option<Option<StoredVector>> {
        self.log.state(row)?.fields.vector(ordinal)
    }

    /// Returns the present words of these rows, for a part of the field's index.
    fn index_words(&self, field: &TextField, part: &WordIndexPart, rows: &[u32]) -> Result<WordLayer, Fault> {
        let wanted = Projection::of_fields(names_on_path(&field.name));
        let mut builder = WordIndexBuilder::new(field);
        for row in rows {
            builder.skip_to(row - part.base);
            builder.add(&self.decode(*row, Some(&wanted))?);
        }
        let rows = Bitset::with_rows(part.index.rows() as usize, rows.iter().map(|row| row - part.base));
        Ok(WordLayer { rows: Arc::new(rows), index: Arc::new(builder.finish()?) })
    }

    fn decode(&self, row: u32, wanted: Option<&Projection>) -> Result<Payload, Fault> {
        let mut payload = Payload::new();
        self.fields(row, wanted, &mut decode_into(&mut payload))?;
        Ok(payload)
    }

    fn apply_to(&self, row: u32, mut stored: StoredRow, has_values: bool) -> Result<StoredRow, Fault> {
        if let Some(state) = self.log.state(row) {
            for (ordinal, exists) in state.fields.vectors() {
                let vector = if has_values {
                    state.fields.vector(ordinal).flatten()
                } else {
                    exists.then(|| StoredVector::kept(ordinal))
                };
                stored.set_vector(ordinal, vector);
            }
            let payload = state.fields.apply(&stored.payload, state.expires_at_ms);
            stored.payload = payload.map_err(|_| self.payload_fault(row))?;
        }
        Ok(stored)
    }

    /// Evaluates a filter for the rows in which its `fields` are patched. After an earlier view has done so,
    /// only the rows of the later patches are tested.
    fn patched_matches(
        &self,
        filter: &CompiledFilter,
        fields: &[&PatchedField],
    ) -> Result<Arc<PatchedMatches>, Fault> {
        let filters = &self.log.cache.filters;
        let cached = filters.lock().iter().rfind(|(other, _)| **other == *filter).cloned();
        let rows = self.rows() as usize;
        // The result of a later view lacks the rows that were deleted since.
        let mut changed = Vec::new();
        let [mut patched, mut passing] = match cached.as_ref().map(|(_, matches)| matches) {
            Some(earlier) if earlier.at <= self.at => {
                if (earlier.at, earlier.patched.len()) == (self.at, rows) {
                    return Ok(earlier.clone());
                }
                let later = metered::each(100, self.log.patches_after(earlier.at)).map(|patch| patch.row);
                changed.extend(later.filter(|row| fields.iter().any(|field| field.cells.contains_key(row))));
                // A growing segment can have gained rows.
                [&earlier.patched, &earlier.passing].map(|set| {
                    if set.len() == rows { set.clone() } else { Bitset::with_rows(rows, set.iter()) }
                })
            }
            _ => {
                fields.iter().for_each(|field| changed.extend(field.list().iter().map(|(row, _)| *row)));
                [Bitset::new(rows), Bitset::new(rows)]
            }
        };
        if !changed.is_sorted() {
            metered::sort(&mut changed);
        }
        changed.dedup();
        for row in &changed {
            patched.insert(*row);
            passing.remove(*row);
        }
        if self.live() < self.rows() {
            changed.retain(|row| self.is_live(*row));
        }
        self.select(filter, changed)?.into_iter().for_each(|row| _ = passing.insert(row));
        let matches = PatchedMatches { at: self.at, patched, passing, combined: OnceLock::new() };
        let matches = Arc::new(matches);
        let key = match cached {
            Some((key, other)) => (other.at < self.at).then_some(key),
            None => (cached_bytes(filter) <= FILTER_BYTES_MAX).then(|| Arc::new(filter.clone())),
        };
        if let Some(key) = key {
            let mut filters = filters.lock();
            filters.retain(|(other, _)| !Arc::ptr_eq(other, &key));
            if filters.len() == FILTERS_MAX {
                filters.remove(0);
            }
            filters.push((key, matches.clone()));
        }
        Ok(matches)
    }

    /// Returns those of the ascending live rows that pass the filter.
    fn select(&self, filter: &CompiledFilter, mut rows: Vec<u32>) -> Result<Vec<u32>, Fault> {
        if rows.is_empty() {
            return Ok(rows);
        }
        let fields = self.patched_in(filter);
        let has_many_rows = rows.len() >= INDEXED_ROWS_MIN;
        let is_indexed = || has_many_rows && payload_conditions(filter) >= Some(INDEXED_CONDITIONS_MIN);
        match (filter, &fields[..]) {
            (CompiledFilter::All(parts), [_, ..])
                if parts.len() < INDEXED_CONDITIONS_MIN || !is_indexed() =>
            {
                parts.iter().try_fold(rows, |rows, part| self.select(part, rows))
            }
            // The payloads can be large, or in the object store.
            (_, []) if self.segment.evaluates_cheaply(filter) => {
                let matching = self.segment.matching(filter)?;
                rows.retain(|row| matching.contains(*row));
                Ok(rows)
            }
            (CompiledFilter::Leaf(leaf), [field])
                if leaf.path.len() == 1 && !matches!(leaf.test, Predicate::Within(_)) =>
            {
                let (mut passing, undecided) = test_cells(leaf, field, rows);
                passing.extend(self.test_payloads(filter, undecided)?);
                metered::sort(&mut passing);
                Ok(passing)
            }
            _ if is_indexed() => self.select_by_index(filter, &rows),
            _ => self.test_payloads(filter, rows),
        }
    }

    /// Copies the fields of the filter to segments in memory. Their indexes find the rows of a condition
    /// without a test of each row.
    fn select_by_index(&self, filter: &CompiledFilter, mut rows: &[u32]) -> Result<Vec<u32>, Fault> {
        let wanted = PayloadFilter::of(filter);
        let mut passing = Vec::new();
        while !rows.is_empty() {
            let mut copies = Vec::new();
            let mut bytes = 0;
            for row in rows {
                let payload = collect_payload(None, |each| self.fields(*row, Some(wanted.fields()), each))?;
                meter::charge(500 + payload.len());
                bytes += 256 + payload.len();
                copies.push(StoredRow {
                    payload,
                    ..StoredRow::of_key(Key::Number((*row).into()).to_bytes(), 0)
                });
                if bytes > INDEXED_BYTES_MAX {
                    break;
                }
            }
            let matching = (self.builders.rows)(&copies, &self.shapes).matching(filter)?;
            passing.extend(matching.iter().map(|position| rows[position as usize]));
            rows = &rows[copies.len()..];
        }
        Ok(passing)
    }

    fn test_payloads(&self, filter: &CompiledFilter, rows: Vec<u32>) -> Result<Vec<u32>, Fault> {
        let payload_filter = PayloadFilter::of(filter);
        let rows_by_vector = RefCell::new(BTreeMap::new());
        let mut passing = Vec::new();
        for row in rows {
            let has_vector = |name: &str| {
                let changes = self.log.state(row).unwrap_or_default().fields;
                let ordinal = self.patched_ordinal(name);
                if let Some((_, exists)) = changes.vectors().find(|(other, _)| Some(*other) == ordinal) {
                    return exists;
                }
                let mut cached = rows_by_vector.borrow_mut();
                let matching = cached
                    .entry(name.to_owned())
                    .or_insert_with(|| self.segment.matching(&CompiledFilter::HasVector(name.to_owned())));
                matching.as_ref().is_ok_and(|rows| rows.contains(row))
            };
            let payload = self.decode(row, Some(payload_filter.fields()))?;
            passing.extend(filter.matches_record(&self.key(row)?, &payload, &has_vector).then_some(row));
        }
        rows_by_vector.into_inner().into_values().try_for_each(|matching| matching.map(drop))?;
        Ok(passing)
    }
}

/// Returns the number of conditions; `None` if one of them tests the key or a vector.
fn payload_conditions(filter: &CompiledFilter) -> Option<usize> {
    meter::charge(5);
    match filter {
        CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
            parts.iter().map(payload_conditions).sum()
        }
        CompiledFilter::Not(part) => payload_conditions(part),
        CompiledFilter::Leaf(_) | CompiledFilter::Structure(_) => Some(1),
        CompiledFilter::Keys(_) | CompiledFilter::Slice(_) | CompiledFilter::HasVector(_) => None,
    }
}

/// Tests the patched numbers and booleans of these ascending rows. Returns the rows that pass, and those
/// with other values.
fn test_cells(leaf: &FieldCondition, field: &PatchedField, rows: Vec<u32>) -> (Vec<u32>, Vec<u32>) {
    let mut passing = Vec::new();
    let mut undecided = Vec::new();
    let is_dense = rows.len() * 8 > field.cells.len();
    let mut cells = if is_dense { field.list() } else { &[] }.iter().peekable();
    for row in metered::each(30, rows) {
        let cell = if is_dense {
            while cells.next_if(|(other, _)| *other < row).is_some() {}
            cells.next_if(|(other, _)| *other == row).map(|(_, cell)| cell)
        } else {
            field.cells.get(&row)
        };
        match cell.and_then(|cell| cell.value()) {
            Some(value) => passing.extend(leaf.test.matches(&value, leaf.kind.as_ref()).then_some(row)),
            None => undecided.push(row),
        }
    }
    (passing, undecided)
}

impl SegmentView for PatchedView {
    forward_row_access!();

    fn live(&self) -> u32 {
        self.segment.live()
    }

    fn is_live(&self, row: u32) -> bool {
        self.segment.is_live(row)
    }

    fn dead_rows(&self) -> Vec<u32> {
        self.segment.dead_rows()
    }

    fn live_rows(&self) -> Box<dyn Iterator<Item = u32> + Send + '_> {
        self.segment.live_rows()
    }

    fn find(&self, key: &Key) -> Result<Option<u32>, Fault> {
        self.segment.find(key)
    }

    fn by_key(&self, after: Option<&Key>) -> RowsByKey<'_> {
        self.segment.by_key(after)
    }

    fn identity(&self) -> Option<u64> {
        self.segment.identity()
    }

    fn version(&self, row: u32) -> u64 {
        self.log.state(row).map_or_else(|| self.segment.version(row), |state| state.version)
    }

    fn write_index(&self, row: u32) -> LogIndex {
        self.log.state(row).map_or_else(|| self.segment.write_index(row), |state| state.write_index)
    }

    fn patched_after(&self, at: LogIndex) -> Vec<u32> {
        let mut rows = self.segment.patched_after(at);
        rows.extend(metered::each(100, self.log.patches_after(at)).map(|patch| patch.row));
        metered::sort(&mut rows);
        rows.dedup();
        // The log can have reverted some of them.
        rows.retain(|row| self.write_index(*row) > at);
        rows
    }

    fn expires_at_ms(&self, row: u32) -> Result<Option<u64>, Fault> {
        self.log.state(row).map_or_else(|| self.segment.expires_at_ms(row), |state| Ok(state.expires_at_ms))
    }

    fn payload(&self, row: u32) -> Result<Payload, Fault> {
        if self.log.state(row).is_some() { self.decode(row, None) } else { self.segment.payload(row) }
    }

    fn fields(
        &self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        let Some(state) = self.log.state(row) else { return self.segment.fields(row, wanted, each) };
        meter::charge(100 + state.fields.0.len());
        let is_sufficient = wanted.is_some_and(|wanted| {
            state.fields.iter().filter(|(name, _)| wanted.selects(name)).count() == wanted.count()
        });
        state.fields.overlay(
            wanted,
            each,
            |each| if is_sufficient { Ok(()) } else { self.segment.fields(row, wanted, each) },
            |_| self.payload_fault(row),
        )
    }

    fn stored(&self, row: u32) -> Result<StoredRow, Fault> {
        self.apply_to(row, self.segment.stored(row)?, true)
    }

    fn stored_without_values(&self, row: u32) -> Result<StoredRow, Fault> {
        self.apply_to(row, self.segment.stored_without_values(row)?, false)
    }

    fn stored_vector(&self, ordinal: u16, row: u32) -> Result<Option<StoredVector>, Fault> {
        self.patched_vector(ordinal, row).map_or_else(|| self.segment.stored_vector(ordinal, row), Ok)
    }

    fn vector(&self, name: &str, row: u32) -> Result<Option<Vector>, Fault> {
        let patched = self.patched_ordinal(name).and_then(|ordinal| self.patched_vector(ordinal, row));
        let Some(vector) = patched else { return self.segment.vector(name, row) };
        Ok(vector.map(|StoredVector { ordinal, norm, values }| {
            meter::read(size_of_val(&*values));
            vectors::unpack(&self.shapes[usize::from(ordinal)].spec, &values, norm)
        }))
    }

    fn patched_vectors(&self, row: u32, at: LogIndex) -> Vec<u16> {
        let mut ordinals = self.segment.patched_vectors(row, at);
        ordinals.extend(self.log.state(row).unwrap_or_default().fields.vectors().map(|(ordinal, _)| ordinal));
        ordinals
    }

    fn has_vector_layers(&self, vector: &str) -> bool {
        self.patched_ordinal(vector).is_some() || self.segment.has_vector_layers(vector)
    }

    fn vector_layers(&self, vector: &str) -> Result<Vec<VectorLayer>, Fault> {
        let mut layers = self.segment.vector_layers(vector)?;
        if let Some(ordinal) = self.patched_ordinal(vector) {
            self.record_query();
            let name = vector_name(ordinal);
            let changed = (&[&name[..]][..], 0..self.rows());
            let build = |rows: &[u32]| (self.builders.layer)(self, ordinal, rows, &self.shapes);
            let runs = self.log.cache.vectors.runs(ordinal, &self.log, changed, build)?;
            layers.extend(runs.into_iter().map(|run| VectorLayer { segment: run.index, rows: run.rows }));
        }
        Ok(layers)
    }

    fn column(&self, field: &str) -> Result<Option<FieldColumn>, Fault> {
        let Some(mut column) = self.segment.column(field)? else { return Ok(None) };
        // A cell contains a whole top-level field.
        let is_top_level = !field.contains('.');
        for patched in self.patched_on(field) {
            column.patch(
                patched.list().iter().map(|(row, cell)| (*row, cell.value().filter(|_| is_top_level))),
            );
        }
        Ok(Some(column))
    }

    fn term_counts(&self, field: &str, terms_max: usize) -> Result<Option<TermCounts>, Fault> {
        if self.patched_on(field).is_empty() { self.segment.term_counts(field, terms_max) } else { Ok(None) }
    }

    fn evaluates_cheaply(&self, filter: &CompiledFilter) -> bool {
        self.segment.evaluates_cheaply(filter)
    }

    fn cost(&self, filter: &CompiledFilter) -> u64 {
        let patched: usize = self.patched_in(filter).iter().map(|field| field.cells.len()).sum();
        self.segment.cost(filter).saturating_add(patched as u64 * PATCHED_VALUE_COST)
    }

    fn has_cached_matches(&self, filter: &CompiledFilter) -> bool {
        self.segment.has_cached_matches(filter)
    }

    fn matching(&self, filter: &CompiledFilter) -> Result<FilterMatches, Fault> {
        let stored = self.segment.matching(filter)?;
        let fields = self.patched_in(filter);
        if fields.is_empty() {
            return Ok(stored);
        }
        let matches = self.patched_matches(filter, &fields)?;
        if let Some(combined) = matches.combined.get() {
            return Ok(combined.clone());
        }
        meter::charge(self.rows() as usize / 16);
        let mut rows = Bitset::clone(&stored);
        rows.and_not(&matches.patched);
        if self.live() == self.rows() {
            rows.or(&matches.passing);
        } else {
            let live = metered::each(5, matches.passing.iter()).filter(|row| self.is_live(*row));
            live.for_each(|row| _ = rows.insert(row));
        }
        Ok(matches.combined.get_or_init(|| stored.with_rows(rows)).clone())
    }

    fn few_matching(&self, filter: &CompiledFilter, max: usize) -> Result<Option<Vec<u32>>, Fault> {
        if self.patched_in(filter).is_empty() { self.segment.few_matching(filter, max) } else { Ok(None) }
    }

    fn has_words(&self, field: &TextField) -> bool {
        self.segment.has_words(field)
    }

    fn indexes_patched_words(&self, field: &TextField) -> bool {
        !self.patched_on(&field.name).is_empty()
    }

    fn words(&self, field: &TextField) -> Result<Vec<WordIndexPart>, Fault> {
        let mut parts = self.segment.words(field)?;
        if !self.indexes_patched_words(field) {
            return Ok(parts);
        }
        let names: Vec<&[u8]> = names_on_path(&field.name).map(str::as_bytes).collect();
        for part in &mut parts {
            let key = (field.clone(), part.base, part.index.rows());
            let changed = (&names[..], part.base..part.base + part.index.rows());
            let runs = self
                .log
                .cache
                .words
                .runs(key, &self.log, changed, |rows| self.index_words(field, part, rows))?;
            part.layers.extend(runs.into_iter().map(|run| run.index));
        }
        Ok(parts)
    }

    fn deleted_sum(&self, key: SumKey, sum_of: &dyn Fn(&[u32]) -> u64) -> u64 {
        self.segment.deleted_sum(key, sum_of)
    }

    fn nearest(&self, request: &NearestQuery<'_>, stats: &mut Stats) -> Result<Vec<Neighbor>, Fault> {
        self.segment.nearest(request, stats)
    }

    fn nearest_batch(&self, requests: &[NearestQuery<'_>]) -> Result<Vec<(Vec<Neighbor>, Stats)>, Fault> {
        self.segment.nearest_batch(requests)
    }

    fn vector_blocks(&self, vector: &str) -> Vec<SegmentBlock<'_>> {
        self.segment.vector_blocks(vector)
    }

    fn live_set(&self) -> Bitset {
        self.segment.live_set()
    }

    fn accepted_vectors<'a>(
        &'a self,
        vector: &str,
        rows: Option<&'a FilterMatches>,
    ) -> Option<AcceptedVectors<'a>> {
        self.segment.accepted_vectors(vector, rows)
    }

    fn add_sparse_stats(
        &self,
        vector: &str,
        rows: Option<&FilterMatches>,
        stats: &mut SparseStats,
    ) -> Result<(), Fault> {
        self.segment.add_sparse_stats(vector, rows, stats)
    }
}
