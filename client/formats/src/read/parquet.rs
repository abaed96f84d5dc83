//! Reads records from Parquet, row by row.
//!
//! Each column becomes a field of the same name, without dots at its end: `owner.team` is the field `team` in
//! the map `owner`, unless a column `owner` contains other values. Text, integers, floats, booleans, lists,
//! structs and maps keep their type. JSON columns are parsed. Floats of 16 and 32 bits, dates, timestamps,
//! decimals, UUIDs and times of day become numbers or text ([`scalars`]). Null and NaN omit the field of a
//! column, and are null within lists and structs. The reader skips columns with binary data, and names them
//! ([`binary_columns`]).
//!
//! Exported files contain whole records and the schema of their collection ([`export_layout`]). Other
//! programs that write such a file again remove the schema ([`edited_export`]).

mod binary_columns;
mod column_selection;
mod column_tree;
mod int96;
mod range_index;

use std::collections::HashMap;
use std::io::{BufReader, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use flotilla_model::record::{Payload, Record, Value};
use flotilla_model::schema::check_path;
use itertools::Itertools as _;
use parquet::basic::Compression;
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::metadata::ParquetMetaData;
use parquet::file::reader::{ChunkReader, FileReader as _, Length};
use parquet::file::serialized_reader::SerializedFileReader;
use parquet::record::reader::RowIter;
use parquet::record::{Field, Row as Fields};
use parquet::schema::types::TypePtr;

use self::column_selection::ColumnSelection;
use self::column_tree::ColumnTree;
use self::int96::Int96Columns;
use self::range_index::RangeIndex;
use super::csv::VECTOR_PREFIX;
use super::field_paths::{column_path, field_name, insert_at_path, without_final_dots};
use super::read_options::ReadOptions;
use super::row::{InvalidRow, RowResult};
use super::vector_encoding::byte_list;
use crate::cells::value_at;
use crate::{files, json};

mod edited_export;
mod export_layout;
mod scalars;

pub use export_layout::ExportLayout;

/// Streaming Parquet reader.
pub struct ParquetRecordReader {
    rows: RowIter<'static>,
    /// The number of rows.
    pub count: u64,
    /// The field path of each column.
    paths: HashMap<String, Vec<String>>,
    /// The types of all columns.
    tree: ColumnTree,
    /// The exact timestamps of INT96 columns, if there are any.
    int96: Option<Int96Columns<ParquetFile>>,
    /// Schema and special columns, if the file is an export.
    layout: Option<ExportLayout>,
    /// Whether another program wrote an exported file again. Its keys are in the column
    /// [`EXPORTED_KEY`](super::csv::EXPORTED_KEY).
    pub is_edited_export: bool,
    range_index: Option<RangeIndex>,
    /// The values of `--skip-field` that match a column.
    pub skipped: Vec<String>,
    /// A warning for each column that is skipped without that option.
    pub notes: Vec<String>,
}

/// Type information that the row reader does not return with its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueConversion {
    Plain,
    /// Nanoseconds since 1970, returned as integers.
    Nanos,
    /// INT96 timestamps, returned in milliseconds. Contains the position in [`Int96Columns`].
    Int96(usize),
    /// JSON, returned as text.
    Json,
    /// UUIDs, returned as bytes.
    Uuid,
    /// Nanoseconds since midnight, returned as integers.
    TimeNanos,
    /// Binary data that contains a vector.
    ByteList,
    /// Components of a vector, which keep their binary value.
    Component,
    /// Binary data, or a column that `--skip-field` omits.
    Skipped,
}

impl ParquetRecordReader {
    /// Opens a file. Rejects columns with types that records cannot store.
    pub fn open(path: &Path, options: &ReadOptions) -> anyhow::Result<ParquetRecordReader> {
        let file = files::open(path)?;
        let len = file.size()?;
        let source = ParquetFile { file, len };
        let reader = catch_panics(|| SerializedFileReader::new(source.clone()))?;
        let metadata = reader.metadata().file_metadata();
        let count = u64::try_from(metadata.num_rows())?;
        check_compression(reader.metadata())?;
        let ColumnSelection { schema, tree, int96, skipped, notes } = ColumnSelection::new(&reader, options)?;
        let projection = (schema.get_fields() != metadata.schema().get_fields()).then_some(schema);
        let range_index = RangeIndex::read(metadata);
        let fields = metadata.schema_descr().root_schema().get_fields();
        let layout = ExportLayout::read(metadata);
        if layout.is_none() {
            check_names(fields.iter().map(|field| field.name()))?;
        }
        let is_edited_export = layout.is_none() && edited_export::has_its_columns(fields);
        // The special columns of an export are not fields.
        let has_special_columns = layout.is_some() || is_edited_export;
        let paths = fields.iter().map(|field| {
            let name = field.name();
            let path = match check_path("name", field_name(name)) {
                Ok(_) => column_path(field_name(name), |parent| {
                    !has_special_columns && has_primitive_column(fields, parent)
                }),
                Err(_) => vec![name.to_owned()],
            };
            (name.to_owned(), path)
        });
        let paths = paths.collect();
        let second_reader = (!int96.is_empty()).then(|| catch_panics(|| SerializedFileReader::new(source)));
        let int96 = second_reader.transpose()?.map(|reader| Int96Columns::new(reader, int96));
        let rows = catch_panics(|| RowIter::from_file_into(Box::new(reader)).project(projection))?;
        Ok(Self { rows, count, paths, tree, int96, layout, is_edited_export, range_index, skipped, notes })
    }

