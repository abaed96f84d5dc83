//! The statistics that weigh the words of a text query and the indices of a sparse vector.
//!
//! The router adds them up over all partitions, so that scores are comparable between partitions. The only
//! partition of a collection counts them within the search ([`Statistics::Local`]).
//!
//! They cover exactly the live records, or those that pass a filter, so scores do not depend on merges. An
//! index stores the number of rows of each word. The deleted ones among them are [counted once and
//! cached](SegmentView::deleted_sum).

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_index::metered;
use flotilla_index::postings::PostingList;
use flotilla_index::pruning::NO_ROW;
use flotilla_index::row_lists::pairs;
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::fulltext::{Analyzer, FieldTotals, TermExpansion, Word, bm25};
use flotilla_storage::{
    Fault, FilterMatches, SegmentView, SparseStats, SumKey, TextField, WordIndexPart, WordSource,
};

use super::best_rows::Numbering;
use super::{PartitionSearch, layers};

/// A list up to this length is tested row by row, and does not use the cache.
const SHORT_LIST_ROWS_MAX: usize = 128;

/// The origin of the statistics of a search.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Statistics {
    /// The query contains them, or needs none.
    #[default]
    Given,
    /// The partition counts its own records, or those that pass this filter.
    Local(Option<CompiledFilter>),
}

/// A request for the statistics of text fields.
#[derive(Debug, Default)]
pub struct TextStatsRequest {
    /// The result has the same order.
    pub fields: Vec<FieldStatsRequest>,
    /// Count only the records that pass it.
    pub filter: Option<CompiledFilter>,
    /// Maximum number of words of all expansions together.
    pub expansions_max: usize,
}

/// The words to count and to expand in one field.
#[derive(Debug, Default)]
pub struct FieldStatsRequest {
    /// Dotted path.
    pub name: String,
    /// The analyzer of its declaration.
    pub analyzer: Analyzer,
    /// The words to count.
    pub words: Vec<Word>,
    /// The words for which to list the matching ones.
    pub expansions: Vec<TermExpansion>,
}

/// The statistics of one field in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldStats {
    /// Over the counted records.
    pub totals: FieldTotals,
    /// For each requested word, the number of counted records with it.
    pub containing: Vec<u64>,
    /// For each expansion: the matching words of all live records, each with its number of counted records,
    /// and whether rarer words are omitted.
    pub expansions: Vec<(Vec<(String, u64)>, bool)>,
}

/// Returns the statistics of each requested field.
///
/// # Errors
/// Those of the segments.
pub fn text_stats(
    segments: &[&dyn SegmentView],
    request: &TextStatsRequest,
) -> Result<Vec<FieldStats>, Fault> {
    let expansions: usize = request.fields.iter().map(|field| field.expansions.len()).sum();
    let counted = segments.iter().map(|segment| Ok((*segment, matching(*segment, request.filter.as_ref())?)));
    let counted = counted.collect::<Result<Vec<_>, Fault>>()?;
    let words_max = request.expansions_max / expansions.max(1);
    request.fields.iter().map(|field| field_stats(&counted, field, words_max)).collect()
}

/// Counts the records with the sparse vector `column`, and those with each of `indices`, which ascend.
///
/// # Errors
/// Those of the segments.
pub fn sparse_stats(
    segments: &[&dyn SegmentView],
    column: &str,
    indices: Vec<u32>,
    filter: Option<&CompiledFilter>,
) -> Result<SparseStats, Fault> {
    let mut stats = SparseStats::new(indices);
    for segment in segments {
        layers::add_sparse_stats(*segment, column, matching(*segment, filter)?.as_ref(), &mut stats)?;
    }
    Ok(stats)
}

