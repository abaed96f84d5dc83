//! Full-text index of one field: its words, their frequencies and positions.
//!
//! [`flotilla_model::fulltext`] splits texts into words when the segment is written ([`super::tokenizer`]), and also filters and
//! queries.
//!
//! **Several values.** The index does not separate the values of a row, except for phrases: one unused position lies between the
//! last word of a value and the first word of the next. So for a condition that requires several words in one value, the index
//! returns the rows that contain all of them, and the payload decides.
//!
//! **Forms.** Terms of a language are stems. Prefixes, patterns and edits also need the forms of words, so the index contains the
//! same words a second time by form, with the same positions. A query reads the postings of its terms and of its forms.
//!
//! **Searching** reads the postings of all terms in parallel, for a window of rows at a time, so that the memory used does not
//! grow with the segment. One byte per row contains the length of its texts; [`bm25::rounded_length`] rounds lengths like tantivy
//! does.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use flotilla_index::Bitset;
use flotilla_model::filter::Predicate;
use flotilla_model::fulltext::{Analyzer, MatchMode, TermExpansion, bm25, count_phrases, fold_part};
use tantivy::error::DataCorruption;
use tantivy::fieldnorm::{FieldNormReader, FieldNormReaders};
use tantivy::index::InvertedIndexReader;
use tantivy::postings::{Postings as _, SegmentPostings, TermInfo};
use tantivy::schema::{Field, IndexRecordOption};
use tantivy::{DocSet as _, SegmentReader, TERMINATED, TantivyError, Term};

use super::automaton::ExpansionAutomaton;
use super::fields::DeclaredField;
use super::postings::{Postings, add_term};
use crate::text::{TermOccurrences, TermQuery, TermStats, TopWords};
use crate::{Fault, cancellation};

/// Number of rows per window.
const WINDOW: u32 = 4_096;

/// Maximum size of a field's concatenated words that stay in memory, in bytes.
const WORD_LIST_BYTES_MAX: usize = 8 << 20;

/// The words of one field in one segment.
pub(crate) struct TextIndex {
    dir: PathBuf,
    rows: u32,
    analyzer: Analyzer,
    terms: WordPostings,
    /// The same as `terms` if the field has no language.
    forms: WordPostings,
    /// All forms: see [`TextIndex::word_list`].
    word_list: OnceLock<Option<WordList>>,
    norms: FieldNormReaders,
    /// The totals over all rows: see [`TextIndex::totals`].
    totals: OnceLock<(u64, u64)>,
}

/// The postings of the words in a tantivy field.
struct WordPostings {
    field: Field,
    reader: Arc<InvertedIndexReader>,
}

impl WordPostings {
    fn open(reader: &SegmentReader, field: Field) -> tantivy::Result<WordPostings> {
        Ok(WordPostings { field, reader: reader.inverted_index(field)? })
    }

    fn term(&self, word: &str) -> Term {
        Term::from_field_text(self.field, word)
    }

    /// Returns the postings of a word; `None` if no row contains it.
    fn read(&self, word: &str, option: IndexRecordOption) -> tantivy::Result<Option<SegmentPostings>> {
        Ok(self.reader.read_postings(&self.term(word), option)?)
    }

    fn add_rows(&self, word: &str, found: &mut Bitset) -> tantivy::Result<()> {
        add_term(&self.reader, &self.term(word), found)
    }
}

/// The index's result for a condition on words.
pub(super) struct WordMatches {
    /// Rows that pass or may pass.
    pub(super) rows: Bitset,
    /// Whether all of these rows surely pass.
    pub(super) is_sure: bool,
}

/// All words concatenated, each followed by a line end. Words never contain one.
#[derive(Default)]
struct WordList {
    text: Vec<u8>,
    /// Position after each word's line end.
    ends: Vec<u32>,
}

impl WordList {
    /// Iterates over the words that contain the text of `finder`.
    fn words_containing<'a>(
        &'a self,
        finder: &'a memchr::memmem::Finder<'_>,
    ) -> impl Iterator<Item = &'a [u8]> + 'a {
        let mut from = 0;
        std::iter::from_fn(move || {
            let match_start = from + finder.find(self.text.get(from..)?)?;
            let ordinal = self.ends.partition_point(|end| *end as usize <= match_start);
            let start = ordinal
                .checked_sub(1)
                .and_then(|before| self.ends.get(before))
                .map_or(0, |end| *end as usize);
            from = *self.ends.get(ordinal)? as usize;
            self.text.get(start..from.saturating_sub(1))
        })
    }
}

