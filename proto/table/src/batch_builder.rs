//! Builds a record batch with a given schema, row by row.

use std::collections::BTreeMap;

use arrow_array::{RecordBatch, RecordBatchOptions};
use arrow_schema::{ArrowError, SchemaRef};
use flotilla_model::Violation;
use flotilla_model::payload_reader::{self, InvalidPayload, ValueHead};
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{CollectionSpec, check_max};

use crate::column::{BATCH_BYTES_MAX, Column, Progress, PushError, cell_bytes};
use crate::json;
use crate::layout::{self, Role};

/// The field of the request that errors name.
const SCHEMA: &str = "table.schema";

/// The positions of the columns of a field.
struct FieldColumns {
    name: String,
    cells: usize,
    originals: Option<usize>,
}

pub(crate) struct BatchBuilder {
    schema: SchemaRef,
    columns: Vec<Column>,
    key: Option<usize>,
    expiry: Option<usize>,
    vectors: BTreeMap<String, usize>,
    /// Sorted by name, like the fields of a payload.
    fields: Vec<FieldColumns>,
    expected_field: usize,
    /// The size of a row of nulls.
    row_bytes: usize,
    pub rows: usize,
    pub progress: Progress,
    /// The first column of the present row that has rejected its value.
    failure: Option<(usize, PushError)>,
}

impl BatchBuilder {
    pub fn new(schema: SchemaRef, spec: &CollectionSpec) -> Result<BatchBuilder, Violation> {
        let roles = layout::roles(&schema, spec)?;
        let positions: BTreeMap<&Role, usize> = roles.iter().zip(0..).collect();
        let mut columns = Vec::new();
        let mut vectors = BTreeMap::new();
        let mut fields = Vec::new();
        for (position, (role, field)) in roles.iter().zip(schema.fields()).enumerate() {
            let invalid = |reason| Violation::new(SCHEMA, format!("the column `{}` {reason}", field.name()));
            columns.push(Column::new(field).ok_or_else(|| invalid("has a type that no scan returns"))?);
            match role {
                Role::Key | Role::Expiry => {}
                Role::Vector(name) => drop(vectors.insert(name.clone(), position)),
                Role::Field(name) => {
                    let originals = positions.get(&Role::Original(name.clone())).copied();
                    fields.push(FieldColumns { name: name.clone(), cells: position, originals });
                }
                Role::Original(name) if positions.contains_key(&Role::Field(name.clone())) => {}
                Role::Original(_) => return Err(invalid("needs the column of its field")),
                Role::Version | Role::PartialRead | Role::Ignored => {
                    return Err(invalid("is not part of a scan"));
                }
            }
        }
        fields.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let row_bytes = schema.fields().iter().map(|field| cell_bytes(field.data_type())).sum();
        check_max(SCHEMA, "bytes per row", BATCH_BYTES_MAX / 2, row_bytes)?;
        Ok(BatchBuilder {
            key: positions.get(&Role::Key).copied(),
            expiry: positions.get(&Role::Expiry).copied(),
            schema,
            columns,
            vectors,
            fields,
            expected_field: 0,
            row_bytes,
            rows: 0,
            progress: Progress { bytes: 0, is_exact: true },
            failure: None,
        })
    }

    pub fn has_vector(&self, name: &str) -> bool {
        self.vectors.contains_key(name)
    }

    pub fn add_field(&mut self, name: &str, input: &mut &[u8]) -> Result<(), InvalidPayload> {
        let found = match self.fields.get(self.expected_field) {
            Some(expected) if expected.name == name => Ok(self.expected_field),
            _ => self.fields.binary_search_by(|field| field.name.as_str().cmp(name)),
        };
        let (Ok(position), None) = (found, &self.failure) else { return payload_reader::skip_value(input) };
        self.expected_field = position + 1;
        let FieldColumns { cells, originals, .. } = self.fields[position];
        let mut value = *input;
        self.progress.is_exact = true;
        match self.columns[cells].at(self.rows).push_stored(input, &mut self.progress) {
            Ok(()) => self.progress.bytes += value.len() - input.len(),
            Err(PushError::Invalid(error)) => return Err(error),
            // The stored value is intact, so the replica must not count as damaged.
            Err(error) => {
                self.failure = Some((cells, error));
                *input = value;
                return payload_reader::skip_value(input);
            }
        }
        if let Some(originals) = originals
            && (!self.progress.is_exact || payload_reader::read_head(&mut { value })? == ValueHead::Null)
        {
            let mut text = Vec::new();
            json::write_stored(&mut value, payload_reader::DEPTH_MAX, &mut text)?;
            self.progress.bytes += text.len();
            self.push(originals, ValueHead::Text(str::from_utf8(&text).map_err(|_| InvalidPayload)?));
        }
        Ok(())
    }

    fn push(&mut self, column: usize, value: ValueHead<'_>) {
        if let Err(error) = self.columns[column].at(self.rows).push_scalar(value, &mut self.progress) {
            self.failure.get_or_insert((column, error));
        }
    }

    pub fn add_vector(&mut self, name: &str, vector: &Vector) {
        let Some(&column) = self.vectors.get(name) else { return };
        if cell_bytes(self.schema.field(column).data_type()) != 4 * vector.value_count() {
            self.progress.bytes += 4 * vector.value_count();
        }
        if let Err(error) = self.columns[column].at(self.rows).push_vector(vector) {
            self.failure.get_or_insert((column, error));
        }
    }

    pub fn finish_row(&mut self, key: &Key, expires_at_ms: Option<u64>) -> Result<(), Violation> {
        let integer = |number: u64| i64::try_from(number).map_or(ValueHead::Unsigned(number), ValueHead::Int);
        match (self.key, key) {
            (None, _) => {}
            (Some(column), Key::Text(text)) => self.push(column, ValueHead::Text(text)),
            (Some(column), Key::Number(number)) if self.columns[column].is_text() => {
                self.push(column, ValueHead::Text(&number.to_string()));
            }
            (Some(column), Key::Number(number)) => self.push(column, integer(*number)),
        }
        if let Some((column, expires_at_ms)) = self.expiry.zip(expires_at_ms) {
            self.push(column, integer(expires_at_ms));
        }
        self.rows += 1;
        self.progress.bytes += self.row_bytes + key.encoded_len();
        self.expected_field = 0;
        let Some((column, error)) = &self.failure else { return Ok(()) };
        let column = self.schema.field(*column);
        let reason = match error {
            PushError::TooLarge => format!("needs more than {BATCH_BYTES_MAX} bytes: select other fields"),
            _ => format!(
                "does not fit the type {:.200}: read the schema again",
                column.data_type().to_string()
            ),
        };
        Err(Violation::new(SCHEMA, format!("record `{key}`, column `{}`: the value {reason}", column.name())))
    }

    pub fn finish(self) -> Result<RecordBatch, ArrowError> {
        let arrays = self.columns.into_iter().map(|column| column.finish(self.rows));
        let options = RecordBatchOptions::new().with_row_count(Some(self.rows));
        RecordBatch::try_new_with_options(self.schema, arrays.collect::<Result<_, _>>()?, &options)
    }
}
