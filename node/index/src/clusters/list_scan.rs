//! Estimates the distances of the rows of a list, and collects those that may be among the nearest.
//!
//! A scan waits for the memory most of the time. So it first *screens* a list of long sketches by their
//! [prefixes](Prefix), and reads the rest of a block only if one of its rows may be near enough.

use flotilla_meter as meter;
use rustc_hash::FxHashSet;

use super::copies::COPY;
use super::routing::RoutedList;
use super::space::QueryPoint;
use super::tables::{Prefix, Tables};
use super::{BLOCK_LINES_MAX, Clusters, IndexBody};
use crate::distance::code_kernels::{BoundCondition, CODE_KERNELS, SLOTS};
use crate::distance::prefetch::prefetch;
use crate::{
    Duplicates, IndexSearch, Neighbor, RowFilter, Shortlist, Stats, TopK, VectorIndex as _, VectorQuery,
};

/// Factor of the error bound at the lowest effort, its increase for each doubling of the effort, and its
/// maximum. The unit is one standard deviation.
const ERROR_FACTOR_MIN: f32 = 1.3;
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
/// Minimum number of rows that determine the end of a search. Fewer can all be early by chance.
const BEST_ROWS_MIN: usize = 24;
/// A search for ten hits rarely offers more rows.
const OFFERED_ROWS_USUAL: usize = 896;

/// The candidates of a search, from all its indexes.
pub(super) struct ListCandidates {
    k: usize,
    /// The rows of each index follow those of the previous one.
    shortlist: Shortlist,
    /// Set if error bounds do not determine the number of rows to re-rank.
    rerank_count: Option<usize>,
    error_factor: f32,
    /// The lowest estimates, each with its value of `list` in place of its row.
    pub best: TopK,
    /// Number of lists that the search has read before the current one.
    pub list: u32,
    /// The rows that were offered, and whether by their copy. `None` if the search ignores copies.
    offered: Option<FxHashSet<(u32, bool)>>,
}

/// A query that is prepared for the lists of one index.
pub(super) struct ListScan<'a> {
    pub body: IndexBody<'a>,
    pub point: QueryPoint,
    pub tables: Tables,
    pub stats: Stats,
    duplicates: Duplicates<'a>,
    query: VectorQuery<'a>,
    row_count: usize,
    /// The number of its first row among the [`ListCandidates`].
    base: u32,
}

/// How the blocks of a list get into the processor's cache.
#[derive(Clone, Copy)]
pub(super) enum Prefetch<'a> {
    /// They are probably there.
    None,
    /// The scan prefetches each block, and finally this block of the next list.
    Ahead(BlockAt<'a>),
    /// The screening has loaded the list. Each block that is needed has the bit of its position, modulo 64.
    Screened(u64),
}

/// An index, and the number of one of its blocks.
pub(super) type BlockAt<'a> = (IndexBody<'a>, u32);

impl ListCandidates {
    pub fn new(index: &Clusters, search: &IndexSearch<'_>) -> ListCandidates {
        let IndexSearch { query, k, effort } = *search;
        let mut rerank_count = effort.rerank_count.map(|count| count.max(k));
        let mut distance_max = query.distance_max;
        if !index.has_error_bounds() {
            let by_effort = effort.width.saturating_mul(MANHATTAN_RERANK_PER_EFFORT);
            rerank_count.get_or_insert(by_effort.saturating_add(k.saturating_mul(MANHATTAN_RERANK_PER_HIT)));
            distance_max = f32::INFINITY;
        }
        // The error bounds hold only with some probability. A higher recall needs wider bounds, not only more
        // lists.
        let doublings = (effort.width.max(EFFORT_MIN) as f32 / EFFORT_MIN as f32).log2();
        ListCandidates {
            k,
            shortlist: Shortlist::new(rerank_count.unwrap_or(k)).with_distance_max(distance_max),
            rerank_count,
            error_factor: (ERROR_FACTOR_MIN + ERROR_FACTOR_STEP * doublings).min(ERROR_FACTOR_MAX),
            best: TopK::new(0),
            list: 0,
            offered: None,
        }
    }

    /// See [`Shortlist::expect_remote_rows`].
    pub fn expect_remote_rows(&mut self) {
        self.shortlist.expect_remote_rows();
    }

    /// Also collects [`ListCandidates::best`], which ignores the maximum distance.
    pub fn with_best_rows(self) -> ListCandidates {
        ListCandidates { best: TopK::new(self.k.max(BEST_ROWS_MIN)), ..self }
    }

    /// Lets the scans also read [copies](super::copies). Must precede the first one.
    pub fn use_copies(&mut self) {
        self.offered = Some(FxHashSet::with_capacity_and_hasher(OFFERED_ROWS_USUAL, Default::default()));
    }

    /// Returns the bits of a link that are its row. An ignored copy keeps its mark, and so is out of range.
    fn row_mask(&self) -> u32 {
        if self.offered.is_some() { !COPY } else { u32::MAX }
    }

