//! The payloads of a sealed segment, and indexes that find the rows passing a filter.
//!
//! Each segment has one folder. It contains the payload of each row ([`payload_file`]), a [`word_index`] for
//! each text field, and a tantivy index with a single segment in which document numbers equal row numbers.
//! Each declared field has the index structures that answer its conditions fastest ([`fields`]).
//!
//! **Evaluating a filter.** The index answers a condition on a declared field. Everything else is *residual*
//! and requires decoding the payload: undeclared fields, fields declared after the segment was sealed,
//! equality on `text`, several words in one value of a `text`, and values that the index cannot represent. So
//! each node of the filter returns two sets: rows that surely pass and rows that may pass ([`evaluate`]).
//! `all`, `any` and `not` combine these sets. Only the rows that are still undecided at the root are decoded,
//! each once. The result equals [`CompiledFilter::matches`] for every row.
//!
//! **Values that do not fit.** Some values have no exact representation in the field's index: an oversized
//! keyword, an integer beyond 2^53 in a float field, or a value of another type that was written before the
//! field was declared. A row with such a value is marked as *unindexed* for that field; unindexed rows are
//! residual for each condition on the field.
//!
//! **Invariants.** The folder is written once and synced before [`write`] returns. tantivy only reads blocks
//! with a verified checksum ([`block_checksums`]), so damage causes a [`Fault`] and not a panic. This module
//! starts no threads and uses no lock files.
//!
//! The index contains neither keys nor deletions; the segment does.

mod block_checksums;
mod columns;
mod directory;
mod fields;
mod groups;
mod interim_words;
mod leaf;
mod numbers;
mod payload_file;
mod payload_footer;
mod points;
mod postings;
mod terms;
mod word_index;
mod write;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_index::Bitset;
use flotilla_meter as meter;
use flotilla_model::filter::{CompiledFilter, FieldCondition};
use flotilla_model::record::{Key, Payload};
use flotilla_model::schema::FieldType;
use tantivy::directory::error::{OpenReadError, OpenWriteError};
use tantivy::{Index, SegmentReader, TantivyError};

use self::block_checksums::BlockChecksums;
use self::columns::Columns;
pub use self::columns::{ColumnBuffers, ColumnValue, FieldColumn, TermPrefixes};
use self::directory::TantivyFolder;
use self::fields::IndexLayout;
pub(super) use self::groups::{FieldGroup, Payloads};
use self::interim_words::InterimWords;
use self::leaf::FieldIndexes;
use self::payload_file::PayloadFile;
pub(super) use self::payload_file::ROWS as PAYLOADS_FILE;
pub(super) use self::word_index::WordIndexBuilder;
pub use self::word_index::{PatternReader, TextField, TextLengths, WordIndex};
pub(super) use self::write::merge_complete;
pub use self::write::write;
use super::evaluate::{self, FilterIndex, PartialMatch};
use super::row::decode_payload;
use super::{Fault, TermCounts};

/// When the files of a folder are verified against their checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyMode {
    /// On opening, by reading all files. For a folder that was just written and is still in the page cache,
    /// so that the first queries need not verify its blocks.
    OnOpen,
    /// Each block when it is first read.
    OnFirstRead,
}

/// The payload index of one sealed segment.
pub struct PayloadIndex {
    dir: PathBuf,
    rows: u32,
    leaves: FieldIndexes,
    columns: Columns,
    /// The payloads themselves.
    pub(super) file: PayloadFile,
    words: Vec<(TextField, Arc<WordIndex>)>,
    interim_words: InterimWords,
    has_outdated_words: bool,
}

impl std::fmt::Debug for PayloadIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PayloadIndex").field("dir", &self.dir).field("rows", &self.rows).finish()
    }
}

impl PayloadIndex {
    /// Opens the index that [`write`] created in `dir` for `fields` and `rows` rows.
    ///
    /// # Errors
    /// [`Fault`] if the folder was written for other fields or another number of rows, or is damaged.
    pub fn open(
        dir: &Path,
        fields: &BTreeMap<String, FieldType>,
        rows: u32,
        verify_mode: VerifyMode,
    ) -> Result<PayloadIndex, Fault> {
        let (reader, layout, folder) = open_segment(dir, fields, rows, verify_mode)?;
        let columns = Columns::new(&reader, &layout);
        let file = PayloadFile::open(dir, &folder, rows)?;
        let words = layout.word_files().map(|(field, name)| Ok((field, open_words(dir, &folder, &name)?)));
        let words = words.collect::<Result<Vec<_>, Fault>>()?;
        if let Some((field, _)) = words.iter().find(|(_, index)| index.rows() != rows) {
            return Err(damaged(
                dir,
                format!("the word index of `{}` does not have {rows} rows", field.name),
            ));
        }
        let has_outdated_words = words.is_empty() && fields.values().any(FieldType::is_text);
        let interim_words = InterimWords::default();
        let leaves = FieldIndexes::open(&reader, layout, rows).map_err(|error| fault(dir, error))?;
        let dir = dir.to_owned();
        Ok(PayloadIndex { dir, rows, leaves, columns, file, words, interim_words, has_outdated_words })
    }

