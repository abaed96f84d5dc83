//! The first phase of a full-text search: one call to each partition counts the words of all fields, and
//! lists the words that match by a prefix or by edits.
//!
//! Each partition counts its live records, in the view that the search then uses too. The weights therefore
//! do not depend on the distribution of the records. A single partition needs this phase only for expansions
//! and for `explain`.
//!
//! A partition lists at most
//! [`TEXT_PARTITION_EXPANSIONS_MAX`](flotilla_model::limits::TEXT_PARTITION_EXPANSIONS_MAX) words. Only if it
//! has more expansions of a word, the selection depends on the distribution of the records. The other words
//! still match, but without their own scores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_model::fulltext::{Clause, FieldTotals, TermQuery, bm25};
use flotilla_model::query::text::{FieldCounts, TextQuery};
use flotilla_model::query::{Text, VectorField};
use flotilla_model::restriction::Restriction;
use flotilla_proto::shared_query::{SharedFilter, SharedText};
use flotilla_proto::{shard, v1};

use super::views::{Interruption, PinnedViews};

/// Returns the expanded words of a text with their statistics, and whether further words remain unscored.
pub(super) async fn count_words(
    views: &mut PinnedViews<'_>,
    text: &Text,
) -> Result<(TermQuery, bool), Interruption> {
    let query = &text.query;
    let mut counts = count_in_fields(views, query, text.statistics_filter.clone()).await?;
    let restriction = views.context.options.row_restriction();
    if let Some(rows) = restriction.and_then(Restriction::filter)
        && query.has_expansions()
        && text.statistics_filter.as_ref() != Some(rows)
    {
        // The statistics cover fewer records than the caller may find, and the lists lack the other words.
        for (counts, permitted) in
            counts.iter_mut().zip(count_in_fields(views, query, Some(rows.clone())).await?)
        {
            counts.cut_lists.extend(permitted.cut_lists);
            for (list, words) in counts.expansions.iter_mut().zip(permitted.expansions) {
                words.into_keys().for_each(|word| _ = list.entry(word).or_default());
            }
        }
    }
    Ok(query.with_counts(counts))
}

/// Multiplies each value of a sparse query by the inverse document frequency of its index, over all
/// partitions.
pub(super) async fn weigh_sparse_query(
    views: &mut PinnedViews<'_>,
    field: &VectorField,
    query: &mut [(u32, f32)],
) -> Result<(), Interruption> {
    let mut indices: Vec<u32> = query.iter().map(|(index, _)| *index).collect();
    indices.sort_unstable();
    let source = shard::StatsSource {
        name: field.name.clone(),
        is_vector: true,
        indices: indices.clone(),
        ..Default::default()
    };
    let shared_filter = field.statistics_filter.clone().map(SharedFilter);
    let request = shard::TextStatsRequest { sources: vec![source], shared_filter, ..Default::default() };
    let counts = call_partitions(views, request, vec![zero_counts(indices.len(), 0)]).await?;
    for (index, value) in query {
        let containing = indices.binary_search(index).map_or(0, |position| counts[0].containing[position]);
        *value *= bm25::weight(counts[0].totals.records, containing) as f32;
    }
    Ok(())
}

/// Returns the counts for each field of the query.
pub(super) async fn count_in_fields(
    views: &mut PinnedViews<'_>,
    query: &Arc<TextQuery>,
    filter: Option<Arc<Filter>>,
) -> Result<Vec<FieldCounts>, Interruption> {
    let request = shard::TextStatsRequest {
        shared_text: Some(SharedText(Some(query.clone()))),
        shared_filter: filter.map(SharedFilter),
        ..Default::default()
    };
    let zeros = (0..query.terms.fields.len())
        .map(|field| zero_counts(query.terms.words(field).count(), query.expansions(field).count()));
    call_partitions(views, request, zeros.collect()).await
}

/// Adds the counts of all partitions to `sums`, which has one element for each source.
async fn call_partitions(
    views: &mut PinnedViews<'_>,
    request: shard::TextStatsRequest,
    mut sums: Vec<FieldCounts>,
) -> Result<Vec<FieldCounts>, Interruption> {
    let has_row_filter = views.context.options.row_restriction().is_some();
    let requests = views.for_each_partition(&request);
    let responses = views.call("text_stats", &requests, |request, view, shard, call| {
        shard.text_stats(call, shard::TextStatsRequest { view, ..(*request).clone() })
    });
    for response in responses.await?.into_iter().flatten() {
        for (sum, mut stats) in sums.iter_mut().zip(response.sources) {
            if has_row_filter {
                stats.expansions.iter_mut().for_each(keep_counted_words);
            }
            add_counts(sum, stats);
        }
    }
    Ok(sums)
}

/// Removes the words that only the records outside the filter contain.
fn keep_counted_words(list: &mut shard::ExpandedTerms) {
    let listed = list.words.len();
    list.words.retain(|word| word.records > 0);
    // A partition omits the rarest words first, so a list with such a word has all counted ones.
    list.truncated &= list.words.len() == listed;
}

fn zero_counts(entries: usize, expansions: usize) -> FieldCounts {
    FieldCounts {
        containing: vec![0; entries],
        expansions: vec![BTreeMap::new(); expansions],
        ..FieldCounts::default()
    }
}

fn add_counts(counts: &mut FieldCounts, stats: shard::SourceStats) {
    counts.totals.add(FieldTotals { records: stats.records, words: stats.words });
    for (sum, more) in counts.containing.iter_mut().zip(stats.containing) {
        *sum = sum.saturating_add(more);
    }
    for (number, (sums, list)) in counts.expansions.iter_mut().zip(stats.expansions).enumerate() {
        counts.cut_lists.extend(list.truncated.then_some(number));
        meter::charge(100 * list.words.len());
        for word in list.words {
            let sum = sums.entry(word.word).or_default();
            *sum = sum.saturating_add(word.records);
        }
    }
}

/// Describes the result of [`count_words`] for `explain`.
pub(super) fn text_plan(query: &TermQuery, truncated: bool) -> v1::TextPlan {
    v1::TextPlan {
        records: query.fields.iter().map(|field| field.totals.records).max().unwrap_or(0),
        mean_length: query.fields.iter().map(|field| field.totals.mean_length()).sum(),
        words: query.clauses.iter().filter_map(|clause| clause_plan(query, clause)).collect(),
        truncated,
    }
}

fn clause_plan(query: &TermQuery, clause: &Clause) -> Option<v1::TextWord> {
    let typed = clause.variants.first()?;
    let typed_words =
        typed.patterns.first()?.slots.iter().filter_map(|slot| Some(slot.first()?.text.as_str()));
    let patterns = clause.variants.iter().flat_map(|variant| &variant.patterns);
    let matching: BTreeSet<_> =
        patterns.filter_map(|pattern| pattern.slots.last()).flatten().map(|word| &word.text).collect();
    // The rarest word of a phrase limits its records.
    let records = typed.patterns.iter().filter_map(|pattern| {
        pattern.slots.iter().filter_map(|slot| slot.iter().map(|word| word.records).max()).min()
    });
    Some(v1::TextWord {
        word: typed_words.collect::<Vec<_>>().join(" "),
        matching_words: matching.len() as u32,
        records: records.max()?,
        weight: query.weight(clause, typed),
    })
}
