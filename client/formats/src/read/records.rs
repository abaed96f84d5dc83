//! Streams the records of an import, independent of the input format.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use anyhow::Context as _;
use flotilla_model::record::{Key, Payload, Record};
use smart_default::SmartDefault;

use super::csv::EXPORTED_KEY;
use super::field_paths::field_name;
use super::parquet::PlainRows;
use super::row::{InputFile, InvalidRow, RowPosition, RowResult};
use super::row_edits::RowEdits;
use super::row_source::RowSource;
use super::source::ImportSource;
use crate::json;

/// Streaming reader for the rows of all sources of an import.
#[derive(SmartDefault)]
pub struct Records {
    #[default(RowSource::Empty(0))]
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

impl Records {
    /// Creates empty records, which only get a key and a vector.
    pub fn empty(rows: u64) -> Records {
        Records { rows: RowSource::Empty(rows), ..Records::default() }
    }

    /// Opens the first source. The others are opened when their rows are needed.
    pub(super) fn of_sources(sources: VecDeque<ImportSource>) -> anyhow::Result<Records> {
        let edits =
            sources.front().map(|source| RowEdits::new(Arc::clone(&source.options))).unwrap_or_default();
        let mut records = Records { following: sources, edits, ..Records::empty(0) };
        records.open_next()?;
        Ok(records)
    }

    /// Opens the next source. Returns false if there is none.
    fn open_next(&mut self) -> anyhow::Result<bool> {
        let Some(source) = self.following.pop_front() else { return Ok(false) };
        self.rows = source.open()?;
        match (&mut self.rows, &source.options.key) {
            (RowSource::Csv(file), Some(column)) => file.set_key_column(column),
            (RowSource::Csv(file), None) if file.starts_with_exported_key() => {
                file.set_key_column(EXPORTED_KEY)
            }
            (RowSource::Parquet(file), _) => self.edits.mark_seen(file.skipped()),
            _ => {}
        }
        if self.file.is_some() || !self.following.is_empty() {
            self.file = Some(Arc::new(InputFile { name: source.name(), first_row: self.row_count }));
        }
        self.folder_fields = source.folder_fields;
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

    /// Returns whether the rows are whole records even without `--whole-records`: in exports, and in files of
    /// Chroma and Qdrant.
    pub fn has_whole_records(&self) -> bool {
        self.rows.has_whole_records()
    }

    /// Returns whether the rows so far have a layout of Milvus.
    pub fn is_from_milvus(&self) -> bool {
        self.edits.has_seen_dynamic_fields
            || matches!(&self.rows, RowSource::Jsonl(file) if file.values.is_wrapped)
    }

    /// Returns whether the file contains the type of each column.
    pub fn has_column_types(&self) -> bool {
        matches!(self.rows, RowSource::Parquet(_))
    }

    /// Returns the fields in the order of the file. Must be called before the first row is read.
    pub fn column_names(&self) -> Vec<String> {
        let names = match &self.rows {
            RowSource::Csv(file) => file.column_names(),
            RowSource::Jsonl(file) => file.column_names(),
            RowSource::Parquet(file) => file.column_names(),
            RowSource::Empty(_) => Vec::new(),
        };
        names.iter().map(|name| field_name(name).to_owned()).collect()
    }

    /// Returns the fields of `--skip-field` and `--json-field` that no row has had yet.
    pub fn unseen_fields(&self) -> &BTreeSet<String> {
        &self.edits.unseen
    }

    /// Returns whether the first row has the form of a whole record. Must be called before the first row is
    /// read.
    pub fn starts_with_whole_record(&self) -> bool {
        matches!(&self.rows, RowSource::Jsonl(file) if file.starts_with_whole_record())
    }

    /// Returns the next row, or `None` at the end. Reading can continue after an [`InvalidRow`], but not
    /// after an error.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        let Some(row) = self.read(RowSource::next_row)? else { return Ok(None) };
        Ok(Some(row.and_then(|mut payload| {
            let expanded = self.edits.expand_dynamic_fields(&mut payload);
            let edited = expanded.and_then(|()| self.edits.apply(&mut payload, &self.folder_fields));
            let Err(reason) = edited else { return Ok(payload) };
            Err(InvalidRow::new(reason, json::payload_to(&payload).to_string().as_bytes()))
        })))
    }

    /// Returns at most `rows_max` further rows as columns, or `None` if [`Records::next_row`] must read the
    /// next one. [`Records::position`] is then that of the last of them.
    pub fn next_plain_rows(&mut self, rows_max: usize) -> anyhow::Result<Option<PlainRows>> {
        let rows = match &mut self.rows {
            RowSource::Parquet(file) if self.folder_fields.is_empty() => {
                file.next_plain_rows(rows_max, &self.edits.options)
            }
            _ => Ok(None),
        };
        let rows = match &self.file {
            Some(file) => rows.with_context(|| file.name.clone())?,
            None => rows?,
        };
        Ok(rows.inspect(|rows| self.row_count += rows.len as u64))
    }

    /// Returns the key of the last row. Only for CSV, where the type of a value in the payload depends on the
    /// other rows.
    pub fn key(&self) -> Option<&Key> {
        if let RowSource::Csv(file) = &self.rows { file.key.as_ref() } else { None }
    }

    /// Returns whether a file starts with the key column of an export, which is not part of the records.
    pub fn starts_with_exported_key(&self) -> bool {
        match &self.rows {
            RowSource::Csv(file) => file.starts_with_exported_key(),
            RowSource::Parquet(file) => file.is_edited_export,
            RowSource::Jsonl(_) | RowSource::Empty(_) => false,
        }
    }

    /// Returns the columns with vectors if the file is a CSV export, or an edited Parquet export. Its keys
    /// are in the column [`EXPORTED_KEY`].
    pub fn exported_vectors(&self) -> Vec<&str> {
        match &self.rows {
            RowSource::Csv(file) => file.exported_vectors(),
            RowSource::Parquet(file) => file.exported_vectors(),
            RowSource::Jsonl(_) | RowSource::Empty(_) => Vec::new(),
        }
    }

    /// Returns the next row as a whole record, as written by `flotilla export`. Only for JSON Lines and
    /// exported Parquet files.
    pub fn next_record(&mut self) -> anyhow::Result<Option<Result<Record, InvalidRow>>> {
        let Some(row) = self.read(RowSource::next_record)? else { return Ok(None) };
        Ok(Some(row.and_then(|mut record| {
            let edited = self.edits.apply(&mut record.payload, &self.folder_fields);
            let Err(reason) = edited else { return Ok(record) };
            Err(InvalidRow::new(reason, json::record_to(&record).to_string().as_bytes()))
        })))
    }

    /// Returns the position of the last row.
    pub fn position(&self) -> RowPosition {
        let line = match &self.rows {
            RowSource::Jsonl(file) => file.line(),
            RowSource::Csv(file) => Some(file.line),
            RowSource::Parquet(_) | RowSource::Empty(_) => None,
        };
        RowPosition { row: self.row_count.saturating_sub(1), line, file: self.file.clone() }
    }
}
