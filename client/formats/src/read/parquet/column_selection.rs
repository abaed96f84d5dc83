//! Selects the columns of a Parquet file that an import reads, and rejects those that it would misread.

use std::sync::Arc;

use anyhow::{bail, ensure};
use arrow_schema::DataType;
use parquet::arrow::arrow_reader::{
    ArrowReaderOptions, ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder,
};
use parquet::arrow::{ProjectionMask, parquet_to_arrow_schema};
use parquet::basic::{ConvertedType, LogicalType, Type as Physical};
use parquet::file::metadata::FileMetaData;
use parquet::file::reader::FileReader;
use parquet::schema::types::{ColumnDescriptor, SchemaDescriptor, Type, TypePtr};

use super::ParquetFile;
use super::binary_columns::has_binary_data;
use super::column_cells::Conversion;
use super::export_layout::OldColumns;
use crate::read::field_paths::field_name;
use crate::read::read_options::ReadOptions;
use crate::read::vector_encoding::{ENCODING_OPTION, VectorEncoding};
use crate::shell;

/// Names of the levels that Parquet inserts for a list.
const LIST_LEVELS: [&str; 4] = ["list", "element", "item", "array"];
/// Limits of a record batch. The file states only the average size of its rows, with each text of a
/// dictionary once.
const BATCH_ROWS_MAX: i64 = 256;
const BATCH_BYTES: i64 = 8 << 20;

/// The columns to read.
pub(super) struct ColumnSelection {
    /// One for each primitive column of the file.
    conversions: Vec<Conversion>,
    /// The values of `--skip-field` that match a column.
    pub skipped: Vec<String>,
    /// A warning for each column that is skipped without that option.
    pub notes: Vec<String>,
}

impl ColumnSelection {
    /// Selects all columns that the options do not skip, except for binary data.
    pub fn new(
        reader: &dyn FileReader,
        old: Option<&OldColumns>,
        options: &ReadOptions,
    ) -> anyhow::Result<ColumnSelection> {
        let file = reader.metadata().file_metadata().schema_descr();
        let mut conversions = Vec::new();
        let mut notes = Vec::new();
        let mut skipped = Vec::new();
        for (index, column) in file.columns().iter().enumerate() {
            let path = field_path(column);
            conversions.push(if let Some(option) = options.skipping(&path) {
                skipped.push(option.clone());
                Conversion::Skipped
            } else if !is_required(&path, options) && has_binary_data(reader, index)? {
                notes.push(format!(
                    "warning: skipped the column `{path}`, because records cannot store binary data"
                ));
                Conversion::Skipped
            } else if old.is_some_and(|old| old.expires_at == path) && is_millis(column) {
                Conversion::Millis
            } else if old.is_some_and(|old| old.vectors.contains_key(&path)) && column.max_rep_level() > 0 {
                Conversion::Component
            } else {
                conversion(column, &path, options)?
            });
        }
        skip_partial_maps(&DataType::Struct(parquet_to_arrow_schema(file, None)?.fields), &mut conversions);
        Ok(ColumnSelection { conversions, skipped, notes })
    }

    /// Returns the conversions of the primitive columns of each batch.
    pub fn conversions(&self) -> impl Iterator<Item = Conversion> {
        self.conversions.iter().copied().filter(|conversion| *conversion != Conversion::Skipped)
    }

    /// Starts to read the selected columns of `file`, which `reader` has opened.
    pub fn batches(
        &self,
        reader: &dyn FileReader,
        file: ParquetFile,
    ) -> anyhow::Result<ParquetRecordBatchReader> {
        let schema = reader.metadata().file_metadata().schema_descr().root_schema_ptr();
        let schema = Arc::new(SchemaDescriptor::new(int96_as_bytes(&schema)));
        let selected =
            (0..schema.num_columns()).filter(|leaf| self.conversions[*leaf] != Conversion::Skipped);
        let columns = ProjectionMask::leaves(&schema, selected);
        let groups = reader.metadata().row_groups().iter();
        let row_bytes =
            groups.map(|group| group.total_byte_size() / group.num_rows().max(1)).fold(1, i64::max);
        let rows = (BATCH_BYTES / row_bytes).clamp(1, BATCH_ROWS_MAX) as usize;
        // The types of Parquet suffice, so the result does not depend on the program that wrote the file.
        let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true).with_parquet_schema(schema);
        let builder = ParquetRecordBatchReaderBuilder::try_new_with_options(file, options)?;
        Ok(builder.with_projection(columns).with_batch_size(rows).build()?)
    }
}

/// No timestamp of Arrow has both the range and the precision of INT96. Its encodings are those of 12 bytes.
fn int96_as_bytes(node: &TypePtr) -> TypePtr {
    let mut node = Type::clone(node);
    match &mut node {
        Type::GroupType { fields, .. } => *fields = fields.iter().map(int96_as_bytes).collect(),
        Type::PrimitiveType { physical_type, type_length, .. } if *physical_type == Physical::INT96 => {
            *physical_type = Physical::FIXED_LEN_BYTE_ARRAY;
            *type_length = 12;
        }
        Type::PrimitiveType { .. } => {}
    }
    Arc::new(node)
}

