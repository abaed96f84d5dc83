//! Finds the rows with the highest sums of scores in several sorted lists, without reading most postings. The
//! result is exact.
//!
//! The *threshold* is the lowest score that can still be a hit. Lists with upper bounds that add up to less
//! cannot produce a hit by themselves. So the search reads only the other, *essential* lists, and looks up
//! their rows in the rest. This is MAXSCORE (Turtle and Flood, "Query evaluation: strategies and
//! optimizations", 1995). A search has two phases:
//!
//! 1. **Short lists first.** The rows of the rarest list are scored completely, and the list leaves the
//!    query; then the next one. The best rows usually contain a rare word, so the threshold rises early. Many
//!    searches end here.
//! 2. **Windows.** The remaining lists are read in windows of rows, with the bounds of their blocks in each
//!    window (Chakrabarti, Chaudhuri and Ganti, "Interval-based pruning for top-k processing over compressed
//!    lists", 2011).
//!
//! The assertions concern only the state of the search. A damaged list can contain any rows and scores.
//!
//! Both phases handle one list at a time for many rows, because such runs cost much less per posting than a
//! merge of all lists.

use std::ops::Range;

use flotilla_meter as meter;

use crate::Bitset;
use crate::metered;

/// The row after the end of each list.
pub const NO_ROW: u32 = u32::MAX;
/// Number of rows per window. Their sums fit into the first-level cache.
const WINDOW: u32 = 4_096;
/// Expected number of rows in the first batch of a list, which has no threshold yet. Each further batch
/// doubles, up to a window.
const FIRST_BATCH: u64 = 32;
/// Cost of looking up a row in a list, in postings read.
const LOOKUP_COST: u64 = 16;
/// The first phase makes one lookup for this number of postings, so it wastes little time if it cannot end
/// the search.
const POSTINGS_PER_LOOKUP: u64 = 8 * LOOKUP_COST;
/// The first phase may always make this number of lookups.
const LOOKUPS_MIN: u64 = 512;
/// The bounds of the lists that are not essential add up to at most this share of the threshold. Near 1,
/// almost every row of the essential lists would need lookups, which cost more than reading another list.
const SKIPPED_SHARE: f64 = 0.8;
/// Lists with more rows per posting use a [`Window`] instead of a [`DenseWindow`].
const DENSE_ROWS_PER_POSTING: u64 = 16;
/// Number of rows from which the number of candidates in a window is estimated.
const SAMPLE: usize = 256;
/// The votes of a required list: more than those of all optional lists, which have one each.
const REQUIRED_VOTES: u32 = 1 << 16;

/// Ascending rows, each with a score. The methods may be called for any rows in any order.
pub trait ScoredList {
    /// Returns an upper bound for the number of rows.
    fn count(&self) -> usize;
    /// Returns an upper bound for all scores, at least 0.
    fn bound(&self) -> f64;
    /// Returns an upper bound for the scores of these rows, at least 0.
    fn bound_in(&mut self, range: Range<u32>) -> f64;
    /// Returns a row from `from` on that is not after the next row of the list, or [`NO_ROW`].
    fn next_row(&mut self, from: u32) -> u32;
    /// Passes each of its rows in `range` to `visit`, ascending, with its score.
    fn for_each(&mut self, range: Range<u32>, visit: impl FnMut(u32, f64));
    /// Calls `visit` for each of `rows` (ascending) that the list contains, with its position in `rows` and
    /// its score.
    fn look_up(&mut self, rows: &[u32], visit: impl FnMut(usize, f64));
}

/// Receives the rows of a search.
pub trait Collector {
    /// Ends the search.
    type Error;
    /// Returns the score below which rows are not needed. It must never fall, and must allow for rounding
    /// errors.
    fn threshold(&self) -> f64;
    /// Whether the row may be a hit.
    fn accepts(&self, row: u32) -> bool;
    /// Returns all accepted rows, ascending, if there are at most `max` and they are known.
    fn few_rows(&self, _max: usize) -> Option<Vec<u32>> {
        None
    }
    /// Receives ascending rows with their scores, each row at most once in a search. It is called for each
    /// batch, also without rows, so that it can cancel the search.
    fn collect(&mut self, rows: &[u32], scores: &[f64]) -> Result<(), Self::Error>;
}