impl TextIndex {
    /// Opens the index of a declared field in the segment folder `dir`.
    pub(super) fn open(
        dir: &Path,
        reader: &SegmentReader,
        declared: &DeclaredField,
        rows: u32,
    ) -> tantivy::Result<TextIndex> {
        Ok(TextIndex {
            dir: dir.to_owned(),
            rows,
            analyzer: declared.kind.analyzer(),
            terms: WordPostings::open(reader, declared.field)?,
            forms: WordPostings::open(reader, declared.forms.unwrap_or(declared.field))?,
            word_list: OnceLock::new(),
            norms: reader.fieldnorms_readers().clone(),
            totals: OnceLock::new(),
        })
    }

    /// Returns the rows with a text that passes; `None` if the index cannot evaluate the test.
    pub(super) fn matching(&self, test: &Predicate) -> tantivy::Result<Option<WordMatches>> {
        Ok(match test {
            Predicate::Match { words, any: true } => {
                Some(WordMatches { rows: self.with_any(words)?, is_sure: true })
            }
            Predicate::Match { words, any: false } => {
                Some(WordMatches { rows: self.with_all(words)?, is_sure: words.len() == 1 })
            }
            Predicate::Phrase(words) => Some(WordMatches { rows: self.with_phrase(words)?, is_sure: true }),
            _ => None,
        })
    }

    /// Returns the rows that may pass a prefix or a pattern. A text with a run of letters and digits has a form that contains the
    /// run, except in the rows in `hidden`. Returns `None` if the condition contains no letters or digits.
    pub(super) fn maybe_matching(
        &self,
        test: &Predicate,
        mut hidden: Bitset,
    ) -> tantivy::Result<Option<WordMatches>> {
        let run = match test {
            Predicate::Glob(glob) => glob.longest_literal(),
            Predicate::Prefix(prefix) => longest_run(prefix),
            _ => return Ok(None),
        };
        let run = fold_part(&run, self.analyzer);
        if run.is_empty() {
            return Ok(None);
        }
        let finder = memchr::memmem::Finder::new(run.as_bytes());
        let forms = &self.forms.reader;
        let mut postings = Postings::new(forms);
        match self.word_list()? {
            Some(word_list) => {
                for word in word_list.words_containing(&finder) {
                    if let Some(info) = forms.terms().get(word)? {
                        postings.add(&info, &mut hidden)?;
                    }
                }
            }
            None => {
                let mut stream = forms.terms().stream()?;
                while let Some((term, info)) = stream.next() {
                    if finder.find(term).is_some() {
                        postings.add(info, &mut hidden)?;
                    }
                }
            }
        }
        Ok(Some(WordMatches { rows: hidden, is_sure: false }))
    }

    /// Returns all forms concatenated, built on first use; `None` if they are too large.
    fn word_list(&self) -> tantivy::Result<Option<&WordList>> {
        if let Some(word_list) = self.word_list.get() {
            return Ok(word_list.as_ref());
        }
        let mut word_list = WordList::default();
        let mut stream = self.forms.reader.terms().stream()?;
        while word_list.text.len() <= WORD_LIST_BYTES_MAX && stream.advance() {
            word_list.text.extend_from_slice(stream.key());
            word_list.text.push(b'\n');
            word_list.ends.push(word_list.text.len() as u32);
        }
        let is_complete = word_list.text.len() <= WORD_LIST_BYTES_MAX;
        Ok(self.word_list.get_or_init(|| is_complete.then_some(word_list)).as_ref())
    }

    fn with_any(&self, words: &[String]) -> tantivy::Result<Bitset> {
        let mut found = Bitset::new(self.rows as usize);
        for word in words {
            self.terms.add_rows(word, &mut found)?;
        }
        Ok(found)
    }

    fn with_all(&self, words: &[String]) -> tantivy::Result<Bitset> {
        let mut infos = Vec::with_capacity(words.len());
        for word in words {
            match self.terms.reader.get_term_info(&self.terms.term(word))? {
                Some(info) => infos.push(info),
                None => return Ok(Bitset::new(self.rows as usize)),
            }
        }
        // The rarest word first, so that the intersection becomes small early.
        infos.sort_by_key(|info| info.doc_freq);
        let mut all: Option<Bitset> = None;
        for info in &infos {
            let mut rows = Bitset::new(self.rows as usize);
            Postings::new(&self.terms.reader).add(info, &mut rows)?;
            match &mut all {
                Some(all) => all.and(&rows),
                None => all = Some(rows),
            }
        }
        Ok(all.unwrap_or_else(|| Bitset::new(self.rows as usize)))
    }

