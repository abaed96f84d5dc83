//! A clause of a text query as a list of scored rows. [`flotilla_model::fulltext::bm25`] defines the scores.

use std::mem::{replace, take};
use std::ops::Range;

use flotilla_index::postings::{Impact, PostingsCursor};
use flotilla_index::pruning::{NO_ROW, ScoredList};
use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;
use flotilla_model::fulltext::bm25::{LengthNorm, Saturation, lowest_score};
use flotilla_model::fulltext::{Clause, TermQuery};
use flotilla_storage::{Fault, PatternReader, TextLengths, WordIndex};

/// The score of a row without the clause.
const ABSENT: f64 = -1.0;
/// From this number of words in a slot, their bounds skip too few rows to pay for a visit of each list in
/// each window of the search.
const MANY_WORDS: usize = 8;
/// Number of rows of which [`ClauseList::score_all`] adds up the occurrences at a time.
const BLOCK_ROWS: usize = 1 << 13;

/// The rows with a clause in one part of a segment.
pub(super) struct ClauseList<'a> {
    /// Only those that may occur.
    variants: Vec<VariantReader<'a>>,
    /// Instead of the variants: all rows with their scores, ascending.
    scored: Option<Vec<(u32, f64)>>,
    bound: f64,
}

struct VariantReader<'a> {
    saturation: Saturation,
    patterns: Vec<(PatternReader<'a>, FieldNorm<'a>)>,
}

#[derive(Clone, Copy)]
struct FieldNorm<'a> {
    norm: LengthNorm,
    lengths: TextLengths<'a>,
}

impl FieldNorm<'_> {
    /// `count` must be above 0. It exceeds the length only in texts beyond the largest stored length.
    #[inline]
    fn frequency(self, row: u32, count: u32) -> f64 {
        self.norm.frequency(count.into(), self.lengths.of(row).max(count).into())
    }
}

impl<'a> ClauseList<'a> {
    /// `indexes` contains one index for each field of the query.
    pub(super) fn new(
        query: &TermQuery,
        clause: &Clause,
        indexes: &[&'a WordIndex],
    ) -> Result<ClauseList<'a>, Fault> {
        let mut list =
            ClauseList { variants: Vec::with_capacity(clause.variants.len()), scored: None, bound: 0.0 };
        for variant in &clause.variants {
            let mut patterns = Vec::with_capacity(variant.patterns.len());
            for pattern in &variant.patterns {
                let Some((field, index)) = query.fields.get(pattern.field).zip(indexes.get(pattern.field))
                else {
                    continue;
                };
                let reader = PatternReader::new(index, &pattern.slots)?;
                if reader.count() > 0 {
                    let norm = LengthNorm::new(field, query.combination);
                    patterns.push((reader, FieldNorm { norm, lengths: index.lengths()? }));
                }
            }
            if !patterns.is_empty() {
                list.variants
                    .push(VariantReader { saturation: Saturation::new(query, clause, variant), patterns });
            }
        }
        let rows = indexes.first().map_or(0, |index| index.rows());
        if clause.unscored.is_empty()
            && (query.clauses.len() > 1
                || list.readers().all(|reader| reader.covering_lists().len() < MANY_WORDS))
        {
            list.bound = list.bound_by(|cursor| Some(cursor.list().impact()));
            return Ok(list);
        }
        let mut unscored = Bitset::new(rows as usize);
        for (field, set) in &clause.unscored {
            indexes
                .get(*field)
                .map(|index| index.rows_with(set))
                .transpose()?
                .inspect(|more| unscored.or(more));
        }
        list.scored = Some(list.score_all(&unscored, lowest_score(query, clause)));
        list.bound = list.bound_in(0..NO_ROW);
        Ok(list)
    }

    /// Reads each list once, and drops it. The other rows of `unscored` get the lowest score.
    fn score_all(&mut self, unscored: &Bitset, lowest_score: f64) -> Vec<(u32, f64)> {
        let len = unscored.len().min(BLOCK_ROWS);
        let mut counts = vec![0_u32; len];
        let mut frequencies = vec![0.0; len];
        let mut scores = vec![ABSENT; len];
        let mut in_pattern: Vec<usize> = Vec::new();
        let mut in_variant: Vec<usize> = Vec::new();
        let mut scored = Vec::with_capacity(self.count().max(unscored.count()).min(unscored.len()));
        let mut unscored_rows = unscored.iter().peekable();
        for start in (0..unscored.len() as u32).step_by(BLOCK_ROWS) {
            let end = start + len as u32;
            let mut found = Bitset::new(len);
            for variant in &mut self.variants {
                for (reader, field) in &mut variant.patterns {
                    reader.for_each_run(start..end, |rows, more| {
                        for (offset, more) in
                            rows.iter().map(|row| row.wrapping_sub(start) as usize).zip(more)
                        {
                            let Some(count) = counts.get_mut(offset).filter(|_| *more > 0) else { continue };
                            in_pattern.extend((*count == 0).then_some(offset));
                            *count = count.saturating_add(*more);
                        }
                    });
                    meter::charge(15 * in_pattern.len());
                    for offset in in_pattern.drain(..) {
                        in_variant.extend((frequencies[offset] == 0.0).then_some(offset));
                        frequencies[offset] +=
                            field.frequency(start + offset as u32, take(&mut counts[offset]));
                    }
                }
                for offset in in_variant.drain(..) {
                    scores[offset] =
                        variant.saturation.score(take(&mut frequencies[offset])).max(scores[offset]);
                    found.insert(offset as u32);
                }
            }
            while let Some(row) = unscored_rows.next_if(|row| *row < end) {
                if found.insert(row - start) {
                    scores[(row - start) as usize] = lowest_score;
                }
            }
            meter::charge(200 + 3 * found.count());
            scored.extend(
                found.iter().map(|offset| (start + offset, replace(&mut scores[offset as usize], ABSENT))),
            );
        }
        self.variants.clear();
        scored
    }

