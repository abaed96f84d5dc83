//! The full-text index of one field in some rows. Sealed segments store it in a file, and growing ones build
//! it in memory.
//!
//! ```text
//! lengths    u16 for each row: its number of words, at most 65,535
//! several    a posting list of the rows with more than one text
//! hidden     a posting list of the rows with letters that are not a part of any form
//! forms      a dictionary: for each word before stemming, a posting list with positions
//! terms      a dictionary, if the field has a stemmer: for each stem, the number of its forms and their
//!            ordinals as varints; with several forms, also a posting list without positions
//! footer     u64 each: the ends of these sections, three for a dictionary; the rows with a word; the sum of
//!            their lengths
//! ```
//!
//! So each position is stored once. Ranking reads one list per term, phrases read the lists of its forms, and
//! prefixes and patterns search the forms. [`flotilla_index::postings`] describes the lists.
//!
//! One unused position lies between two texts of a row, so that no phrase spans them.

mod builder;
mod dictionary;
mod filter;
mod form_set;
mod pattern;
mod sections;
mod spill_buffer;
mod writer;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_index::postings::{PostingList, take_varint};
use flotilla_meter as meter;
use flotilla_model::fulltext::{FieldTotals, TermExpansion, Word};
use tantivy::HasLen as _;

pub use self::builder::TextField;
pub(crate) use self::builder::WordIndexBuilder;
use self::dictionary::Dictionary;
pub use self::pattern::PatternReader;
use self::sections::{FORMS, LENGTHS, SECTIONS, TERMS};
pub(super) use self::writer::{WordIndexWriter, merge_to_file};
use super::directory::VerifiedFile;
use super::{damaged, io_fault};
use crate::Fault;

/// The path of an index without a file.
const IN_MEMORY: &str = "words in memory";

/// See [`WordIndex::serial`].
static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);

/// See the module. Reads verify the checksums of the file, and return [`Fault::Damaged`].
#[derive(Debug)]
pub struct WordIndex {
    path: PathBuf,
    file: VerifiedFile,
    ends: [usize; SECTIONS],
    totals: FieldTotals,
    serial: u64,
}

/// The number of words of each row.
#[derive(Clone, Copy, Debug)]
pub struct TextLengths<'a>(&'a [[u8; 2]]);

impl TextLengths<'_> {
    /// Returns 0 for a row without words, and at most 65,535.
    #[inline]
    pub fn of(self, row: u32) -> u32 {
        self.0.get(row as usize).map_or(0, |length| u16::from_le_bytes(*length).into())
    }
}

impl WordIndex {
    pub(super) fn open(path: &Path, file: VerifiedFile) -> Result<WordIndex, Fault> {
        let footer = file.len().saturating_sub((SECTIONS + 2) * 8)..file.len();
        let footer = file.read(footer).map_err(|error| io_fault(path, &error))?;
        let footer = <[[u8; 8]; SECTIONS + 2]>::try_from(footer.as_chunks().0);
        let footer = footer.map_err(|_| damaged(path, "the footer is incomplete".into()))?;
        let [ends @ .., records, words] = footer.map(u64::from_le_bytes);
        let totals = FieldTotals { records, words };
        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        Ok(WordIndex { path: path.to_owned(), file, ends: ends.map(|end| end as usize), totals, serial })
    }

    /// Returns a number that no other index of this process has.
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// Number of rows, with and without words.
    pub fn rows(&self) -> u32 {
        (self.ends[LENGTHS] / 2) as u32
    }

    /// Size in bytes; 0 for an index in a file.
    pub(crate) fn memory_bytes(&self) -> usize {
        if self.path == Path::new(IN_MEMORY) { self.file.len() } else { 0 }
    }

    /// Returns the totals of all rows.
    pub fn totals(&self) -> FieldTotals {
        self.totals
    }

