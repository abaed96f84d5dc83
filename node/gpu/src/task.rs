//! The smallest unit of work for the device, and the checks of its answer.

use std::sync::Arc;

use flotilla_index::byte_vectors::{ByteVectors, Finalist, Finalists};
use flotilla_index::neighbor::from_ordered;

use crate::fallback::Fallback;
use crate::pages::{GROUP, Page};

/// The threshold of `select.wgsl` if it has selected all accepted rows.
const ALL_SELECTED: u32 = u32::MAX << 10;

/// Returns the number of finalists per page for `k` hits. Only searches with equal numbers share a pass.
pub(crate) fn finalist_count(k: usize) -> usize {
    (2 * k.min(1 << 24) + 32).next_power_of_two()
}

/// The search of one page by one query.
#[derive(Clone, Debug)]
pub(crate) struct Task {
    pub page: Arc<Page>,
    pub queries: Arc<ByteVectors>,
    /// The position in `queries`.
    pub query: usize,
    /// Maximum number of finalists, from 1 to the rows of the page.
    pub count: usize,
    /// See [`Page::filter`]; `None` accepts all rows.
    pub filter: Option<Arc<[u32]>>,
}

/// The results of a whole submission, and the position of those of one task.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answer {
    pub words: Arc<[u32]>,
    pub start: usize,
}

impl Task {
    /// Returns one task without a filter for each query.
    pub fn for_each_query(page: &Arc<Page>, queries: ByteVectors, count: usize) -> Vec<Task> {
        let queries = Arc::new(queries);
        let count = count.clamp(1, page.rows.len());
        let task = |query| Task { page: page.clone(), queries: queries.clone(), query, count, filter: None };
        (0..queries.len()).map(task).collect()
    }

    pub fn result_words(&self) -> usize {
        2 + 3 * self.count
    }

    /// Returns the finalists by row, with their rows in the block.
    pub fn finalists(&self, answer: &Answer) -> Result<Finalists, Fallback> {
        self.decode(&answer.words[answer.start..][..self.result_words()]).ok_or_else(Fallback::wrong_scan)
    }

    fn decode(&self, words: &[u32]) -> Option<Finalists> {
        let [threshold, len, entries @ ..] = words else { return None };
        let entries = entries.as_chunks().0.get(..*len as usize)?;
        let rows = entries.iter().map(|&[row, key, error]| {
            // Even a defective device must not reveal a row that the filter rejects.
            (self.accepts(row as usize) && key < *threshold).then(|| Finalist {
                row: self.page.rows.start as u32 + row,
                lower_bound: from_ordered(key),
                error: f32::from_bits(error),
            })
        });
        let mut rows: Vec<Finalist> = rows.collect::<Option<_>>()?;
        rows.sort_unstable_by_key(|finalist| finalist.row);
        let threshold = (*threshold != ALL_SELECTED).then(|| from_ordered(*threshold));
        let is_plausible =
            threshold.map_or_else(|| rows.len() == self.accepted_rows(), |bound| !bound.is_nan());
        (is_plausible && rows.is_sorted_by(|a, b| a.row < b.row)).then_some(Finalists { rows, threshold })
    }

    fn accepts(&self, row: usize) -> bool {
        row < self.page.rows.len()
            && self.filter.as_ref().is_none_or(|words| words[row / GROUP] >> (row % GROUP) & 1 == 1)
    }

    fn accepted_rows(&self) -> usize {
        let count = |words: &Arc<[u32]>| words.iter().map(|word| word.count_ones() as usize).sum();
        self.filter.as_ref().map_or(self.page.rows.len(), count)
    }
}
