//! Streams the records of an import, independent of the input format.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use flotilla_model::record::{Key, Payload, Record, Value, names_on_path};

use super::csv::{CsvRecordReader, field_name};
use super::input::ImportInput;
use super::jsonl::JsonlRecordReader;
use super::parquet::ParquetRecordReader;
use super::read_options::ReadOptions;
use super::row_edits::RowEdits;
use super::source::ImportSource;
use crate::json;

/// Maximum number of bytes of an invalid row to keep.
const SHOWN_BYTES_MAX: usize = 64 << 10;

/// Position of a row in the input.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowPosition {
    /// Row number among the rows of all files, from 0.
    pub row: u64,
    /// Line of the file at which the row starts, from 1. `None` for formats without lines.
    pub line: Option<u64>,
    /// The file, if the input has several.
    pub file: Option<Arc<InputFile>>,
}

/// One of several files.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InputFile {
    /// The path, for messages.
    pub name: String,
    /// Number of rows in the files before it.
    pub first_row: u64,
}

impl RowPosition {
    /// Returns the row number in its file, from 0.
    pub fn row_in_file(&self) -> u64 {
        self.row - self.file.as_ref().map_or(0, |file| file.first_row)
    }
}

impl fmt::Display for RowPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(file) = &self.file {
            write!(f, "{}, ", file.name)?;
        }
        match self.line {
            Some(line) => write!(f, "line {line}"),
            None => write!(f, "row {}", self.row_in_file()),
        }
    }
}

/// An invalid row. The reader can continue with the next row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidRow {
    /// Why the row is invalid.
    pub reason: String,
    /// Raw text of the row, truncated if long. Empty for formats without text.
    pub text: String,
}

impl InvalidRow {
    /// Creates an invalid row from its raw bytes.
    pub fn new(reason: impl Into<String>, bytes: &[u8]) -> InvalidRow {
        let prefix = &bytes[..bytes.len().min(SHOWN_BYTES_MAX)];
        let text = String::from_utf8_lossy(prefix).trim_end_matches(['\r', '\n']).to_owned();
        InvalidRow { reason: reason.into(), text }
    }
}

/// A parsed or an invalid row.
pub type RowResult = Result<Payload, InvalidRow>;

/// Removes the dots at the end of all field names, which filters cannot contain. Also changes the names in lists.
///
/// # Errors
/// Returns an error with both names if two fields would have the same name.
pub(super) fn without_final_dots(mut fields: Payload) -> Result<Payload, String> {
    rename_fields(&mut fields)?;
    Ok(fields)
}

fn rename_fields(fields: &mut Payload) -> Result<(), String> {
    let is_renamed = |name: &&String| name.ends_with('.') && !field_name(name).is_empty();
    for name in fields.keys().filter(is_renamed).cloned().collect::<Vec<String>>() {
        let new_name = field_name(&name);
        if fields.contains_key(new_name) {
            return Err(format!(
                "the fields `{new_name}` and `{name}` would have the same name, because names cannot end with a dot; rename one of \
                 them"
            ));
        }
        if let Some(value) = fields.remove(&name) {
            fields.insert(new_name.to_owned(), value);
        }
    }
    fields.values_mut().try_for_each(rename_fields_in)
}

fn rename_fields_in(value: &mut Value) -> Result<(), String> {
    match value {
        Value::Map(fields) => rename_fields(fields),
        Value::List(items) => items.iter_mut().try_for_each(rename_fields_in),
        _ => Ok(()),
    }
}

/// Returns the column that contains a parent of the field `name`: for `owner.team`, the column `owner`. `has_values` returns whether a
/// column with a name exists and contains values instead of maps.
pub(super) fn parent_column(name: &str, has_values: impl Fn(&str) -> bool) -> Option<&str> {
    names_on_path(name).find(|parent| *parent != name && has_values(parent))
}

/// Returns the path to the field of a column. A dot creates a subfield, except if another column contains the values of its
/// parent.
pub(super) fn column_path(name: &str, has_values: impl Fn(&str) -> bool) -> Vec<String> {
    match parent_column(name, has_values) {
        Some(_) => vec![name.to_owned()],
        None => name.split('.').map(str::to_owned).collect(),
    }
}

/// Inserts a value at a path. Returns `false` if the path or a part of it already has a value.
#[must_use]
pub(super) fn insert_at_path(payload: &mut Payload, steps: &[String], value: Value) -> bool {
    match steps {
        [] => false,
        [last] if payload.contains_key(last) => false,
        [last] => {
            payload.insert(last.clone(), value);
            true
        }
        [first, rest @ ..] => {
            match payload.entry(first.clone()).or_insert_with(|| Value::Map(Payload::new())) {
                Value::Map(fields) => insert_at_path(fields, rest, value),
                _ => false,
            }
        }
    }
}

