//! The filter that decides which rows a search may return.

use std::sync::atomic::{AtomicU64, Ordering};

use super::bitset::Bitset;

/// Decides for each row whether a search may return it.
#[derive(Clone, Copy, Debug)]
pub enum RowFilter<'a> {
    /// Accepts every row.
    All,
    /// Accepts the rows of a set.
    Bits(&'a Bitset),
    /// Accepts every row except these, which are sorted and contain all rows with the same vector. Graph
    /// searches do not pass through them either, as if the index did not contain them.
    AllExcept(&'a [u32]),
    /// Accepts the rows that are live at a log index: never deleted, or deleted after `at`. Rows without an
    /// entry in `deleted_at` are not accepted.
    Live {
        /// Per row, the log index of its deletion; 0 for a live row.
        deleted_at: &'a [AtomicU64],
        /// The log index of the view that the search reads.
        at: u64,
    },
}

impl RowFilter<'_> {
    /// True if the row is accepted.
    #[inline]
    pub fn contains(&self, row: u32) -> bool {
        match self {
            Self::All => true,
            Self::Bits(bits) => bits.contains(row),
            Self::AllExcept(excluded) => excluded.binary_search(&row).is_err(),
            Self::Live { deleted_at, at } => is_live(deleted_at, *at, row),
        }
    }
}

/// The condition of [`RowFilter::Live`]. Relaxed loads are sufficient: a view at `at` is only created after
/// `at` was applied, and a deletion during the search has a higher log index. Both the old and the new value
/// give the same result.
#[inline]
pub(super) fn is_live(deleted_at: &[AtomicU64], at: u64, row: u32) -> bool {
    deleted_at.get(row as usize).map(|d| d.load(Ordering::Relaxed)).is_some_and(|d| d == 0 || d > at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_rows_depend_on_log_index() {
        let deleted_at = [0, 5, 6, 7].map(AtomicU64::new);
        let filter = RowFilter::Live { deleted_at: &deleted_at, at: 6 };
        assert_eq!([0, 1, 2, 3, 4].map(|row| filter.contains(row)), [true, false, false, true, false]);
    }

    #[test]
    fn bits_and_all() {
        let bits = Bitset::with_rows(10, [3]);
        assert!(
            RowFilter::All.contains(99)
                && RowFilter::Bits(&bits).contains(3)
                && !RowFilter::Bits(&bits).contains(4)
        );
    }
}