/// The lists of a search. The score of a row is the sum over the lists that contain it. Lists with negative
/// scores are allowed, but the collector can then also receive rows below the threshold with too high a
/// score, and must score them again.
#[derive(Debug)]
pub struct ListQuery<L> {
    /// A hit is in all of these.
    pub required: Vec<L>,
    /// A hit is in at least `matches_min` of these.
    pub optional: Vec<L>,
    /// These only add their scores.
    pub bonus: Vec<L>,
    /// A hit is in none of these.
    pub excluded: Vec<L>,
    /// See `optional`.
    pub matches_min: u16,
}

impl<L> Default for ListQuery<L> {
    fn default() -> ListQuery<L> {
        ListQuery { required: vec![], optional: vec![], bonus: vec![], excluded: vec![], matches_min: 0 }
    }
}

impl<L: ScoredList> ListQuery<L> {
    /// Passes each accepted row below `rows` that reaches the threshold to the collector. Returns the number
    /// of postings that the search has read or looked up.
    ///
    /// # Errors
    /// Those of the collector.
    pub fn search<C: Collector>(mut self, rows: u32, collector: &mut C) -> Result<u64, C::Error> {
        self.optional.retain(|list| list.count() > 0);
        // If a hit needs all optional lists, they are required, and only the shortest one is read.
        if usize::from(self.matches_min) == self.optional.len() && self.matches_min > 1 {
            self.required.append(&mut self.optional);
            self.matches_min = 0;
        }
        debug_assert!(
            self.required.is_empty() || self.optional.len() < REQUIRED_VOTES as usize,
            "optional lists cannot replace the votes of a required one"
        );
        // One sum of votes tests both conditions. An empty required list counts here, but gets no entry
        // below, so no row has enough votes.
        let mut search = ListSearch {
            rows,
            votes_min: self.required.len() as u32 * REQUIRED_VOTES + u32::from(self.matches_min),
            excluded: self.excluded,
            collector,
            candidates: Candidates::default(),
            collected: Vec::new(),
            visited: 0,
        };
        let kinds = [(self.required, REQUIRED_VOTES), (self.optional, 1), (self.bonus, 0)];
        let lists = kinds
            .into_iter()
            .flat_map(|(lists, votes)| lists.into_iter().map(move |list| Entry::new(list, votes)));
        let mut entries: Vec<Entry<L>> = lists.filter(|entry| entry.count > 0).collect();
        // MAXSCORE is exact in any order of the lists. The order only determines how many postings it skips.
        entries.sort_by(|a, b| b.priority().total_cmp(&a.priority()));
        search.run(&mut entries)?;
        Ok(search.visited)
    }
}

/// Returns the position of the first item from `from` on that is not below a target. Near items are found
/// fastest.
#[inline]
pub(crate) fn skip_below<T>(items: &[T], mut from: usize, is_below: impl Fn(&T) -> bool) -> usize {
    if !items.get(from).is_some_and(&is_below) {
        return from;
    }
    // Exponential search (Bentley and Yao, 1976). The item at `from` is always below the target.
    let mut step = 8;
    while items.get(from + step).is_some_and(&is_below) {
        from += step;
        step *= 2;
    }
    from + items[from..items.len().min(from + step)].partition_point(is_below)
}

/// A list in a search.
struct Entry<L> {
    list: L,
    count: u64,
    /// The upper bound of the whole list.
    list_bound: f64,
    /// The upper bound for the current candidates.
    bound: f64,
    /// A row needs [`ListSearch::votes_min`] votes of its lists.
    votes: u32,
}

impl<L: ScoredList> Entry<L> {
    fn new(list: L, votes: u32) -> Entry<L> {
        let bound = list.bound();
        Entry { count: list.count() as u64, list, list_bound: bound, bound, votes }
    }

    /// Lists that can add much to a score for few postings are read first, and skipped last.
    fn priority(&self) -> f64 {
        self.list_bound / self.count as f64
    }
}

