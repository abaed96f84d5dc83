//! Searches a cluster index: scans the nearest lists, and re-ranks the rows that may be among the nearest.
//!
//! The effort determines the number of **accepted** rows to scan. So a search with a filter, or among deleted
//! rows, reads further lists until it has seen as many rows as one without, and it returns fewer than `k`
//! rows only if it has read all lists.

use flotilla_meter as meter;

use super::routing::{ListRouter, RoutedList};
use super::space::QueryPoint;
use super::tables::Tables;
use super::{Clusters, IndexBody};
use crate::distance::code_kernels::{BoundCondition, CODE_KERNELS, SLOTS, SketchBlock};
use crate::shortlist::Shortlist;
use crate::{
    Distance, Duplicates, Effort, IndexSearch, Neighbor, RowFilter, Stats, VectorIndex as _, VectorQuery,
};

/// With more lists than this, one unit of effort scans more than one list.
const LISTS_PER_EFFORT_BASE: f64 = 8_192.0;
/// Factor of the error bound at the lowest effort, its increase for each doubling of the effort, and its
/// maximum. The unit is one standard deviation.
const ERROR_FACTOR_MIN: f32 = 1.2;
const ERROR_FACTOR_STEP: f32 = 0.25;
const ERROR_FACTOR_MAX: f32 = 3.0;
const EFFORT_MIN: usize = 16;
/// Relative rounding error of the terms of an estimate.
const ROUNDING_ERROR: f32 = 1e-6;
/// Rows that a search by Manhattan distance re-ranks, per unit of effort and per hit.
const MANHATTAN_RERANK_PER_EFFORT: usize = 2;
const MANHATTAN_RERANK_PER_HIT: usize = 4;
/// Of the deletion marks of a block, every eighth is read to count the live rows, because each read misses
/// the processor's cache.
const LIVE_SAMPLE_STEP: usize = 8;
/// The first round of lists has the size of a search with this effort, and each further round is at most
/// [`GROWTH_MAX`] times as large as all before. Small rounds let the links of the lists guide the search.
const FIRST_EFFORT: usize = 8;
const GROWTH_MAX: usize = 2;
/// Effort of the search that finds the first bound of a scan of all lists.
const BOUND_EFFORT: usize = 16;
/// Number of lists that a scan of all lists requests from the disk at a time.
const LISTS_AHEAD: usize = 256;

/// A query in the space of the index, with its lookup tables.
struct PreparedQuery {
    point: QueryPoint,
    tables: Tables,
}

impl PreparedQuery {
    fn new(index: &Clusters, query: &VectorQuery<'_>) -> PreparedQuery {
        let point = index.space.map_query(query.vector);
        PreparedQuery { tables: Tables::new(&point.values), point }
    }
}

/// One search in progress.
struct ListScan<'a> {
    body: IndexBody<'a>,
    duplicates: Duplicates<'a>,
    query: VectorQuery<'a>,
    row_count: usize,
    k: usize,
    rerank_count: Option<usize>,
    prepared: &'a PreparedQuery,
    error_factor: f32,
    shortlist: Shortlist,
    /// Number of slots that were read, of accepted rows in them, and of rows that were offered to the
    /// shortlist.
    slots: usize,
    accepted: usize,
    offered: usize,
}

impl Clusters {
    /// Returns the number of accepted rows that a search with this effort scans.
    pub fn rows_for_effort(&self, width: usize) -> usize {
        let lists = f64::from(self.header.lists.max(1));
        let list_rows = f64::from(self.header.rows) / lists;
        (width as f64 * list_rows * (lists / LISTS_PER_EFFORT_BASE).max(1.0).sqrt()).ceil() as usize
    }

    /// Returns the first rows of the `k` nearest groups of equal rows. May omit rows beyond `distance_max`.
    pub(crate) fn search_lists(
        &self,
        search: &IndexSearch<'_>,
        distance_max: Option<f32>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        if search.k == 0 {
            return Vec::new();
        }
        if self.is_exhaustive(search.effort.width) {
            return self.scan_all(&[*search], distance_max, stats).pop().unwrap_or_default();
        }
        self.search_nearest_lists(search, distance_max, stats)
    }

    /// Whether a search with this effort reads all lists.
    pub(crate) fn is_exhaustive(&self, width: usize) -> bool {
        self.rows_for_effort(width) >= self.header.rows as usize
    }

