//! A clause of a text query as a list of scored rows. [`flotilla_model::fulltext::bm25`] defines the scores.

use std::ops::Range;

use flotilla_index::metered;
use flotilla_index::postings::{Impact, PostingsCursor};
use flotilla_index::pruning::{NO_ROW, ScoredList};
use flotilla_meter as meter;
use flotilla_model::fulltext::bm25::{LengthNorm, Saturation};
use flotilla_model::fulltext::{Clause, TermQuery};
use flotilla_storage::{Fault, PatternReader, TextLengths, WordIndex};

/// The score of a row without the clause.
const ABSENT: f64 = -1.0;

/// The rows with a clause in one part of a segment.
pub(super) struct ClauseList<'a> {
    /// Only those that may occur.
    variants: Vec<VariantReader<'a>>,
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
        let mut list = ClauseList { variants: Vec::with_capacity(clause.variants.len()), bound: 0.0 };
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
        list.bound = list.bound_by(|cursor| Some(cursor.list().impact()));
        Ok(list)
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
                *score = score.max(variant.saturation.score(std::mem::take(frequency)));
            }
        }
        scores
    }
}

impl ScoredList for ClauseList<'_> {
    fn count(&self) -> usize {
        self.variants.iter().flat_map(|variant| &variant.patterns).map(|(reader, _)| reader.count()).sum()
    }

    fn bound(&self) -> f64 {
        self.bound
    }

    fn bound_in(&mut self, range: Range<u32>) -> f64 {
        self.bound_by(|cursor| cursor.impact_in(range.clone()))
    }

    fn next_row(&mut self, from: u32) -> u32 {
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
        for (position, score) in
            self.scores(rows).into_iter().enumerate().filter(|(_, score)| *score != ABSENT)
        {
            visit(position, score);
        }
    }
}