/// Ascending rows with their sums over the lists so far.
#[derive(Default)]
struct Candidates {
    rows: Vec<u32>,
    scores: Vec<f64>,
    votes: Vec<u32>,
}

impl Candidates {
    #[inline]
    fn push(&mut self, row: u32, score: f64, votes: u32) {
        self.rows.push(row);
        self.scores.push(score);
        self.votes.push(votes);
    }

    /// Copies every candidate instead of branching, because the result of the test is unpredictable.
    #[inline]
    fn retain(&mut self, keeps: impl Fn(u32, f64, u32) -> bool) {
        let Candidates { rows, scores, votes } = self;
        meter::charge(rows.len());
        debug_assert!(scores.len() == rows.len() && votes.len() == rows.len());
        let mut kept = 0;
        for position in 0..rows.len() {
            let is_kept = keeps(rows[position], scores[position], votes[position]);
            rows[kept] = rows[position];
            scores[kept] = scores[position];
            votes[kept] = votes[position];
            kept += usize::from(is_kept);
        }
        self.truncate(kept);
    }

    fn truncate(&mut self, len: usize) {
        self.rows.truncate(len);
        self.scores.truncate(len);
        self.votes.truncate(len);
    }
}

/// The sums of the essential lists, by the offset of a row in its window.
struct Window {
    scores: Vec<f64>,
    votes: Vec<u32>,
    /// The offsets with a posting.
    touched: Bitset,
}

impl Window {
    fn new(len: usize) -> Window {
        Window { scores: vec![0.0; len], votes: vec![0; len], touched: Bitset::new(len) }
    }

    #[inline]
    fn add(&mut self, offset: u32, score: f64, votes: u32) {
        if let Some((sum, vote_sum)) =
            self.scores.get_mut(offset as usize).zip(self.votes.get_mut(offset as usize))
        {
            *sum += score;
            *vote_sum += votes;
            self.touched.insert(offset);
        }
    }

    /// Moves the rows with at least `score_min` to `candidates`, and clears the window.
    #[inline]
    fn drain(&mut self, row_of: impl Fn(u32) -> u32, score_min: f64, candidates: &mut Candidates) {
        for offset in self.touched.iter() {
            let score = std::mem::take(&mut self.scores[offset as usize]);
            let votes = std::mem::take(&mut self.votes[offset as usize]);
            if score >= score_min {
                candidates.push(row_of(offset), score, votes);
            }
        }
        self.touched = Bitset::new(self.scores.len());
    }
}

/// Like [`Window`], for lists that contain many of its rows. A posting costs only one addition, but each row
/// costs a comparison (as in SINDI, arXiv 2509.08395). Rows without a posting have the sum 0.
struct DenseWindow {
    scores: Box<[f64; WINDOW as usize]>,
}

impl DenseWindow {
    fn new() -> DenseWindow {
        DenseWindow { scores: Box::new([0.0; _]) }
    }

    /// Adds the scores of a list for the rows of the window. Returns the number of postings.
    fn add(&mut self, list: &mut impl ScoredList, range: Range<u32>) -> u64 {
        let scores = &mut *self.scores;
        let start = range.start;
        let mut postings = 0;
        list.for_each(range, |row, score| {
            postings += 1;
            // The remainder replaces a bounds check. It only changes the rows of a damaged list.
            scores[(row.wrapping_sub(start) % WINDOW) as usize] += score;
        });
        postings
    }

    /// Returns how many of the first [`SAMPLE`] rows have at least `score_min`.
    fn count_in_sample(&self, score_min: f64) -> u64 {
        self.scores[..SAMPLE].iter().map(|score| u64::from(*score >= score_min)).sum()
    }