    fn search_nearest_lists(
        &self,
        search: &IndexSearch<'_>,
        distance_max: Option<f32>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        self.begin_search();
        let prepared = PreparedQuery::new(self, &search.query);
        let mut scan = ListScan::new(self, &prepared, search, distance_max);
        let mut router = ListRouter::new(self, &prepared.point.values, &prepared.tables);
        let wanted = self.rows_for_effort(search.effort.width).max(search.k);
        while !scan.is_done(wanted) {
            let lists = router.next_lists(scan.slots_for(wanted, self.rows_for_effort(FIRST_EFFORT)));
            if lists.is_empty() {
                break;
            }
            lists.iter().for_each(|routed| scan.body.request_blocks(&routed.list));
            for (position, routed) in lists.iter().enumerate() {
                let next = lists.get(position + 1).unwrap_or(routed);
                scan.scan_list(routed, Some(next.list.blocks.start));
                if scan.is_done(wanted) {
                    break;
                }
            }
        }
        stats.distances += router.distances as u64;
        scan.finish(stats)
    }

    /// Scans all lists for several searches, and reads each list once. Returns the first rows of the nearest
    /// groups of equal rows.
    pub(crate) fn scan_all(
        &self,
        searches: &[IndexSearch<'_>],
        distance_max: Option<f32>,
        stats: &mut Stats,
    ) -> Vec<Vec<Neighbor>> {
        let prepared: Vec<PreparedQuery> =
            searches.iter().map(|search| PreparedQuery::new(self, &search.query)).collect();
        let mut scans = Vec::with_capacity(searches.len());
        for (search, prepared) in searches.iter().zip(&prepared) {
            let bound = self.first_bound(search, distance_max, stats);
            scans.push(ListScan::new(self, prepared, search, bound));
        }
        let body = self.body();
        let kernel = Distance::Euclidean.kernel();
        for number in 0..self.header.lists {
            if (number as usize).is_multiple_of(LISTS_AHEAD) {
                body.request_lists(number..self.header.lists.min(number + LISTS_AHEAD as u32));
            }
            let list = body.list(number);
            let mut routed = RoutedList { number, list, squared_distance: 0.0 };
            for scan in &mut scans {
                meter::read(size_of_val(body.centroid(number)));
                routed.squared_distance = kernel.one(&scan.prepared.point.values, body.centroid(number));
                scan.scan_list(&routed, None);
            }
        }
        stats.distances += u64::from(self.header.lists) * scans.len() as u64;
        scans.into_iter().map(|scan| scan.finish(stats)).collect()
    }

    /// Returns a bound for a scan of all lists from a short search. Without one, the scan would collect many
    /// rows at first.
    fn first_bound(
        &self,
        search: &IndexSearch<'_>,
        distance_max: Option<f32>,
        stats: &mut Stats,
    ) -> Option<f32> {
        let is_useful = self.has_error_bounds() && search.effort.rerank_count.is_none() && search.k > 0;
        // With a selective filter, the short search would read all lists too.
        if !is_useful
            || self.is_exhaustive(4 * BOUND_EFFORT)
            || matches!(search.query.filter, RowFilter::Bits(_))
        {
            return distance_max;
        }
        // Twice the rows, so that the estimates of the nearest ones are clearly within the bound.
        let short = IndexSearch { k: search.k.saturating_mul(2), effort: BOUND_EFFORT.into(), ..*search };
        let found = self.search_nearest_lists(&short, distance_max, stats);
        let bound = found.get(short.k - 1).map(|neighbor| neighbor.distance);
        bound.into_iter().chain(distance_max).reduce(f32::min)
    }

    /// Returns an empty shortlist, and the fixed number of rows to re-rank if error bounds do not determine
    /// it.
    fn shortlist(&self, k: usize, effort: Effort, distance_max: Option<f32>) -> (Shortlist, Option<usize>) {
        if self.space.estimates_distance() {
            let capacity = effort.rerank_count.unwrap_or(0).max(k);
            let shortlist = Shortlist::new(capacity).with_distance_max(distance_max.unwrap_or(f32::INFINITY));
            return (shortlist, effort.rerank_count.map(|_| capacity));
        }
        let by_effort = effort.width.saturating_mul(MANHATTAN_RERANK_PER_EFFORT);
        let count = effort.rerank_count.unwrap_or(by_effort.max(k.saturating_mul(MANHATTAN_RERANK_PER_HIT)));
        (Shortlist::new(count.max(k)), Some(count))
    }
}

impl<'a> ListScan<'a> {
    fn new(
        index: &'a Clusters,
        prepared: &'a PreparedQuery,
        search: &IndexSearch<'a>,
        distance_max: Option<f32>,
    ) -> ListScan<'a> {
        let IndexSearch { query, k, effort } = *search;
        let doublings = (effort.width.max(EFFORT_MIN) as f32 / EFFORT_MIN as f32).log2();
        let (shortlist, rerank_count) = index.shortlist(k, effort, distance_max);
        ListScan {
            body: index.body(),
            duplicates: index.duplicates(),
            query,
            row_count: query.rows.len(),
            k,
            rerank_count,
            prepared,
            error_factor: (ERROR_FACTOR_MIN + ERROR_FACTOR_STEP * doublings).min(ERROR_FACTOR_MAX),
            shortlist,
            slots: 0,
            accepted: 0,
            offered: 0,
        }
    }

