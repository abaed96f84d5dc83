//! Reads records from Parquet, as Arrow record batches.
//!
//! Each column becomes a field of the same name, without dots at its end. The cells become the same values as
//! in a table that the server receives ([`column_cells`]). Null and NaN omit the field of a column, and are
//! null within lists and structs. The reader skips columns with binary data, and names them
//! ([`binary_columns`]).
//!
//! Exported files contain whole records and the schema of their collection ([`export_layout`]). Other
//! programs that write such a file again remove the schema ([`edited_export`]).

mod binary_columns;
mod column_cells;
mod column_selection;
mod edited_export;
mod export_layout;
mod plain_rows;
mod range_index;

use std::collections::HashMap;
use std::io::{BufReader, Read};
use std::iter::zip;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use arrow_array::cast::AsArray as _;
use arrow_array::{Array as _, ArrayRef, RecordBatch, RecordBatchReader as _, StringArray};
use bytes::Bytes;
use flotilla_model::record::{Payload, Record, Value};
use flotilla_model::schema::{CollectionSpec, check_path};
use flotilla_table::TableRows;
use flotilla_table::layout::{DERIVED_FROM, KEY};
use itertools::Itertools as _;
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use parquet::basic::Compression;
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::metadata::ParquetMetaData;
use parquet::file::reader::{ChunkReader, FileReader as _, Length};
use parquet::file::serialized_reader::SerializedFileReader;

use self::column_cells::ColumnCells;
use self::column_selection::{ColumnSelection, tensor_width};
use self::range_index::RangeIndex;
use super::csv::VECTOR_PREFIX;
use super::field_paths::{column_path, field_name, insert_at_path, without_final_dots};
use super::read_options::ReadOptions;
use super::row::{InvalidRow, RowResult};
use crate::{files, json, shell};

pub use export_layout::ExportLayout;
pub use plain_rows::PlainRows;

/// Streaming Parquet reader.
pub struct ParquetRecordReader {
    batches: ParquetRecordBatchReader,
    selection: ColumnSelection,
    batch: BatchCells,
    /// The number of rows.
    pub count: u64,
    /// The number of rows in the batches so far.
    read: u64,
    /// The field path of each column.
    paths: HashMap<String, Vec<String>>,
    /// The column of the vectors and the length of their members, if it contains tensors of two dimensions.
    tensor: Option<(String, usize)>,
    /// Schema and special columns, if the file is an export.
    layout: Option<ExportLayout>,
    /// Whether the file can be an export that another program wrote again. Its keys are in the column
    /// [`EXPORTED_KEY`](super::csv::EXPORTED_KEY).
    pub is_edited_export: bool,
    /// Whether this export had the columns of Flotilla 0.2.
    has_old_columns: bool,
    range_index: Option<RangeIndex>,
}

/// The cells of one record batch.
#[derive(Default)]
struct BatchCells {
    /// The rows that remain to be read.
    rows: Range<usize>,
    /// The columns whose names have the same meaning as in a scan.
    table: Option<TableRows>,
    /// The column [`DERIVED_FROM`] of an export.
    sources: Option<StringArray>,
    columns: Vec<FieldColumn>,
    /// All columns before their conversion.
    arrays: Vec<ArrayRef>,
}

struct FieldColumn {
    name: String,
    path: Vec<String>,
    cells: ColumnCells,
    tensor_width: Option<usize>,
}

impl FieldColumn {
    fn value(&self, row: usize) -> Result<Value, String> {
        let name = &self.name;
        match (self.cells.value(row), self.tensor_width) {
            (Ok(Value::List(items)), Some(width)) => {
                Ok(Value::List(items.chunks(width).map(|member| Value::List(member.to_vec())).collect()))
            }
            (Ok(value), _) => Ok(value),
            (Err(error), _) => Err(format!(
                "column `{name}`: {error}; {} omits the column",
                shell::option("--skip-field", name)
            )),
        }
    }
}

impl BatchCells {
    fn record(&self, row: usize) -> Option<Result<Record, String>> {
        let record = self.table.as_ref()?.record(row).map_err(|violation| violation.to_string());
        let sources = self.sources.as_ref().filter(|texts| texts.is_valid(row)).map(|texts| texts.value(row));
        Some(record.and_then(|record| json::without_edited_vectors(record, sources.into())))
    }

    fn payload(&self, row: usize) -> Result<Payload, String> {
        let mut payload = self.record(row).transpose()?.map(|record| record.payload).unwrap_or_default();
        for column in &self.columns {
            let value = column.value(row)?;
            if !matches!(value, Value::Null) && !insert_at_path(&mut payload, &column.path, value) {
                return Err(format!("column `{}`: conflicts with the value of another column", column.name));
            }
        }
        Ok(payload)
    }
}

