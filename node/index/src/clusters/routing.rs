//! Orders the lists for one query.
//!
//! The sketches of all centroids give estimates, and only centroids that may be among the nearest are
//! compared exactly. There is no tree: its upper levels lose neighbours if the data has more clusters than
//! they have centroids.
//!
//! **Links.** Beyond the few nearest lists, the distance of a centroid predicts little: among thousands of
//! unrelated lists, many are as near by chance as those with the remaining neighbours. So each list links to
//! its nearest lists, and after the first lists, a search prefers those that are linked from the lists it has
//! read.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use flotilla_meter as meter;

use super::format::List;
use super::space::squared_length;
use super::tables::Tables;
use super::{Clusters, IndexBody};
use crate::distance::code_kernels::{CODE_KERNELS, SLOTS};
use crate::distance::prefetch::prefetch;
use crate::distance::vectorized::vectorized;
use crate::neighbor::{from_ordered, to_ordered};
use crate::{Distance, Neighbor};

/// Factor of the error bound of the centroids' sketches. A list that is missed in one round can be found in
/// the next.
const ERROR_FACTOR: f32 = 0.6;
/// Cache lines of a centroid to prefetch.
const LINES_AHEAD: usize = 64;
/// To find the lowest of many estimates, the router first finds the lowest of each block, if there are this
/// many times as many blocks as estimates to find.
const BLOCKS_PER_LIST_MIN: usize = 4;

/// A list that a search reads.
#[derive(Clone, Debug)]
pub(super) struct RoutedList {
    pub number: u32,
    pub list: List,
    /// Squared distance from the query to the centroid.
    pub squared_distance: f32,
}

/// How far the router has examined a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListState {
    Estimated,
    /// A list that was read links to it.
    Linked,
    /// Its centroid was compared exactly.
    Compared,
}

/// Returns lists in the order of their distance to the query.
pub(super) struct ListRouter<'a> {
    body: IndexBody<'a>,
    query: &'a [f32],
    query_squared: f32,
    /// By list: the estimate of [`List::rank`], its lower bound, and the state.
    estimates: Vec<f32>,
    lower_bounds: Vec<f32>,
    states: Vec<ListState>,
    /// The lists in the state [`ListState::Linked`].
    linked: Vec<u32>,
    /// Lists that were compared and not returned yet: their rank, and the bits of the squared distance.
    compared: BinaryHeap<Reverse<(Neighbor, u32)>>,
    /// Number of centroids that were compared.
    pub distances: usize,
    slots_per_list: usize,
}

