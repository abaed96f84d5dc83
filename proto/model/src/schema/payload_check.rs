//! Checks a payload against the declared fields. State machines do this for each patched row, so the work
//! must not be the product of the payload's size and the number of fields.

use std::collections::BTreeMap;
use std::ops::Bound;

use flotilla_meter as meter;

use super::{CollectionSpec, FieldType};
use crate::checks::{check_max, check_shape};
use crate::limits::PAYLOAD_BYTES_MAX;
use crate::record::{self, Payload, Value};
use crate::{Violation, geo, similar_names};

/// The work to look up a path among the declared fields.
const LOOKUP_WORK: usize = 100;

impl CollectionSpec {
    /// Rejects a payload that exceeds a limit or does not match the declared fields.
    pub fn check_payload(&self, location: &str, payload: &Payload) -> Result<(), Violation> {
        self.check_payload_with(location, payload, true)
    }

    /// Like [`CollectionSpec::check_payload`]. Only with `suggests_name` does the error for an undeclared
    /// field name a similar one, which can take milliseconds.
    pub fn check_payload_with(
        &self,
        location: &str,
        payload: &Payload,
        suggests_name: bool,
    ) -> Result<(), Violation> {
        check_shape(payload, 1)
            .and_then(|bytes| check_max("", "bytes", PAYLOAD_BYTES_MAX, bytes))
            .map_err(|violation| violation.with_prefix(format!("{location}.payload")))?;
        let mut nested = None;
        for (path, kind) in self.checked_fields() {
            let mismatch = if path.contains('.') {
                nested.get_or_insert_with(|| NestedCheck::run(self, payload)).remove(path)
            } else {
                payload.get(path).and_then(|value| type_mismatch(kind, value))
            };
            if let Some(mismatch) = mismatch {
                return Err(Violation::new(format!("{location}.payload.{path}"), mismatch));
            }
        }
        if self.strict { self.check_declared(location, payload, suggests_name) } else { Ok(()) }
    }

    fn check_declared(
        &self,
        location: &str,
        payload: &Payload,
        suggests_name: bool,
    ) -> Result<(), Violation> {
        // A declared path leads to fields with the name of its first steps.
        let undeclared = payload.keys().find(|name| {
            !self.fields.contains_key(*name) && !self.has_field_with_prefix(&format!("{name}."))
        });
        let Some(name) = undeclared else { return Ok(()) };
        let candidates = self.fields.keys().map(String::as_str).filter(|_| suggests_name);
        let similar = similar_names::most_similar(name, candidates);
        let advice = similar.map(|similar| format!("; did you mean `{similar}`?")).unwrap_or_default();
        Err(Violation::new(
            format!("{location}.payload.{name}"),
            format!("collection `{}` is strict and declares no field of this name{advice}", self.name),
        ))
    }

    fn has_field_with_prefix(&self, prefix: &str) -> bool {
        let mut following = self.fields.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        following.next().is_some_and(|(path, _)| path.starts_with(prefix))
    }
}

/// Checks all dotted paths in one pass over a payload.
struct NestedCheck<'a> {
    spec: &'a CollectionSpec,
    /// The position in the payload.
    path: String,
    /// The first mismatch of each declared path.
    mismatches: BTreeMap<String, String>,
}

impl NestedCheck<'_> {
    fn run(spec: &CollectionSpec, payload: &Payload) -> BTreeMap<String, String> {
        let mut check = NestedCheck { spec, path: String::new(), mismatches: BTreeMap::new() };
        check.visit_fields(payload);
        check.mismatches
    }

    fn visit_fields(&mut self, fields: &Payload) {
        let parent_len = self.path.len();
        for (name, value) in fields {
            meter::charge(LOOKUP_WORK);
            self.path.push_str(name);
            if self.path.contains('.')
                && !self.mismatches.contains_key(&self.path)
                && let Some(kind) = self.spec.fields.get(&self.path)
                && let Some(mismatch) = type_mismatch(kind, value)
            {
                self.mismatches.insert(self.path.clone(), mismatch);
            }
            self.path.push('.');
            if matches!(value, Value::List(_) | Value::Map(_)) && self.spec.has_field_with_prefix(&self.path)
            {
                record::descend(value, &[], &mut |element| {
                    if let Value::Map(inner) = element {
                        self.visit_fields(inner);
                    }
                    false
                });
            }
            self.path.truncate(parent_len);
        }
    }
}

/// Number of characters that errors show of an invalid datetime.
const DATETIME_CHARS_MAX: usize = 40;

/// Returns why a value or one of its elements does not match the declared type.
fn type_mismatch(kind: &FieldType, value: &Value) -> Option<String> {
    let mut mismatch = None;
    if *kind == FieldType::Geo {
        geo::descend(value, &[], &mut |point| {
            mismatch = point.err().map(|error| format!("declared as geo: {error}"));
            mismatch.is_some()
        });
    } else {
        record::descend(value, &[], &mut |value| {
            mismatch = (!kind.accepts(value)).then(|| {
                let found = match value {
                    Value::Text(text) if *kind == FieldType::Datetime => {
                        let start: String = text.chars().take(DATETIME_CHARS_MAX).collect();
                        format!("`{start}` is not a valid date")
                    }
                    _ => format!("the value is of type {}", value.type_name()),
                };
                format!("declared as {}, {found}{}", kind.name(), kind.hint())
            });
            mismatch.is_some()
        });
    }
    mismatch
}