    fn with_phrase(&self, words: &[String]) -> tantivy::Result<Bitset> {
        let mut found = self.with_all(words)?;
        if words.len() == 1 {
            return Ok(found);
        }
        let mut bits: BTreeMap<&str, u64> = BTreeMap::new();
        for (position, word) in words.iter().enumerate() {
            *bits.entry(word).or_default() |= 1 << position;
        }
        let mut positions = WordPositions::default();
        positions.add(&self.terms, bits)?;
        let candidates: Vec<u32> = found.iter().collect();
        found = Bitset::new(self.rows as usize);
        for row in candidates {
            if count_phrases(positions.of(row), words.len()) > 0 {
                found.insert(row);
            }
        }
        Ok(found)
    }
}

fn longest_run(text: &str) -> String {
    let runs = text.split(|char: char| !char.is_alphanumeric());
    runs.max_by_key(|run| run.len()).unwrap_or_default().to_owned()
}

/// Positions of words in rows, which must be requested in ascending order.
#[derive(Default)]
struct WordPositions {
    cursors: Vec<(SegmentPostings, u64)>,
    found: Vec<(u32, u64)>,
    scratch: Vec<u32>,
}

impl WordPositions {
    /// Adds words, each with bits that identify it.
    fn add<'a>(
        &mut self,
        postings: &WordPostings,
        words: impl IntoIterator<Item = (&'a str, u64)>,
    ) -> tantivy::Result<()> {
        for (word, bits) in words {
            let cursor = postings.read(word, IndexRecordOption::WithFreqsAndPositions)?;
            self.cursors.extend(cursor.map(|cursor| (cursor, bits)));
        }
        Ok(())
    }

    /// Returns the positions in `row`, ascending, each with the bits of its word.
    fn of(&mut self, row: u32) -> &[(u32, u64)] {
        self.found.clear();
        for (cursor, bits) in &mut self.cursors {
            if cursor.doc() < row {
                cursor.seek(row);
            }
            if cursor.doc() == row {
                cursor.positions(&mut self.scratch);
                self.found.extend(self.scratch.iter().map(|position| (*position, *bits)));
            }
        }
        self.found.sort_unstable();
        &self.found
    }
}

/// The rows to include.
pub(crate) struct AcceptedRows<'a> {
    /// Whether to include a row.
    pub(crate) is_accepted: &'a dyn Fn(u32) -> bool,
    /// Whether every row is included.
    pub(crate) is_all: bool,
}

impl TextIndex {
    fn lengths(&self) -> tantivy::Result<TextLengths> {
        let norms = self.norms.get_field(self.terms.field)?;
        match norms {
            Some(norms) if norms.num_docs() == self.rows => Ok(TextLengths(norms)),
            _ => Err(TantivyError::DataCorruption(DataCorruption::comment_only(
                "the number of text lengths differs from the number of rows",
            ))),
        }
    }

    /// Returns the number of rows with a word, and the sum of their rounded lengths. The totals over all rows never change, so
    /// they are cached.
    fn totals(&self, rows: &AcceptedRows<'_>) -> tantivy::Result<(u64, u64)> {
        if let Some(totals) = self.totals.get().filter(|_| rows.is_all) {
            return Ok(*totals);
        }
        let lengths = self.lengths()?;
        let accepted = (0..self.rows).filter(|row| rows.is_all || (rows.is_accepted)(*row));
        let totals = accepted.map(|row| lengths.of(row)).fold((0, 0), |(records, words), length| {
            (records + u64::from(length > 0), words + u64::from(length))
        });
        Ok(if rows.is_all { *self.totals.get_or_init(|| totals) } else { totals })
    }

    /// See [`SegmentView::term_stats`](crate::SegmentView::term_stats).
    pub(crate) fn term_stats(
        &self,
        query: &TermQuery,
        rows: &AcceptedRows<'_>,
    ) -> tantivy::Result<TermStats> {
        let mut stats = TermStats::empty(query.len());
        (stats.records, stats.words) = self.totals(rows)?;
        for (clause, count) in query.clauses().iter().zip(&mut stats.containing) {
            *count = match (clause.terms.as_slice(), clause.forms.as_slice()) {
                ([(term, _)], []) if rows.is_all => {
                    self.terms.reader.doc_freq(&self.terms.term(term))?.into()
                }
                (terms, forms) => {
                    let mut found = Bitset::new(self.rows as usize);
                    terms.iter().try_for_each(|(term, _)| self.terms.add_rows(term, &mut found))?;
                    forms.iter().try_for_each(|(form, _)| self.forms.add_rows(form, &mut found))?;
                    found.iter().filter(|row| (rows.is_accepted)(*row)).count() as u64
                }
            };
        }
        Ok(stats)
    }

