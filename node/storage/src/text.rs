//! Text search in one segment: how often words occur in each row, and how long the row's texts are.
//!
//! **Definition.** A row's texts are the text values that the field's path reaches. Its length is their number of words, rounded
//! ([`bm25::rounded_length`]). A sealed segment uses its index. Other segments, and sealed ones without an index of the field,
//! tokenize each row with the functions here ([`term_stats`], [`expand_terms`], [`occurrences`]). A test compares both with a simple
//! implementation.
//!
//! **Forms.** In a field with a language, prefixes match the forms of words, which differ from their terms
//! ([`flotilla_model::fulltext::QueryWord`]). The forms are like the words of another field with the same texts.
//!
//! This module does not compute scores (the query layer does), and covers only one segment.

use std::collections::BTreeMap;

use flotilla_model::fulltext::{
    Analyzer, Clause, MatchMode, PhrasePositions, TermExpansion, bm25, count_phrases,
};
use flotilla_model::record::{Payload, Value, is_on_path, visit_values};
use rustc_hash::FxHashMap;

use super::{Fault, FilterMatches, SegmentView};
use crate::cancellation;

/// A field with full-text search, and the analyzer of its words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextField {
    /// Dotted path of the field.
    pub name: String,
    /// The analyzer of its words.
    pub analyzer: Analyzer,
    path: Vec<String>,
}

impl TextField {
    /// Creates the field with this path and analyzer.
    pub fn new(name: &str, analyzer: Analyzer) -> TextField {
        TextField { name: name.to_owned(), analyzer, path: name.split('.').map(str::to_owned).collect() }
    }

    /// Returns whether a top-level field with this name can contain the texts.
    pub(super) fn is_in(&self, name: &str) -> bool {
        is_on_path(name, &self.path)
    }

    /// Returns the field with the forms of its words instead of their terms.
    fn unstemmed(&self) -> TextField {
        TextField { analyzer: self.analyzer.unstemmed(), ..self.clone() }
    }

    /// Passes the position and the term of each word of the payload's texts to `each`. Returns the number of texts.
    pub fn words(&self, payload: &Payload, each: &mut dyn FnMut(u32, &str)) -> usize {
        self.terms(payload, &mut |word, term| self.analyzer.term_into(word, term), each)
    }

    /// Like [`TextField::words`]. `term_into` replaces [`Analyzer::term_into`].
    pub(super) fn terms(
        &self,
        payload: &Payload,
        term_into: &mut dyn FnMut(&str, &mut String),
        each: &mut dyn FnMut(u32, &str),
    ) -> usize {
        let mut positions = PhrasePositions::default();
        let mut texts = 0;
        visit_values(payload, &self.path, &mut |value| {
            if let Value::Text(text) = value {
                positions.for_each_term(text, &mut *term_into, &mut *each);
                texts += 1;
            }
            false
        });
        texts
    }

    /// Finds the wanted words of one row: see [`SegmentView::words`].
    pub(super) fn find_marked(
        &self,
        row: u32,
        payload: &Payload,
        wanted: &mut WordMarks<'_>,
        each: &mut MarkedWordsCallback<'_>,
    ) -> Result<(), Fault> {
        cancellation::check()?;
        let mut count = 0;
        let mut marked = Vec::new();
        self.words(payload, &mut |position, word| {
            count += 1;
            marked.extend(Some(wanted.of(word)).filter(|mark| *mark != 0).map(|mark| (position, mark)));
        });
        each(row, count, &marked)
    }
}

/// The wanted words, each with a mark other than 0. Words with the mark 0 are counted, but their positions are not reported.
pub enum WordMarks<'a> {
    /// A table of the wanted words.
    Of(&'a FxHashMap<String, u32>),
    /// A function that returns a word's mark. It may be called several times for a word and must return the same mark.
    By(&'a mut dyn FnMut(&str) -> u32),
}

impl WordMarks<'_> {
    /// Returns the mark of a word; 0 if the word is not wanted.
    pub fn of(&mut self, word: &str) -> u32 {
        match self {
            WordMarks::Of(words) => words.get(word).copied().unwrap_or(0),
            WordMarks::By(mark) => mark(word),
        }
    }
}

/// Callback for a row: its number, its number of words, and (position, mark) of each wanted word. See [`SegmentView::words`].
pub type MarkedWordsCallback<'a> = dyn FnMut(u32, usize, &[(u32, u32)]) -> Result<(), Fault> + 'a;

/// The clauses of a text query: at most 64, which is a limit of the API.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TermQuery {
    clauses: Vec<Clause>,
    /// The mark of each term, which is its index in `clauses_by_mark`. Other terms have the mark 0.
    terms: FxHashMap<String, u32>,
    /// The marks of the forms.
    forms: FxHashMap<String, u32>,
    /// For each mark: the clauses that contain the word, and the word's share in each (see [`bm25::edit_shares`]).
    clauses_by_mark: Vec<Vec<(usize, u32)>>,
}

