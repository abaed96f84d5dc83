//! Decides whether an import reads the cells of a CSV column as the values that the export has written.
//!
//! A column has one type, which the import infers from its cells unless the collection declares it. If the
//! cells of a text column could be numbers, booleans or missing values, the export marks the column as text:
//! it writes the name in quotes. Other programs ignore these quotes.

use std::collections::BTreeSet;

use flotilla_model::record::Value;
use flotilla_model::schema::{FieldType, datetime_text_micros};
use serde::de::IgnoredAny;

use crate::read::csv::is_certain_text;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CellType {
    Number,
    Bool,
    Text,
    /// A list that contains only text and null.
    TextList,
    OtherList,
}

/// A summary of the values of one field.
#[derive(Debug, Default)]
pub(super) struct CellTypes {
    types: BTreeSet<CellType>,
    has_certain_text: bool,
    /// Whether a text is no datetime. The import keeps a column of datetimes as text.
    has_other_than_datetimes: bool,
    /// Whether a text has the form of a JSON list.
    pub has_list_as_text: bool,
}

impl CellTypes {
    /// Adds a value. Null has no type, and the fields of a map have their own columns.
    pub fn add(&mut self, value: &Value) {
        let kind = match value {
            Value::Null | Value::Map(_) => return,
            Value::Int(_) | Value::Unsigned(_) | Value::Float(_) => CellType::Number,
            Value::Bool(_) => CellType::Bool,
            Value::Text(text) => {
                self.has_certain_text |= is_certain_text(text);
                self.has_other_than_datetimes =
                    self.has_other_than_datetimes || datetime_text_micros(text).is_none();
                self.has_list_as_text |=
                    text.trim_start().starts_with('[') && serde_json::from_str::<IgnoredAny>(text).is_ok();
                CellType::Text
            }
            Value::List(items) if items.iter().all(|item| matches!(item, Value::Null | Value::Text(_))) => {
                CellType::TextList
            }
            Value::List(_) => CellType::OtherList,
        };
        self.types.insert(kind);
    }

    /// Returns whether one type of column reads all values.
    pub fn fit_one_column(&self, declared: Option<&FieldType>) -> bool {
        use CellType::{Bool, Number, OtherList, Text, TextList};
        let columns: &[&[CellType]] = match declared {
            None => &[&[Number], &[Bool], &[Text, TextList], &[TextList, OtherList]],
            Some(FieldType::Integer | FieldType::Float) => &[&[Number, TextList, OtherList]],
            Some(FieldType::Bool) => &[&[Bool, TextList, OtherList]],
            Some(FieldType::Datetime) => &[&[Number, Text, TextList, OtherList]],
            Some(FieldType::Geo) => &[&[TextList, OtherList]],
            Some(FieldType::Keyword | FieldType::Text(_) | FieldType::Uuid) => &[&[Text, TextList]],
        };
        columns.iter().any(|column| self.types.iter().all(|kind| column.contains(kind)))
    }

    /// Returns whether the column contains text, but the import could infer another type.
    pub fn needs_text_mark(&self) -> bool {
        self.has_other_than_datetimes && !self.has_certain_text
    }
}
