//! The names of the columns of a table, and their meaning.

use arrow_array::RecordBatch;
use arrow_schema::{DataType, Field, Schema};
use flotilla_model::Violation;
use flotilla_model::record::names_on_path;
use flotilla_model::schema::CollectionSpec;

/// The column of the keys.
pub const KEY: &str = "key";
/// The column of the expiry times.
pub const EXPIRY: &str = "$expires_at_ms";
/// In exports, the column that identifies the texts of the derived vectors.
pub const DERIVED_FROM: &str = "$derived_from";
/// The start of the name of a vector's column, unless it has a plain name.
pub const VECTOR_PREFIX: &str = "$vectors.";
/// The same for a field.
pub const PAYLOAD_PREFIX: &str = "$payload.";
/// The start of the name of a column with originals.
pub const ORIGINAL_PREFIX: &str = "$original.";
/// The key of the metadata that marks a column of JSON texts.
pub const JSON_METADATA: &str = "flotilla.json";
/// Maximum number of fields in a table, with the members of structs. It applies to scans and to writes.
pub const COLUMNS_MAX: usize = 16_384;

const VECTOR: &str = "vector";
const DEFAULT: &str = "default";

/// The part of the records that a column contains.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The keys.
    Key,
    /// The vector with this name.
    Vector(String),
    /// The top-level field with this name.
    Field(String),
    /// The JSON of those values of this field that differ from their cells.
    Original(String),
    /// The expiry times, in milliseconds since 1970.
    Expiry,
    /// The versions that a conditional write expects.
    Version,
    /// A mark that the rows contain only some fields of their records.
    PartialRead,
    /// A part of the hits of a search, or [`DERIVED_FROM`].
    Ignored,
}

impl Role {
    fn of(column: &Field, spec: &CollectionSpec) -> Role {
        let name = column.name().as_str();
        let after = |prefix: &str| name.strip_prefix(prefix).map(str::to_owned);
        // As in an import, because no filter can name a field with a dot at its end.
        let plain = || name.trim_end_matches('.').to_owned();
        match name {
            KEY => Role::Key,
            EXPIRY => Role::Expiry,
            "$version" => Role::Version,
            "$fields" => Role::PartialRead,
            "$score" | "$highlights" | "$passages" | DERIVED_FROM => Role::Ignored,
            VECTOR => match spec.vector(VECTOR).or_else(|_| spec.vector("")) {
                Ok((vector, _)) => Role::Vector(vector.to_owned()),
                Err(_) => Role::Field(name.to_owned()),
            },
            _ if is_like_vector(name, column.data_type(), spec) => Role::Vector(name.to_owned()),
            _ => (after(VECTOR_PREFIX).map(Role::Vector))
                .or_else(|| after(ORIGINAL_PREFIX).map(Role::Original))
                .unwrap_or_else(|| Role::Field(after(PAYLOAD_PREFIX).unwrap_or_else(plain))),
        }
    }
}

/// Returns the role of each column.
///
/// # Errors
/// Two columns have the same role.
pub fn roles(schema: &Schema, spec: &CollectionSpec) -> Result<Vec<Role>, Violation> {
    flotilla_meter::charge(200 * schema.fields().len());
    let roles: Vec<Role> = schema.fields().iter().map(|column| Role::of(column, spec)).collect();
    let mut sorted: Vec<_> = roles.iter().zip(schema.fields().iter().map(|column| column.name())).collect();
    sorted.sort_unstable();
    match sorted.array_windows().find(|[(a, _), (b, _)]| a == b && **a != Role::Ignored) {
        Some([(_, a), (_, b)]) => Err(Violation::new(
            "table",
            format!("the columns `{a:.255}` and `{b:.255}` have the same meaning"),
        )),
        None => Ok(roles),
    }
}

/// Whether a table of [`WriteColumns`](crate::WriteColumns) can have integers at the path of a field.
pub fn may_have_integers(table: &RecordBatch, path: &str) -> bool {
    let columns = names_on_path(path)
        .map(|name| table.schema_ref().field_with_name(&format!("{PAYLOAD_PREFIX}{name}")));
    columns.flatten().any(|column| match column.data_type() {
        DataType::Utf8 => column.extension_type_name().is_some(),
        other => !matches!(other, DataType::Timestamp(..) | DataType::Date32 | DataType::FixedSizeBinary(_)),
    })
}

/// A derived vector can have the name of its text, so the name alone does not decide.
fn is_like_vector(name: &str, data_type: &DataType, spec: &CollectionSpec) -> bool {
    data_type.is_nested() && spec.vectors.contains_key(name)
}

fn is_reserved(name: &str) -> bool {
    matches!(name, "" | KEY | VECTOR | DEFAULT) || name.starts_with('$') || name.ends_with('.')
}

pub(crate) fn field_column(name: &str, data_type: &DataType, spec: &CollectionSpec) -> String {
    let has_prefix = is_reserved(name) || is_like_vector(name, data_type, spec);
    format!("{}{name}", if has_prefix { PAYLOAD_PREFIX } else { "" })
}

pub(crate) fn vector_column(name: &str, is_also_field: bool, spec: &CollectionSpec) -> String {
    match name {
        VECTOR => name.to_owned(),
        DEFAULT if !spec.vectors.contains_key(VECTOR) => VECTOR.to_owned(),
        _ if is_also_field || is_reserved(name) => format!("{VECTOR_PREFIX}{name}"),
        _ => name.to_owned(),
    }
}
