//! Text search: returns the best rows of each segment by BM25.
//!
//! **Two phases.** First, [`text_stats`] returns the statistics of each partition: the number of live records with text in the
//! field, their total length, the number of records for each clause, and the expansions of fuzzy and prefix words. The caller
//! adds them up over all partitions and sends the resulting weights with the search, so that scores are comparable between
//! partitions. Deleted and hidden rows are not counted.
//!
//! The search scores every posting of the query's words, so its result is exact.

use std::hash::{Hash as _, Hasher};

use flotilla_index::Neighbor;
use flotilla_model::fulltext::{Analyzer, Clause, MatchMode, TermExpansion, bm25};
use flotilla_storage::{Fault, SegmentView, TermOccurrences, TermQuery, TermStats, TextField, TopWords};

use super::merge::by_distance;
use super::plan::SegmentPlan;
use super::{PlanReport, SearchRound};

/// Texts with fewer words than this have their scores stored.
const STORED_LENGTHS: usize = 64;

/// The parameters of a text search.
#[derive(Clone, Debug, PartialEq)]
pub struct TextSearch {
    field: TextField,
    match_mode: MatchMode,
    term_query: TermQuery,
    weights: Vec<f64>,
    mean_length: f64,
}

impl TextSearch {
    /// Creates a search in `field`. `match_mode` determines which of the clauses a record must contain. The scores depend on the
    /// weights of the clauses and on the mean text length of all records, which must be positive. `analyzer` must be
    /// the analyzer of the field.
    pub fn new(
        field: &str,
        analyzer: Analyzer,
        match_mode: MatchMode,
        clauses: &[Clause],
        mean_length: f64,
    ) -> TextSearch {
        TextSearch {
            field: TextField::new(field, analyzer),
            match_mode,
            term_query: TermQuery::new(clauses),
            weights: clauses.iter().map(|clause| clause.weight).collect(),
            mean_length,
        }
    }

    /// Adds the search to a hash. The weights depend on the words, so they distinguish most searches.
    pub(super) fn hash_into(&self, hasher: &mut impl Hasher) {
        self.field.name.hash(hasher);
        self.weights.iter().for_each(|weight| weight.to_bits().hash(hasher));
        self.mean_length.to_bits().hash(hasher);
    }
}

/// Computes the scores of one search. Most words occur once in a short text, so it stores these contributions.
struct Scorer<'a> {
    search: &'a TextSearch,
    /// By word and by the length of the text: the contribution of one exact occurrence; 0 if it is not computed yet.
    single_scores: Vec<[f64; STORED_LENGTHS]>,
}

impl Scorer<'_> {
    fn score(&mut self, occurrences: &TermOccurrences<'_>) -> f32 {
        let TextSearch { weights, mean_length, match_mode, .. } = self.search;
        let length = occurrences.length;
        if *match_mode == MatchMode::Phrase {
            // Score a phrase like a single word with the total weight of its words.
            let weight = weights.iter().fold(0.0, |sum, weight| sum + weight);
            let shares = occurrences.phrases.saturating_mul(bm25::SHARES);
            return bm25::score(std::iter::once((weight, shares)), length, *mean_length);
        }
        // The same sum as in `bm25::score`, without the words that contribute 0.
        let mut sum = 0.0;
        for ((weight, shares), stored) in weights.iter().zip(occurrences.shares).zip(&mut self.single_scores)
        {
            sum += match (*shares, stored.get_mut(length as usize)) {
                (0, _) => continue,
                (bm25::SHARES, Some(score)) => {
                    if *score == 0.0 {
                        *score = bm25::word_score(*weight, bm25::SHARES, length, *mean_length);
                    }
                    *score
                }
                (shares, _) => bm25::word_score(*weight, shares, length, *mean_length),
            };
        }
        sum as f32
    }
}

/// A request for text statistics.
#[derive(Debug)]
pub struct TextStatsRequest {
    field: TextField,
    expansions: Vec<TermExpansion>,
    expansions_max: usize,
    term_query: TermQuery,
}

impl TextStatsRequest {
    /// Requests the statistics of `clauses` in `field`, and the expansions of the words in `expansions`, at most
    /// `expansions_max` in total.
    pub fn new(
        field: &str,
        analyzer: Analyzer,
        expansions: Vec<TermExpansion>,
        expansions_max: usize,
        clauses: &[Clause],
    ) -> TextStatsRequest {
        let field = TextField::new(field, analyzer);
        TextStatsRequest { field, expansions, expansions_max, term_query: TermQuery::new(clauses) }
    }
}

/// The text statistics of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TextStats {
    /// Number of records with text, number of words, and number of records for each clause.
    pub totals: TermStats,
    /// For each requested word: its expansions with their number of records, and whether there are more.
    pub expansions: Vec<(Vec<(String, u64)>, bool)>,
}

