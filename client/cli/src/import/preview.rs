//! The columns of an input with examples of their values, for the console.

use std::collections::BTreeMap;

use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::record::{Record, Value};
use flotilla_model::schema::{CollectionSpec, FieldType};
use itertools::Itertools as _;
use serde_json::{Value as Json, json};

use crate::cells::{cell, for_each_leaf};

const EXAMPLES_MAX: usize = 3;
const EXAMPLE_CHARS_MAX: usize = 200;

/// The examples by path, and the length of the first value if it is a list of numbers.
#[derive(Debug, Default)]
pub struct Columns(BTreeMap<String, (Vec<String>, usize)>);

impl Columns {
    pub fn add(&mut self, record: &Record, spec: &CollectionSpec) {
        let is_point = |path: &str| spec.fields.get(path) == Some(&FieldType::Geo);
        // Names with dots are paths in the options, too.
        let _ = for_each_leaf(&record.payload, &is_point, &mut |path, value| {
            let known = self.0.get(path).map(|(examples, _)| examples.len());
            if known.map_or(self.0.len() < FIELDS_MAX, |count| count < EXAMPLES_MAX)
                && let Some(text) = cell(value)
            {
                let dims = match value {
                    Value::List(items)
                        if items.iter().all(|item| matches!(item, Value::Int(_) | Value::Float(_))) =>
                    {
                        items.len()
                    }
                    _ => 0,
                };
                let (examples, _) = self.0.entry(path.to_owned()).or_insert((Vec::new(), dims));
                examples.push(text.chars().take(EXAMPLE_CHARS_MAX).collect());
            }
        });
    }

    /// `order` contains the names of the file.
    pub fn to_json(&self, spec: &CollectionSpec, order: &[String]) -> Json {
        let position = |path: &str| {
            let is_within = |name: &String| {
                path.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            };
            order
                .iter()
                .position(|name| is_within(name) || name.starts_with(&format!("{path}.")))
                .unwrap_or(usize::MAX)
        };
        let columns =
            self.0.iter().sorted_by_cached_key(|(path, _)| position(path)).map(|(path, (examples, dims))| {
                let kind = spec.fields.get(path).map(FieldType::name);
                json!({"path": path, "type": kind, "examples": examples, "dims": dims})
            });
        columns.collect()
    }
}
