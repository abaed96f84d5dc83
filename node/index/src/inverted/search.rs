//! The postings of sparse vectors as [`ScoredList`]s.

use std::ops::Range;

use crate::pruning::{Collector, ListQuery, NO_ROW, ScoredList, skip_below};

/// Number of postings that share their extremes. Blocks ignore the borders between indices.
const BLOCK: usize = 64;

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
    /// The result of the last search for a row.
    position: usize,
}

impl<'a> SparseList<'a> {
    /// Creates the list for a range of all postings.
    pub(super) fn new(all: &'a [[u32; 2]], blocks: &'a [Extremes], range: Range<usize>, weight: f32) -> Self {
        let offset = range.start;
        let postings = all.get(range).unwrap_or_default();
        let list =
            SparseList { postings, offset, blocks, extremes: Extremes::default(), weight, position: 0 };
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

    /// Returns the position of the first posting from `row` on.
    #[inline]
    fn seek(&mut self, row: u32) -> usize {
        let is_behind = self.postings[..self.position].last().is_some_and(|[previous, _]| *previous >= row);
        let from = if is_behind { 0 } else { self.position };
        self.position = skip_below(self.postings, from, |[other, _]| *other < row);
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
        let start = self.seek(range.start);
        let end = skip_below(self.postings, start, |[row, _]| *row < range.end);
        self.block_extremes(start..end).bound(self.weight).min(self.bound())
    }

    fn next_row(&mut self, from: u32) -> u32 {
        self.postings.get(self.seek(from)).map_or(NO_ROW, |[row, _]| *row)
    }

    #[inline]
    fn for_each(&mut self, range: Range<u32>, mut visit: impl FnMut(u32, f64)) {
        let weight = f64::from(self.weight);
        for [row, value] in &self.postings[self.seek(range.start)..self.seek(range.end)] {
            visit(*row, weight * f64::from(f32::from_bits(*value)));
        }
    }

    #[inline]
    fn look_up(&mut self, rows: &[u32], mut visit: impl FnMut(usize, f64)) {
        let mut position = 0;
        while let Some(&row) = rows.get(position) {
            let Some(&[next, value]) = self.postings.get(self.seek(row)) else { return };
            if next == row {
                visit(position, f64::from(self.weight) * f64::from(f32::from_bits(value)));
            }
            position = skip_below(rows, position + 1, |row| *row < next);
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
