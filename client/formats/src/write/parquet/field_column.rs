//! Selects the type of the Parquet column of a declared field, and moves the values of the field into it.
//!
//! A field can contain single values and lists, and also values of another type: those of a lenient field,
//! and those that were written before its declaration. A column has one type, and null must only mean that a
//! record has no value. So a first pass over the records selects the narrowest form that contains all values:
//! single values, lists, or JSON.

use flotilla_model::record::{FLOAT_INTEGERS_END, Payload, Value};
use flotilla_model::schema::{FieldType, datetime_micros};

use crate::cells::value_at;
use crate::datetime::rfc3339;
use crate::json;

/// The type of the values in a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementType {
    Integer,
    /// Integers from 0 to 2^64 - 1.
    Unsigned,
    Float,
    Bool,
    Text,
    /// Microseconds since 1970.
    Datetime,
    /// Any value, including lists.
    Json,
}

/// A value in the form in which Parquet stores it.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    Int64(i64),
    Double(f64),
    Bool(bool),
    Text(String),
}

/// The column of a declared field.
#[derive(Clone, Debug)]
pub struct FieldColumn {
    /// The dotted path of the field, and the name of the column.
    pub path: String,
    /// The type of a value, or of each item of a list.
    pub element: ElementType,
    declared: FieldType,
    has_lists: bool,
    has_negative_integers: bool,
}

impl ElementType {
    /// Converts a value that is not null. Returns `None` if this type cannot contain it.
    fn convert(self, value: &Value) -> Option<Element> {
        Some(match (self, value) {
            (ElementType::Integer, Value::Int(number)) => Element::Int64(*number),
            (ElementType::Unsigned, Value::Int(number @ 0..)) => Element::Int64(*number),
            (ElementType::Unsigned, Value::Unsigned(number)) => Element::Int64(number.cast_signed()),
            (ElementType::Float, Value::Float(float)) => Element::Double(*float),
            (ElementType::Float, Value::Int(number)) if number.unsigned_abs() <= FLOAT_INTEGERS_END => {
                Element::Double(*number as f64)
            }
            (ElementType::Bool, Value::Bool(truth)) => Element::Bool(*truth),
            (ElementType::Text, Value::Text(text)) => Element::Text(text.clone()),
            (ElementType::Datetime, value) => {
                Element::Int64(datetime_micros(value).filter(|micros| rfc3339(*micros).is_some())?)
            }
            (ElementType::Json, value) => Element::Text(json::value_to(value).to_string()),
            _ => return None,
        })
    }

    /// Returns whether an import restores this value from its element.
    fn is_exact(self, value: &Value) -> bool {
        match (self, value) {
            (_, Value::Null) => true,
            (ElementType::Float, value) => matches!(value, Value::Float(_)),
            (ElementType::Datetime, Value::Text(text)) => {
                datetime_micros(value).and_then(rfc3339).as_ref() == Some(text)
            }
            (ElementType::Datetime, _) => false,
            _ => true,
        }
    }
}

impl FieldColumn {
    /// Starts with a column of single values of the declared type.
    pub fn new(path: &str, declared: FieldType) -> FieldColumn {
        let element = match declared {
            FieldType::Integer => ElementType::Integer,
            FieldType::Float => ElementType::Float,
            FieldType::Bool => ElementType::Bool,
            FieldType::Datetime => ElementType::Datetime,
            // Keeps the original form of the point.
            FieldType::Geo => ElementType::Json,
            FieldType::Keyword | FieldType::Text(_) | FieldType::Uuid => ElementType::Text,
        };
        Self { path: path.to_owned(), element, declared, has_lists: false, has_negative_integers: false }
    }

    /// Returns whether each cell is a list of elements.
    pub fn is_list(&self) -> bool {
        self.has_lists && self.element != ElementType::Json
    }

    /// Returns whether the column is JSON because the declared type cannot contain all values.
    pub fn has_other_types(&self) -> bool {
        self.element == ElementType::Json && self.declared != FieldType::Geo
    }

    /// Widens the column so that it can contain the value of a payload.
    pub fn widen(&mut self, payload: &Payload) {
        let Some(value) = value_at(payload, &self.path) else { return };
        self.has_lists |= matches!(value, Value::List(_));
        for item in items(&value).iter().filter(|item| **item != Value::Null) {
            self.has_negative_integers |= matches!(item, Value::Int(..0));
            let needs_unsigned = self.element == ElementType::Integer && matches!(item, Value::Unsigned(_));
            if needs_unsigned && !self.has_negative_integers {
                self.element = ElementType::Unsigned;
            }
            if self.element.convert(item).is_none() {
                self.element = ElementType::Json;
            }
        }
    }

    /// Returns the elements of a cell: one, or those of a list, in which `None` is null. Returns `None` if
    /// the payload has no value.
    ///
    /// # Errors
    /// Returns an error if the column cannot contain the value.
    pub fn cell(&self, payload: &Payload) -> anyhow::Result<Option<Vec<Option<Element>>>> {
        let Some(value) = value_at(payload, &self.path).filter(|value| *value != Value::Null) else {
            return Ok(None);
        };
        let items = if self.is_list() { items(&value) } else { std::slice::from_ref(&value) };
        let elements = items.iter().map(|item| match item {
            Value::Null => Some(None),
            item => self.element.convert(item).map(Some),
        });
        if let Some(elements) = elements.collect() {
            return Ok(Some(elements));
        }
        anyhow::bail!("the field `{}` got a value of another type during the export: export again", self.path)
    }

    /// Removes the value from a payload if an import restores it exactly from its cell. Also removes maps
    /// that become empty.
    pub fn remove_exact(&self, payload: &mut Payload) {
        // Programs that write the file again turn JSON into text, so the payload keeps these values.
        if !self.has_other_types() {
            self.remove_at(payload, &self.path);
        }
    }

    fn remove_at(&self, fields: &mut Payload, path: &str) -> bool {
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        // The cell can come from a name with a dot, which an import must not add a second time.
        let mut suffixes = fields.keys().filter_map(|other| other.strip_prefix(name));
        if !rest.is_empty() && suffixes.any(|suffix| suffix.starts_with('.')) {
            return false;
        }
        let is_removed = match fields.get_mut(name) {
            Some(Value::Map(inner)) if !rest.is_empty() => self.remove_at(inner, rest) && inner.is_empty(),
            Some(value) if rest.is_empty() => self.is_exact(value),
            _ => false,
        };
        is_removed && fields.remove(name).is_some()
    }

    fn is_exact(&self, value: &Value) -> bool {
        match value {
            Value::Null => false,
            Value::List(items) => items.iter().all(|item| self.element.is_exact(item)),
            value => !self.is_list() && self.element.is_exact(value),
        }
    }
}

/// Returns the items of a list, or else the value itself.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::List(items) => items,
        value => std::slice::from_ref(value),
    }
}