/// Streaming reader for the rows of all sources of an import.
pub struct Records {
    rows: RowSource,
    /// The sources after the open one.
    following: VecDeque<ImportSource>,
    /// The open file, if there are several.
    file: Option<Arc<InputFile>>,
    /// The fields that the folders of the open file add to each row.
    folder_fields: Payload,
    edits: RowEdits,
    /// Number of rows returned so far.
    row_count: u64,
}

/// The reader of one source.
pub(super) enum RowSource {
    /// JSON Lines or a JSON array.
    Jsonl(Box<JsonlRecordReader>),
    Csv(Box<CsvRecordReader>),
    Parquet(Box<ParquetRecordReader>),
    /// No file: this many empty records, which only get a key and a vector.
    Empty(u64),
}

impl RowSource {
    /// Counts the remaining rows.
    pub fn count(mut self) -> anyhow::Result<u64> {
        match self {
            RowSource::Jsonl(file) => file.count(),
            RowSource::Parquet(file) => Ok(file.count()),
            RowSource::Empty(rows) => Ok(rows),
            RowSource::Csv(_) => {
                std::iter::from_fn(|| self.next_row().transpose()).map(|row| row.map(|_| 1)).sum()
            }
        }
    }

    /// Returns whether the file itself shows that it contains whole records.
    pub fn has_whole_records(&self) -> bool {
        self.collection().is_some()
            || matches!(self, RowSource::Jsonl(file) if file.layout().has_whole_records())
    }

    fn collection(&self) -> Option<&serde_json::Value> {
        match self {
            RowSource::Jsonl(file) => file.collection(),
            RowSource::Parquet(file) => file.collection(),
            RowSource::Csv(_) | RowSource::Empty(_) => None,
        }
    }

    fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        Ok(match self {
            RowSource::Jsonl(file) => file.next_row()?,
            RowSource::Csv(file) => file.next_row()?,
            RowSource::Parquet(file) => file.next_row()?,
            RowSource::Empty(0) => None,
            RowSource::Empty(rows) => {
                *rows -= 1;
                Some(Ok(Payload::new()))
            }
        })
    }

    fn next_record(&mut self) -> anyhow::Result<Option<Result<Record, InvalidRow>>> {
        match self {
            RowSource::Jsonl(file) => file.next_record(),
            RowSource::Parquet(file) => file.next_record(),
            RowSource::Csv(_) | RowSource::Empty(_) => {
                anyhow::bail!("whole records require JSON Lines, or Parquet written by `flotilla export`")
            }
        }
    }
}

impl Records {
    /// Opens a file; its extension determines the format.
    pub fn open(path: &Path) -> anyhow::Result<Records> {
        let mut input = ImportInput::new(&[path.to_owned()], ReadOptions::default())?;
        input.prescan(&Default::default())?;
        input.open()
    }

    /// Creates empty records, which only get a key and a vector.
    pub fn empty(rows: u64) -> Records {
        Records {
            rows: RowSource::Empty(rows),
            following: VecDeque::new(),
            file: None,
            folder_fields: Payload::new(),
            edits: RowEdits::default(),
            row_count: 0,
        }
    }

    /// Opens the first source. The others are opened when their rows are needed.
    pub(super) fn of_sources(sources: VecDeque<ImportSource>) -> anyhow::Result<Records> {
        let edits =
            sources.front().map(|source| RowEdits::new(Arc::clone(source.options()))).unwrap_or_default();
        let mut records = Records { following: sources, edits, ..Records::empty(0) };
        records.open_next()?;
        Ok(records)
    }

    /// Opens the next source. Returns false if there is none.
    fn open_next(&mut self) -> anyhow::Result<bool> {
        let Some(source) = self.following.pop_front() else { return Ok(false) };
        self.rows = source.open()?;
        match (&mut self.rows, &source.options().key) {
            (RowSource::Csv(file), Some(column)) => file.set_key_column(column),
            (RowSource::Parquet(file), _) => self.edits.mark_seen(file.skipped()),
            _ => {}
        }
        if self.file.is_some() || !self.following.is_empty() {
            self.file = Some(Arc::new(InputFile { name: source.name(), first_row: self.row_count }));
        }
        self.folder_fields = source.folder_fields().clone();
        Ok(true)
    }

