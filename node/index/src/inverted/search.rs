//! The postings of sparse vectors as [`ScoredList`]s.

use std::ops::Range;

use flotilla_meter as meter;

use crate::pruning::{Collector, ListQuery, NO_ROW, ScoredList, skip_below};

/// Number of postings that share their extremes. Blocks ignore the borders between indices.
const BLOCK: usize = 64;
/// Number of rows that are looked up together.
const BATCH: usize = 16;
/// Each round reduces the error of an estimated position to about its square root (Perl, Itai and Avni,
/// "Interpolation search: a log log N search", 1978).
const INTERPOLATIONS: usize = 3;
/// Longer lists have nearly the same bound in each window, so it is not worth the cache misses.
const SHORT_LIST_MAX: usize = 512;
/// Number of postings around an estimated position that are compared without branches.
const NEAR: usize = 8;
/// Number of fractional bits of a density.
const DENSITY_BITS: u32 = 24;

/// The lowest and the highest of 0 and some values.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Extremes {
    min: f32,
    max: f32,
}

impl Extremes {
    /// Returns the extremes of each block of all postings.
    pub(super) fn of_blocks(postings: &[[u32; 2]]) -> Vec<Extremes> {
        postings.chunks(BLOCK).map(Extremes::of).collect()
    }

    fn of(postings: &[[u32; 2]]) -> Extremes {
        let values = postings.iter().map(|[_, value]| f32::from_bits(*value));
        values.map(|value| Extremes { min: value, max: value }).fold(Extremes::default(), Extremes::join)
    }

    /// Plain comparisons are faster than `f32::min`, which also handles NaN.
    fn join(self, other: Extremes) -> Extremes {
        Extremes {
            min: if other.min < self.min { other.min } else { self.min },
            max: if other.max > self.max { other.max } else { self.max },
        }
    }

    fn bound(self, weight: f32) -> f64 {
        f64::from(weight) * f64::from(if weight < 0.0 { self.min } else { self.max })
    }
}

/// The postings of one index, times its value in the query.
#[derive(Clone)]
pub(super) struct SparseList<'a> {
    postings: &'a [[u32; 2]],
    /// The position of the first one among all postings.
    offset: usize,
    /// The extremes of the blocks of all postings.
    blocks: &'a [Extremes],
    extremes: Extremes,
    weight: f32,
    /// Postings per row, as a fixed-point number.
    density: i64,
    /// The result of the last search for a row.
    position: usize,
}

impl<'a> SparseList<'a> {
    /// Creates the list for a range of all postings.
    pub(super) fn new(all: &'a [[u32; 2]], blocks: &'a [Extremes], range: Range<usize>, weight: f32) -> Self {
        let offset = range.start;
        let postings = all.get(range).unwrap_or_default();
        meter::charge(100 + postings.len() / BLOCK);
        let span =
            postings.first().zip(postings.last()).map_or(1, |([first, _], [last, _])| last - first + 1);
        let density = ((postings.len() as i64) << DENSITY_BITS) / i64::from(span);
        let list = SparseList {
            postings,
            offset,
            blocks,
            extremes: Extremes::default(),
            weight,
            density,
            position: 0,
        };
        // The first and the last block also contain the values of other indices, which can be much higher.
        let head = (offset.next_multiple_of(BLOCK) - offset).min(postings.len());
        let tail = head + (postings.len() - head) / BLOCK * BLOCK;
        let ends = Extremes::of(&postings[..head]).join(Extremes::of(&postings[tail..]));
        SparseList { extremes: ends.join(list.block_extremes(head..tail)), ..list }
    }

    /// Returns the extremes of the blocks that contain these postings of the list.
    fn block_extremes(&self, positions: Range<usize>) -> Extremes {
        let blocks = (self.offset + positions.start) / BLOCK..(self.offset + positions.end).div_ceil(BLOCK);
        let blocks = self.blocks.get(blocks).filter(|_| !positions.is_empty()).unwrap_or_default();
        blocks.iter().copied().fold(Extremes::default(), Extremes::join)
    }

    /// Returns a better estimate for the position of `row`, if the rows of the list are evenly distributed.
    #[inline]
    fn interpolate(&self, position: usize, row: u32) -> usize {
        let Some([other, _]) = self.postings.get(position) else { return position.saturating_sub(1) };
        let distance = ((i64::from(row) - i64::from(*other)) * self.density) >> DENSITY_BITS;
        (position as i64 + distance).max(0).min(self.postings.len() as i64 - 1) as usize
    }

    /// Returns the position of the first posting from `row` on. The time is logarithmic in the error of
    /// `estimate`.
    #[inline(always)]
    fn find(&self, estimate: usize, row: u32) -> usize {
        let mut start = estimate.saturating_sub(NEAR / 2);
        if let Some(near) = self.postings[start..].first_chunk::<NEAR>() {
            let below = near.iter().filter(|[other, _]| *other < row).count();
            if (1..NEAR).contains(&below) {
                return start + below;
            }
        }
        let mut step = NEAR;
        while start > 0 && self.postings[start][0] > row {
            start = start.saturating_sub(step);
            step *= 2;
        }
        skip_below(self.postings, start, |[other, _]| *other < row)
    }

    /// Like [`find`](Self::find), near the previous result.
    #[inline]
    fn seek(&mut self, row: u32) -> usize {
        meter::charge(20);
        self.position = self.find(self.interpolate(self.interpolate(self.position, row), row), row);
        self.position
    }
}