/// Skips the maps without names or without values, which the library cannot read. Returns the number of
/// primitive columns in the type; their conversions are the first of `columns`.
fn skip_partial_maps(data_type: &DataType, columns: &mut [Conversion]) -> usize {
    match data_type {
        DataType::List(item) => skip_partial_maps(item.data_type(), columns),
        DataType::Struct(members) => members
            .iter()
            .fold(0, |count, member| count + skip_partial_maps(member.data_type(), &mut columns[count..])),
        DataType::Map(entry, _) => {
            let count = skip_partial_maps(entry.data_type(), columns);
            let parts = [&columns[..1], &columns[1..count]];
            if parts.iter().any(|part| part.iter().all(|column| *column == Conversion::Skipped)) {
                columns[..count].fill(Conversion::Skipped);
            }
            count
        }
        _ => 1,
    }
}

/// Returns the length of the members if the column with this name contains tensors of two dimensions.
pub(super) fn tensor_width(file: &FileMetaData, name: &str) -> anyhow::Result<Option<usize>> {
    let schema = parquet_to_arrow_schema(file.schema_descr(), file.key_value_metadata()).ok();
    let column = schema.as_ref().and_then(|schema| schema.field_with_name(name).ok());
    column
        .map_or(Ok(None), flotilla_table::tensor_width)
        .map_err(|reason| anyhow::anyhow!("column `{name}`: {reason}"))
}

fn is_millis(column: &ColumnDescriptor) -> bool {
    column.converted_type() == ConvertedType::TIMESTAMP_MILLIS
}

/// Whether an option needs the values of this column.
fn is_required(path: &str, options: &ReadOptions) -> bool {
    options.key.iter().chain(&options.vector_field).chain(&options.form.json_fields).any(|name| name == path)
}

/// Returns the dotted path that options use for a column.
fn field_path(column: &ColumnDescriptor) -> String {
    let parts = column.path().parts().iter().enumerate();
    let is_in_list = column.max_rep_level() != 0;
    let names =
        parts.filter(|(depth, name)| *depth == 0 || !is_in_list || !LIST_LEVELS.contains(&name.as_str()));
    names.map(|(_, name)| field_name(name)).collect::<Vec<_>>().join(".")
}

/// Returns the conversion of a column at this path, or an error if records cannot store its values.
fn conversion(column: &ColumnDescriptor, path: &str, options: &ReadOptions) -> anyhow::Result<Conversion> {
    let is_vector = options.vector_field.as_deref() == Some(path);
    // The values of a sparse vector are a column below its path.
    let is_in_vector = is_vector || options.vector_field.as_deref() == Some(path.trim_end_matches(".values"));
    let skip = shell::option("--skip-field", path);
    let encoding = options.form.vector_encoding;
    let is_binary = column.converted_type() == ConvertedType::NONE
        && column.logical_type_ref().is_none()
        && matches!(column.physical_type(), Physical::BYTE_ARRAY | Physical::FIXED_LEN_BYTE_ARRAY);
    // Arrow has no type for bfloat16. Lance stores each component as two bytes.
    let is_bfloat16 = is_in_vector && is_binary && column.type_length() == 2 && column.max_rep_level() > 0;
    ensure!(
        !is_bfloat16 || encoding != Some(VectorEncoding::Bfloat16),
        "column `{path}` contains bfloat16 numbers instead of their bytes: remove --vector-encoding"
    );
    if is_vector && is_binary && encoding.is_some() {
        return Ok(Conversion::ByteList);
    }
    if is_byte_list(column) {
        ensure!(
            !is_vector || encoding.is_some(),
            "column `{path}` contains lists of bytes, in which Milvus stores 16-bit floats and bits: set {ENCODING_OPTION}"
        );
        ensure!(
            is_vector || encoding == Some(VectorEncoding::Numbers),
            "column `{path}` contains lists of bytes, in which Milvus stores vectors: set {} with \
             {ENCODING_OPTION}; or omit it with {skip}; --vector-encoding numbers alone keeps it as a field",
            shell::option("--vector-field", path)
        );
    }
    Ok(match (column.logical_type_ref(), column.converted_type()) {
        _ if column.physical_type() == Physical::INT96 => Conversion::Int96,
        _ if is_bfloat16 => Conversion::Component,
        (Some(LogicalType::Json), _) | (None, ConvertedType::JSON) => Conversion::Extension("arrow.json"),
        (Some(LogicalType::Uuid), _) => Conversion::Extension("arrow.uuid"),
        (Some(LogicalType::Float16), _) if is_in_vector => Conversion::Component,
        (Some(LogicalType::Float16), _) | (_, ConvertedType::DECIMAL) => Conversion::Plain,
        (_, ConvertedType::INTERVAL) => {
            bail!(
                "column `{path}` contains an interval, which records cannot store; set {skip}, or convert it to text"
            )
        }
        _ if column.physical_type() == Physical::FIXED_LEN_BYTE_ARRAY => bail!(
            "column `{path}` contains binary data, which records cannot store; set {skip}, or read it as a vector \
             with --vector-field and --vector-encoding"
        ),
        _ if is_in_vector => Conversion::Component,
        _ => Conversion::Plain,
    })
}

fn is_byte_list(column: &ColumnDescriptor) -> bool {
    column.converted_type() == ConvertedType::UINT_8
        && column.max_rep_level() > 0
        && LIST_LEVELS.contains(&column.name())
}
