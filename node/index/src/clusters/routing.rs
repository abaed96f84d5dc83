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

use flotilla_meter as meter;

use super::format::List;
use super::tables::Tables;
use super::{Clusters, IndexBody};
use crate::Distance;
use crate::distance::code_kernels::{CODE_KERNELS, SLOTS};
use crate::distance::prefetch::prefetch;
use crate::distance::vectorized::vectorized;

/// Factor of the error bound of the centroids' sketches, times the root of their length. A list that is
/// missed in one round can be found in the next. Short centroids have coarse sketches, and are cheap to
/// compare.
const ERROR_FACTOR: f32 = 10.0;
/// The weight of the linking list in the priority of a list.
const LINK_WEIGHT: f32 = 0.45;
/// Cache lines of a centroid to prefetch.
const LINES_AHEAD: usize = 64;
/// Number of values that are compared with a threshold at a time.
const GROUP: usize = 16;

/// A list that a search reads.
#[derive(Clone, Debug)]
pub(super) struct RoutedList {
    pub number: u32,
    pub list: List,
    /// Squared distance from the query to the centroid.
    pub squared_distance: f32,
}

/// A list with a centroid that was compared exactly.
struct ComparedList {
    number: u32,
    squared_distance: f32,
    /// See [`List::rank`].
    rank: f32,
}

/// Returns lists in the order of their priority, the lowest first.
pub(super) struct ListRouter<'a> {
    body: IndexBody<'a>,
    query_squared: f32,
    /// By list, at first from its sketch. Finite until the list is returned, and then infinite.
    priorities: Vec<f32>,
    /// The lower bound of each priority. Finite until the centroid is compared, and then infinite.
    lower_bounds: Vec<f32>,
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
        let mut priorities = Vec::with_capacity(count.next_multiple_of(SLOTS));
        let mut lower_bounds = Vec::with_capacity(count.next_multiple_of(SLOTS));
        meter::read(count * (body.width / 8 + 16));
        let query_squared = tables.length * tables.length;
        let error_factor = 2.0 * ERROR_FACTOR * tables.length / (body.width as f32).sqrt();
        vectorized(
            #[inline(always)]
            || {
                for block in body.routing() {
                    let sums = (CODE_KERNELS.sketch_sums)(&tables.counts, block.sketches);
                    let mut values = [0.0; SLOTS];
                    let mut lower = [0.0; SLOTS];
                    for slot in 0..SLOTS {
                        let signed = tables.step * f32::from(sums[slot]) + tables.lowest;
                        values[slot] =
                            finite(query_squared + block.add[slot] - 2.0 * block.scale[slot] * signed);
                        lower[slot] = finite(values[slot] - (error_factor * block.error[slot]).abs());
                    }
                    priorities.extend_from_slice(&values);
                    lower_bounds.extend_from_slice(&lower);
                }
            },
        );
        priorities.resize(count, f32::MIN);
        lower_bounds.resize(count, f32::MIN);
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
        meter::charge(self.priorities.len());
        let count = slots / self.body.index.slots_per_list() + 1;
        let threshold = nth_lowest(&self.priorities, count);
        self.compare(query, &positions_up_to(&self.lower_bounds, threshold));
        assert!(self.remaining == 0 || !self.compared.is_empty(), "no lower bound exceeds its priority");
        let priorities = &self.priorities;
        self.compared.sort_by(|a, b| priorities[b.number as usize].total_cmp(&priorities[a.number as usize]));
        let mut lists = Vec::new();
        let mut taken = 0;
        while taken < slots.max(1)
            && let Some(ComparedList { number, squared_distance, rank }) = self.compared.pop()
        {
            let list = self.body.list(number);
            taken += list.blocks.len() * SLOTS;
            lists.push(RoutedList { number, list, squared_distance });
            self.priorities[number as usize] = f32::INFINITY;
            self.follow_links(number, rank);
        }
        self.remaining -= lists.len();
        lists
    }

    fn follow_links(&mut self, number: u32, rank: f32) {
        meter::charge(100);
        for link in self.body.links(number).iter().map(|link| *link as usize) {
            if self.linking_ranks.get(link) == Some(&f32::INFINITY) {
                self.linking_ranks[link] = rank;
                self.priorities[link] = priority(self.priorities[link], rank);
                self.lower_bounds[link] = priority(self.lower_bounds[link], rank);
            }
        }
    }

    fn compare(&mut self, query: &[f32], lists: &[u32]) {
        lists.iter().for_each(|list| self.body.request_centroid(*list));
        let kernel = Distance::Euclidean.kernel();
        for (position, &number) in lists.iter().enumerate() {
            meter::read(size_of_val(query));
            if let Some(next) = lists.get(position + 1) {
                prefetch(self.body.centroid(*next), LINES_AHEAD);
            }
            let squared_distance = kernel.one(query, self.body.centroid(number));
            let rank = finite(self.body.list(number).rank(self.query_squared, squared_distance));
            self.priorities[number as usize] = priority(rank, self.linking_ranks[number as usize]);
            self.lower_bounds[number as usize] = f32::INFINITY;
            self.compared.push(ComparedList { number, squared_distance, rank });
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

/// Returns the lowest value but `count - 1`, at most the highest finite number.
fn nth_lowest(values: &[f32], count: usize) -> f32 {
    // The minima of more than `count` columns give a close upper bound in one fast pass.
    let mut minima = vec![f32::MAX; (2 * count.min(values.len()) + 1).next_multiple_of(GROUP)];
    for row in values.chunks(minima.len()) {
        minima.iter_mut().zip(row).for_each(|(minimum, value)| *minimum = lower(*minimum, *value));
    }
    let few = positions_up_to(values, select(minima, count));
    select(few.into_iter().map(|position| values[position as usize]).collect(), count)
}

fn select(mut values: Vec<f32>, count: usize) -> f32 {
    if values.len() < count { f32::MAX } else { *values.select_nth_unstable_by(count - 1, f32::total_cmp).1 }
}

fn positions_up_to(values: &[f32], threshold: f32) -> Vec<u32> {
    let mut positions = Vec::with_capacity(GROUP);
    let (groups, rest) = values.as_chunks::<GROUP>();
    let mut last = [f32::INFINITY; GROUP];
    last[..rest.len()].copy_from_slice(rest);
    for (start, group) in (0..).step_by(GROUP).zip(groups.iter().chain([&last])) {
        let mut mask = (0..GROUP).fold(0_u32, |mask, i| mask | u32::from(group[i] <= threshold) << i);
        while mask != 0 {
            positions.push(start + mask.trailing_zeros());
            mask &= mask - 1;
        }
    }
    positions
}
