//! Converts the rows of a record batch to records or patches.

use std::collections::BTreeMap;

use arrow_array::{ArrayRef, RecordBatch};
use arrow_schema::SchemaRef;
use flotilla_model::Violation;
use flotilla_model::patch::Patch;
use flotilla_model::record::{FLOAT_INTEGERS_END, Key, Record, Value, Vector};
use flotilla_model::schema::{CollectionSpec, check_max};

use crate::cells::{Cells, RowSize};
use crate::layout::{self, COLUMNS_MAX, KEY, Role};
use crate::{original, shape, vectors};

struct FieldCells {
    name: String,
    cells: Cells,
    originals: Option<Cells>,
}

struct VectorCells {
    name: String,
    array: ArrayRef,
    tensor_width: Option<usize>,
}

/// The rows of one batch. The field of each error is a path within a record, such as `payload.price`.
pub struct TableRows {
    schema: SchemaRef,
    roles: Vec<Role>,
    key: Cells,
    expiry: Option<Cells>,
    version: Option<Cells>,
    fields: Vec<FieldCells>,
    vectors: Vec<VectorCells>,
}

impl TableRows {
    /// # Errors
    /// The batch has no keys or too many columns, or a column has a type that records cannot store.
    pub fn new(batch: &RecordBatch, spec: &CollectionSpec) -> Result<TableRows, Violation> {
        let schema = batch.schema();
        let roles = layout::roles(&schema, spec)?;
        let invalid = |column: usize, reason: String| {
            Violation::new("table", format!("column `{:.255}`: {reason}", schema.field(column).name()))
        };
        let cells = |column: usize| {
            Cells::new(batch.column(column), schema.field(column)).map_err(|reason| invalid(column, reason))
        };
        let positions: BTreeMap<&Role, usize> = roles.iter().zip(0..).collect();
        let cells_of = |role: Role| {
            flotilla_meter::charge(500);
            positions.get(&role).copied().map(cells).transpose()
        };
        let mut width = 0;
        let mut fields = Vec::new();
        let mut vectors = Vec::new();
        for (column, role) in roles.iter().enumerate() {
            match role {
                Role::Field(name) => {
                    width += shape::column_count(name, schema.field(column).data_type());
                    let originals = cells_of(Role::Original(name.clone()))?;
                    fields.push(FieldCells { name: name.clone(), cells: cells(column)?, originals });
                }
                Role::Vector(name) => {
                    let tensor_width = vectors::tensor_width(schema.field(column))
                        .map_err(|reason| invalid(column, reason))?;
                    vectors.push(VectorCells {
                        name: name.clone(),
                        array: batch.column(column).clone(),
                        tensor_width,
                    });
                }
                _ => {}
            }
        }
        check_max("table", "columns of fields, with the members of structs", COLUMNS_MAX, width)?;
        // A payload is built fastest in this order.
        fields.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let key =
            cells_of(Role::Key)?.ok_or_else(|| Violation::new("table", format!("has no column `{KEY}`")))?;
        let expiry = cells_of(Role::Expiry)?;
        let version = cells_of(Role::Version)?;
        Ok(TableRows { schema, roles, key, expiry, version, fields, vectors })
    }

    /// Returns the name of the column for a path within a record or a patch.
    pub fn column_of(&self, path: &str) -> Option<&str> {
        let is_within = |inner: Option<&str>, name: &str| {
            inner
                .and_then(|inner| inner.strip_prefix(name))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[', ']']))
        };
        let column = self.roles.iter().position(|role| match role {
            Role::Key => path == "key",
            Role::Expiry => path == "expires_at_ms",
            Role::Version => path == "version",
            Role::Vector(name) => is_within(path.strip_prefix("vectors["), name),
            Role::Field(name) => is_within(path.strip_prefix("payload.").or(path.strip_prefix("set.")), name),
            Role::Original(_) | Role::PartialRead | Role::Ignored => false,
        })?;
        Some(self.schema.field(column).name())
    }

