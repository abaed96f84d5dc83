//! The first phase of a full-text search: expands the query words and computes their weights over all partitions.
//!
//! Each partition counts its live records per word, in the view that the search then uses too. The weights therefore do not
//! depend on the distribution of the records. For words with expansions (a prefix or edits), each partition first lists its
//! matching words. The router keeps those with the most records, ties sorted by word, and then counts their records in the same
//! views. In a field with a language, a word can have two lists: matching terms and matching forms.
//!
//! A partition lists at most [`TEXT_PARTITION_EXPANSIONS_MAX`](flotilla_model::limits::TEXT_PARTITION_EXPANSIONS_MAX) words.
//! Only if it has more expansions of a word, the selection depends on the distribution of the records. The plan then reports
//! the list as cut, like any other shortened list.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::fulltext::{Analyzer, Clause, QueryWord, TermExpansion, TextQuery, bm25};
use flotilla_model::limits::TEXT_EXPANSIONS_MAX;
use flotilla_proto::convert::{clause_to_wire, expansion_to_wire};
use flotilla_proto::{shard, v1};

use super::views::{Interruption, PinnedViews};

/// The result of the first phase.
#[derive(Clone)]
pub(super) struct TextStatistics {
    /// The word weights for the search.
    pub(super) scoring: shard::TextScoring,
    /// The plan for `explain`.
    pub(super) plan: v1::TextPlan,
}

/// Expands and weighs the words of `query`.
pub(super) async fn compute_word_weights(
    views: &mut PinnedViews<'_>,
    query: &TextQuery,
) -> Result<TextStatistics, Interruption> {
    let mut clauses: Vec<Clause> = query.words.iter().map(exact_clause).collect();
    let mut request = shard::TextStatsRequest { field: query.field.clone(), ..Default::default() };
    let mut cut = false;
    // The expansions, each with its clause.
    let expanded: Vec<(usize, &TermExpansion)> =
        (0..).zip(&query.words).flat_map(|(n, word)| word.expansions().map(move |part| (n, part))).collect();
    if !expanded.is_empty() {
        let expansions = expanded.iter().map(|(_, expansion)| expansion_to_wire(expansion)).collect();
        let list_request = shard::TextStatsRequest { expand: expansions, ..request.clone() };
        let responses = call_partitions(views, &list_request).await?;
        for (position, (n, expansion)) in expanded.iter().enumerate() {
            let lists = responses.iter().filter_map(|response| response.expansions.get(position));
            let max = TEXT_EXPANSIONS_MAX / expanded.len();
            cut |= select_expansions(expansion, query.analyzer, lists, max, &mut clauses[*n]);
        }
    }
    request.clauses = clauses.iter().map(clause_to_wire).collect();
    let responses = call_partitions(views, &request).await?;
    let totals = WordTotals::new(&responses, clauses.len());
    for (clause, containing) in clauses.iter_mut().zip(&totals.containing) {
        clause.weight = bm25::weight(totals.records, *containing);
    }
    let mean_length = bm25::mean_length(totals.records, totals.words);
    let words = query.words.iter().zip(&clauses).zip(&totals.containing);
    let words = words.map(|((word, clause), records)| v1::TextWord {
        word: word.terms.word().to_owned(),
        matching_words: u32::try_from(clause.terms.len() + clause.forms.len()).unwrap_or(u32::MAX),
        records: *records,
        weight: clause.weight,
    });
    let plan = v1::TextPlan { records: totals.records, mean_length, words: words.collect(), truncated: cut };
    let scoring = shard::TextScoring { clauses: clauses.iter().map(clause_to_wire).collect(), mean_length };
    Ok(TextStatistics { scoring, plan })
}

/// Multiplies each value of a sparse query by the inverse document frequency of its index, over all partitions.
pub(super) async fn weigh_sparse_query(
    views: &mut PinnedViews<'_>,
    vector: String,
    query: &mut v1::Vector,
) -> Result<(), Interruption> {
    let mut indices = query.indices.clone();
    indices.sort_unstable();
    let request = shard::TextStatsRequest { vector, indices, ..Default::default() };
    let responses = call_partitions(views, &request).await?;
    let totals = WordTotals::new(&responses, request.indices.len());
    for (index, value) in query.indices.iter().zip(&mut query.values) {
        let containing =
            request.indices.binary_search(index).map_or(0, |position| totals.containing[position]);
        *value *= bm25::weight(totals.records, containing) as f32;
    }
    Ok(())
}

fn exact_clause(word: &QueryWord) -> Clause {
    Clause { terms: vec![(word.terms.word().to_owned(), 0)], ..Clause::default() }
}