    /// Returns the next row, or `None` at the end.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        let Some(mut row) = self.next_fields()? else { return Ok(None) };
        let payload = self
            .payload(&mut row)
            .map(|payload| if self.is_edited_export { edited_export::restored(payload) } else { payload });
        let mut payload = payload.and_then(without_final_dots);
        if let (Some((name, value)), Ok(payload)) =
            (self.range_index.as_mut().map(RangeIndex::next_field), &mut payload)
        {
            payload.entry(name).or_insert(Value::Int(value));
        }
        Ok(Some(payload.map_err(|reason| InvalidRow::new(reason, b""))))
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
        let row = self.next_fields()?;
        let layout =
            self.layout.as_ref().context("whole records require a file written by `flotilla export`")?;
        let Some(mut row) = row else { return Ok(None) };
        let record = self.payload(&mut row).and_then(|payload| layout.record(&Fields::new(row), payload));
        Ok(Some(record.map_err(|reason| InvalidRow::new(reason, b""))))
    }

    fn next_fields(&mut self) -> anyhow::Result<Option<Vec<(String, Field)>>> {
        let row = catch_panics(|| self.rows.next().transpose())?;
        if let (Some(_), Some(int96)) = (&row, &mut self.int96) {
            catch_panics(|| int96.advance())?;
        }
        Ok(row.map(Fields::into_columns))
    }

    /// Moves names and texts out of the row, except for the special columns of an export.
    fn payload(&self, row: &mut [(String, Field)]) -> Result<Payload, String> {
        let columns = row.len();
        let mut payload = Payload::new();
        let layout = self.layout.as_ref();
        let rest = layout.map(|layout| &layout.payload);
        if let Some((index, (name, field))) =
            row.iter_mut().enumerate().find(|(_, (name, _))| rest == Some(name))
        {
            match self.column_value(self.tree.child(index, columns), name, field)? {
                Value::Map(fields) => payload = fields,
                Value::Null => {}
                _ => return Err(format!("column `{name}`: not a map")),
            }
        }
        for (index, (name, field)) in row.iter_mut().enumerate() {
            if layout.is_some_and(|layout| layout.payload == *name || layout.is_special(name)) {
                continue;
            }
            let value = self.column_value(self.tree.child(index, columns), name, field)?;
            if value == Value::Null {
                continue;
            }
            // In an exported file, the payload column contains the exact form of a value that has its own
            // column.
            if layout.is_some_and(|layout| layout.has_all_values && value_at(&payload, name).is_some()) {
                continue;
            }
            if !name.as_bytes().contains(&b'.') && !payload.contains_key(name) {
                payload.insert(std::mem::take(name), value);
                continue;
            }
            let steps = self.paths.get(name).map_or(std::slice::from_ref(name), Vec::as_slice);
            if !insert_at_path(&mut payload, steps, value) && layout.is_none() {
                return Err(format!("column `{name}`: conflicts with the value of another column"));
            }
        }
        Ok(payload)
    }

    fn column_value(&self, tree: &ColumnTree, name: &str, field: &mut Field) -> Result<Value, String> {
        if let (ColumnTree::Column(ValueConversion::Plain), Field::Str(text)) = (tree, &mut *field) {
            return Ok(Value::Text(std::mem::take(text)));
        }
        let value = self.value(field, tree);
        value.map_err(|error| format!("column `{name}`: {error}; --skip-field {name} omits the column"))
    }

    /// Converts a value. `tree` contains the types of its columns.
    fn value(&self, field: &Field, tree: &ColumnTree) -> Result<Value, String> {
        use ValueConversion::{ByteList, Component, Int96, Json, Nanos, Plain, Skipped, TimeNanos, Uuid};

        let conversion = if let ColumnTree::Column(conversion) = tree { *conversion } else { Plain };
        match (conversion, field) {
            (Skipped, _) => Ok(Value::Null),
            (ByteList, Field::Bytes(bytes)) => Ok(byte_list(bytes.data())),
            (Component, Field::Float(x)) => Ok(float((*x).into())),
            (Component, Field::Float16(x)) => Ok(float(x.to_f64())),
            (Nanos, Field::Long(nanos)) => scalars::timestamp((*nanos).into()),
            (Int96(column), Field::TimestampMillis(_)) => {
                let nanos = self.int96.as_ref().and_then(|int96| int96.next_nanos(column));
                scalars::timestamp(nanos.ok_or("an invalid timestamp")?)
            }
            (Json, Field::Str(text)) => {
                let json = serde_json::from_str(text).map_err(|error| format!("not JSON ({error})"))?;
                json::check_numbers(&json, text.as_bytes())?;
                Ok(json::value_from(json))
            }
            (Uuid, Field::Bytes(bytes)) => scalars::uuid(bytes.data()),
            (TimeNanos, Field::Long(nanos)) => scalars::time_of_day(u64::try_from(*nanos).ok()),
            (_, Field::Group(row)) => {
                let read = row
                    .get_column_iter()
                    .enumerate()
                    .filter(|(index, _)| !tree.child(*index, row.len()).is_skipped());
                let fields = read.map(|(index, (name, field))| {
                    Ok((name.clone(), self.value(field, tree.child(index, row.len()))?))
                });
                Ok(Value::Map(fields.collect::<Result<_, String>>()?))
            }
            (_, Field::ListInternal(list)) => {
                let items = list.elements().iter().map(|item| self.value(item, tree));
                Ok(Value::List(items.collect::<Result<_, _>>()?))
            }
            (_, Field::MapInternal(_)) if tree.child(0, 2).is_skipped() => Ok(Value::Null),
            (_, Field::MapInternal(map)) => {
                let fields = map.entries().iter().map(|(name, field)| {
                    Ok((map_key(self.value(name, tree.child(0, 2))?)?, self.value(field, tree.child(1, 2))?))
                });
                Ok(Value::Map(fields.collect::<Result<_, String>>()?))
            }
            (_, field) => scalar(field),
        }
    }
}

