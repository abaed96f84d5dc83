//! A search result, and the bounded heap that keeps the nearest ones.
//!
//! Both compare a single `u64`: the high half contains the distance, mapped so that integers sort like
//! floats, and the low half contains the row. The mapping defines the order of ties, signed zeros and NaN,
//! and a heap of integers is faster than a heap of pairs.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// A row and its distance from the query; a smaller distance is nearer.
///
/// Sorted by distance, then by row. -0 equals 0, and NaN sorts last.
#[derive(Clone, Copy, Debug)]
pub struct Neighbor {
    /// Number of the row in the index, from 0.
    pub row: u32,
    /// The distance; see [`Distance`](super::Distance).
    pub distance: f32,
}

impl Neighbor {
    #[inline]
    fn key(self) -> u64 {
        u64::from(to_ordered(self.distance)) << 32 | u64::from(self.row)
    }

    #[inline]
    fn from_key(key: u64) -> Self {
        Self { row: key as u32, distance: from_ordered((key >> 32) as u32) }
    }
}

impl Ord for Neighbor {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }
}

impl PartialOrd for Neighbor {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Neighbor {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Neighbor {}

/// Maps a float to an integer with the same order: -inf < ... < -0 = 0 < ... < inf < NaN.
#[inline]
pub(super) fn to_ordered(x: f32) -> u32 {
    if x.is_nan() {
        return u32::MAX;
    }
    let bits = (x + 0.0).to_bits();
    if bits >> 31 == 1 { !bits } else { bits | 1 << 31 }
}

/// Returns the float for an integer with the same order, and NaN for the highest value.
#[inline]
pub fn from_ordered(key: u32) -> f32 {
    f32::from_bits(if key >> 31 == 1 { key & !(1 << 31) } else { !key })
}

/// Keeps the `k` nearest of all added neighbours.
#[derive(Clone, Debug, Default)]
pub struct TopK {
    heap: BinaryHeap<u64>,
    k: usize,
    bound: f32,
}

impl TopK {
    /// Creates a heap for at most `k` neighbours; with 0 it keeps none. Memory grows with the number of
    /// neighbours, not with `k`.
    pub fn new(k: usize) -> Self {
        let bound = if k == 0 { f32::NEG_INFINITY } else { f32::INFINITY };
        Self { heap: BinaryHeap::with_capacity(k.min(1024)), k, bound }
    }

    /// The maximum number of neighbours.
    pub fn k(&self) -> usize {
        self.k
    }

    /// Neighbours with a greater distance are rejected.
    #[inline]
    pub fn bound(&self) -> f32 {
        self.bound
    }

    /// Number of neighbours in the heap.
    pub fn len(&self) -> usize {
        self.heap.len()
    }

    /// True if the heap is empty.
    pub fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }

    /// True if the heap contains `k` neighbours, so that a new one must replace another.
    pub fn is_full(&self) -> bool {
        self.heap.len() >= self.k
    }

    /// Adds a neighbour. Returns false if it was rejected.
    #[inline]
    pub fn push(&mut self, neighbor: Neighbor) -> bool {
        if neighbor.distance > self.bound {
            return false;
        }
        self.push_key(neighbor.key())
    }

    fn push_key(&mut self, key: u64) -> bool {
        if self.heap.len() < self.k {
            self.heap.push(key);
        } else {
            let Some(mut worst) = self.heap.peek_mut() else { return false };
            if key >= *worst {
                return false;
            }
            *worst = key;
        }
        if self.is_full() {
            self.bound = self.furthest().map_or(f32::NEG_INFINITY, |worst| worst.distance);
        }
        true
    }

    /// Returns the furthest neighbour if the heap is full. New neighbours must be nearer.
    pub fn furthest(&self) -> Option<Neighbor> {
        if self.is_full() { self.heap.peek().map(|&key| Neighbor::from_key(key)) } else { None }
    }

    /// Iterates over the neighbours in any order.
    pub fn iter(&self) -> impl Iterator<Item = Neighbor> + '_ {
        self.heap.iter().copied().map(Neighbor::from_key)
    }

    /// Returns the neighbours, nearest first.
    pub fn into_sorted(self) -> Vec<Neighbor> {
        self.heap.into_sorted_vec().into_iter().map(Neighbor::from_key).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn n(row: u32, distance: f32) -> Neighbor {
        Neighbor { row, distance }
    }

    #[test]
    fn order_is_total() {
        let mut all =
            [n(1, f32::NAN), n(2, 0.0), n(1, -0.0), n(0, f32::INFINITY), n(9, -f32::NAN), n(3, -1.0)];
        all.sort();
        assert_eq!(all.map(|x| x.row), [3, 1, 2, 0, 1, 9]);
    }

    #[test]
    fn keeps_the_nearest_and_breaks_ties_by_row() {
        let mut top = TopK::new(3);
        for (row, distance) in [(5, 1.0), (4, 1.0), (9, 0.5), (1, 1.0), (2, f32::NAN)] {
            top.push(n(row, distance));
        }
        assert_eq!(top.furthest(), Some(n(4, 1.0)));
        assert_eq!(top.into_sorted(), [n(9, 0.5), n(1, 1.0), n(4, 1.0)]);
    }

    #[test]
    fn nan_is_replaced_by_any_number() {
        let mut none = TopK::new(0);
        assert!(!none.push(n(0, f32::NEG_INFINITY)) && !none.push(n(0, f32::NAN)));
        assert!(none.furthest().is_none() && none.into_sorted().is_empty());
        let mut one = TopK::new(1);
        assert!(one.push(n(7, f32::NAN)) && one.push(n(8, f32::INFINITY)) && one.push(n(9, 3.0)));
        assert_eq!(one.into_sorted(), [n(9, 3.0)]);
    }

    proptest! {
        #[test]
        fn top_k_matches_sorting(bits in proptest::collection::vec(any::<u32>(), 0..60), k in 0usize..70) {
            let mut all: Vec<_> = bits.iter().zip(0..).map(|(&b, row)| n(row, f32::from_bits(b))).collect();
            let mut top = TopK::new(k);
            all.iter().for_each(|&x| { top.push(x); });
            all.sort();
            all.truncate(k);
            prop_assert_eq!(top.into_sorted(), all);
        }

        #[test]
        fn mapping_keeps_order(a in any::<f32>(), b in any::<f32>()) {
            prop_assert_eq!(to_ordered(a).cmp(&to_ordered(b)), a.partial_cmp(&b).unwrap());
            prop_assert_eq!(from_ordered(to_ordered(a)), a);
        }
    }
}
