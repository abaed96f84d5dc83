//! Selects the columns of a Parquet file that an import reads, and rejects those that it would misread.

use anyhow::{bail, ensure};
use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type as Physical};
use parquet::file::reader::FileReader;
use parquet::schema::types::{ColumnDescriptor, Type};

use super::binary_columns::has_binary_data;
use super::column_tree::ColumnTree;
use super::{ValueConversion, catch_panics};
use crate::read::field_paths::field_name;
use crate::read::read_options::ReadOptions;
use crate::read::vector_encoding::{ENCODING_OPTION, VectorEncoding};

/// Names of the levels that Parquet inserts for a list.
const LIST_LEVELS: [&str; 4] = ["list", "element", "item", "array"];

/// The columns to read.
pub(super) struct ColumnSelection {
    /// The schema without the top-level columns that are skipped as a whole.
    pub schema: Type,
    pub tree: ColumnTree,
    /// Positions of the INT96 columns in the file.
    pub int96: Vec<usize>,
    /// The values of `--skip-field` that match a column.
    pub skipped: Vec<String>,
    /// A warning for each column that is skipped without that option.
    pub notes: Vec<String>,
}

impl ColumnSelection {
    /// Selects all columns that the options do not skip, except for binary data.
    pub fn new(reader: &dyn FileReader, options: &ReadOptions) -> anyhow::Result<ColumnSelection> {
        let file = reader.metadata().file_metadata().schema_descr();
        let roots = file.root_schema().get_fields();
        let mut conversions = vec![Vec::new(); roots.len()];
        let mut notes = Vec::new();
        let mut int96 = Vec::new();
        let mut skipped = Vec::new();
        for (index, column) in file.columns().iter().enumerate() {
            let path = field_path(column);
            let conversion = if let Some(option) = options.skipping(&path) {
                skipped.push(option.clone());
                ValueConversion::Skipped
            } else if !is_required(&path, options) && catch_panics(|| has_binary_data(reader, index))? {
                notes.push(format!(
                    "warning: skipped the column `{path}`, because records cannot store binary data"
                ));
                ValueConversion::Skipped
            } else if column.physical_type() == Physical::INT96 {
                int96.push(index);
                ValueConversion::Int96(int96.len() - 1)
            } else {
                conversion(column, &path, options)?
            };
            conversions[file.get_column_root_idx(index)].push(conversion);
        }
        let (fields, conversions): (Vec<_>, Vec<_>) = std::iter::zip(roots.iter().cloned(), conversions)
            .filter(|(_, columns)| columns.iter().any(|column| *column != ValueConversion::Skipped))
            .unzip();
        let schema = Type::group_type_builder(file.name()).with_fields(fields).build()?;
        let tree = ColumnTree::new(&schema, &mut conversions.into_iter().flatten());
        Ok(ColumnSelection { schema, tree, int96, skipped, notes })
    }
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
fn conversion(
    column: &ColumnDescriptor,
    path: &str,
    options: &ReadOptions,
) -> anyhow::Result<ValueConversion> {
    let is_vector = options.vector_field.as_deref() == Some(path);
    // The values of a sparse vector are a column below its path.
    let is_in_vector = is_vector || options.vector_field.as_deref() == Some(path.trim_end_matches(".values"));
    let encoding = options.form.vector_encoding;
    let is_binary = column.converted_type() == ConvertedType::NONE
        && column.logical_type_ref().is_none()
        && matches!(column.physical_type(), Physical::BYTE_ARRAY | Physical::FIXED_LEN_BYTE_ARRAY);
    if is_vector && is_binary && encoding.is_some() {
        return Ok(ValueConversion::ByteList);
    }
    if is_byte_list(column) {
        ensure!(
            !is_vector || encoding.is_some(),
            "column `{path}` contains lists of bytes, in which Milvus stores 16-bit floats and bits: set {ENCODING_OPTION}"
        );
        ensure!(
            is_vector || encoding == Some(VectorEncoding::Numbers),
            "column `{path}` contains lists of bytes, in which Milvus stores vectors: set --vector-field {path} with \
             {ENCODING_OPTION}; or omit it with --skip-field {path}; --vector-encoding numbers alone keeps it as a field"
        );
    }
    Ok(match (column.logical_type_ref(), column.converted_type()) {
        (Some(LogicalType::Timestamp { unit: TimeUnit::NANOS, .. }), _) => ValueConversion::Nanos,
        (Some(LogicalType::Json), _) | (None, ConvertedType::JSON) => ValueConversion::Json,
        (Some(LogicalType::Uuid), _) => ValueConversion::Uuid,
        (Some(LogicalType::Time { unit: TimeUnit::NANOS, .. }), _) => ValueConversion::TimeNanos,
        (Some(LogicalType::Float16), _) if is_in_vector => ValueConversion::Component,
        (Some(LogicalType::Float16), _) | (_, ConvertedType::DECIMAL) => ValueConversion::Plain,
        (_, ConvertedType::INTERVAL) => {
            bail!(
                "column `{path}` contains an interval, which records cannot store; set --skip-field {path}, or convert it to text"
            )
        }
        _ if column.physical_type() == Physical::FIXED_LEN_BYTE_ARRAY => bail!(
            "column `{path}` contains binary data, which records cannot store; set --skip-field {path}, or read it as a vector \
             with --vector-field and --vector-encoding"
        ),
        _ if is_in_vector => ValueConversion::Component,
        _ => ValueConversion::Plain,
    })
}

fn is_byte_list(column: &ColumnDescriptor) -> bool {
    column.converted_type() == ConvertedType::UINT_8
        && column.max_rep_level() > 0
        && LIST_LEVELS.contains(&column.name())
}