    /// See [`SegmentView::expand_terms`](crate::SegmentView::expand_terms).
    pub(crate) fn expand_terms(
        &self,
        expansion: &TermExpansion,
        rows: &AcceptedRows<'_>,
        top_words: &mut TopWords,
    ) -> tantivy::Result<()> {
        let postings = if expansion.matches_forms() { &self.forms.reader } else { &self.terms.reader };
        let mut count = |term: &[u8], info: &TermInfo| -> tantivy::Result<()> {
            // Indexed text is always valid UTF-8.
            let Ok(word) = std::str::from_utf8(term) else { return Ok(()) };
            let count = if rows.is_all { info.doc_freq.into() } else { count_rows(postings, info, rows)? };
            top_words.add(word, count);
            Ok(())
        };
        let prefix = expansion.word();
        if expansion.is_prefix() {
            let mut stream = postings.terms().range().ge(prefix).into_stream()?;
            while let Some((term, info)) = stream.next() {
                if !term.starts_with(prefix.as_bytes()) || cancellation::is_requested() {
                    break;
                }
                count(term, info)?;
            }
        }
        if expansion.edits_max() > 0 {
            let mut stream = postings.terms().search(ExpansionAutomaton(expansion)).into_stream()?;
            while let Some((term, info)) = stream.next().filter(|_| !cancellation::is_requested()) {
                if !(expansion.is_prefix() && term.starts_with(prefix.as_bytes())) {
                    count(term, info)?;
                }
            }
        }
        Ok(())
    }

    /// See [`SegmentView::occurrences`](crate::SegmentView::occurrences). Reads all postings, one window of rows at a time.
    pub(crate) fn occurrences(
        &self,
        query: &TermQuery,
        mode: MatchMode,
        rows: &AcceptedRows<'_>,
        each: &mut dyn FnMut(u32, &TermOccurrences<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let lengths = self.lengths().map_err(|error| super::fault(&self.dir, error))?;
        let cursors = self.cursors(query).map_err(|error| super::fault(&self.dir, error))?;
        let mut positions = match mode {
            MatchMode::Phrase => Some(self.positions(query).map_err(|error| super::fault(&self.dir, error))?),
            MatchMode::Any | MatchMode::All => None,
        };
        // Cheap checks come before reading positions.
        let first_mode = if mode == MatchMode::Any { MatchMode::Any } else { MatchMode::All };
        let mut visit = |row: u32, shares: &[u32]| {
            let mut occurrences = TermOccurrences { length: 0, shares, phrases: 0 };
            if !occurrences.satisfies(first_mode) || !(rows.is_all || (rows.is_accepted)(row)) {
                return Ok(());
            }
            occurrences.length = lengths.of(row);
            if let Some(positions) = positions.as_mut() {
                cancellation::check()?;
                occurrences.phrases = count_phrases(positions.of(row), query.len());
            }
            if occurrences.satisfies(mode) { each(row, &occurrences) } else { Ok(()) }
        };
        if first_mode == MatchMode::All
            && query.clauses().iter().all(|clause| clause.terms.len() == 1 && clause.forms.is_empty())
        {
            return intersect(cursors, query.len(), &mut visit);
        }
        let mut window = TallyWindow::new(cursors, query.len());
        while window.fill() {
            cancellation::check()?;
            for (row, shares) in window.rows() {
                visit(row, shares)?;
            }
        }
        Ok(())
    }

    fn positions(&self, query: &TermQuery) -> tantivy::Result<WordPositions> {
        let mut positions = WordPositions::default();
        positions.add(&self.terms, query.terms())?;
        positions.add(&self.forms, query.forms())?;
        Ok(positions)
    }

    fn cursors(&self, query: &TermQuery) -> tantivy::Result<Vec<PostingsCursor>> {
        let mut cursors = Vec::new();
        for (number, clause) in query.clauses().iter().enumerate() {
            for (index, words) in [(&self.terms, &clause.terms), (&self.forms, &clause.forms)] {
                for (word, edits) in words {
                    let postings = index.read(word, IndexRecordOption::WithFreqs)?;
                    let share = bm25::edit_shares(*edits);
                    cursors.extend(postings.map(|postings| PostingsCursor {
                        postings,
                        clause: number,
                        share,
                    }));
                }
            }
        }
        Ok(cursors)
    }
}

/// Returns the number of accepted rows that contain a word.
fn count_rows(
    postings: &InvertedIndexReader,
    info: &TermInfo,
    rows: &AcceptedRows<'_>,
) -> tantivy::Result<u64> {
    let mut blocks = postings.read_block_postings_from_terminfo(info, IndexRecordOption::Basic)?;
    let mut count = 0;
    while !blocks.docs().is_empty() {
        count += blocks.docs().iter().filter(|row| (rows.is_accepted)(**row)).count() as u64;
        blocks.advance();
    }
    Ok(count)
}

struct TextLengths(FieldNormReader);

impl TextLengths {
    fn of(&self, row: u32) -> u32 {
        if row < self.0.num_docs() { self.0.fieldnorm(row) } else { 0 }
    }
}

/// The remaining rows of a term.
struct PostingsCursor {
    postings: SegmentPostings,
    clause: usize,
    share: u32,
}

/// Calls `visit` for each row that contains all words, in ascending order, with its shares by clause. The rarest word selects the
/// candidates, and the other words seek to them.
fn intersect(
    mut cursors: Vec<PostingsCursor>,
    clauses: usize,
    visit: &mut impl FnMut(u32, &[u32]) -> Result<(), Fault>,
) -> Result<(), Fault> {
    if cursors.len() < clauses {
        // No row contains one of the words.
        return Ok(());
    }
    cursors.sort_by_key(|cursor| cursor.postings.size_hint());
    let mut shares = vec![0; clauses];
    let Some((lead, others)) = cursors.split_first_mut() else { return Ok(()) };
    let mut row = lead.postings.doc();
    'rows: while row != TERMINATED {
        for other in others.iter_mut() {
            let other_row = other.postings.doc();
            let other_row = if other_row < row { other.postings.seek(row) } else { other_row };
            if other_row > row {
                row = lead.postings.seek(other_row);
                continue 'rows;
            }
        }
        for cursor in std::iter::once(&mut *lead).chain(others.iter_mut()) {
            if let Some(share) = shares.get_mut(cursor.clause) {
                *share = cursor.share.saturating_mul(cursor.postings.term_freq());
            }
        }
        visit(row, &shares)?;
        row = lead.postings.advance();
    }
    Ok(())
}

