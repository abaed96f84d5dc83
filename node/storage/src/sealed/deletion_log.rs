//! The deleted rows of a sealed segment in the order of their deletion, and cached sums over them.
//!
//! Statistics of words count only live rows, but an index also counts the deleted ones. The deleted rows of a
//! view are a prefix of this log. So a sum over them differs from the cached sum of another view only by the
//! rows between the ends of both prefixes.

use std::hash::Hash;

use flotilla_index::metered;
use flotilla_model::ids::LogIndex;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use xxhash_rust::xxh3::Xxh3Default;

/// Maximum number of cached sums.
const SUMS_MAX: usize = 14_000;

/// Identifies a number that each row of a segment has, such as 1 for the rows with a certain word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SumKey(u128);

impl SumKey {
    /// Different numbers need different descriptions.
    pub fn new(description: impl Hash) -> SumKey {
        let mut hasher = Xxh3Default::new();
        description.hash(&mut hasher);
        SumKey(hasher.digest128())
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct DeletionLog(Mutex<Deletions>);

#[derive(Debug, Default)]
struct Deletions {
    rows: Vec<u32>,
    newest: LogIndex,
    /// A new segment receives the deletions of its sources by row. Views before this log index may not see a
    /// prefix.
    ordered_from: LogIndex,
    /// The length of a prefix, and the sum over it.
    sums: FxHashMap<SumKey, (usize, u64)>,
}

impl DeletionLog {
    pub(super) fn push(&self, row: u32, at: LogIndex) {
        let mut deletions = self.0.lock();
        if at < deletions.newest {
            deletions.ordered_from = deletions.newest;
        }
        deletions.newest = deletions.newest.max(at);
        deletions.rows.push(row);
    }

    /// Returns the `count` deleted rows of a view at `at`, in any order; `None` if they are not a prefix.
    pub(super) fn rows(&self, at: LogIndex, count: usize) -> Option<Vec<u32>> {
        let deletions = self.0.lock();
        deletions.rows.get(..count).filter(|_| at >= deletions.ordered_from).map(<[u32]>::to_vec)
    }

    /// Returns the number of rows that are deleted at `at`, and the later ones; `None` if they are no suffix.
    pub(super) fn split_at(
        &self,
        at: LogIndex,
        mark_of: impl Fn(u32) -> LogIndex,
    ) -> Option<(usize, Vec<u32>)> {
        let deletions = self.0.lock();
        (at >= deletions.ordered_from).then(|| {
            let count = deletions.rows.partition_point(|row| mark_of(*row) <= at);
            (count, deletions.rows[count..].to_vec())
        })
    }

    /// Returns the sum over the `count` deleted rows of a view at `at`. `all_rows` returns them, ascending.
    pub(super) fn sum(
        &self,
        key: SumKey,
        at: LogIndex,
        count: usize,
        all_rows: impl FnOnce() -> Vec<u32>,
        sum_of: &dyn Fn(&[u32]) -> u64,
    ) -> u64 {
        let deletions = self.0.lock();
        let is_prefix = at >= deletions.ordered_from && count <= deletions.rows.len();
        let cached = deletions.sums.get(&key).copied().filter(|_| is_prefix);
        let mut between =
            cached.map_or_default(|(len, _)| deletions.rows[len.min(count)..len.max(count)].to_vec());
        // The writer must not wait for a read of postings.
        drop(deletions);
        metered::sort(&mut between);
        let sum = match cached {
            Some((len, sum)) if len >= count => return sum.saturating_sub(sum_of(&between)),
            Some((_, sum)) => sum + sum_of(&between),
            None => sum_of(&all_rows()),
        };
        if is_prefix {
            let sums = &mut self.0.lock().sums;
            if sums.len() >= SUMS_MAX {
                sums.clear();
            }
            sums.insert(key, (count, sum));
        }
        sum
    }

    /// Size of the cached sums, in bytes.
    pub(super) fn cached_bytes(&self) -> usize {
        self.0.lock().sums.capacity() * size_of::<(SumKey, (usize, u64))>()
    }

    pub(super) fn drop_sums(&self) {
        self.0.lock().sums = FxHashMap::default();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn sum_reads_only_the_rows_that_differ_from_the_cached_view() {
        let marks = [(100, 5), (1, 3), (10, 6), (1_000, 7), (10_000, 8)];
        let log = DeletionLog::default();
        marks.iter().for_each(|(row, at)| log.push(*row, *at));
        // The view at 3 precedes the unordered deletion at 5, so it must neither use nor fill the cache.
        for (at, expected, rows_read) in
            [(3, 1, 1), (6, 111, 3), (6, 111, 0), (8, 11_111, 2), (7, 1_111, 1), (3, 1, 1)]
        {
            let mut deleted: Vec<u32> =
                marks.iter().filter(|(_, mark)| *mark <= at).map(|(row, _)| *row).collect();
            deleted.sort_unstable();
            let read = Cell::new(0);
            let sum = log.sum(SumKey::new("rows"), at, deleted.len(), || deleted.clone(), &|rows| {
                read.set(read.get() + rows.len());
                rows.iter().map(|row| u64::from(*row)).sum()
            });
            assert_eq!((sum, read.get()), (expected, rows_read), "view at {at}");
            assert_eq!(log.rows(at, deleted.len()).is_some(), at >= 5);
        }
    }
}
