//! The result of a tool. It must fit into the context of a model, and names each part that it omits.

use std::collections::BTreeSet;

use flotilla_meter as meter;
use serde_json::{Map, Value, json};

use crate::api::items;

/// Maximum size of the list in a result, unless it has a single element.
const LIST_BYTES_MAX: usize = 40_000;
/// Maximum size of a payload, or of another part of an element.
const VALUE_BYTES_MAX: usize = 20_000;
/// Values of this size need no marker, which would be about as long.
const SHORT_LEN: usize = 32;
/// The largest integer that JavaScript reads without rounding.
const SAFE_INTEGER_MAX: u128 = (1 << 53) - 1;

/// A JSON object with warnings, and with notes on its omissions.
#[derive(Default)]
pub struct Output {
    fields: Map<String, Value>,
    warnings: BTreeSet<String>,
    cuts: BTreeSet<String>,
}

impl Output {
    /// Starts with the warnings in the coverage of a response.
    pub fn with_warnings_of(response: &Value) -> Output {
        let warnings = items(&response["coverage"]["warnings"]).filter_map(Value::as_str);
        Output { warnings: warnings.map(str::to_owned).collect(), ..Output::default() }
    }

    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.fields.insert(name.to_owned(), value.into());
    }

    pub fn warn(&mut self, warning: String) {
        self.warnings.insert(warning);
    }

    /// Notes an omission.
    pub fn cut(&mut self, note: impl Into<String>) {
        self.cuts.insert(note.into());
    }

    /// Sets a list to its first elements that fit, and returns their number.
    pub fn set_list(&mut self, name: &str, mut list: Vec<Value>) -> usize {
        self.fit_list(name, &mut list);
        let len = list.len();
        self.set(name, list);
        len
    }

    /// Sets the number of all results. `end` is the position after the last one of this page.
    pub fn set_total(&mut self, total: &Value, end: usize) {
        self.set("total", total.clone());
        if total.as_u64() > Some(end as u64) {
            self.set("next_offset", end);
            self.cut(format!(
                "there are {total} results: repeat the call with the offset {end} for the next ones"
            ));
        }
    }

    /// Keeps the first elements that fit, and at least one.
    pub fn fit_list(&mut self, name: &str, list: &mut Vec<Value>) {
        let mut bytes = 0;
        let excess = list.iter().position(|element| {
            bytes += element.to_string().len() + 1;
            bytes > LIST_BYTES_MAX
        });
        let len = excess.map_or(list.len(), |position| position.max(1));
        if len < list.len() {
            self.cut(format!(
                "`{name}` contains only the first {len} of {}: the limit is {LIST_BYTES_MAX} bytes",
                list.len()
            ));
            list.truncate(len);
        }
    }

    /// Returns a copy of at most [`VALUE_BYTES_MAX`], with at most `len_max` characters in each text and
    /// elements in each list.
    pub fn fit(&mut self, value: &Value, mut len_max: usize) -> Value {
        let mut copy = shorten(value, len_max);
        while copy.to_string().len() > VALUE_BYTES_MAX {
            len_max /= 2;
            copy = shorten(value, len_max);
        }
        if copy != *value {
            self.cut("long values end in a marker `[cut ...]`; get_records returns more, with `fields` and `text_offset`");
        }
        copy
    }

    pub fn into_json(mut self) -> Value {
        for (name, notes) in [("warnings", self.warnings), ("cut", self.cuts)] {
            if !notes.is_empty() {
                self.fields.insert(name.to_owned(), json!(notes));
            }
        }
        let mut result = Value::Object(self.fields);
        for_each_scalar(&mut result, &mut |value| {
            let integer = value.as_number().and_then(serde_json::Number::as_i128);
            if integer.is_some_and(|integer| integer.unsigned_abs() > SAFE_INTEGER_MAX) {
                *value = value.to_string().into();
            }
        });
        result
    }
}

/// Returns a copy with at most `len_max` characters, elements or fields in each value, and a marker for the
/// others.
pub fn shorten(value: &Value, len_max: usize) -> Value {
    meter::charge(50 + value.as_str().map_or(0, str::len) / 8);
    match value {
        Value::String(text) if text.chars().nth(len_max.max(SHORT_LEN)).is_some() => {
            let start: String = text.chars().take(len_max).collect();
            format!("{start}[cut after {len_max} of {} characters]", text.chars().count()).into()
        }
        Value::Array(list) => {
            let marker = (list.len() > len_max)
                .then(|| format!("[cut after {len_max} of {} elements]", list.len()).into());
            list.iter().take(len_max).map(|element| shorten(element, len_max)).chain(marker).collect()
        }
        Value::Object(fields) => {
            let marker = (fields.len() > len_max)
                .then(|| (format!("[cut after {len_max} of {} fields]", fields.len()), Value::Null));
            let first =
                fields.iter().take(len_max).map(|(name, field)| (name.clone(), shorten(field, len_max)));
            first.chain(marker).collect()
        }
        _ => value.clone(),
    }
}

/// Calls `change` with each value that is neither a list nor an object.
pub fn for_each_scalar(value: &mut Value, change: &mut impl FnMut(&mut Value)) {
    meter::charge(10);
    match value {
        Value::Array(list) => list.iter_mut().for_each(|element| for_each_scalar(element, change)),
        Value::Object(fields) => fields.values_mut().for_each(|field| for_each_scalar(field, change)),
        _ => change(value),
    }
}