impl TermQuery {
    /// Creates the query for these clauses.
    pub fn new(clauses: &[Clause]) -> TermQuery {
        let mut terms = FxHashMap::default();
        let mut forms = FxHashMap::default();
        let mut clauses_by_mark = vec![Vec::new()];
        for (number, clause) in clauses.iter().enumerate() {
            for (marks, words) in [(&mut terms, &clause.terms), (&mut forms, &clause.forms)] {
                for (word, edits) in words {
                    let next = clauses_by_mark.len();
                    let mark = *marks.entry(word.clone()).or_insert(next as u32) as usize;
                    if mark == next {
                        clauses_by_mark.push(Vec::new());
                    }
                    clauses_by_mark[mark].push((number, bm25::edit_shares(*edits)));
                }
            }
        }
        TermQuery { clauses: clauses.to_vec(), terms, forms, clauses_by_mark }
    }

    /// Number of clauses.
    pub fn len(&self) -> usize {
        self.clauses.len()
    }

    /// Whether there are no clauses.
    pub fn is_empty(&self) -> bool {
        self.clauses.is_empty()
    }

    pub(super) fn clauses(&self) -> &[Clause] {
        &self.clauses
    }

    /// Returns the clauses of the word with this mark, and its share in each.
    fn of(&self, mark: u32) -> &[(usize, u32)] {
        self.clauses_by_mark.get(mark as usize).map_or(&[], Vec::as_slice)
    }

    /// Iterates over the distinct terms, each with a bit for each of its clauses.
    pub(super) fn terms(&self) -> impl Iterator<Item = (&str, u64)> {
        self.terms.iter().map(|(term, mark)| (term.as_str(), bits(self.of(*mark))))
    }

    /// Iterates over the distinct forms like [`TermQuery::terms`].
    pub(super) fn forms(&self) -> impl Iterator<Item = (&str, u64)> {
        self.forms.iter().map(|(form, mark)| (form.as_str(), bits(self.of(*mark))))
    }
}

fn bits(clauses: &[(usize, u32)]) -> u64 {
    clauses.iter().fold(0, |bits, (clause, _)| bits | 1_u64.checked_shl(*clause as u32).unwrap_or(0))
}

/// BM25 statistics over some rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TermStats {
    /// Number of rows with a word in the field.
    pub records: u64,
    /// Sum of their rounded lengths.
    pub words: u64,
    /// Per clause, the number of rows that contain one of its words.
    pub containing: Vec<u64>,
}

impl TermStats {
    /// Returns empty statistics for this number of clauses.
    pub fn empty(clauses: usize) -> TermStats {
        TermStats { containing: vec![0; clauses], ..TermStats::default() }
    }

    /// Adds the statistics of another segment.
    pub fn add(&mut self, other: &TermStats) {
        self.records = self.records.saturating_add(other.records);
        self.words = self.words.saturating_add(other.words);
        for (sum, more) in self.containing.iter_mut().zip(&other.containing) {
            *sum = sum.saturating_add(*more);
        }
    }
}

/// The occurrences of the clauses in one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermOccurrences<'a> {
    /// Rounded length of the row's texts.
    pub length: u32,
    /// Per clause, the sum of the shares of its occurrences: see [`bm25::edit_shares`].
    pub shares: &'a [u32],
    /// Number of occurrences of the phrase; 0 unless a phrase is required.
    pub phrases: u32,
}

impl TermOccurrences<'_> {
    /// Whether the row satisfies `mode`.
    pub(super) fn satisfies(&self, mode: MatchMode) -> bool {
        match mode {
            MatchMode::Any => self.shares.iter().any(|shares| *shares > 0),
            MatchMode::All => self.shares.iter().all(|shares| *shares > 0),
            MatchMode::Phrase => self.phrases > 0,
        }
    }
}

/// Words with the number of rows that contain each, collected over several segments. Keeps only the most frequent words.
#[derive(Clone, Debug)]
pub struct TopWords {
    words_max: usize,
    words: BTreeMap<String, u64>,
    is_truncated: bool,
}

impl TopWords {
    /// Creates an empty list for at most `words_max` words.
    pub fn new(words_max: usize) -> TopWords {
        TopWords { words_max, words: BTreeMap::new(), is_truncated: false }
    }