/// Adds the expansions with the most records to `clause`, at most `max`. Omits words that its terms already match. Returns whether
/// there are more.
fn select_expansions<'a>(
    expansion: &TermExpansion,
    analyzer: Analyzer,
    lists: impl Iterator<Item = &'a shard::ExpandedTerms>,
    max: usize,
    clause: &mut Clause,
) -> bool {
    let mut cut = false;
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    for list in lists {
        cut |= list.truncated;
        for word in &list.words {
            let sum = sums.entry(&word.word).or_default();
            *sum = sum.saturating_add(word.records);
        }
    }
    let mut ranked: Vec<(&str, u64)> = sums.into_iter().collect();
    ranked.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(b.0)));
    let terms: BTreeSet<String> = clause.terms.iter().map(|(term, _)| term.clone()).collect();
    // The default analyzer does not change a term.
    let (matching, analyzer) = if expansion.matches_forms() {
        (&mut clause.forms, analyzer)
    } else {
        (&mut clause.terms, Analyzer::default())
    };
    let mut new_words =
        ranked.into_iter().map(|(word, _)| word).filter(|word| !terms.contains(&analyzer.term_of_form(word)));
    for word in new_words.by_ref().take(max) {
        matching.extend(expansion.edits_to(word).map(|edits| (word.to_owned(), u32::from(edits))));
    }
    cut | new_words.next().is_some()
}

/// Totals over all partitions.
#[derive(Debug, Default, PartialEq, Eq)]
struct WordTotals {
    records: u64,
    words: u64,
    containing: Vec<u64>,
}

impl WordTotals {
    fn new(responses: &[shard::TextStatsResponse], clauses: usize) -> WordTotals {
        let mut totals = WordTotals { containing: vec![0; clauses], ..WordTotals::default() };
        for response in responses {
            totals.records = totals.records.saturating_add(response.records);
            totals.words = totals.words.saturating_add(response.words);
            for (sum, more) in totals.containing.iter_mut().zip(&response.containing) {
                *sum = sum.saturating_add(*more);
            }
        }
        totals
    }
}

async fn call_partitions(
    views: &mut PinnedViews<'_>,
    request: &shard::TextStatsRequest,
) -> Result<Vec<shard::TextStatsResponse>, Interruption> {
    let requests = views.for_each_partition(request);
    let responses = views.call("text_stats", &requests, |request, view, mut shard, call| {
        let message =
            call.request(shard::TextStatsRequest { target: call.target(), view, ..(*request).clone() });
        async move { shard.text_stats(message).await }
    });
    Ok(responses.await?.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::Language;

    use super::*;

    fn list(words: &[(&str, u64)], cut: bool) -> shard::ExpandedTerms {
        let word =
            |(word, records): &(&str, u64)| shard::ExpandedTerm { word: (*word).into(), records: *records };
        shard::ExpandedTerms { words: words.iter().map(word).collect(), truncated: cut }
    }

    #[test]
    fn expansions_are_ranked_by_total_records() {
        let word = QueryWord::new("disk", Analyzer::default(), true, 1);
        let lists = [
            list(&[("disk", 9), ("disks", 2), ("disko", 1), ("risk", 1)], false),
            list(&[("diskette", 2), ("disko", 1), ("risk", 2)], false),
        ];
        let choose = |max: usize| {
            let mut clause = exact_clause(&word);
            let cut = select_expansions(&word.terms, Analyzer::default(), lists.iter(), max, &mut clause);
            (clause.terms, cut)
        };
        let all = [("disk", 0), ("risk", 1), ("diskette", 0), ("disko", 0), ("disks", 0)];
        let all: Vec<(String, u32)> = all.map(|(word, edits)| (word.to_owned(), edits)).into();
        assert_eq!(choose(4), (all.clone(), false));
        assert_eq!(choose(2), (all[..3].to_vec(), true));
        let mut clause = exact_clause(&word);
        let cut_lists = [list(&[], true)];
        let cut = select_expansions(&word.terms, Analyzer::default(), cut_lists.iter(), 4, &mut clause);
        assert!(cut, "one partition cut its list");
        assert_eq!(clause.terms.len(), 1);
    }

    #[test]
    fn forms_with_a_term_of_the_clause_are_omitted() {
        let english = Analyzer::from(Language::English);
        let word = QueryWord::new("connect", english, true, 1);
        let terms = [list(&[("connect", 9), ("convect", 1)], false)];
        let forms = [
            list(&[("connected", 5), ("connectome", 1), ("connectomics", 2)], false),
            list(&[("connections", 9), ("connectome", 2), ("convect", 1)], false),
        ];
        let select = |max: usize| {
            let mut clause = exact_clause(&word);
            let mut cut = false;
            for (expansion, lists) in word.expansions().zip([&terms[..], &forms[..]]) {
                cut |= select_expansions(expansion, english, lists.iter(), max, &mut clause);
            }
            assert_eq!(clause.terms, [("connect".to_owned(), 0), ("convect".to_owned(), 1)]);
            (clause.forms, cut)
        };
        let both = [("connectome".to_owned(), 0), ("connectomics".to_owned(), 0)];
        assert_eq!(select(2), (both.to_vec(), false), "omitted words do not count");
        assert_eq!(select(1), (both[..1].to_vec(), true));
    }
}