    /// Whether the scan has seen `wanted` accepted rows, and has `k` candidates or a bound that makes more
    /// unnecessary.
    fn is_done(&self, wanted: usize) -> bool {
        self.accepted >= wanted && (self.offered >= self.k || self.shortlist.bound().is_finite())
    }

    /// Re-ranks the candidates.
    fn finish(self, stats: &mut Stats) -> Vec<Neighbor> {
        stats.visited += self.slots as u64;
        let mut found = self.shortlist.finish(&self.query, self.rerank_count, stats);
        // Only a damaged block contains a row twice.
        if found.windows(2).any(|pair| pair[0].row == pair[1].row) {
            self.body.report_damaged_block();
        }
        found.truncate(self.k);
        found
    }

    /// Estimates the number of further slots that contain the rest of `wanted` accepted rows.
    fn slots_for(&self, wanted: usize, first_slots: usize) -> usize {
        if self.slots == 0 {
            return wanted.min(first_slots);
        }
        let missing = wanted.saturating_sub(self.accepted).max(SLOTS);
        (missing.saturating_mul(self.slots) / self.accepted.max(1)).min(self.slots.saturating_mul(GROWTH_MAX))
    }

    /// Offers the rows of a list that may be near enough. With `next`, the first block of the next list, it
    /// prefetches blocks.
    fn scan_list(&mut self, routed: &RoutedList, next: Option<u32>) {
        let PreparedQuery { point, tables } = self.prepared;
        let own_tables = routed.list.is_far.then(|| {
            let centroid = self.body.centroid(routed.number);
            Tables::new(&point.values.iter().zip(centroid).map(|(a, b)| a - b).collect::<Vec<f32>>())
        });
        let tables = own_tables.as_ref().unwrap_or(tables);
        let QueryPoint { factor, offset, .. } = *point;
        let base = factor * routed.squared_distance + offset;
        let rounding = ROUNDING_ERROR * (factor * routed.squared_distance + offset.abs());
        let doubt = 2.0 * self.error_factor * (routed.squared_distance + tables.squared_rounding).sqrt();
        let mut ahead = next.map(|next| routed.list.blocks.clone().skip(1).chain([next]));
        for block in self.body.blocks(&routed.list) {
            if let Some(next_block) = ahead.as_mut().and_then(Iterator::next) {
                self.body.prefetch_block(next_block);
            }
            self.slots += SLOTS;
            meter::read(SLOTS * (point.values.len() / 8 + 16));
            let maybe_accepted = self.count_accepted(&block);
            if maybe_accepted == 0 {
                continue;
            }
            let bound = (self.shortlist.bound() + rounding - base) / factor;
            let condition = BoundCondition {
                step: -2.0 * tables.step,
                lowest: -2.0 * tables.lowest,
                doubt: -doubt,
                bound: if bound.is_nan() { f32::INFINITY } else { bound },
            };
            let mut mask = (CODE_KERNELS.sketches)(&tables.counts, &block, &condition) & maybe_accepted;
            if mask == 0 {
                continue;
            }
            let sums = (CODE_KERNELS.sketch_sums)(&tables.counts, block.sketches);
            while mask != 0 {
                let slot = mask.trailing_zeros() as usize;
                mask &= mask - 1;
                if self.accepts(block.links[slot]) {
                    let signed = condition.step * f32::from(sums[slot]) + condition.lowest;
                    let estimate = base + factor * (block.add[slot] + block.scale[slot] * signed);
                    self.shortlist.offer(
                        block.links[slot],
                        estimate,
                        factor * doubt * block.error[slot] + rounding,
                    );
                    self.offered += 1;
                }
            }
        }
    }

    fn accepts(&self, row: u32) -> bool {
        (row as usize) < self.row_count && self.duplicates.any(row, |row| self.query.filter.contains(row))
    }

    /// Counts the accepted rows of a block, and returns the mask of the slots that may contain one.
    fn count_accepted(&mut self, block: &SketchBlock<'_>) -> u32 {
        match self.query.filter {
            RowFilter::All | RowFilter::AllExcept(_) => {
                self.accepted += block.links.iter().filter(|row| **row != u32::MAX).count();
                u32::MAX
            }
            RowFilter::Live { .. } => {
                let sample = block.links[LIVE_SAMPLE_STEP / 2..].iter().step_by(LIVE_SAMPLE_STEP);
                self.accepted += sample.filter(|row| self.accepts(**row)).count() * LIVE_SAMPLE_STEP;
                u32::MAX
            }
            RowFilter::Bits(_) => {
                let mask =
                    block.links.iter().rev().fold(0, |mask, row| mask << 1 | u32::from(self.accepts(*row)));
                self.accepted += mask.count_ones() as usize;
                mask
            }
        }
    }
}
