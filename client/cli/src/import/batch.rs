//! The rows of one request of an import.

use std::ops::Range;

use arrow_array::cast::AsArray as _;
use arrow_array::types::{Float32Type, Float64Type};
use arrow_array::{Array, RecordBatch};
use flotilla_formats::read::row::RowPosition;
use flotilla_model::record::{Payload, Record};
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_table::TableRows;
use flotilla_table::layout::PAYLOAD_PREFIX;

/// A row that is not a valid record, or that the server rejected.
#[derive(Clone, Debug, PartialEq)]
pub struct RejectedRow {
    /// Position in the input.
    pub place: RowPosition,
    /// Why the row is invalid.
    pub reason: String,
    /// Content of the row, as far as it was parsed.
    pub content: RowContent,
}

/// Content of an invalid row.
#[derive(Clone, Debug, PartialEq)]
pub enum RowContent {
    /// The raw text of a row that could not be parsed; empty for formats without text.
    Text(String),
    /// The parsed fields.
    Fields(Payload),
    /// The complete record.
    Whole(Box<Record>),
}

/// Consecutive rows: the records for one upsert, and the invalid rows among them.
#[derive(Debug, Default)]
pub struct Batch {
    /// Row numbers in the batch.
    pub rows: Range<u64>,
    /// Position of each record in the input.
    pub places: Vec<RowPosition>,
    /// The valid records.
    pub records: Vec<Record>,
    /// If present, it contains the fields and the vectors of the records, which have only their keys.
    pub table: Option<RecordBatch>,
    /// The invalid rows.
    pub rejects: Vec<RejectedRow>,
    /// Whether rows are whole records, as written by `flotilla export`.
    pub whole: bool,
    /// Number of vectors that were lists of integers from 0 to 255 in their field.
    pub byte_vectors: usize,
}

impl Batch {
    /// Moves the values of the table into the records.
    pub fn without_table(mut self) -> anyhow::Result<Batch> {
        let Some(table) = self.table.take() else { return Ok(self) };
        let rows = TableRows::new(&table, &CollectionSpec::default())?;
        for (row, (place, key_only)) in self.take_records().enumerate() {
            match rows.record(row) {
                Ok(record) => self.push(place, record),
                Err(error) => self.reject(place, key_only, reason(&error.field, &error.description)),
            }
        }
        Ok(self)
    }

    /// Whether the batch has a table whose rows are valid if the types of its columns are.
    pub fn has_fitting_table(&self, spec: &CollectionSpec) -> bool {
        let fits = |name: &str, column: &dyn Array| {
            let kind = name.strip_prefix(PAYLOAD_PREFIX).and_then(|name| spec.fields.get(name));
            match kind {
                _ if column.data_type().is_nested() || has_infinity(column) => false,
                None => !spec.strict,
                Some(FieldType::Integer) => column.data_type().is_signed_integer(),
                Some(FieldType::Float) => column.data_type().is_numeric(),
                Some(FieldType::Datetime) => column.data_type().is_temporal(),
                Some(FieldType::Bool) => column.as_boolean_opt().is_some(),
                Some(kind) => {
                    (*kind == FieldType::Keyword || kind.is_text()) && column.data_type().is_string()
                }
            }
        };
        self.table.as_ref().is_some_and(|table| {
            let mut columns = table.schema_ref().fields().iter().zip(table.columns());
            columns.all(|(field, column)| fits(field.name(), column))
        })
    }

    /// Removes the first `count` records, and returns them.
    pub fn take_first(&mut self, count: usize) -> Batch {
        debug_assert!(self.table.is_none());
        Batch {
            rows: self.rows.clone(),
            places: self.places.drain(..count).collect(),
            records: self.records.drain(..count).collect(),
            table: None,
            rejects: Vec::new(),
            ..*self
        }
    }

    /// Adds a valid record.
    pub fn push(&mut self, place: RowPosition, record: Record) {
        self.places.push(place);
        self.records.push(record);
    }

    /// Adds a record as an invalid row.
    pub fn reject(&mut self, place: RowPosition, record: Record, reason: String) {
        let content =
            if self.whole { RowContent::Whole(Box::new(record)) } else { RowContent::Fields(record.payload) };
        self.rejects.push(RejectedRow { place, reason, content });
    }

    /// Removes and returns the valid records, with their positions.
    pub fn take_records(&mut self) -> impl Iterator<Item = (RowPosition, Record)> + use<> {
        std::mem::take(&mut self.places).into_iter().zip(std::mem::take(&mut self.records))
    }
}

fn has_infinity(column: &dyn Array) -> bool {
    let long = column.as_primitive_opt::<Float64Type>();
    let short = column.as_primitive_opt::<Float32Type>();
    long.is_some_and(|floats| floats.values().iter().any(|float| float.is_infinite()))
        || short.is_some_and(|floats| floats.values().iter().any(|float| float.is_infinite()))
}

/// Formats the reason why a record is invalid.
pub fn reason(field: &str, description: &str) -> String {
    format!("{}: {description}", field.trim_start_matches('.'))
}