    /// Reads and decodes the payload of a row.
    pub fn payload(&self, row: u32) -> Result<Payload, Fault> {
        let mut bytes = Vec::new();
        self.file.read(row, &mut bytes)?;
        decode_payload(&bytes).map_err(|_| self.payload_fault(row))
    }

    /// Returns the size of the payloads of these rows and of all rows, after compression, in bytes.
    pub fn compressed_bytes(&self, rows: &[u32]) -> Result<(usize, usize), Fault> {
        let selected: Result<usize, Fault> = rows.iter().map(|row| self.file.row_bytes(*row)).sum();
        Ok((selected?, self.file.total_bytes()))
    }

    /// Returns the name of each file of which a request reads a small part, the ranges of such parts, and
    /// whether the file is remote.
    pub(super) fn large_ranges(&self) -> Vec<(&str, Vec<Range<usize>>, bool)> {
        let payloads = std::iter::once(0..self.file.total_bytes()).collect();
        let words =
            self.words.iter().map(|(_, index)| (index.file_name(), index.list_ranges(), index.is_remote()));
        [(PAYLOADS_FILE, payloads, self.file.is_remote())].into_iter().chain(words).collect()
    }

    /// Returns the error for a row with a payload that does not decode.
    pub fn payload_fault(&self, row: u32) -> Fault {
        damaged(&self.dir, format!("the payload of row {row} does not decode"))
    }

    /// Returns the payload of a row in its stored form, as passed to [`write`].
    pub fn payload_bytes(&self, row: u32) -> Result<Bytes, Fault> {
        let mut bytes = Vec::new();
        self.file.read(row, &mut bytes)?;
        Ok(bytes.into())
    }

    /// Returns the values of a declared field by row; `None` if the segment has no column for it and callers
    /// must read payloads.
    pub fn column(&self, field: &str) -> Result<Option<FieldColumn>, Fault> {
        meter::charge(2_000 + self.rows as usize / 64);
        let column = self.columns.open(field, &self.dir, &|| self.leaves.unindexed_rows(field));
        column.map_err(|error| self.fault(error))
    }

    /// See [`FieldIndexes::term_counts`].
    pub fn term_counts(&self, field: &str, terms_max: usize) -> Result<Option<TermCounts>, Fault> {
        self.leaves.term_counts(field, terms_max).map_err(|error| fault(&self.dir, error))
    }

    /// Returns the index of a text field; `None` if the segment was written without one for this analyzer.
    pub(super) fn stored_words(&self, field: &TextField) -> Option<&Arc<WordIndex>> {
        self.words.iter().find(|(other, _)| other == field).map(|(_, index)| index)
    }

    /// Returns the index of a text field. Without a stored one, the first call [builds one](interim_words).
    pub(super) fn words(&self, field: &TextField) -> Result<Arc<WordIndex>, Fault> {
        match self.stored_words(field) {
            Some(index) => Ok(index.clone()),
            None => self.interim_words.get(field, &self.dir, self.rows, |row| self.payload(row)),
        }
    }

    /// Whether an older version has indexed the text fields, in a form that is no longer read.
    pub(super) fn has_outdated_words(&self) -> bool {
        self.has_outdated_words
    }

    /// Size of the interim word indexes in memory, in bytes.
    pub(super) fn cached_bytes(&self) -> usize {
        self.interim_words.bytes()
    }

    /// Drops the interim word indexes in memory.
    pub(super) fn drop_caches(&self) {
        self.interim_words.release_memory();
    }

    /// Whether a word index evaluates the condition. Patterns do not build one, because they read payloads
    /// anyway.
    fn uses_words(&self, leaf: &FieldCondition) -> bool {
        leaf.kind.as_ref().is_some_and(FieldType::is_text)
            && (leaf.test.tests_words() || self.stored_words(&TextField::of(leaf)).is_some())
    }

    /// Converts an error of the index to a [`Fault`].
    pub(super) fn fault(&self, error: TantivyError) -> Fault {
        fault(&self.dir, error)
    }

    /// Returns the rows that pass, including deleted ones, if no row has a vector. `row_of` returns the live
    /// row of a key, so conditions on keys never match a deleted row. Slices use the number of a row as its
    /// key.
    pub fn matching(
        &self,
        filter: &CompiledFilter,
        row_of: &dyn Fn(&Key) -> Result<Option<u32>, Fault>,
    ) -> Result<Bitset, Fault> {
        let key_of = &|row| Ok(Key::Number(u64::from(row)));
        let lookup = evaluate::RowLookup { rows: self.rows, row_of, key_of, rows_with_vector: &|_| None };
        Payloads { stored: self, groups: &[] }.matching_rows(filter, lookup)
    }

