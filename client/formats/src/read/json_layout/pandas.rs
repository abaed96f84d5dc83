//! Converts the tables that pandas writes with `to_json()` and `to_dict()` to rows.
//!
//! The labels of the rows become the field `index`, unless they only count the rows from 0.

use std::collections::BTreeMap;
use std::fmt;

use itertools::Itertools as _;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value as Json;

use super::{Layout, Object, has_only};
use crate::cells::canonical_integer;

/// Name of the field with the label of a row.
pub const INDEX: &str = "index";
/// Name of the field with a value that has no name.
const VALUE: &str = "value";
/// Maximum size of the values outside the columns of a table, after they are repeated in each row.
const REPEATED_BYTES_MAX: usize = 64 << 20;

/// Returns the layout of a document with the names that pandas uses.
pub fn recognize(object: &Object) -> Option<Layout> {
    let data = object.get("data")?.as_array()?;
    let has_schema = object.get("schema").is_some_and(|schema| schema["fields"].is_array());
    let has_columns = object.get("columns").is_some_and(Json::is_array);
    if has_schema && has_only(object, &["schema", "data"]) {
        Some(Layout::Table)
    } else if has_columns && has_only(object, &["columns", INDEX, "data"]) && data.iter().all(Json::is_array)
    {
        Some(Layout::Split)
    } else {
        None
    }
}

/// Returns whether an object has named columns with rows that count from 0, as `to_json()` writes by default.
pub fn is_default(object: &Object) -> bool {
    let Some(Json::Object(first)) = object.values().next() else { return false };
    !first.is_empty()
        && (0..first.len()).all(|row| first.contains_key(&row.to_string()))
        && object.keys().any(|name| canonical_integer(name).is_none())
        && object.values().all(|column| column.as_object().is_some_and(|rows| rows.keys().eq(first.keys())))
}

/// Returns whether all names of an object are integers.
pub fn has_numbered_rows(object: &Object) -> bool {
    !object.is_empty() && object.keys().all(|name| canonical_integer(name).is_some())
}

/// Returns whether an object consists of several lists, or has two lists of the same length.
pub fn has_parallel_lists(object: &Object) -> bool {
    let lengths: Vec<usize> = object.values().filter_map(Json::as_array).map(Vec::len).collect();
    lengths.len() > 1 && lengths.len() == object.len()
        || !lengths.iter().filter(|length| **length > 1).all_unique()
}

/// Converts a list to an object with the names 0, 1 and so on.
pub fn numbered(values: Vec<Json>) -> Json {
    values.into_iter().enumerate().map(|(position, value)| (position.to_string(), value)).collect()
}

/// Converts columns that are all lists, or all objects with the values by label.
pub fn from_columns(columns: Object, text: &[u8], keeps_index: bool) -> Result<Vec<Json>, String> {
    if columns.values().any(Json::is_array) {
        return from_lists(columns);
    }
    let order: BTreeMap<String, Names> =
        serde_json::from_slice(text).map_err(|_| "each column must be a list or an object".to_owned())?;
    let labels = order.values().flat_map(|names| &names.0).unique();
    let mut rows: BTreeMap<String, Object> = BTreeMap::new();
    for (name, column) in columns {
        let Json::Object(cells) = column else { continue };
        for (label, value) in cells {
            rows.entry(label).or_default().insert(name.clone(), value);
        }
    }
    let rows = labels.map(|label| (label_value(label), rows.remove(label).unwrap_or_default()));
    Ok(labeled(rows.collect(), keeps_index))
}

/// Converts lists of the same length. Each row also gets the values that are not lists.
fn from_lists(columns: Object) -> Result<Vec<Json>, String> {
    let length = columns.values().find_map(Json::as_array).map_or(0, Vec::len);
    let (lists, shared): (Object, Object) = columns.into_iter().partition(|(_, value)| value.is_array());
    let shared_bytes = Json::Object(shared.clone()).to_string().len();
    if shared_bytes.saturating_mul(length) > REPEATED_BYTES_MAX {
        return Err(format!("the values outside the lists would be repeated in {length} rows; remove them"));
    }
    let mut rows = vec![shared; length];
    for (name, column) in lists {
        let Json::Array(values) = column else { continue };
        let count = values.len();
        if count != length {
            return Err(format!("the list `{name}` has {count} values, but another one has {length}"));
        }
        for (row, value) in rows.iter_mut().zip(values) {
            row.insert(name.clone(), value);
        }
    }
    Ok(rows.into_iter().map(Json::Object).collect())
}

/// Converts an object with the rows by label. A row that is not an object becomes the field `value`.
pub fn from_index(mut rows: Object, text: &[u8], keeps_index: bool) -> Result<Vec<Json>, String> {
    let Names(labels) = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    let rows = labels.iter().map(|label| match rows.remove(label).unwrap_or_default() {
        Json::Object(row) => (label_value(label), row),
        value => (label_value(label), Object::from_iter([(VALUE.to_owned(), value)])),
    });
    Ok(labeled(rows.collect(), keeps_index))
}

/// Converts `{"columns": [...], "index": [...], "data": [[...]]}`.
pub fn from_split(mut document: Object, keeps_index: bool) -> Result<Vec<Json>, String> {
    let (Some(Json::Array(columns)), Some(Json::Array(data))) =
        (document.remove("columns"), document.remove("data"))
    else {
        return Err("the document needs the lists `columns` and `data`".to_owned());
    };
    let names: Vec<String> =
        columns.iter().map(|name| name.as_str().map_or_else(|| name.to_string(), str::to_owned)).collect();
    if let Some(name) = names.iter().duplicates().next() {
        return Err(format!("the column `{name}` occurs twice"));
    }
    let labels = match document.remove(INDEX) {
        Some(Json::Array(labels)) if labels.len() == data.len() => labels,
        Some(_) => {
            return Err(format!("`{INDEX}` must be a list with a label for each of the {} rows", data.len()));
        }
        None => (0..data.len()).map(Json::from).collect(),
    };
    let rows = labels.into_iter().zip(data).map(|(label, row)| match row {
        Json::Array(values) if values.len() == names.len() => {
            Ok((label, names.iter().cloned().zip(values).collect()))
        }
        _ => Err(format!("row {label} is not a list of {} values", names.len())),
    });
    Ok(labeled(rows.collect::<Result<_, _>>()?, keeps_index))
}

/// Adds the labels to the rows. If a column has the name `index`, the field gets underscores at its end.
fn labeled(rows: Vec<(Json, Object)>, keeps_index: bool) -> Vec<Json> {
    let is_count = rows.iter().enumerate().all(|(position, (label, _))| *label == position);
    let mut name = INDEX.to_owned();
    while rows.iter().any(|(_, row)| row.contains_key(&name)) {
        name.push('_');
    }
    let has_field = !is_count || keeps_index && name == INDEX;
    let rows = rows.into_iter().map(|(label, mut row)| {
        if has_field {
            row.insert(name.clone(), label);
        }
        Json::Object(row)
    });
    rows.collect()
}

fn label_value(label: &str) -> Json {
    canonical_integer(label).map_or_else(|| label.into(), Json::from)
}

/// The names of an object in the order of the file. Row `i` gets row `i` of a vector file, so the order
/// matters.
struct Names(Vec<String>);

impl<'de> Deserialize<'de> for Names {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Names, D::Error> {
        deserializer.deserialize_map(Names(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Names {
    type Value = Names;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Names, A::Error> {
        while let Some((name, IgnoredAny)) = entries.next_entry()? {
            self.0.push(name);
        }
        Ok(self)
    }
}