    /// Returns a row as a record. Null is a missing field or vector.
    pub fn record(&self, row: usize) -> Result<Record, Violation> {
        if self.roles.contains(&Role::PartialRead) {
            let reason = "the column `$fields` marks a partial read, so an upsert would delete the other fields: patch the records";
            return Err(Violation::new("", reason));
        }
        let mut size = RowSize::default();
        let mut record = Record::new(self.key(row)?);
        record.expires_at_ms = number(self.expiry.as_ref(), "expires_at_ms", row)?;
        record.version = number(self.version.as_ref(), "version", row)?.unwrap_or(0);
        for field in &self.fields {
            if let Some(value) = field.value(row, &mut size)? {
                record.payload.insert(field.name.clone(), value);
            }
        }
        for column in &self.vectors {
            record.vectors.extend(column.vector(row)?.map(|vector| (column.name.clone(), vector)));
        }
        Ok(record)
    }

    /// Returns a row as a patch, in which null removes the field or the vector, and the size of its values.
    pub fn patch(&self, row: usize) -> Result<(Patch, usize), Violation> {
        let mut size = RowSize::default();
        let mut patch = Patch::new(self.key(row)?);
        patch.if_version = number(self.version.as_ref(), "version", row)?;
        for field in &self.fields {
            size.0 += field.name.len();
            match field.value(row, &mut size)? {
                Some(value) => drop(patch.edit.set.insert(field.name.clone(), value)),
                None => patch.edit.unset.push(field.name.clone()),
            }
        }
        for column in &self.vectors {
            match column.vector(row)? {
                Some(vector) => drop(patch.vectors.insert(column.name.clone(), vector)),
                None => patch.unset_vectors.push(column.name.clone()),
            }
        }
        let bytes = size.0 + patch.vectors.values().map(|vector| 4 * vector.value_count()).sum::<usize>();
        Ok((patch, bytes))
    }

    fn key(&self, row: usize) -> Result<Key, Violation> {
        let value =
            self.key.value(row, &mut RowSize::default()).map_err(|reason| Violation::new("key", reason))?;
        match (unsigned(&value), value) {
            (Some(number), _) => Ok(Key::Number(number)),
            (None, Value::Text(text)) => Ok(text.into()),
            (None, other) => Err(Violation::new(
                "key",
                format!("must be text, a UUID or an integer from 0 to 2^64 - 1, got {}", show(&other)),
            )),
        }
    }
}

impl FieldCells {
    fn value(&self, row: usize, size: &mut RowSize) -> Result<Option<Value>, Violation> {
        let value = self.cells.value(row, size).and_then(|cell| {
            match self.originals.as_ref().map(|originals| originals.value(row, size)).transpose()? {
                None | Some(Value::Null) => Ok(Some(cell).filter(|cell| !matches!(cell, Value::Null))),
                Some(Value::Text(text)) => {
                    original::restore(cell, &text).map_err(|reason| format!("its original is {reason}"))
                }
                Some(other) => Err(format!("its original must be JSON text, got {}", show(&other))),
            }
        });
        value.map_err(|reason| Violation::new(format!("payload.{:.255}", self.name), reason))
    }
}

impl VectorCells {
    fn vector(&self, row: usize) -> Result<Option<Vector>, Violation> {
        vectors::vector(&self.array, row, self.tensor_width)
            .map_err(|reason| Violation::new(format!("vectors[{:.255}]", self.name), reason))
    }
}

/// pandas turns integers with missing values into floats.
fn unsigned(value: &Value) -> Option<u64> {
    match value {
        Value::Float(float) => {
            Some(*float as u64).filter(|int| *int as f64 == *float && *int < FLOAT_INTEGERS_END)
        }
        value => u64::try_from(value.integer()?).ok(),
    }
}

fn number(cells: Option<&Cells>, field: &str, row: usize) -> Result<Option<u64>, Violation> {
    let Some(cells) = cells else { return Ok(None) };
    match cells.value(row, &mut RowSize::default()).map_err(|reason| Violation::new(field, reason))? {
        Value::Null => Ok(None),
        value => unsigned(&value)
            .map(Some)
            .ok_or_else(|| Violation::new(field, format!("must be an integer from 0, got {}", show(&value)))),
    }
}

fn show(value: &Value) -> String {
    match value {
        Value::Int(int) => int.to_string(),
        Value::Float(float) => float.to_string(),
        other => other.type_name().to_owned(),
    }
}