    fn scored_in(&self, range: Range<u32>) -> Option<&[(u32, f64)]> {
        let scored = self.scored.as_ref()?;
        let [start, end] = [range.start, range.end].map(|end| scored.partition_point(|(row, _)| *row < end));
        Some(scored.get(start..end).unwrap_or_default())
    }

    fn bound_by(&mut self, impact_of: impl Fn(&mut PostingsCursor<'a>) -> Option<Impact>) -> f64 {
        let bounds = self.variants.iter_mut().map(|variant| {
            let mut frequency = 0.0;
            for (reader, field) in &mut variant.patterns {
                meter::charge(20 * reader.covering_lists().len());
                let texts = reader.covering_lists().iter_mut().filter_map(&impact_of).map(Impact::best_text);
                frequency += texts.map(|(count, length)| field.norm.frequency(count, length)).sum::<f64>();
            }
            if frequency > 0.0 { variant.saturation.score(frequency) } else { 0.0 }
        });
        bounds.fold(0.0, f64::max)
    }

    fn readers(&mut self) -> impl Iterator<Item = &mut PatternReader<'a>> {
        self.variants.iter_mut().flat_map(|variant| &mut variant.patterns).map(|(reader, _)| reader)
    }

    /// Most clauses are one word in one field. Their scores need no buffers.
    #[inline]
    fn only_word(&mut self) -> Option<(&mut PostingsCursor<'a>, FieldNorm<'a>, Saturation)> {
        let [variant] = self.variants.as_mut_slice() else { return None };
        let [(reader, field)] = variant.patterns.as_mut_slice() else { return None };
        Some((reader.only_list()?, *field, variant.saturation))
    }

    /// Returns the score of each of `rows`, or [`ABSENT`].
    fn scores(&mut self, rows: &[u32]) -> Vec<f64> {
        let mut scores = vec![ABSENT; rows.len()];
        let mut frequencies = vec![0.0; rows.len()];
        let mut counts = Vec::new();
        for variant in &mut self.variants {
            for (reader, field) in &mut variant.patterns {
                reader.count_occurrences(rows, &mut counts);
                for ((sum, row), count) in
                    frequencies.iter_mut().zip(rows).zip(&counts).filter(|(_, count)| **count > 0)
                {
                    *sum += field.frequency(*row, *count);
                }
            }
            for (score, frequency) in
                scores.iter_mut().zip(&mut frequencies).filter(|(_, frequency)| **frequency > 0.0)
            {
                *score = score.max(variant.saturation.score(take(frequency)));
            }
        }
        scores
    }
}

impl ScoredList for ClauseList<'_> {
    fn count(&self) -> usize {
        let patterns = self.variants.iter().flat_map(|variant| &variant.patterns);
        patterns.map(|(reader, _)| reader.count()).sum::<usize>() + self.scored.as_ref().map_or(0, Vec::len)
    }

    fn bound(&self) -> f64 {
        self.bound
    }

    fn bound_in(&mut self, range: Range<u32>) -> f64 {
        match self.scored_in(range.clone()) {
            Some(scored) => {
                scored.iter().fold(0.0, |bound, (_, score)| if *score > bound { *score } else { bound })
            }
            None => self.bound_by(|cursor| cursor.impact_in(range.clone())),
        }
    }

    fn next_row(&mut self, from: u32) -> u32 {
        if let Some(scored) = self.scored_in(from..NO_ROW) {
            return scored.first().map_or(NO_ROW, |(row, _)| *row);
        }
        self.readers()
            .flat_map(PatternReader::covering_lists)
            .map(|cursor| cursor.seek(from))
            .min()
            .unwrap_or(NO_ROW)
    }

    #[inline]
    fn for_each(&mut self, range: Range<u32>, mut visit: impl FnMut(u32, f64)) {
        if let Some((cursor, field, saturation)) = self.only_word() {
            return cursor.for_each_run(range, |rows, counts| {
                for (&row, &count) in rows.iter().zip(counts) {
                    visit(row, saturation.score(field.frequency(row, count)));
                }
            });
        }
        if let Some(scored) = self.scored_in(range.clone()) {
            meter::charge(2 * scored.len());
            return scored.iter().for_each(|(row, score)| visit(*row, *score));
        }
        let mut rows = Vec::new();
        self.readers().for_each(|reader| reader.add_candidates(range.clone(), &mut rows));
        metered::merge_runs(&mut rows);
        for (&row, score) in rows.iter().zip(self.scores(&rows)).filter(|(_, score)| *score != ABSENT) {
            visit(row, score);
        }
    }

    #[inline]
    fn look_up(&mut self, rows: &[u32], mut visit: impl FnMut(usize, f64)) {
        if let Some((cursor, field, saturation)) = self.only_word() {
            return cursor.look_up(rows, |position, cursor| {
                visit(position, saturation.score(field.frequency(rows[position], cursor.count())));
            });
        }
        if let Some(scored) = &self.scored {
            for (position, row) in metered::each(30, rows).enumerate() {
                let found = scored.binary_search_by_key(row, |(row, _)| *row);
                found.into_iter().for_each(|index| visit(position, scored[index].1));
            }
            return;
        }
        for (position, score) in
            self.scores(rows).into_iter().enumerate().filter(|(_, score)| *score != ABSENT)
        {
            visit(position, score);
        }
    }
}