fn has_primitive_column(fields: &[TypePtr], name: &str) -> bool {
    fields.iter().any(|field| field.is_primitive() && field_name(field.name()) == name)
}

/// Converts panics of the Parquet library into errors. It panics on some corrupt files.
fn catch_panics<T>(read: impl FnOnce() -> ParquetResult<T>) -> anyhow::Result<T> {
    let Ok(result) = catch_unwind(AssertUnwindSafe(read)) else { anyhow::bail!("the file is corrupt") };
    Ok(result?)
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

/// Converts a value that has neither elements nor fields.
fn scalar(field: &Field) -> Result<Value, String> {
    Ok(match field {
        Field::Null => Value::Null,
        Field::Bool(truth) => Value::Bool(*truth),
        Field::Byte(n) => Value::Int(i64::from(*n)),
        Field::Short(n) => Value::Int(i64::from(*n)),
        Field::Int(n) => Value::Int(i64::from(*n)),
        Field::Long(n) => Value::Int(*n),
        Field::UByte(n) => Value::Int(i64::from(*n)),
        Field::UShort(n) => Value::Int(i64::from(*n)),
        Field::UInt(n) => Value::Int(i64::from(*n)),
        Field::ULong(n) => Value::unsigned(*n),
        Field::Float16(x) => float(scalars::shortest_f16(*x)),
        Field::Float(x) => float(scalars::shortest_f32(*x)),
        Field::Double(x) => float(*x),
        Field::Str(text) => Value::Text(text.clone()),
        Field::Bytes(bytes) => match std::str::from_utf8(bytes.data()) {
            Ok(text) => Value::Text(text.to_owned()),
            Err(_) => return Err("binary data that is not UTF-8".to_owned()),
        },
        Field::Date(days) => scalars::date(*days)?,
        Field::TimestampMillis(millis) => scalars::timestamp(i128::from(*millis) * 1_000_000)?,
        Field::TimestampMicros(micros) => scalars::timestamp(i128::from(*micros) * 1_000)?,
        Field::Decimal(decimal) => scalars::decimal(decimal)?,
        Field::TimeMillis(millis) => scalars::time_of_day((i128::from(*millis) * 1_000_000).try_into().ok())?,
        Field::TimeMicros(micros) => scalars::time_of_day((i128::from(*micros) * 1_000).try_into().ok())?,
        Field::Group(_) | Field::ListInternal(_) | Field::MapInternal(_) => {
            return Err("a type that records cannot store".to_owned());
        }
    })
}

fn float(x: f64) -> Value {
    if x.is_nan() { Value::Null } else { Value::Float(x) }
}

fn map_key(key: Value) -> Result<String, String> {
    match key {
        Value::Text(text) => Ok(text),
        Value::Int(n) => Ok(n.to_string()),
        Value::Unsigned(n) => Ok(n.to_string()),
        other => Err(format!("a map with keys of type {}", other.type_name())),
    }
}

/// Random access to the file for the Parquet library.
#[derive(Clone)]
struct ParquetFile {
    file: files::File,
    len: u64,
}

impl Length for ParquetFile {
    fn len(&self) -> u64 {
        self.len
    }
}

impl ChunkReader for ParquetFile {
    type T = BufReader<OffsetReader>;

    fn get_read(&self, start: u64) -> ParquetResult<Self::T> {
        Ok(BufReader::new(OffsetReader { file: self.file.clone(), offset: start }))
    }

    fn get_bytes(&self, start: u64, length: usize) -> ParquetResult<Bytes> {
        if start.checked_add(length as u64).is_none_or(|end| end > self.len) {
            return Err(ParquetError::EOF(format!("{length} bytes at {start} of a file of {}", self.len)));
        }
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, start)?;
        Ok(bytes.into())
    }
}

struct OffsetReader {
    file: files::File,
    offset: u64,
}

impl Read for OffsetReader {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        let read = self.file.read_at(bytes, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
