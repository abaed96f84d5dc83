//! Counts the occurrences of a [pattern](flotilla_model::fulltext::Pattern): a word with its alternatives, or
//! a phrase.

use std::ops::Range;

use flotilla_index::metered;
use flotilla_index::postings::{PostingList, PostingsCursor};
use flotilla_meter as meter;
use flotilla_model::fulltext::Word;

use super::WordIndex;
use crate::Fault;

/// Number of rows of which a phrase compares the positions at a time.
const PHRASE_ROWS: usize = 16;

/// Reads the lists of a pattern in one index.
#[derive(Debug)]
pub struct PatternReader<'a> {
    /// The slot with the fewest rows. The pattern occurs at most where and as often as its words do.
    rarest: SlotReader<'a>,
    /// The other slots of a phrase, by ascending number of rows.
    others: Vec<SlotReader<'a>>,
}

#[derive(Debug, Default)]
struct SlotReader<'a> {
    /// The position in the phrase.
    offset: u32,
    cursors: Vec<PostingsCursor<'a>>,
}

impl SlotReader<'_> {
    fn count(&self) -> usize {
        self.cursors.iter().map(|cursor| cursor.list().count()).sum()
    }

    fn count_occurrences(&mut self, rows: &[u32], counts: &mut Vec<u32>) {
        counts.clear();
        counts.resize(rows.len(), 0);
        meter::charge(rows.len());
        for cursor in &mut self.cursors {
            cursor
                .look_up(rows, |index, cursor| counts[index] = counts[index].saturating_add(cursor.count()));
        }
    }

    /// Sets `starts` to the sorted rows and positions at which the phrase would start.
    fn find_starts(&mut self, rows: &[u32], starts: &mut Vec<(u32, u32)>) {
        starts.clear();
        for cursor in &mut self.cursors {
            cursor.look_up(rows, |index, cursor| {
                starts.extend(
                    cursor
                        .positions()
                        .filter_map(|position| Some((rows[index], position.checked_sub(self.offset)?))),
                );
            });
        }
        metered::sort(starts);
        starts.dedup();
    }
}

impl<'a> PatternReader<'a> {
    /// Looks up the words of each slot.
    pub fn new(index: &'a WordIndex, slots: &[Vec<Word>]) -> Result<PatternReader<'a>, Fault> {
        let mut others = Vec::with_capacity(slots.len());
        for (offset, words) in (0..).zip(slots) {
            let mut lists = Vec::new();
            for word in words {
                match slots {
                    [_] => lists.extend(index.postings(word)?),
                    _ => lists.extend(index.position_lists(word)?),
                }
            }
            others.push(SlotReader { offset, cursors: lists.into_iter().map(PostingList::cursor).collect() });
        }
        others.sort_by_cached_key(SlotReader::count);
        let rarest = if others.is_empty() { SlotReader::default() } else { others.remove(0) };
        Ok(PatternReader { rarest, others })
    }

    /// Returns an upper bound for the number of rows.
    pub fn count(&self) -> usize {
        self.rarest.count()
    }

    /// Returns lists that together have at least as many occurrences in each row as the pattern.
    pub fn covering_lists(&mut self) -> &mut [PostingsCursor<'a>] {
        &mut self.rarest.cursors
    }

    /// Returns the list with exactly the occurrences of the pattern, if there is one.
    #[inline]
    pub fn only_list(&mut self) -> Option<&mut PostingsCursor<'a>> {
        match self.rarest.cursors.as_mut_slice() {
            [only] if self.others.is_empty() => Some(only),
            _ => None,
        }
    }

    /// Appends the rows in `range` that may contain the pattern, as several ascending runs.
    pub fn add_candidates(&mut self, range: Range<u32>, rows: &mut Vec<u32>) {
        for cursor in &mut self.rarest.cursors {
            cursor.for_each_run(range.clone(), |run, _| rows.extend_from_slice(run));
        }
    }

    /// Passes rows of `range` to `visit`, with numbers of occurrences. Those of a repeated row add up.
    #[inline]
    pub fn for_each_run(&mut self, range: Range<u32>, mut visit: impl FnMut(&[u32], &[u32])) {
        if self.others.is_empty() {
            meter::charge(10 * self.rarest.cursors.len());
            return self
                .rarest
                .cursors
                .iter_mut()
                .for_each(|cursor| cursor.for_each_run(range.clone(), &mut visit));
        }
        let mut rows = Vec::new();
        let mut counts = Vec::new();
        self.add_candidates(range, &mut rows);
        metered::merge_runs(&mut rows);
        self.count_occurrences(&rows, &mut counts);
        visit(&rows, &counts);
    }

    /// Sets `counts` to the number of occurrences in each of `rows`, which ascend.
    pub fn count_occurrences(&mut self, rows: &[u32], counts: &mut Vec<u32>) {
        if self.others.is_empty() {
            return self.rarest.count_occurrences(rows, counts);
        }
        // Positions cost most, so they are read only in the rows with all words. Most rows have the rarest.
        let mut candidates = rows.to_vec();
        for slot in &mut self.others {
            slot.count_occurrences(&candidates, counts);
            let mut slot_counts = counts.iter();
            candidates.retain(|_| slot_counts.next() != Some(&0));
        }
        counts.clear();
        counts.resize(rows.len(), 0);
        let mut starts = Vec::new();
        let mut slot_starts = Vec::new();
        for chunk in candidates.chunks(PHRASE_ROWS) {
            self.rarest.find_starts(chunk, &mut starts);
            for slot in &mut self.others {
                slot.find_starts(chunk, &mut slot_starts);
                starts.retain(|start| {
                    meter::charge(10);
                    slot_starts.binary_search(start).is_ok()
                });
                if starts.is_empty() {
                    break;
                }
            }
            starts
                .iter()
                .filter_map(|(row, _)| rows.binary_search(row).ok())
                .for_each(|index| counts[index] += 1);
        }
    }
}