impl ParquetRecordReader {
    /// Opens a file. Rejects columns with types that records cannot store.
    pub fn open(path: &Path, options: &ReadOptions) -> anyhow::Result<ParquetRecordReader> {
        let file = files::open(path)?;
        let len = file.size()?;
        catch_panics(|| ParquetRecordReader::new(ParquetFile::Disk { file, len }, options))
    }

    /// Like [`ParquetRecordReader::open`], for the content of a file.
    pub fn in_memory(content: Bytes, options: &ReadOptions) -> anyhow::Result<ParquetRecordReader> {
        catch_panics(|| ParquetRecordReader::new(ParquetFile::Memory(content), options))
    }

    fn new(file: ParquetFile, options: &ReadOptions) -> anyhow::Result<ParquetRecordReader> {
        let reader = SerializedFileReader::new(file.clone())?;
        let metadata = reader.metadata().file_metadata();
        check_compression(reader.metadata())?;
        let layout = ExportLayout::read(metadata);
        let old = layout.as_ref().and_then(|layout| layout.old.as_ref());
        let selection = ColumnSelection::new(&reader, old, options)?;
        let fields = metadata.schema_descr().root_schema().get_fields();
        if layout.is_none() {
            check_names(fields.iter().map(|field| field.name()))?;
        }
        let is_edited_export = layout.is_none() && fields.first().is_some_and(|first| first.name() == KEY);
        let has_old_columns = old.is_some() || is_edited_export && edited_export::has_old_columns(fields);
        let paths = fields.iter().map(|field| {
            let name = field.name();
            let path = match check_path("name", field_name(name)) {
                Ok(_) if has_old_columns => column_path(field_name(name), |_| false),
                Ok(_) => vec![field_name(name).to_owned()],
                // The special columns of an export are not fields.
                Err(_) => vec![name.to_owned()],
            };
            (name.to_owned(), path)
        });
        let width = options.vector_field.as_ref().map(|name| tensor_width(metadata, name)).transpose()?;
        let rows: i64 = reader.metadata().row_groups().iter().map(|group| group.num_rows()).sum();
        Ok(ParquetRecordReader {
            batches: selection.batches(&reader, file)?,
            selection,
            batch: BatchCells::default(),
            count: rows.try_into()?,
            read: 0,
            paths: paths.collect(),
            tensor: options.vector_field.clone().zip(width.flatten()),
            layout,
            is_edited_export,
            has_old_columns,
            range_index: RangeIndex::read(metadata),
        })
    }

    /// Returns the values of `--skip-field` that match a column.
    pub fn skipped(&self) -> &[String] {
        &self.selection.skipped
    }

    /// Returns a warning for each column that is skipped without that option.
    pub fn notes(&self) -> &[String] {
        &self.selection.notes
    }

    /// Returns the next row, or `None` at the end.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        let Some(row) = self.advance()? else { return Ok(None) };
        let mut payload = catch_panics(|| Ok(self.batch.payload(row)))?;
        if self.has_old_columns {
            payload = payload.map(edited_export::restored);
        }
        let mut payload = payload.and_then(without_final_dots);
        if let (Some((name, value)), Ok(payload)) =
            (self.range_index.as_mut().map(RangeIndex::next_field), &mut payload)
        {
            payload.entry(name).or_insert(Value::Int(value));
        }
        Ok(Some(payload.map_err(|reason| InvalidRow::new(reason, b""))))
    }

    /// Returns the names of the columns, in the order of the file.
    pub fn column_names(&self) -> Vec<String> {
        self.batches.schema().fields().iter().map(|field| field.name().clone()).collect()
    }

    /// Returns the columns with vectors of an edited export.
    pub fn exported_vectors(&self) -> Vec<&str> {
        let names = self.paths.keys().map(String::as_str);
        names.filter(|name| self.is_edited_export && name.starts_with(VECTOR_PREFIX)).sorted().collect()
    }

    /// Returns the schema of the collection, if the file is an export.
    pub fn collection(&self) -> Option<&serde_json::Value> {
        self.layout.as_ref().map(|layout| &layout.collection)
    }

    /// Returns the next row of an exported file as a whole record, or `None` at the end.
    pub fn next_record(&mut self) -> anyhow::Result<Option<Result<Record, InvalidRow>>> {
        let row = self.advance()?;
        let layout =
            self.layout.as_ref().context("whole records require a file written by `flotilla export`")?;
        let Some(row) = row else { return Ok(None) };
        let record = catch_panics(|| match &layout.old {
            Some(old) => Ok(old.record(&layout.key, &self.batch, row)),
            None => self.batch.record(row).context("the file has no columns"),
        })?;
        Ok(Some(record.map_err(|reason| InvalidRow::new(reason, b""))))
    }

    /// Returns the position of the next row in `self.batch`.
    fn advance(&mut self) -> anyhow::Result<Option<usize>> {
        self.load_batch()?;
        Ok(self.batch.rows.next())
    }

    /// Reads batches until one has further rows. Returns false at the end.
    fn load_batch(&mut self) -> anyhow::Result<bool> {
        while self.batch.rows.is_empty() {
            let batch = catch_panics(|| Ok(self.batches.next().transpose()?))?;
            self.read += batch.as_ref().map_or(0, |batch| batch.num_rows() as u64);
            // The library does not compare the columns with the metadata.
            let is_consistent = self.read == self.count || self.read < self.count && batch.is_some();
            ensure!(is_consistent, "the file is corrupt: it states {} rows, found {}", self.count, self.read);
            let Some(batch) = batch else { return Ok(false) };
            self.batch = catch_panics(|| self.cells(&batch))?;
        }
        Ok(true)
    }

    fn cells(&self, batch: &RecordBatch) -> anyhow::Result<BatchCells> {
        let mut cells = BatchCells {
            rows: 0..batch.num_rows(),
            arrays: batch.columns().to_vec(),
            ..BatchCells::default()
        };
        let schema = batch.schema_ref();
        let columns = zip(schema.fields(), batch.columns());
        if let Some(ExportLayout { collection, key, old: None }) = &self.layout {
            let spec = serde_json::from_value(collection.clone()).context("the schema in the file")?;
            let named = columns.map(|(field, array)| {
                (if field.name() == key { KEY } else { field.name().as_str() }, Arc::clone(array))
            });
            cells.table = Some(TableRows::new(&RecordBatch::try_from_iter(named)?, &spec)?);
            cells.sources =
                batch.column_by_name(DERIVED_FROM).and_then(|array| array.as_string_opt()).cloned();
            return Ok(cells);
        }
        let mut conversions = self.selection.conversions();
        let mut table_columns = vec![0];
        for (position, (field, array)) in columns.enumerate() {
            let name = field.name();
            let column = ColumnCells::new(field, array, &mut conversions)?;
            if self.is_edited_export && edited_export::is_scan_column(name, &self.paths) {
                table_columns.push(position);
                continue;
            }
            cells.columns.push(FieldColumn {
                name: name.clone(),
                path: self.paths.get(name).cloned().unwrap_or_default(),
                cells: column,
                tensor_width: self.tensor.as_ref().filter(|(other, _)| other == name).map(|(_, len)| *len),
            });
        }
        if table_columns.len() > 1 {
            cells.table = Some(TableRows::new(&batch.project(&table_columns)?, &CollectionSpec::default())?);
        }
        Ok(cells)
    }
}