    /// Adds `rows` to the word's number of rows.
    pub fn add(&mut self, word: &str, rows: u64) {
        if rows == 0 {
            return;
        }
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

    /// Returns the words in alphabetical order with their numbers of rows, and whether other words were dropped.
    pub fn finish(mut self) -> (Vec<(String, u64)>, bool) {
        self.truncate();
        (self.words.into_iter().collect(), self.is_truncated)
    }

    /// Drops all but the most frequent words. On ties, keeps the alphabetically first.
    fn truncate(&mut self) {
        if self.words.len() <= self.words_max {
            return;
        }
        let mut ranked: Vec<(String, u64)> = std::mem::take(&mut self.words).into_iter().collect();
        ranked.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
        ranked.truncate(self.words_max);
        self.words = ranked.into_iter().collect();
        self.is_truncated = true;
    }
}

fn rows_to_read<S: SegmentView + ?Sized>(segment: &S, rows: Option<&FilterMatches>) -> Vec<u32> {
    match rows {
        Some(rows) => rows.iter().collect(),
        None => (0..segment.rows()).filter(|row| segment.is_live(*row)).collect(),
    }
}

/// Passes each row to `each` like [`SegmentView::words`], with the marks of the query's terms and forms, ascending by position.
fn find_words<S: SegmentView + ?Sized>(
    segment: &S,
    field: &TextField,
    query: &TermQuery,
    rows: Option<&FilterMatches>,
    each: &mut MarkedWordsCallback<'_>,
) -> Result<(), Fault> {
    let rows = rows_to_read(segment, rows);
    let mut forms: FxHashMap<u32, Vec<(u32, u32)>> = FxHashMap::default();
    if !query.forms.is_empty() {
        let wanted = &mut WordMarks::Of(&query.forms);
        segment.words(&field.unstemmed(), &rows, wanted, &mut |row, _, marked| {
            if !marked.is_empty() {
                forms.insert(row, marked.to_vec());
            }
            Ok(())
        })?;
    }
    segment.words(field, &rows, &mut WordMarks::Of(&query.terms), &mut |row, count, marked| {
        let Some(mut found) = forms.remove(&row) else { return each(row, count, marked) };
        found.extend_from_slice(marked);
        found.sort_unstable();
        each(row, count, &found)
    })
}

/// [`SegmentView::term_stats`] without an index.
pub(super) fn term_stats<S: SegmentView + ?Sized>(
    segment: &S,
    field: &TextField,
    query: &TermQuery,
    rows: Option<&FilterMatches>,
) -> Result<TermStats, Fault> {
    let mut stats = TermStats::empty(query.len());
    find_words(segment, field, query, rows, &mut |_, count, marked| {
        let found = marked.iter().fold(0, |found, (_, mark)| found | bits(query.of(*mark)));
        stats.records += u64::from(count > 0);
        stats.words += u64::from(rounded_length(count));
        for (clause, count) in stats.containing.iter_mut().enumerate() {
            *count += found >> clause & 1;
        }
        Ok(())
    })?;
    Ok(stats)
}

fn rounded_length(words: usize) -> u32 {
    bm25::rounded_length(u32::try_from(words).unwrap_or(u32::MAX))
}

/// [`SegmentView::expand_terms`] without an index.
pub(super) fn expand_terms<S: SegmentView + ?Sized>(
    segment: &S,
    field: &TextField,
    expansion: &TermExpansion,
    rows: Option<&FilterMatches>,
    top_words: &mut TopWords,
) -> Result<(), Fault> {
    // Matching words are numbered from 1; other words have the mark 0.
    let mut numbers: BTreeMap<String, u32> = BTreeMap::new();
    let mut counts: FxHashMap<u32, u64> = FxHashMap::default();
    let mut mark = |word: &str| match numbers.get(word) {
        Some(number) => *number,
        None if expansion.edits_to(word).is_none() => 0,
        None => {
            let next = numbers.len() as u32 + 1;
            numbers.insert(word.to_owned(), next);
            next
        }
    };
    let mut found = Vec::new();
    let unstemmed = expansion.matches_forms().then(|| field.unstemmed());
    let field = unstemmed.as_ref().unwrap_or(field);
    segment.words(
        field,
        &rows_to_read(segment, rows),
        &mut WordMarks::By(&mut mark),
        &mut |_, _, marked| {
            found.clear();
            found.extend(marked.iter().map(|(_, mark)| *mark));
            found.sort_unstable();
            found.dedup();
            found.iter().for_each(|mark| *counts.entry(*mark).or_default() += 1);
            Ok(())
        },
    )?;
    numbers.iter().for_each(|(word, mark)| top_words.add(word, counts.get(mark).copied().unwrap_or(0)));
    Ok(())
}

/// [`SegmentView::occurrences`] without an index.
pub(super) fn occurrences<S: SegmentView + ?Sized>(
    segment: &S,
    field: &TextField,
    query: &TermQuery,
    mode: MatchMode,
    rows: Option<&FilterMatches>,
    each: &mut dyn FnMut(u32, &TermOccurrences<'_>) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut shares = vec![0_u32; query.len()];
    let mut found = Vec::new();
    find_words(segment, field, query, rows, &mut |row, count, marked| {
        if marked.is_empty() && !query.is_empty() {
            return Ok(());
        }
        shares.fill(0);
        found.clear();
        for (position, mark) in marked {
            let clauses = query.of(*mark);
            for (clause, share) in clauses {
                if let Some(sum) = shares.get_mut(*clause) {
                    *sum = sum.saturating_add(*share);
                }
            }
            found.push((*position, bits(clauses)));
        }
        let phrases = if mode == MatchMode::Phrase { count_phrases(&found, query.len()) } else { 0 };
        let occurrences = TermOccurrences { length: rounded_length(count), shares: &shares, phrases };
        if occurrences.satisfies(mode) { each(row, &occurrences) } else { Ok(()) }
    })
}