    /// Records a sketch, and returns false if the other sketch of its row was offered. A repeated one passes,
    /// so that the re-ranking detects the damage.
    fn is_new(&mut self, row: u32, is_copy: bool) -> bool {
        let Some(offered) = &mut self.offered else { return true };
        offered.insert((row, is_copy));
        !offered.contains(&(row, !is_copy))
    }

    /// Returns the factor of the `error` of a sketch in this list.
    fn doubt(&self, routed: &RoutedList, squared_error: f32) -> f32 {
        2.0 * self.error_factor * (routed.squared_distance + squared_error).sqrt()
    }

    /// Returns the nearest rows by their full vectors, for each scan.
    pub fn rerank(self, scans: &mut [ListScan<'_>]) -> Vec<Vec<Neighbor>> {
        let nearest = self.shortlist.finish_with(self.rerank_count, &mut |rows, top| {
            // Sorting groups the rows by index. All vectors are requested before the first is read.
            rows.sort_unstable();
            let mut rest = rows;
            let mut by_scan = Vec::with_capacity(scans.len());
            for scan in scans.iter_mut().rev() {
                let start = rest.partition_point(|row| *row < scan.base);
                let own = rest.split_off_mut(start..).unwrap_or_default();
                own.iter_mut().for_each(|row| *row -= scan.base);
                scan.query.rows.file().inspect(|file| file.request(own));
                by_scan.push((scan, own));
            }
            debug_assert!(rest.is_empty(), "each row belongs to an index");
            for (scan, own) in by_scan {
                scan.query.rescore_into(own, scan.base, top, &mut scan.stats);
            }
        });
        let mut found: Vec<Vec<Neighbor>> = vec![Vec::new(); scans.len()];
        for neighbor in nearest.into_iter().take(self.k) {
            let part = scans.partition_point(|scan| scan.base <= neighbor.row) - 1;
            let row = neighbor.row - scans[part].base;
            // Only a damaged block contains a row twice.
            if found[part].last().is_some_and(|last| last.row == row) {
                scans[part].body.report_damaged_block();
            }
            found[part].push(Neighbor { row, ..neighbor });
        }
        found
    }
}

impl<'a> ListScan<'a> {
    pub fn new(index: &'a Clusters, query: VectorQuery<'a>, base: u32) -> ListScan<'a> {
        let point = index.space.map_query(query.vector);
        meter::charge(10 * point.values.len());
        ListScan {
            body: index.body(),
            tables: Tables::new(&point.values),
            point,
            stats: Stats::default(),
            duplicates: index.duplicates(),
            query,
            row_count: query.rows.len(),
            base,
        }
    }