/// Returns the search with the statistics of these segments.
pub(super) fn with_local_statistics(
    segments: &[&dyn SegmentView],
    mut search: PartitionSearch,
) -> Result<PartitionSearch, Fault> {
    let Statistics::Local(filter) = std::mem::take(&mut search.statistics) else { return Ok(search) };
    let Some(query) = search.text.as_mut().map(Arc::make_mut) else {
        let indices = pairs(&search.query).map(|(index, _)| index).collect();
        let stats = sparse_stats(segments, search.column_name(), indices, filter.as_ref())?;
        for ([_, value], containing) in search.query.as_chunks_mut().0.iter_mut().zip(stats.containing) {
            *value *= bm25::weight(stats.records, containing) as f32;
        }
        return Ok(search);
    };
    let fields = query.fields.iter().enumerate().map(|(number, field)| FieldStatsRequest {
        name: field.name.clone(),
        analyzer: field.analyzer.clone(),
        words: query.words(number).cloned().collect(),
        expansions: Vec::new(),
    });
    let request = TextStatsRequest { fields: fields.collect(), filter, expansions_max: 0 };
    for (number, stats) in text_stats(segments, &request)?.into_iter().enumerate() {
        query.fields[number].totals = stats.totals;
        query.words_mut(number).zip(stats.containing).for_each(|(word, records)| word.records = records);
    }
    Ok(search)
}

fn matching(
    segment: &dyn SegmentView,
    filter: Option<&CompiledFilter>,
) -> Result<Option<FilterMatches>, Fault> {
    filter.map(|filter| segment.matching(filter)).transpose()
}

/// `segments` have the rows that pass the filter.
fn field_stats(
    segments: &[(&dyn SegmentView, Option<FilterMatches>)],
    request: &FieldStatsRequest,
    words_max: usize,
) -> Result<FieldStats, Fault> {
    let field = TextField::new(&request.name, &request.analyzer);
    let mut stats = FieldStats { containing: vec![0; request.words.len()], ..FieldStats::default() };
    let mut expanded = vec![TopWords::new(words_max); request.expansions.len()];
    let parts = segments.iter().map(|(segment, _)| segment.words(&field)).collect::<Result<Vec<_>, _>>()?;
    for follows_stems in [false, true] {
        let mut indexes = parts.iter().flatten().flat_map(WordIndexPart::indexes);
        indexes.try_for_each(|index| index.request(request.words.iter(), follows_stems))?;
    }
    for ((segment, rows), parts) in segments.iter().zip(&parts) {
        let sources =
            parts.iter().flat_map(|part| part.sources().into_iter().map(move |source| (part, source)));
        for (part, source) in sources {
            let counter = RowCounter::new(*segment, rows.as_ref(), part, source);
            stats.totals.add(counter.totals()?);
            for (sum, word) in stats.containing.iter_mut().zip(&request.words) {
                let list = counter.source.index.postings(word)?;
                *sum += list.map_or(0, |list| counter.count(&word.text, word.is_form, list));
            }
            for (top_words, expansion) in expanded.iter_mut().zip(&request.expansions) {
                counter.expand(expansion, top_words)?;
            }
        }
    }
    stats.expansions = expanded.into_iter().map(TopWords::finish).collect();
    Ok(stats)
}

/// Counts the rows of one index.
struct RowCounter<'a> {
    segment: &'a dyn SegmentView,
    part: &'a WordIndexPart,
    source: WordSource<'a>,
    /// The live rows for which the index has former words, ascending.
    outdated: Vec<u32>,
    /// The present rows of the index that pass the filter; `None`: all live ones count.
    selected: Option<Vec<u32>>,
}

