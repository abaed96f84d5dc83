//! Orders the lists for one query.
//!
//! The sketches of all centroids give estimates, and only centroids that may be among the nearest are
//! compared exactly. There is no tree: its upper levels lose neighbours if the data has more clusters than
//! they have centroids.
//!
//! **Links.** Beyond the few nearest lists, the distance of a centroid predicts little: among thousands of
//! unrelated lists, many are as near by chance as those with the remaining neighbours. So each list links to
//! the lists with rows near its own centroid. After a list was read, the priority of its linked lists moves
//! towards its rank.

use std::cmp::Reverse;

use flotilla_meter as meter;

use super::format::List;
use super::tables::Tables;
use super::{Clusters, IndexBody};
use crate::Distance;
use crate::distance::code_kernels::{CODE_KERNELS, SLOTS};
use crate::distance::prefetch::prefetch;
use crate::distance::vectorized::vectorized;
use crate::neighbor::to_ordered;

/// Factor of the error bound of the centroids' sketches, times the root of their length. A list that is
/// missed in one round can be found in the next. Short centroids have coarse sketches, and are cheap to
/// compare.
const ERROR_FACTOR: f32 = 10.0;
/// The weight of the linking list in the priority of a list.
const LINK_WEIGHT: f32 = 0.45;
/// The prefetched centroid is at least this many values ahead.
const VALUES_AHEAD: usize = 512;
/// Cache lines of a centroid to prefetch.
const LINES_AHEAD: usize = 64;

/// A list that a search reads.
#[derive(Clone, Debug)]
pub(super) struct RoutedList {
    pub number: u32,
    pub list: List,
    /// Squared distance from the query to the centroid.
    pub squared_distance: f32,
}

impl RoutedList {
    /// Returns the squared distance from the query to the centroid, relative to the mean of the rows. It is
    /// about 1 for a query that could be one of them, and infinite for a list with a single vector.
    pub fn remoteness(&self) -> f32 {
        let spread = self.list.rows_squared_length() - self.list.squared_length;
        if spread > 0.0 { self.squared_distance / spread } else { f32::INFINITY }
    }
}

/// A list with a centroid that was compared exactly.
struct ComparedList {
    number: u32,
    squared_distance: f32,
    /// See [`List::rank`].
    rank: f32,
    /// The priority at the start of the round, and the number.
    order: u64,
}

/// Returns lists in the order of their priority, the lowest first.
pub(super) struct ListRouter<'a> {
    body: IndexBody<'a>,
    query_squared: f32,
    /// By list, at first from its sketch. Finite until the list is returned, and then infinite.
    priorities: ListValues,
    /// The lower bound of each priority. Finite until the centroid is compared, and then infinite.
    lower_bounds: ListValues,
    /// By list: the rank of the first returned list that links to it, or infinity.
    linking_ranks: Vec<f32>,
    /// The compared lists that were not returned yet.
    compared: Vec<ComparedList>,
    /// Number of lists that were not returned yet.
    pub remaining: usize,
    /// Number of centroids that were compared.
    pub distances: u64,
}