impl ScoredList for SparseList<'_> {
    fn count(&self) -> usize {
        self.postings.len()
    }

    fn bound(&self) -> f64 {
        self.extremes.bound(self.weight)
    }

    fn bound_in(&mut self, range: Range<u32>) -> f64 {
        if self.postings.len() > SHORT_LIST_MAX {
            return self.bound();
        }
        let start = self.seek(range.start);
        let end = self.seek(range.end);
        self.block_extremes(start..end).bound(self.weight).min(self.bound())
    }

    fn next_row(&mut self, from: u32) -> u32 {
        self.postings.get(self.seek(from)).map_or(NO_ROW, |[row, _]| *row)
    }

    #[inline]
    fn for_each(&mut self, range: Range<u32>, mut visit: impl FnMut(u32, f64)) {
        let weight = f64::from(self.weight);
        let postings = &self.postings[self.seek(range.start)..self.seek(range.end)];
        meter::read(size_of_val(postings));
        for [row, value] in postings {
            visit(*row, weight * f64::from(f32::from_bits(*value)));
        }
    }

    fn look_up(&mut self, rows: &[u32], mut visit: impl FnMut(usize, f64)) {
        let Some((first, last)) = rows.first().zip(rows.last()) else { return };
        let expected = (i64::from(last - first) * self.density) >> DENSITY_BITS;
        if 2 * (expected as usize + 1) < rows.len() {
            let mut position = 0;
            return self.for_each(*first..last + 1, |row, score| {
                position = skip_below(rows, position, |other| *other < row);
                if rows[position] == row {
                    visit(position, score);
                }
            });
        }
        for (number, batch) in rows.chunks(BATCH).enumerate() {
            meter::charge(10 * batch.len());
            // Most time is spent waiting for memory. The reads of one round are independent, so they overlap.
            let mut estimates = [self.position; BATCH];
            for _ in 0..INTERPOLATIONS {
                for (estimate, row) in estimates.iter_mut().zip(batch) {
                    *estimate = self.interpolate(*estimate, *row);
                }
            }
            for (offset, (estimate, row)) in estimates.iter().zip(batch).enumerate() {
                self.position = self.find(*estimate, *row);
                if let Some([_, value]) = self.postings.get(self.position).filter(|[other, _]| other == row) {
                    visit(
                        BATCH * number + offset,
                        f64::from(self.weight) * f64::from(f32::from_bits(*value)),
                    );
                }
            }
        }
    }
}

/// Scores the rows of a search again like a scan: with 32 bits, in ascending order of index.
struct Rescorer<'a, C> {
    lists: Vec<SparseList<'a>>,
    /// Upper bound for the difference between both scores of a row.
    error_max: f64,
    collector: &'a mut C,
}

impl<C: Collector> Collector for Rescorer<'_, C> {
    type Error = C::Error;

    fn threshold(&self) -> f64 {
        if self.error_max.is_finite() {
            self.collector.threshold() - self.error_max
        } else {
            f64::NEG_INFINITY
        }
    }

    #[inline]
    fn accepts(&self, row: u32) -> bool {
        self.collector.accepts(row)
    }

    fn few_rows(&self, max: usize) -> Option<Vec<u32>> {
        self.collector.few_rows(max)
    }

    fn collect(&mut self, rows: &[u32], _: &[f64]) -> Result<(), C::Error> {
        let mut sums = vec![0.0_f64; rows.len()];
        for list in &mut self.lists {
            // The product is exact in 64 bits, so its rounding equals a product in 32 bits.
            list.look_up(rows, |position, product| {
                sums[position] = f64::from(sums[position] as f32 + product as f32)
            });
        }
        self.collector.collect(rows, &sums)
    }
}

/// See [`InvertedIndex::search`](super::InvertedIndex::search). `lists` are in ascending order of index.
pub(super) fn search<C: Collector>(
    lists: Vec<SparseList<'_>>,
    rows: u32,
    collector: &mut C,
) -> Result<u64, C::Error> {
    let magnitudes = lists.iter().map(|list| list.weight.abs() * list.extremes.max.max(-list.extremes.min));
    // Infinite if a sum can overflow, which disables the pruning.
    let sum_max = 2.0 * magnitudes.sum::<f32>();
    let error_max = lists.len() as f64 * f64::from(sum_max * f32::EPSILON + f32::MIN_POSITIVE);
    let mut rescorer = Rescorer { lists: lists.clone(), error_max, collector };
    ListQuery { bonus: lists, ..ListQuery::default() }.search(rows, &mut rescorer)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    /// Dense runs with wide gaps, for which interpolation is far off.
    fn row() -> impl Strategy<Value = u32> {
        prop_oneof![50 => 0_u32..300, 50 => 9_000_u32..9_100, 1 => Just(crate::MAX_ROWS as u32 - 1)]
    }

    proptest! {
        #[test]
        fn lookups_find_unevenly_distributed_rows(
            listed in btree_set(row(), 0..200),
            lookups in vec(btree_set(row(), 0..60), 1..5),
        ) {
            let postings: Vec<_> = listed.iter().map(|row| [*row, 1.0_f32.to_bits()]).collect();
            let blocks = Extremes::of_blocks(&postings);
            let mut list = SparseList::new(&postings, &blocks, 0..postings.len(), 1.0);
            for wanted in lookups {
                let rows = Vec::from_iter(wanted.iter().copied());
                let mut found = Vec::new();
                list.look_up(&rows, |position, _| found.push(rows[position]));
                prop_assert_eq!(found, Vec::from_iter(wanted.intersection(&listed).copied()));
                for row in rows {
                    prop_assert_eq!(list.next_row(row), listed.range(row..).next().map_or(NO_ROW, |next| *next));
                }
            }
        }
    }
}