    /// Returns the number of words of each row.
    pub fn lengths(&self) -> Result<TextLengths<'_>, Fault> {
        Ok(TextLengths(self.section(LENGTHS)?.as_chunks().0))
    }

    /// Returns the rows with a word, not necessarily with positions; `None` if there are none.
    pub fn postings(&self, word: &Word) -> Result<Option<PostingList<'_>>, Fault> {
        let section = self.dictionary_for(word.is_form);
        let dictionary = self.dictionary(section)?;
        dictionary
            .find(&word.text)
            .map(|ordinal| self.list_in(section, dictionary.value(ordinal)))
            .transpose()
    }

    /// Starts to fetch the lists of these words, if the file is remote. A stem may only refer to the list of
    /// its form: with `follows_stems`, this waits for the stems, and requests those lists.
    pub fn request<'a>(
        &self,
        words: impl Iterator<Item = &'a Word>,
        follows_stems: bool,
    ) -> Result<(), Fault> {
        let Some(file) = &self.file.remote else { return Ok(()) };
        for word in words {
            let section = self.dictionary_for(word.is_form);
            let dictionary = self.dictionary(section)?;
            let Some(value) = dictionary.find(&word.text).map(|ordinal| dictionary.value(ordinal)) else {
                continue;
            };
            file.request(value.clone());
            if follows_stems
                && section == TERMS
                && let [only] = self.term_entry(value)?.0[..]
            {
                file.request(self.dictionary(FORMS)?.value(only as usize));
            }
        }
        Ok(())
    }

    /// Whether the file is in the object store.
    pub fn is_remote(&self) -> bool {
        self.file.remote.is_some()
    }

    pub(super) fn file_name(&self) -> &str {
        self.path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// Returns the ranges of the file with the posting lists.
    pub(super) fn list_ranges(&self) -> Vec<Range<usize>> {
        [FORMS, TERMS].map(|section| self.ends[section - 1]..self.ends[section]).into()
    }

    /// Passes each word that matches `expansion` to `visit`, with its rows.
    pub fn expand(
        &self,
        expansion: &TermExpansion,
        visit: &mut dyn FnMut(&str, PostingList<'_>),
    ) -> Result<(), Fault> {
        let section = self.dictionary_for(expansion.matches_forms());
        let dictionary = self.dictionary(section)?;
        dictionary
            .expand(expansion, &mut |word, value| self.list_in(section, value).map(|list| visit(word, list)))
    }

    /// Returns the lists that contain the positions of a word.
    fn position_lists(&self, word: &Word) -> Result<Vec<PostingList<'_>>, Fault> {
        if self.dictionary_for(word.is_form) == FORMS {
            return Ok(Vec::from_iter(self.postings(word)?));
        }
        let terms = self.dictionary(TERMS)?;
        let Some(ordinal) = terms.find(&word.text) else { return Ok(Vec::new()) };
        let (forms, _) = self.term_entry(terms.value(ordinal))?;
        forms.into_iter().map(|form| self.form_list(form)).collect()
    }

    /// Returns the first section of a dictionary. Without a stemmer, the terms are the forms.
    fn dictionary_for(&self, is_form: bool) -> usize {
        let has_terms = self.ends[TERMS] > self.ends[TERMS - 1];
        if has_terms && !is_form { TERMS } else { FORMS }
    }

    fn dictionary(&self, section: usize) -> Result<Dictionary<'_>, Fault> {
        meter::charge(200);
        Ok(Dictionary::new(self.section(section + 1)?, self.section(section + 2)?))
    }

    /// Returns the list for a value of the dictionary that starts with this section.
    fn list_in(&self, section: usize, value: Range<usize>) -> Result<PostingList<'_>, Fault> {
        if section == FORMS {
            return self.list(self.read(value)?);
        }
        let (forms, list) = self.term_entry(value)?;
        if let [only] = forms[..] { self.form_list(only) } else { self.list(list) }
    }

    fn form_list(&self, ordinal: u32) -> Result<PostingList<'_>, Fault> {
        self.list_in(FORMS, self.dictionary(FORMS)?.value(ordinal as usize))
    }

    /// Returns the ordinals of the forms of a term, and the bytes of its own list.
    fn term_entry(&self, value: Range<usize>) -> Result<(Vec<u32>, &[u8]), Fault> {
        let mut bytes = self.read(value)?;
        let forms =
            take_varint(&mut bytes).and_then(|count| (0..count).map(|_| take_varint(&mut bytes)).collect());
        Ok((forms.ok_or_else(|| damaged(&self.path, "the forms of a term are incomplete".into()))?, bytes))
    }

    fn list<'a>(&self, bytes: &'a [u8]) -> Result<PostingList<'a>, Fault> {
        PostingList::open(bytes).ok_or_else(|| damaged(&self.path, "a posting list is incomplete".into()))
    }

    fn section(&self, section: usize) -> Result<&[u8], Fault> {
        self.read(section.checked_sub(1).map_or(0, |previous| self.ends[previous])..self.ends[section])
    }

    fn read(&self, range: Range<usize>) -> Result<&[u8], Fault> {
        self.file.read(range).map_err(|error| io_fault(&self.path, &error))
    }
}