impl<'a> RowCounter<'a> {
    /// `rows` are those of the segment that pass the filter.
    fn new(
        segment: &'a dyn SegmentView,
        rows: Option<&FilterMatches>,
        part: &'a WordIndexPart,
        source: WordSource<'a>,
    ) -> RowCounter<'a> {
        let mut selected = rows.map(|rows| Numbering::Words(part).numbers(rows.iter()));
        if let Some((selected, present)) = selected.as_mut().zip(source.present.as_ref()) {
            selected.retain(|row| present.contains(*row));
        }
        let outdated =
            metered::each(5, source.outdated.iter()).filter(|row| segment.is_live(row + part.base)).collect();
        RowCounter { segment, part, source, outdated, selected }
    }

    fn totals(&self) -> Result<FieldTotals, Fault> {
        let all = self.source.index.totals();
        let lengths = self.source.index.lengths()?;
        Ok(FieldTotals {
            records: self.sum("records", all.records, |rows| {
                rows.iter().filter(|row| lengths.of(**row) > 0).count() as u64
            }),
            words: self
                .sum("words", all.words, |rows| rows.iter().map(|row| u64::from(lengths.of(*row))).sum()),
        })
    }

    /// Returns the sum of a number over the counted rows. `total` is its sum over all rows of the index.
    fn sum(&self, name: &str, total: u64, sum_of: impl Fn(&[u32]) -> u64) -> u64 {
        match &self.selected {
            Some(rows) => sum_of(rows),
            None => total.saturating_sub(self.uncounted_sum(name, "", sum_of)),
        }
    }

    /// Returns the sum over the deleted and the outdated rows.
    fn uncounted_sum(&self, name: &str, word: &str, sum_of: impl Fn(&[u32]) -> u64) -> u64 {
        let outdated = if self.outdated.is_empty() { 0 } else { sum_of(&self.outdated) };
        if self.segment.live() == self.segment.rows() {
            return outdated;
        }
        let key = SumKey::new((name, word, self.source.index.serial()));
        let numbering = Numbering::Words(self.part);
        outdated + self.segment.deleted_sum(key, &|rows| sum_of(&numbering.numbers(rows.iter().copied())))
    }

    fn count(&self, word: &str, is_form: bool, list: PostingList<'_>) -> u64 {
        self.selected
            .as_ref()
            .map_or_else(|| self.count_live(word, is_form, list), |rows| count_among(list, rows))
    }

    fn count_live(&self, word: &str, is_form: bool, list: PostingList<'_>) -> u64 {
        let is_all_counted = self.segment.live() == self.segment.rows() && self.outdated.is_empty();
        if list.count() > SHORT_LIST_ROWS_MAX.max(self.outdated.len()) || is_all_counted {
            let uncounted = self
                .uncounted_sum(if is_form { "form" } else { "term" }, word, |rows| count_among(list, rows));
            return (list.count() as u64).saturating_sub(uncounted);
        }
        let mut count = 0;
        list.cursor().for_each_run(0..NO_ROW, |rows, _| {
            let present = rows.iter().filter(|row| !self.source.outdated.contains(**row));
            count += present.filter(|row| self.segment.is_live(row.saturating_add(self.part.base))).count();
        });
        count as u64
    }

    fn expand(&self, expansion: &TermExpansion, top_words: &mut TopWords) -> Result<(), Fault> {
        let is_form = expansion.matches_forms();
        self.source.index.expand(expansion, &mut |word, list| {
            let count = self.count(word, is_form, list);
            // The filter changes only the weights: records outside of it must still be found.
            if count > 0 || self.count_live(word, is_form, list) > 0 {
                top_words.add(word, count);
            }
        })
    }
}

fn count_among(list: PostingList<'_>, rows: &[u32]) -> u64 {
    let mut count = 0;
    list.cursor().look_up(rows, |_, _| count += 1);
    count
}

/// Words with the number of rows that contain each, collected over several segments. Keeps only the most
/// frequent words.
#[derive(Clone, Debug)]
struct TopWords {
    words_max: usize,
    words: BTreeMap<String, u64>,
    is_truncated: bool,
}

impl TopWords {
    /// Creates an empty list for at most `words_max` words.
    fn new(words_max: usize) -> TopWords {
        TopWords { words_max, words: BTreeMap::new(), is_truncated: false }
    }

    /// Adds `rows` to the word's number of rows.
    fn add(&mut self, word: &str, rows: u64) {
        meter::charge(300);
        match self.words.get_mut(word) {
            Some(sum) => *sum = sum.saturating_add(rows),
            None => {
                self.words.insert(word.to_owned(), rows);
            }
        }
        if self.words.len() > self.words_max.saturating_mul(2) {
            self.truncate();
        }
    }

    /// Returns the words in alphabetical order with their numbers of rows, and whether other words were
    /// dropped.
    fn finish(mut self) -> (Vec<(String, u64)>, bool) {
        self.truncate();
        (self.words.into_iter().collect(), self.is_truncated)
    }

    /// Drops all but the most frequent words. On ties, keeps the alphabetically first.
    fn truncate(&mut self) {
        if self.words.len() <= self.words_max {
            return;
        }
        let mut ranked: Vec<(String, u64)> = std::mem::take(&mut self.words).into_iter().collect();
        ranked.sort_by(|a, b| metered::compare(&b.1, &a.1).then_with(|| a.0.cmp(&b.0)));
        ranked.truncate(self.words_max);
        self.words = ranked.into_iter().collect();
        self.is_truncated = true;
    }
}