impl<'a> ListRouter<'a> {
    pub fn new(index: &'a Clusters, query: &'a [f32], tables: &Tables) -> ListRouter<'a> {
        let body = index.body();
        let count = index.header.lists as usize;
        let mut estimates = Vec::with_capacity(count.next_multiple_of(SLOTS));
        let mut lower_bounds = Vec::with_capacity(count.next_multiple_of(SLOTS));
        meter::read(count * (query.len() / 8 + 16));
        let error_factor = 2.0 * ERROR_FACTOR * tables.length;
        vectorized(
            #[inline(always)]
            || {
                for block in body.routing() {
                    let sums = (CODE_KERNELS.sketch_sums)(&tables.counts, block.sketches);
                    let mut values = [0.0; SLOTS];
                    let mut lower = [0.0; SLOTS];
                    for slot in 0..SLOTS {
                        let signed = tables.step * f32::from(sums[slot]) + tables.lowest;
                        values[slot] = block.add[slot] - 2.0 * block.scale[slot] * signed;
                        lower[slot] = values[slot] - error_factor * block.error[slot];
                    }
                    estimates.extend_from_slice(&values);
                    lower_bounds.extend_from_slice(&lower);
                }
            },
        );
        estimates.resize(count, f32::NAN);
        lower_bounds.resize(count, f32::NAN);
        ListRouter {
            body,
            query,
            query_squared: squared_length(query),
            estimates,
            lower_bounds,
            states: vec![ListState::Estimated; count],
            linked: Vec::new(),
            compared: BinaryHeap::new(),
            distances: 0,
            slots_per_list: (index.header.blocks as usize * SLOTS).div_ceil(count.max(1)).max(1),
        }
    }

    /// Returns the next lists, with about `slots` slots together. Returns none only if all lists were
    /// returned.
    pub fn next_lists(&mut self, slots: usize) -> Vec<RoutedList> {
        let count = (slots / self.slots_per_list).saturating_add(1);
        self.compare_linked(count);
        if self.compared.len() < count && self.distances < self.states.len() {
            self.compare_nearest(count - self.compared.len());
        }
        let mut lists = Vec::new();
        let mut taken = 0;
        while taken < slots.max(1)
            && let Some(Reverse((nearest, squared_distance))) = self.compared.pop()
        {
            let list = self.body.list(nearest.row);
            taken += list.blocks.len() * SLOTS;
            lists.push(RoutedList {
                number: nearest.row,
                list,
                squared_distance: f32::from_bits(squared_distance),
            });
        }
        for link in lists.iter().flat_map(|routed| self.body.links(routed.number)) {
            if let Some(state @ ListState::Estimated) = self.states.get_mut(*link as usize) {
                *state = ListState::Linked;
                self.linked.push(*link);
            }
        }
        lists
    }

    /// Compares the linked lists that may be among the `count` nearest of them.
    fn compare_linked(&mut self, count: usize) {
        let threshold = nth_lowest(self.linked.iter().map(|list| self.estimates[*list as usize]), count);
        let (excluded, lists): (Vec<u32>, Vec<u32>) =
            self.linked.iter().copied().partition(|list| self.lower_bounds[*list as usize] > threshold);
        self.linked = excluded;
        self.compare(&lists);
    }

    /// Compares the lists that may be among the `count` nearest of all that were not compared yet.
    fn compare_nearest(&mut self, count: usize) {
        meter::charge(self.estimates.len());
        let blocks = self.estimates.chunks(SLOTS);
        let threshold = if self.distances == 0 && count.saturating_mul(BLOCKS_PER_LIST_MIN) <= blocks.len() {
            // Two of the lowest estimates are rarely in the same block, unless they are neighbours, which
            // links find anyway.
            nth_lowest(blocks.map(|block| block.iter().copied().fold(f32::INFINITY, lower)), count)
        } else {
            let remaining =
                self.estimates.iter().zip(&self.states).filter(|(_, state)| **state != ListState::Compared);
            nth_lowest(remaining.map(|(estimate, _)| *estimate), count)
        };
        let mut lists = Vec::new();
        for (list, lower_bound) in (0..).zip(&self.lower_bounds) {
            let is_excluded = *lower_bound > threshold;
            if !is_excluded && self.states[list as usize] != ListState::Compared {
                lists.push(list);
            }
        }
        self.compare(&lists);
        self.linked.retain(|list| self.states[*list as usize] == ListState::Linked);
    }

    fn compare(&mut self, lists: &[u32]) {
        lists.iter().for_each(|list| self.body.request_centroid(*list));
        let kernel = Distance::Euclidean.kernel();
        for (position, list) in lists.iter().enumerate() {
            meter::read(size_of_val(self.query));
            if let Some(next) = lists.get(position + 1) {
                prefetch(self.body.centroid(*next), LINES_AHEAD);
            }
            let squared_distance = kernel.one(self.query, self.body.centroid(*list));
            let rank = Neighbor {
                row: *list,
                distance: self.body.list(*list).rank(self.query_squared, squared_distance),
            };
            self.compared.push(Reverse((rank, squared_distance.to_bits())));
            self.states[*list as usize] = ListState::Compared;
        }
        self.distances += lists.len();
    }
}

fn lower(a: f32, b: f32) -> f32 {
    if b < a { b } else { a }
}

/// Returns the lowest value but `count - 1`, or infinity if there are at most `count` values.
fn nth_lowest(values: impl Iterator<Item = f32>, count: usize) -> f32 {
    let mut keys: Vec<u32> = values.map(to_ordered).collect();
    if keys.len() <= count {
        return f32::INFINITY;
    }
    from_ordered(*keys.select_nth_unstable(count.saturating_sub(1)).1)
}
