//! Streams the records of an import, independent of the input format.

use std::fmt;
use std::path::Path;

use flotilla_proto::record::{Key, Payload, Record, Value, names_on_path};

use super::csv::{CsvRecordReader, field_name};
use super::jsonl::JsonlRecordReader;
use super::parquet::ParquetRecordReader;
use super::source::ImportSource;

/// Maximum number of bytes of an invalid row to keep.
const SHOWN_BYTES_MAX: usize = 64 << 10;

/// Position of a row in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowPosition {
    /// Row number, from 0.
    pub row: u64,
    /// Line at which the row starts, from 1. `None` for formats without lines.
    pub line: Option<u64>,
}

impl fmt::Display for RowPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "line {line}"),
            None => write!(f, "row {}", self.row),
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

/// Streaming reader for rows of any input format.
pub struct Records {
    rows: RowSource,
    /// Schema of the collection, if the file is an export.
    collection: Option<serde_json::Value>,
}

pub(super) enum RowSource {
    /// JSON Lines or a JSON array.
    Jsonl(JsonlRecordReader),
    Csv(Box<CsvRecordReader>),
    Parquet(Box<ParquetRecordReader>),
    /// No file: this many empty records, which only get a key and a vector.
    Empty(u64),
}

impl Records {
    /// Opens a file; its extension determines the format.
    pub fn open(path: &Path) -> anyhow::Result<Records> {
        let mut source = ImportSource::of(path)?;
        source.prescan(&Default::default())?;
        source.open()
    }

    /// Creates empty records, which only get a key and a vector.
    pub fn empty(rows: u64) -> Records {
        Records::new(RowSource::Empty(rows))
    }

    pub(super) fn new(rows: RowSource) -> Records {
        Records { rows, collection: None }
    }

    /// Marks the records as an export of this collection.
    pub(super) fn exported_from(self, collection: Option<serde_json::Value>) -> Records {
        Records { collection, ..self }
    }

    /// Returns the schema of the collection, if the file was written by `flotilla export`. Such a file contains whole records.
    pub fn collection(&self) -> Option<&serde_json::Value> {
        self.collection.as_ref()
    }

    /// Returns whether the first row has the form of a whole record. Must be called before the first row is read.
    pub fn starts_with_whole_record(&self) -> bool {
        matches!(&self.rows, RowSource::Jsonl(file) if file.starts_with_whole_record())
    }

    /// Returns the next row, or `None` at the end. Reading can continue after an [`InvalidRow`], but not after an error.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        Ok(match &mut self.rows {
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

    /// Reads the record keys from this column. Has no effect on files other than CSV.
    pub fn keyed_by(mut self, column: Option<&str>) -> Records {
        if let (RowSource::Csv(file), Some(column)) = (&mut self.rows, column) {
            file.set_key_column(column);
        }
        self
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
        match &mut self.rows {
            RowSource::Jsonl(file) => file.next_record(),
            RowSource::Parquet(file) => file.next_record(),
            RowSource::Csv(_) | RowSource::Empty(_) => {
                anyhow::bail!("whole records require JSON Lines, or Parquet written by `flotilla export`")
            }
        }
    }

    /// Returns the line at which the last row started, or `None` for formats without lines.
    pub fn line(&self) -> Option<u64> {
        match &self.rows {
            RowSource::Jsonl(file) => Some(file.line()),
            RowSource::Csv(file) => Some(file.line()),
            RowSource::Parquet(_) | RowSource::Empty(_) => None,
        }
    }
}
