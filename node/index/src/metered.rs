//! Sorts and iterators that [charge](meter::charge) while they run, for inputs of any length.

use std::cmp::Ordering;

use flotilla_meter as meter;

/// A sort of at most this number of items needs no checkpoint.
const SHORT_SORT_ITEMS: usize = 8_192;

/// The comparison for a sort or a selection that can be long.
#[inline]
pub fn compare<T: Ord + ?Sized>(a: &T, b: &T) -> Ordering {
    meter::charge(5);
    a.cmp(b)
}

/// An unstable sort that charges only once if the items are few.
pub fn sort<T: Ord>(items: &mut [T]) {
    if items.len() > SHORT_SORT_ITEMS {
        return items.sort_unstable_by(compare);
    }
    meter::charge(20 * items.len());
    items.sort_unstable();
}

/// Sorts rows that consist of ascending runs, and removes duplicates.
pub fn merge_runs(rows: &mut Vec<u32>) {
    meter::charge(2 * rows.len());
    // The stable sort detects the runs.
    if rows.len() > SHORT_SORT_ITEMS {
        rows.sort_by(compare)
    } else {
        rows.sort()
    }
    rows.dedup();
}

/// Charges `work` before each item.
#[inline]
pub fn each<I: IntoIterator>(work: usize, items: I) -> impl Iterator<Item = I::Item> {
    items.into_iter().inspect(move |_| meter::charge(work))
}