impl<'a> ListRouter<'a> {
    pub fn new(index: &'a Clusters, tables: &Tables) -> ListRouter<'a> {
        let body = index.body();
        let count = index.header.lists as usize;
        let mut priorities = ListValues::with_capacity(count);
        let mut lower_bounds = ListValues::with_capacity(count);
        meter::read(count * (body.width / 8 + 16));
        let query_squared = tables.length * tables.length;
        let error_factor = 2.0 * ERROR_FACTOR * tables.length / (body.width as f32).sqrt();
        vectorized(
            #[inline(always)]
            || {
                for (start, block) in (0..count).step_by(SLOTS).zip(body.routing()) {
                    let sums = (CODE_KERNELS.sketch_sums)(&tables.counts, block.sketches);
                    let mut values = [0.0; SLOTS];
                    let mut lower = [0.0; SLOTS];
                    for slot in 0..SLOTS {
                        let signed = tables.step * f32::from(sums[slot]) + tables.lowest;
                        values[slot] =
                            finite(query_squared + block.add[slot] - 2.0 * block.scale[slot] * signed);
                        lower[slot] = finite(values[slot] - (error_factor * block.error[slot]).abs());
                    }
                    // Unused slots count as lists that were already returned.
                    if count - start < SLOTS {
                        values[count - start..].fill(f32::INFINITY);
                        lower[count - start..].fill(f32::INFINITY);
                    }
                    priorities.push(values);
                    lower_bounds.push(lower);
                }
            },
        );
        assert_eq!(priorities.blocks.len(), count.div_ceil(SLOTS), "the header determines the layout");
        ListRouter {
            body,
            query_squared,
            priorities,
            lower_bounds,
            linking_ranks: vec![f32::INFINITY; count],
            compared: Vec::new(),
            remaining: count,
            distances: 0,
        }
    }

    /// Returns the next lists, with about `slots` slots together. Returns none only if all lists were
    /// returned.
    pub fn next_lists(&mut self, query: &[f32], slots: usize) -> Vec<RoutedList> {
        meter::charge(self.linking_ranks.len() / 4);
        let count = slots / self.body.index.slots_per_list() + 1;
        // A list can only be among the next `count` if its lower bound reaches the priority of the last one.
        let threshold = self.priorities.nth_lowest(count);
        self.compare(query, &self.lower_bounds.lists_up_to(threshold));
        assert!(self.remaining == 0 || !self.compared.is_empty(), "no lower bound exceeds its priority");
        // Twice the number, because the nearest lists can be shorter than the average.
        let unsorted = self.sort_compared(2 * count);
        let mut lists = Vec::new();
        let mut taken = 0;
        while taken < slots.max(1)
            && self.compared.len() > unsorted
            && let Some(ComparedList { number, squared_distance, rank, .. }) = self.compared.pop()
        {
            if let Some(later) = self.compared.iter().nth_back(1) {
                prefetch(self.body.links(later.number), LINES_AHEAD);
            }
            let list = self.body.list(number);
            taken += list.blocks.len() * SLOTS;
            lists.push(RoutedList { number, list, squared_distance });
            debug_assert!(self.priorities.get(number) < f32::INFINITY, "each list is returned once");
            self.priorities.set(number, f32::INFINITY);
            self.follow_links(number, rank);
        }
        self.remaining -= lists.len();
        lists
    }

    /// Moves the first `count` compared lists to the end, the first one last. Returns the number of the
    /// others.
    fn sort_compared(&mut self, count: usize) -> usize {
        for list in &mut self.compared {
            list.order =
                u64::from(to_ordered(self.priorities.get(list.number))) << 32 | u64::from(list.number);
        }
        let unsorted = self.compared.len().saturating_sub(count);
        if unsorted > 0 {
            self.compared.select_nth_unstable_by_key(unsorted, |list| Reverse(list.order));
        }
        self.compared[unsorted..].sort_unstable_by_key(|list| Reverse(list.order));
        unsorted
    }

    fn follow_links(&mut self, number: u32, rank: f32) {
        meter::charge(100);
        for &link in self.body.links(number) {
            // Only the first link to a list counts. Both values pass the same monotonic function, so the
            // lower bound never exceeds the priority. Unused links are out of range.
            if self.linking_ranks.get(link as usize) == Some(&f32::INFINITY) {
                self.linking_ranks[link as usize] = rank;
                self.priorities.set(link, priority(self.priorities.get(link), rank));
                self.lower_bounds.set(link, priority(self.lower_bounds.get(link), rank));
            }
        }
    }

    fn compare(&mut self, query: &[f32], lists: &[u32]) {
        lists.iter().for_each(|list| self.body.request_centroid(*list));
        let kernel = Distance::Euclidean.kernel();
        for (position, &number) in lists.iter().enumerate() {
            meter::read(size_of_val(query));
            if let Some(next) = lists.get(position + VALUES_AHEAD.div_ceil(query.len())) {
                prefetch(self.body.centroid(*next), LINES_AHEAD);
                prefetch(&self.body.lists[*next as usize], 1);
            }
            debug_assert!(self.lower_bounds.get(number) < f32::INFINITY, "each centroid is compared once");
            let squared_distance = kernel.one(query, self.body.centroid(number));
            let rank = finite(self.body.list(number).rank(self.query_squared, squared_distance));
            self.priorities.set(number, priority(rank, self.linking_ranks[number as usize]));
            self.lower_bounds.set(number, f32::INFINITY);
            self.compared.push(ComparedList { number, squared_distance, rank, order: 0 });
        }
        self.distances += lists.len() as u64;
    }
}

/// Never falls if `rank` rises, and keeps an infinite one.
fn priority(rank: f32, linking_rank: f32) -> f32 {
    lower(rank, (1.0 - LINK_WEIGHT) * rank + LINK_WEIGHT * linking_rank)
}

/// Replaces infinities and NaN by the lowest number, so that their lists are compared at once.
#[inline(always)]
fn finite(value: f32) -> f32 {
    if value.abs() <= f32::MAX { value } else { f32::MIN }
}

#[inline(always)]
fn lower(a: f32, b: f32) -> f32 {
    if b < a { b } else { a }
}

/// One number per list, never NaN. The minimum of each block lets a round skip almost all of them.
struct ListValues {
    blocks: Vec<[f32; SLOTS]>,
    minima: Vec<f32>,
}

impl ListValues {
    fn with_capacity(lists: usize) -> ListValues {
        let blocks = lists.div_ceil(SLOTS);
        ListValues { blocks: Vec::with_capacity(blocks), minima: Vec::with_capacity(blocks) }
    }