    /// Moves the rows with at least `score_min` to `candidates`, and clears the window.
    fn drain(&mut self, start: u32, score_min: f64, votes: u32, candidates: &mut Candidates) {
        debug_assert!(score_min > 0.0, "rows without a posting are not candidates");
        for (number, chunk) in self.scores.as_chunks_mut::<16>().0.iter_mut().enumerate() {
            // Without an early exit, the comparisons become vector instructions.
            if chunk.iter().fold(false, |is_found, score| is_found | (*score >= score_min)) {
                for (offset, score) in chunk.iter().enumerate().filter(|(_, score)| **score >= score_min) {
                    candidates.push(start + (16 * number + offset) as u32, *score, votes);
                }
            }
            chunk.fill(0.0);
        }
    }
}

/// A running search.
struct ListSearch<'a, L, C> {
    rows: u32,
    votes_min: u32,
    excluded: Vec<L>,
    collector: &'a mut C,
    candidates: Candidates,
    /// The rows that the collector received for lists that have left the query, sorted. Other rows of these
    /// lists were no hits, and cannot become hits with fewer lists.
    collected: Vec<u32>,
    visited: u64,
}

impl<L: ScoredList, C: Collector> ListSearch<'_, L, C> {
    fn run(&mut self, mut entries: &mut [Entry<L>]) -> Result<(), C::Error> {
        let postings: u64 = entries.iter().map(|entry| entry.count).sum();
        let lookups_max = postings / POSTINGS_PER_LOOKUP + LOOKUPS_MIN;
        let required = (0..entries.len()).filter(|position| entries[*position].votes == REQUIRED_VOTES);
        if let Some(shortest) = required.min_by_key(|position| entries[*position].count) {
            // No hit remains after this list, so it is the only one to read.
            entries[..=shortest].rotate_right(1);
        }
        // Invariant: each hit in a list that has left `entries` was collected. A further hit has its whole
        // score and all its votes from `entries`, so the search ends when these lists cannot provide them.
        while self.essential_count(entries, 1.0, |entry| entry.list_bound) > 0 {
            let first = &entries[0];
            let is_short = first.votes == REQUIRED_VOTES || self.visited + 2 * first.count <= lookups_max;
            // With a selective filter, looking up its rows in each list costs less than the next step.
            let lookups = if is_short { first.count / 2 } else { postings / LOOKUP_COST + LOOKUPS_MIN };
            let rows_max = lookups / entries.len() as u64;
            if let Some(rows) = self.collector.few_rows(rows_max as usize) {
                return self.search_among(&rows, entries);
            }
            if !is_short {
                return self.search_windows(entries);
            }
            let (first, rest) = entries.split_at_mut(1);
            self.search_list(&mut first[0], rest)?;
            entries = rest;
        }
        Ok(())
    }

    /// Returns how many of the first lists must be read, so that the others have too few votes, or less than
    /// `share` of the threshold.
    fn essential_count(
        &self,
        entries: &[Entry<L>],
        share: f64,
        bound_of: impl Fn(&Entry<L>) -> f64,
    ) -> usize {
        meter::charge(2 * entries.len());
        let score_min = self.collector.threshold() * share;
        let mut bounds = 0.0;
        let mut votes = 0;
        // Finds the longest suffix that cannot produce a hit. A sum that equals the threshold can, because
        // the collector decides ties.
        let last = entries.iter().rposition(|entry| {
            bounds += bound_of(entry);
            votes += entry.votes;
            bounds >= score_min && votes >= self.votes_min
        });
        last.map_or(0, |position| position + 1)
    }

    /// Returns the score that a candidate needs before these lists add theirs.
    fn score_min(&self, remaining: &[Entry<L>]) -> f64 {
        meter::charge(50 + remaining.len());
        self.collector.threshold() - remaining.iter().map(|entry| entry.bound).sum::<f64>()
    }

    /// Scores all rows of `first`.
    fn search_list(&mut self, first: &mut Entry<L>, rest: &mut [Entry<L>]) -> Result<(), C::Error> {
        debug_assert!(
            rest.iter().all(|entry| entry.bound.to_bits() == entry.list_bound.to_bits()),
            "the first phase never uses the bounds of a window"
        );
        let mut collected = Vec::new();
        let mut batch = FIRST_BATCH;
        let mut start = first.list.next_row(0);
        while start < self.rows {
            // This span contains `batch` postings if they are spread evenly. The first batches are small,
            // because their hits raise the threshold for all later ones.
            let span = (u64::from(self.rows) * batch).div_ceil(first.count);
            let end = (u64::from(start) + span).min(self.rows.into()) as u32;
            debug_assert!(start < end, "each batch advances");
            self.read_list(first, start..end, self.score_min(rest));
            self.complete(rest, |rows| collected.extend_from_slice(rows))?;
            batch = (2 * batch).min(WINDOW.into());
            start = first.list.next_row(end);
        }
        // The batches are disjoint, so only later lists can contain these rows again.
        self.collected.append(&mut collected);
        metered::merge_runs(&mut self.collected);
        Ok(())
    }

    fn read_list(&mut self, entry: &mut Entry<L>, range: Range<u32>, score_min: f64) {
        debug_assert!(self.candidates.rows.is_empty(), "the previous batch is complete");
        entry.list.for_each(range, |row, score| {
            self.visited += 1;
            if score >= score_min {
                self.candidates.push(row, score, entry.votes);
            }
        });
    }

    /// Scores only these rows.
    fn search_among(&mut self, rows: &[u32], entries: &mut [Entry<L>]) -> Result<(), C::Error> {
        let mut window = Window::new(rows.len().min(WINDOW as usize));
        for rows in rows.chunks(16 * FIRST_BATCH as usize) {
            // The threshold rises with each chunk, so fewer lists need a lookup of all rows.
            let essential_count = self.essential_count(entries, 1.0, |entry| entry.bound);
            let (essential, rest) = entries.split_at_mut(essential_count);
            for entry in essential {
                self.visited += rows.len() as u64;
                entry.list.look_up(rows, |position, score| window.add(position as u32, score, entry.votes));
            }
            window.drain(|position| rows[position as usize], self.score_min(rest), &mut self.candidates);
            self.complete(rest, |_| {})?;
        }
        Ok(())
    }

    fn search_windows(&mut self, entries: &mut [Entry<L>]) -> Result<(), C::Error> {
        let mut window = Window::new(self.rows.min(WINDOW) as usize);
        let mut dense = None;
        let mut end = 0;
        loop {
            // The search skips to the next row of an essential list. This needs the bounds of the whole
            // lists, because those of the previous window do not cover the skipped rows.
            let leading = self.essential_count(entries, 1.0, |entry| entry.list_bound);
            let starts = entries[..leading].iter_mut().map(|entry| entry.list.next_row(end));
            let Some(start) = starts.min().filter(|start| *start < self.rows) else { return Ok(()) };
            end = start.saturating_add(WINDOW).min(self.rows);
            // The bounds of blocks are usually lower (Ding and Suel, "Faster top-k document retrieval using
            // block-max indexes", 2011). If they leave no essential list, no posting of the window is read.
            for entry in entries.iter_mut() {
                entry.bound = entry.list.bound_in(start..end);
            }
            let read_count = self.read_count(entries);
            if self.is_dense(entries, read_count) {
                let window = dense.get_or_insert_with(DenseWindow::new);
                self.search_dense(window, start..end, entries, read_count)?;
                continue;
            }
            let (essential, rest) = entries.split_at_mut(read_count);
            if let [only] = essential {
                // A single list needs no sums.
                self.read_list(only, start..end, self.score_min(rest));
            } else {
                for entry in essential {
                    entry.list.for_each(start..end, |row, score| {
                        self.visited += 1;
                        window.add(row.wrapping_sub(start), score, entry.votes);
                    });
                }
                window.drain(|offset| start + offset, self.score_min(rest), &mut self.candidates);
            }
            self.complete(rest, |_| {})?;
        }
    }

    /// Whether a [`DenseWindow`] is faster for the first lists, and their sum alone identifies the
    /// candidates.
    fn is_dense(&self, entries: &[Entry<L>], read_count: usize) -> bool {
        let (essential, rest) = entries.split_at(read_count);
        // A dense window records neither the rows with a posting nor their votes. So the sum 0 must be too
        // low, and each single list must have enough votes.
        essential.iter().map(|entry| entry.count).sum::<u64>() * DENSE_ROWS_PER_POSTING
            >= u64::from(self.rows)
            && self.score_min(rest) > 0.0
            && entries.iter().all(|entry| entry.votes >= self.votes_min)
    }

    /// Reads at least `read_min` lists, and further ones while this costs less than looking up the
    /// candidates.
    fn search_dense(
        &mut self,
        window: &mut DenseWindow,
        range: Range<u32>,
        entries: &mut [Entry<L>],
        read_min: usize,
    ) -> Result<(), C::Error> {
        debug_assert!(entries.iter().all(|entry| entry.votes >= self.votes_min), "one list makes a match");
        let mut read = 0;
        while let Some(entry) = entries.get(read) {
            if read >= read_min {
                // The sample is scaled to all rows, because the length of the list also refers to all rows.
                let sampled = window.count_in_sample(self.score_min(&entries[read..]));
                if sampled * u64::from(self.rows) / SAMPLE as u64 * LOOKUP_COST < entry.count {
                    break;
                }
            }
            self.visited += window.add(&mut entries[read].list, range.clone());
            read += 1;
        }
        let rest = &mut entries[read..];
        // No bound is negative, so the minimum score is still positive after further lists.
        window.drain(range.start, self.score_min(rest), self.votes_min, &mut self.candidates);
        self.complete(rest, |_| {})
    }

    /// Returns how many of the first lists to read in a window: the essential ones, and further ones of a
    /// similar length.
    fn read_count(&self, entries: &[Entry<L>]) -> usize {
        let essential = self.essential_count(entries, 1.0, |entry| entry.bound);
        let useful = self.essential_count(entries, SKIPPED_SHARE, |entry| entry.bound);
        let postings: u64 = entries[..essential].iter().map(|entry| entry.count).sum();
        // Each further list replaces its bound by true scores, which leaves fewer candidates to look up.
        let further = entries[..useful].iter().skip(essential);
        essential + further.take_while(|entry| entry.count <= 2 * postings).count()
    }

    /// Adds the scores of the remaining lists to the candidates, and passes those that are hits to the
    /// collector and to `on_hits`.
    fn complete(&mut self, remaining: &mut [Entry<L>], on_hits: impl FnOnce(&[u32])) -> Result<(), C::Error> {
        let mut score_min = self.score_min(remaining);
        let mut possible_votes: u32 = remaining.iter().map(|entry| entry.votes).sum();
        let ListSearch { candidates, collector, collected, votes_min, .. } = self;
        // The filter runs first, because it costs less than a lookup.
        candidates.retain(|row, _, votes| votes + possible_votes >= *votes_min && collector.accepts(row));
        for entry in remaining {
            if candidates.rows.is_empty() {
                break;
            }
            self.visited += candidates.rows.len() as u64;
            entry.list.look_up(&candidates.rows, |position, score| {
                candidates.scores[position] += score;
                candidates.votes[position] += entry.votes;
            });
            // The sums now contain the true scores of this list. A candidate stays if it would be a hit with
            // the bounds and the votes of all later lists.
            score_min += entry.bound;
            possible_votes -= entry.votes;
            candidates
                .retain(|_, score, votes| (score >= score_min) & (votes + possible_votes >= *votes_min));
        }
        debug_assert!(candidates.votes.iter().all(|votes| *votes >= *votes_min), "each hit has enough votes");
        // Exclusions run last, when the fewest candidates remain. NaN marks an excluded row.
        for list in &mut self.excluded {
            list.look_up(&candidates.rows, |position, _| candidates.scores[position] = f64::NAN);
        }
        // A row that was collected with an earlier list lacks the score of that list here.
        candidates.retain(|row, score, _| !score.is_nan() && collected.binary_search(&row).is_err());
        on_hits(&candidates.rows);
        let threshold = cfg!(debug_assertions).then(|| collector.threshold());
        collector.collect(&candidates.rows, &candidates.scores)?;
        debug_assert!(
            !threshold.is_some_and(|before| collector.threshold() < before),
            "the threshold never falls, so skipped rows stay below it"
        );
        candidates.truncate(0);
        Ok(())
    }
}