/// The tallies of a range of rows, filled term by term.
struct TallyWindow {
    cursors: Vec<PostingsCursor>,
    clauses: usize,
    base: u32,
    /// The shares by row of the window, then by clause.
    shares: Vec<u32>,
    /// One bit for each row that contains a term.
    touched: Bitset,
}

impl TallyWindow {
    fn new(cursors: Vec<PostingsCursor>, clauses: usize) -> TallyWindow {
        let rows = WINDOW as usize;
        TallyWindow { cursors, clauses, base: 0, shares: vec![0; rows * clauses], touched: Bitset::new(rows) }
    }

    /// Advances to the next rows with a term. Returns false if there are no more.
    fn fill(&mut self) -> bool {
        self.cursors.retain(|cursor| cursor.postings.doc() != TERMINATED);
        let Some(base) = self.cursors.iter().map(|cursor| cursor.postings.doc()).min() else { return false };
        self.base = base;
        for row in self.touched.iter() {
            let start = row as usize * self.clauses;
            self.shares.get_mut(start..start + self.clauses).unwrap_or_default().fill(0);
        }
        self.touched = Bitset::new(WINDOW as usize);
        let end = base.saturating_add(WINDOW).min(TERMINATED);
        for PostingsCursor { postings, clause, share } in &mut self.cursors {
            while postings.doc() < end {
                let row = postings.doc() - base;
                if let Some(sum) = self.shares.get_mut(row as usize * self.clauses + *clause) {
                    *sum = sum.saturating_add(share.saturating_mul(postings.term_freq()));
                }
                self.touched.insert(row);
                postings.advance();
            }
        }
        true
    }

    /// Iterates over the rows with a term, ascending, each with its shares by clause.
    fn rows(&self) -> impl Iterator<Item = (u32, &[u32])> {
        self.touched.iter().map(|row| {
            let start = row as usize * self.clauses;
            (self.base + row, self.shares.get(start..start + self.clauses).unwrap_or_default())
        })
    }
}