    #[inline(always)]
    fn push(&mut self, block: [f32; SLOTS]) {
        self.minima.push(minimum(&block));
        self.blocks.push(block);
    }

    fn get(&self, list: u32) -> f32 {
        self.blocks.as_flattened()[list as usize]
    }

    fn set(&mut self, list: u32, value: f32) {
        debug_assert!(!value.is_nan(), "no threshold would select this list");
        let block = &mut self.blocks[list as usize / SLOTS];
        let former = std::mem::replace(&mut block[list as usize % SLOTS], value);
        let lowest = &mut self.minima[list as usize / SLOTS];
        *lowest = if former == *lowest { minimum(block) } else { lower(*lowest, value) };
    }

    /// Returns the lowest value but `count - 1`, at most the highest finite number.
    fn nth_lowest(&self, count: usize) -> f32 {
        // At least `count` values do not exceed that minimum of a block, so the result is among them.
        let few = self.lists_up_to(select(self.minima.clone(), count));
        select(few.into_iter().map(|list| self.get(list)).collect(), count)
    }

    fn lists_up_to(&self, threshold: f32) -> Vec<u32> {
        let mut lists = Vec::with_capacity(SLOTS);
        for (number, _) in self.minima.iter().enumerate().filter(|(_, lowest)| **lowest <= threshold) {
            let block = &self.blocks[number];
            let mut mask = (0..SLOTS).fold(0_u32, |mask, i| mask | u32::from(block[i] <= threshold) << i);
            while mask != 0 {
                lists.push((number * SLOTS) as u32 + mask.trailing_zeros());
                mask &= mask - 1;
            }
        }
        lists
    }
}

/// Works in columns, so that the compiler vectorizes it.
#[inline(always)]
fn minimum(block: &[f32; SLOTS]) -> f32 {
    let mut columns = [f32::INFINITY; 4];
    for row in block.as_chunks::<4>().0 {
        columns = std::array::from_fn(|column| lower(columns[column], row[column]));
    }
    columns.into_iter().fold(f32::INFINITY, lower)
}

fn select(mut values: Vec<f32>, count: usize) -> f32 {
    if values.len() < count {
        return f32::MAX;
    }
    values.select_nth_unstable_by(count - 1, f32::total_cmp).1.min(f32::MAX)
}
