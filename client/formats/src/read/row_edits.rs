//! Changes the fields of each row after it was parsed, in the same way for all formats.
//!
//! Milvus stores the fields that its schema lacks in the field `$meta`, as an object or as JSON text. They
//! become fields of the row.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_model::record::{Payload, Value};

use super::field_paths::without_final_dots;
use super::read_options::ReadOptions;
use crate::json;

/// Name of the field with the dynamic fields of Milvus.
pub(super) const DYNAMIC_FIELDS: &str = "$meta";

/// Applies `--skip-field` and `--json-field`, and expands `$meta`.
#[derive(Debug, Default)]
pub struct RowEdits {
    pub options: Arc<ReadOptions>,
    /// The fields of `--skip-field` and `--json-field` that no row has had yet.
    pub unseen: BTreeSet<String>,
    /// Whether a row had the field `$meta`.
    pub has_seen_dynamic_fields: bool,
}

impl RowEdits {
    pub fn new(options: Arc<ReadOptions>) -> RowEdits {
        let unseen = options.form.skipped_fields.iter().chain(&options.form.json_fields).cloned().collect();
        RowEdits { options, unseen, has_seen_dynamic_fields: false }
    }

    /// Marks fields that a reader has already omitted.
    pub fn mark_seen(&mut self, fields: &[String]) {
        self.unseen.retain(|field| !fields.contains(field));
    }

    /// Replaces `$meta` by its fields. Other values than objects remain.
    pub fn expand_dynamic_fields(&mut self, payload: &mut Payload) -> Result<(), String> {
        let Some(value) = payload.get_mut(DYNAMIC_FIELDS) else { return Ok(()) };
        if self.options.skipping(DYNAMIC_FIELDS).is_some() {
            return Ok(());
        }
        parse_json(value).map_err(|error| format!("field `{DYNAMIC_FIELDS}`: {error}"))?;
        let fields = match value {
            Value::Map(fields) => without_final_dots(std::mem::take(fields))?,
            Value::Null => Payload::new(),
            _ => return Ok(()),
        };
        self.has_seen_dynamic_fields = true;
        payload.remove(DYNAMIC_FIELDS);
        for (name, value) in fields {
            if payload.get(&name).is_some_and(|other| *other != Value::Null && *other != value) {
                return Err(format!(
                    "the field `{name}` has another value in `{DYNAMIC_FIELDS}`; rename one of them"
                ));
            }
            payload.insert(name, value);
        }
        Ok(())
    }

    /// Adds the fields that the row lacks, and applies the options.
    pub fn apply(&mut self, payload: &mut Payload, added: &Payload) -> Result<(), String> {
        for (name, value) in added {
            payload.entry(name.clone()).or_insert_with(|| value.clone());
        }
        for path in &self.options.form.json_fields {
            if let Some(value) = field_mut(payload, path) {
                self.unseen.remove(path);
                parse_json(value).map_err(|error| format!("field `{path}`: {error}"))?;
            }
        }
        for path in &self.options.form.skipped_fields {
            if remove_everywhere(payload, path) {
                self.unseen.remove(path);
            }
        }
        Ok(())
    }
}

/// Replaces JSON text by its value. Other text remains, unless it starts like an object.
fn parse_json(value: &mut Value) -> Result<(), String> {
    let Value::Text(text) = value else { return Ok(()) };
    match json::exact_from(text.as_bytes()) {
        Ok(json) => *value = json::value_from(json),
        Err(reason) if text.starts_with('{') => return Err(reason),
        Err(_) => {}
    }
    Ok(())
}

/// Returns the value at a dotted path through maps.
fn field_mut<'a>(payload: &'a mut Payload, path: &str) -> Option<&'a mut Value> {
    if payload.contains_key(path) {
        return payload.get_mut(path);
    }
    let (name, rest) = path.split_once('.')?;
    let Value::Map(fields) = payload.get_mut(name)? else { return None };
    field_mut(fields, rest)
}

/// Removes all values that a path reaches, also in lists. Returns whether there was one.
fn remove_everywhere(payload: &mut Payload, path: &str) -> bool {
    let mut is_found = payload.remove(path).is_some();
    for (dot, _) in path.match_indices('.') {
        if let Some(value) = payload.get_mut(&path[..dot]) {
            is_found |= remove_within(value, &path[dot + 1..]);
        }
    }
    is_found
}

fn remove_within(value: &mut Value, path: &str) -> bool {
    match value {
        Value::Map(fields) => remove_everywhere(fields, path),
        Value::List(items) => {
            items.iter_mut().map(|item| u64::from(remove_within(item, path))).sum::<u64>() > 0
        }
        _ => false,
    }
}