    /// Screens a list if that is possible. `next` is the first block of the next list. The caller should do
    /// other work before it scans the list.
    pub fn screen(
        &self,
        routed: &RoutedList,
        candidates: &ListCandidates,
        next: BlockAt<'a>,
    ) -> Prefetch<'a> {
        let Some(prefix) = self.tables.prefix.filter(|_| !routed.list.is_far) else {
            return Prefetch::Ahead(next);
        };
        let condition = BoundCondition {
            step: -2.0 * prefix.step,
            lowest: -2.0 * prefix.lowest,
            doubt: -candidates.doubt(routed, prefix.squared_error),
            bound: self.bound(routed, candidates),
        };
        let mut needed = 0;
        for (position, block) in (0..).zip(self.body.blocks(&routed.list)) {
            if block.links[0] & candidates.row_mask() >= COPY {
                break;
            }
            let (body, number) = self.block_after(routed, position, next);
            body.prefetch_block(number, Prefix::PAIRS);
            if (CODE_KERNELS.sketches)(&self.tables.counts[..Prefix::PAIRS], &block, &condition) != 0 {
                needed |= 1 << (position % u64::BITS);
                prefetch(&block.sketches[Prefix::PAIRS..], BLOCK_LINES_MAX);
            }
        }
        Prefetch::Screened(needed)
    }

    /// Offers the rows of a list that may be near enough, and returns about the number of its accepted rows.
    pub fn scan_list(
        &mut self,
        routed: &RoutedList,
        candidates: &mut ListCandidates,
        prefetch: Prefetch<'a>,
    ) -> usize {
        let own_tables = routed.list.is_far.then(|| {
            let centroid = self.body.centroid(routed.number);
            Tables::new(&self.point.values.iter().zip(centroid).map(|(a, b)| a - b).collect::<Vec<f32>>())
        });
        let tables = own_tables.as_ref().unwrap_or(&self.tables);
        // For the query q, the centroid c and a row c + r, |q - c - r|² = |q - c|² + |r|² - 2 <q - c, r>.
        // Only the last term is estimated, from the signs of r. Its error is proportional to |q - c| (RaBitQ:
        // Gao and Long, SIGMOD 2024), and the rounding of the tables adds to its variance.
        let factor = self.point.factor;
        let (base, rounding) = self.base_and_rounding(routed);
        let doubt = candidates.doubt(routed, tables.squared_rounding);
        let mut accepted = 0;
        let mut is_mostly_live = false;
        let row_mask = candidates.row_mask();
        let blocks = self.body.block_range(&routed.list);
        if !matches!(prefetch, Prefetch::Screened(_)) {
            self.body.load(blocks.clone());
        }
        for (position, block) in (0..).zip(self.body.blocks_in(blocks)) {
            if block.links[0] & row_mask >= COPY {
                break;
            }
            if let Prefetch::Ahead(next) = prefetch {
                let (body, number) = self.block_after(routed, position, next);
                body.prefetch_block(number, block.sketches.len());
            }
            self.stats.visited += SLOTS as u64;
            meter::read(SLOTS * (self.point.values.len() / 8 + 16));
            let filter = if is_mostly_live { RowFilter::All } else { self.query.filter };
            let (count, maybe_accepted) =
                self.accepted_slots(filter, &block.links.map(|link| link & row_mask));
            // The rest of the list needs no samples, which cost 12 % of a search.
            is_mostly_live |= matches!(filter, RowFilter::Live { .. }) && count > SLOTS / 2;
            accepted += count;
            let is_excluded =
                matches!(prefetch, Prefetch::Screened(needed) if needed >> (position % u64::BITS) & 1 == 0);
            if maybe_accepted == 0 || is_excluded {
                continue;
            }
            let condition = BoundCondition {
                step: -2.0 * tables.step,
                lowest: -2.0 * tables.lowest,
                doubt: -doubt,
                bound: self.bound(routed, candidates),
            };
            let mut mask = (CODE_KERNELS.sketches)(&tables.counts, &block, &condition) & maybe_accepted;
            if mask == 0 {
                continue;
            }
            // Few blocks reach this point, so computing their sums again costs less than storing all sums.
            let sums = (CODE_KERNELS.sketch_sums)(&tables.counts, block.sketches);
            while mask != 0 {
                let slot = mask.trailing_zeros() as usize;
                mask &= mask - 1;
                let row = block.links[slot] & row_mask;
                if self.accepts(row) && candidates.is_new(self.base + row, row != block.links[slot]) {
                    let signed = condition.step * f32::from(sums[slot]) + condition.lowest;
                    let estimate = base + factor * (block.add[slot] + block.scale[slot] * signed);
                    let error = factor * doubt * block.error[slot] + rounding;
                    candidates.shortlist.offer(self.base + row, estimate, error);
                    candidates.best.push(Neighbor { row: candidates.list, distance: estimate });
                }
            }
        }
        accepted
    }

    fn block_after(&self, routed: &RoutedList, position: u32, next: BlockAt<'a>) -> BlockAt<'a> {
        let number = routed.list.blocks.start + position + 1;
        if number == routed.list.blocks.end { next } else { (self.body, number) }
    }

    /// Returns the part of the distance that all rows of a list share, and its rounding error.
    fn base_and_rounding(&self, routed: &RoutedList) -> (f32, f32) {
        let QueryPoint { factor, offset, .. } = self.point;
        let to_centroid = factor * routed.squared_distance;
        (to_centroid + offset, ROUNDING_ERROR * (to_centroid + offset.abs()))
    }

    /// Returns the distance up to which a row can enter the shortlist or the best rows. It has the unit of
    /// the sketches, so that the kernel tests a whole block.
    fn bound(&self, routed: &RoutedList, candidates: &ListCandidates) -> f32 {
        let (base, rounding) = self.base_and_rounding(routed);
        let distance = candidates.shortlist.bound().max(candidates.best.bound());
        // `min` replaces NaN, which must not exclude a row.
        ((distance + rounding - base) / self.point.factor).min(f32::INFINITY)
    }

    fn accepts(&self, row: u32) -> bool {
        // Empty slots and damaged blocks contain rows beyond the end. A row represents all equal rows.
        (row as usize) < self.row_count && self.duplicates.any(row, |row| self.query.filter.contains(row))
    }

    /// Returns about the number of accepted rows of a block, and the mask of the slots that may contain one.
    fn accepted_slots(&self, filter: RowFilter<'_>, rows: &[u32; SLOTS]) -> (usize, u32) {
        let mask = match filter {
            RowFilter::All | RowFilter::AllExcept(_) => {
                return (rows.iter().filter(|row| **row < !COPY).count(), u32::MAX);
            }
            RowFilter::Live { .. } => {
                let sample = rows[LIVE_SAMPLE_STEP / 2..].iter().step_by(LIVE_SAMPLE_STEP);
                return (sample.filter(|row| self.accepts(**row)).count() * LIVE_SAMPLE_STEP, u32::MAX);
            }
            // This case has no branch that depends on the filter.
            RowFilter::Bits(bits) if self.duplicates.is_empty() => mask_of(rows, |row| bits.contains(row)),
            RowFilter::Bits(_) => mask_of(rows, |row| self.accepts(row)),
        };
        (mask.count_ones() as usize, mask)
    }
}

fn mask_of(rows: &[u32; SLOTS], is_set: impl Fn(u32) -> bool) -> u32 {
    rows.iter().rev().fold(0, |mask, row| mask << 1 | u32::from(is_set(*row)))
}