/// Returns the text statistics of the view.
///
/// # Errors
/// [`Fault::Cancelled`] if `cancelled` returns true, which is checked between segments; errors of the segments.
pub fn text_stats(
    segments: &[&dyn SegmentView],
    request: &TextStatsRequest,
    cancelled: &dyn Fn() -> bool,
) -> Result<TextStats, Fault> {
    let expansions_max = request.expansions_max / request.expansions.len().max(1);
    let mut lists: Vec<TopWords> = request.expansions.iter().map(|_| TopWords::new(expansions_max)).collect();
    let mut totals = TermStats::empty(request.term_query.len());
    for segment in segments {
        for (expansion, list) in request.expansions.iter().zip(&mut lists) {
            if cancelled() {
                return Err(Fault::Cancelled);
            }
            segment.expand_terms(&request.field, expansion, None, list)?;
        }
        if cancelled() {
            return Err(Fault::Cancelled);
        }
        totals.add(&segment.term_stats(&request.field, &request.term_query, None)?);
    }
    Ok(TextStats { totals, expansions: lists.into_iter().map(TopWords::finish).collect() })
}

/// Returns the best rows of one segment up to the distance `bound`: at least the limit, if there are enough, including ties
/// with the last hit. `position` is that of the segment in the view. The caller breaks ties by key, unless there are too many.
pub(super) fn segment(
    position: usize,
    segment: &dyn SegmentView,
    round: &SearchRound<'_>,
    text: &TextSearch,
    bound: Option<f32>,
    plan: &mut PlanReport,
) -> Result<Vec<Neighbor>, Fault> {
    let rows = round.filter.map(|filter| filter.matching(position, segment)).transpose()?;
    if let Some(rows) = &rows {
        *plan.matches.get_or_insert(0) += rows.count() as u64;
    }
    let mut best = BestRows { segment, limit: round.limit, bound, found: Vec::new() };
    let mut scorer = Scorer { search: text, single_scores: vec![[0.0; STORED_LENGTHS]; text.weights.len()] };
    let mut visited = 0_u64;
    let score_row = &mut |row: u32, occurrences: &TermOccurrences<'_>| {
        visited += 1;
        best.offer(Neighbor { row, distance: -scorer.score(occurrences) })
    };
    segment.occurrences(&text.field, &text.term_query, text.match_mode, rows.as_ref(), score_row)?;
    plan.visited += visited;
    let is_indexed = segment.has_words(&text.field);
    plan.steps.push(if is_indexed { SegmentPlan::Postings } else { SegmentPlan::Texts });
    if !is_indexed {
        plan.unindexed += rows.as_ref().map_or(u64::from(segment.live()), |rows| rows.count() as u64);
    }
    best.prune()?;
    Ok(best.found)
}

/// Maximum number of ties with the last hit. If there are more, the keys are read to reduce them.
const TIES_MAX: usize = 1_024;

/// The best rows so far, and some that were among them earlier.
struct BestRows<'a> {
    segment: &'a dyn SegmentView,
    limit: usize,
    bound: Option<f32>,
    found: Vec<Neighbor>,
}

impl BestRows<'_> {
    fn offer(&mut self, neighbor: Neighbor) -> Result<(), Fault> {
        if self.bound.is_some_and(|bound| by_distance(neighbor.distance, bound).is_gt()) {
            return Ok(());
        }
        self.found.push(neighbor);
        if self.found.len() >= 2 * self.limit + 2 * TIES_MAX {
            return self.prune();
        }
        Ok(())
    }

    /// Removes rows that are further than the last hit. If too many rows tie with it, keeps those with the lowest keys.
    fn prune(&mut self) -> Result<(), Fault> {
        if self.found.len() <= self.limit {
            return Ok(());
        }
        let Some(last) = self.limit.checked_sub(1) else {
            self.found.clear();
            return Ok(());
        };
        let (_, last, _) =
            self.found.select_nth_unstable_by(last, |a, b| by_distance(a.distance, b.distance));
        let bound = last.distance;
        self.bound = Some(bound);
        self.found.retain(|neighbor| by_distance(neighbor.distance, bound).is_le());
        if self.found.len() <= self.limit + TIES_MAX {
            return Ok(());
        }
        let mut ties = Vec::new();
        for tie in self.found.extract_if(.., |neighbor| by_distance(neighbor.distance, bound).is_eq()) {
            ties.push((self.segment.key(tie.row)?, tie));
        }
        ties.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        ties.truncate(self.limit.saturating_sub(self.found.len()));
        self.found.extend(ties.into_iter().map(|(_, tie)| tie));
        Ok(())
    }
}