/// Converts panics of the Parquet library into errors. It panics on some corrupt files.
fn catch_panics<T>(read: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|_| anyhow::bail!("the file is corrupt"))
}

/// Rejects columns that differ only in the dots at the end of their names.
fn check_names<'a>(names: impl Iterator<Item = &'a str>) -> anyhow::Result<()> {
    let mut columns: HashMap<&str, &str> = HashMap::new();
    for name in names {
        let other = columns.insert(field_name(name), name).filter(|other| *other != name);
        if let Some(other) = other {
            anyhow::bail!(
                "the columns `{other}` and `{name}` would have the same name, because names cannot end with a dot; rename one of \
                 them"
            );
        }
    }
    Ok(())
}

/// Rejects LZO, for which no library exists.
fn check_compression(metadata: &ParquetMetaData) -> anyhow::Result<()> {
    let mut columns = metadata.row_groups().iter().flat_map(|group| group.columns());
    ensure!(
        !columns.any(|column| column.compression() == Compression::LZO),
        "the file is compressed with LZO; write it again with Zstandard, for example with `compression=\"zstd\"` in pandas, \
         Polars or PyArrow"
    );
    Ok(())
}

/// Random access to the file for the Parquet library.
#[derive(Clone)]
enum ParquetFile {
    Disk { file: files::File, len: u64 },
    Memory(Bytes),
}

impl Length for ParquetFile {
    fn len(&self) -> u64 {
        match self {
            ParquetFile::Disk { len, .. } => *len,
            ParquetFile::Memory(content) => content.len() as u64,
        }
    }
}

impl ChunkReader for ParquetFile {
    type T = BufReader<OffsetReader>;

    fn get_read(&self, start: u64) -> ParquetResult<Self::T> {
        Ok(BufReader::new(OffsetReader { file: self.clone(), offset: start }))
    }

    fn get_bytes(&self, start: u64, length: usize) -> ParquetResult<Bytes> {
        if start.checked_add(length as u64).is_none_or(|end| end > self.len()) {
            return Err(ParquetError::EOF(format!("{length} bytes at {start} of a file of {}", self.len())));
        }
        let mut bytes = vec![0; length];
        OffsetReader { file: self.clone(), offset: start }.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}

struct OffsetReader {
    file: ParquetFile,
    offset: u64,
}

impl Read for OffsetReader {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        let read = match &self.file {
            ParquetFile::Disk { file, .. } => file.read_at(bytes, self.offset)?,
            ParquetFile::Memory(content) => {
                content.get(self.offset as usize..).unwrap_or_default().read(bytes)?
            }
        };
        self.offset += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