    /// Returns the same rows as an ascending list if an index contains one of at most `max` rows, else
    /// `None`.
    pub fn few_matching(&self, filter: &CompiledFilter, max: usize) -> Result<Option<Vec<u32>>, Fault> {
        let CompiledFilter::Leaf(leaf) = filter else { return Ok(None) };
        self.leaves.matching_list(leaf, max).map_err(|error| fault(&self.dir, error))
    }
}

impl FilterIndex for PayloadIndex {
    fn rows(&self) -> usize {
        self.rows as usize
    }

    fn evaluate(&self, leaf: &FieldCondition) -> Result<PartialMatch, Fault> {
        if self.uses_words(leaf) {
            let field = TextField::of(leaf);
            // State machines evaluate filters too, and must not wait for a paused read. The payloads then
            // decide.
            let words = match self.stored_words(&field) {
                Some(index) => Some(index.clone()),
                None => self.interim_words.try_get(&field, &self.dir, self.rows, &|row| self.payload(row))?,
            };
            if let Some(words) = words
                && let Some(rows) = words.evaluate(&leaf.test, &field.analyzer)?
            {
                return Ok(rows);
            }
        }
        self.leaves.evaluate(leaf).map_err(|error| self.fault(error))
    }

    fn cost(&self, leaf: &FieldCondition) -> Result<u64, Fault> {
        if self.has_outdated_words && self.uses_words(leaf) {
            return Ok(u64::MAX);
        }
        self.leaves.cost(leaf).map_err(|error| self.fault(error))
    }

    fn evaluate_among(&self, leaf: &FieldCondition, rows: &Bitset) -> Result<Option<PartialMatch>, Fault> {
        self.leaves.evaluate_among(leaf, rows).map_err(|error| self.fault(error))
    }
}

fn open_words(dir: &Path, folder: &TantivyFolder, name: &str) -> Result<Arc<WordIndex>, Fault> {
    let file = folder.map(Path::new(name)).map_err(|error| fault(dir, error.into()))?;
    WordIndex::open(&dir.join(name), file).map(Arc::new)
}

fn open_segment(
    dir: &Path,
    fields: &BTreeMap<String, FieldType>,
    rows: u32,
    verify_mode: VerifyMode,
) -> Result<(SegmentReader, IndexLayout, TantivyFolder), Fault> {
    let checksums = BlockChecksums::open(dir)?;
    let folder = TantivyFolder::sealed(dir, checksums, verify_mode);
    let index = Index::open(folder.clone()).map_err(|error| fault(dir, error))?;
    let layout = IndexLayout::new(fields);
    let layout =
        if layout.schema == index.schema() { Some(layout) } else { layout.with_older_texts(index.schema()) };
    let layout =
        layout.ok_or_else(|| damaged(dir, "it was written for other fields than the header lists".into()))?;
    let segments = index.searchable_segments().map_err(|error| fault(dir, error))?;
    let [segment] = segments.as_slice() else {
        return Err(damaged(dir, format!("it contains {} tantivy segments, not 1", segments.len())));
    };
    let found = segment.meta().max_doc();
    if found != rows || segment.meta().has_deletes() {
        return Err(damaged(dir, format!("it contains {found} rows, the header lists {rows}")));
    }
    Ok((SegmentReader::open(segment).map_err(|error| fault(dir, error))?, layout, folder))
}

fn damaged(file: &Path, reason: String) -> Fault {
    Fault::Damaged { file: file.to_owned(), offset: 0, reason }
}

/// Converts a tantivy error to a [`Fault`]. Flotilla wrote all files in `dir`, so unexpected content is
/// damage.
fn fault(dir: &Path, error: TantivyError) -> Fault {
    match error {
        TantivyError::IoError(error) => io_fault(dir, &error),
        TantivyError::OpenReadError(OpenReadError::IoError { io_error, filepath })
        | TantivyError::OpenWriteError(OpenWriteError::IoError { io_error, filepath }) => {
            io_fault(&dir.join(filepath), &io_error)
        }
        TantivyError::OpenReadError(OpenReadError::FileDoesNotExist(path)) => {
            damaged(&dir.join(path), "the file is missing".into())
        }
        other => damaged(dir, other.to_string()),
    }
}

fn io_fault(file: &Path, error: &std::io::Error) -> Fault {
    if error.kind() == std::io::ErrorKind::InvalidData {
        damaged(file, error.to_string())
    } else {
        Fault::io(file, error)
    }
}
