//! Sorts that charge the meter as they proceed, for lists that can take more than a millisecond.

use std::cmp::Ordering;

use flotilla_meter as meter;

/// Lists up to this length are charged at once, which is cheaper.
const SHORT_LEN_MAX: usize = 1_024;
const COMPARISON_WORK: usize = 15;

/// Like [`slice::sort_by`].
pub fn stable<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    items.sort_by(charged(items.len(), compare));
}

/// Like [`slice::sort_unstable_by`].
pub fn unstable<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    items.sort_unstable_by(charged(items.len(), compare));
}

fn charged<T>(len: usize, compare: impl Fn(&T, &T) -> Ordering) -> impl Fn(&T, &T) -> Ordering {
    meter::charge(len.min(SHORT_LEN_MAX) * 8 * COMPARISON_WORK);
    move |a, b| {
        if len > SHORT_LEN_MAX {
            meter::charge(COMPARISON_WORK);
        }
        compare(a, b)
    }
}