    /// Reads the next row of the open source, or else of the following ones.
    fn read<T>(
        &mut self,
        next: impl Fn(&mut RowSource) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<Option<T>> {
        loop {
            let row = match &self.file {
                Some(file) => next(&mut self.rows).with_context(|| file.name.clone())?,
                None => next(&mut self.rows)?,
            };
            self.row_count += u64::from(row.is_some());
            if row.is_some() || !self.open_next()? {
                return Ok(row);
            }
        }
    }

    /// Returns the schema of the collection, if the file was written by `flotilla export`.
    pub fn collection(&self) -> Option<&serde_json::Value> {
        self.rows.collection()
    }

    /// Returns whether the rows are whole records even without `--whole-records`: in exports, and in files of Chroma and Qdrant.
    pub fn has_whole_records(&self) -> bool {
        self.rows.has_whole_records()
    }

    /// Returns whether the rows so far have a layout of Milvus.
    pub fn is_from_milvus(&self) -> bool {
        self.edits.has_seen_dynamic_fields()
            || matches!(&self.rows, RowSource::Jsonl(file) if file.is_wrapped())
    }

    /// Returns whether the file contains the type of each column.
    pub fn has_column_types(&self) -> bool {
        matches!(self.rows, RowSource::Parquet(_))
    }

    /// Returns the fields of `--skip-field` and `--json-field` that no row has had yet.
    pub fn unseen_fields(&self) -> &BTreeSet<String> {
        self.edits.unseen()
    }

    /// Returns whether the first row has the form of a whole record. Must be called before the first row is read.
    pub fn starts_with_whole_record(&self) -> bool {
        matches!(&self.rows, RowSource::Jsonl(file) if file.starts_with_whole_record())
    }

    /// Returns the next row, or `None` at the end. Reading can continue after an [`InvalidRow`], but not after an error.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        let Some(row) = self.read(RowSource::next_row)? else { return Ok(None) };
        Ok(Some(row.and_then(|mut payload| {
            let expanded = self.edits.expand_dynamic_fields(&mut payload);
            match expanded.and_then(|()| self.edits.apply(&mut payload, &self.folder_fields)) {
                Ok(()) => Ok(payload),
                Err(reason) => {
                    Err(InvalidRow::new(reason, json::payload_to(&payload).to_string().as_bytes()))
                }
            }
        })))
    }

    /// Returns the key of the last row. Only for CSV, where the type of a value in the payload depends on the other rows.
    pub fn key(&self) -> Option<&Key> {
        match &self.rows {
            RowSource::Csv(file) => file.key(),
            RowSource::Jsonl(_) | RowSource::Parquet(_) | RowSource::Empty(_) => None,
        }
    }

    /// Returns whether a file starts with the key column of an export, which is not part of the records. For Parquet, only if the
    /// file also has other columns of an export.
    pub fn starts_with_exported_key(&self) -> bool {
        match &self.rows {
            RowSource::Csv(file) => file.starts_with_exported_key(),
            RowSource::Parquet(file) => file.is_edited_export(),
            RowSource::Jsonl(_) | RowSource::Empty(_) => false,
        }
    }

    /// Returns the columns with vectors if the file is a CSV export, or an edited Parquet export. Its keys are in the column
    /// [`EXPORTED_KEY`](super::csv::EXPORTED_KEY).
    pub fn exported_vectors(&self) -> Vec<&str> {
        match &self.rows {
            RowSource::Csv(file) => file.exported_vectors(),
            RowSource::Parquet(file) => file.exported_vectors(),
            RowSource::Jsonl(_) | RowSource::Empty(_) => Vec::new(),
        }
    }

    /// Returns the next row as a whole record, as written by `flotilla export`. Only for JSON Lines and exported Parquet files.
    pub fn next_record(&mut self) -> anyhow::Result<Option<Result<Record, InvalidRow>>> {
        let Some(row) = self.read(RowSource::next_record)? else { return Ok(None) };
        Ok(Some(row.and_then(
            |mut record| match self.edits.apply(&mut record.payload, &self.folder_fields) {
                Ok(()) => Ok(record),
                Err(reason) => Err(InvalidRow::new(reason, json::record_to(&record).to_string().as_bytes())),
            },
        )))
    }

    /// Returns the position of the last row.
    pub fn position(&self) -> RowPosition {
        let line = match &self.rows {
            RowSource::Jsonl(file) => file.line(),
            RowSource::Csv(file) => Some(file.line()),
            RowSource::Parquet(_) | RowSource::Empty(_) => None,
        };
        RowPosition { row: self.row_count.saturating_sub(1), line, file: self.file.clone() }
    }
}
