//! The settings that Flotilla's schema cannot express, stored as annotations of the collection.
//!
//! Each setting that a request can change alone has its own annotation with a value in JSON, such as
//! `qdrant.hnsw_config.m`. So an update needs no read, and concurrent updates do not overwrite each other.

use flotilla_meter as meter;
use flotilla_model::schema::{AnnotationSubject, Annotations, CollectionSpec};
use serde_json::{Value, json};

use crate::maps::json_object;

const PREFIX: &str = "qdrant.";
/// The settings with members that change independently. A new value replaces any other setting as a whole.
const SECTIONS: [&str; 7] =
    ["params", "hnsw_config", "optimizer_config", "wal_config", "strict_mode_config", "metadata", "index"];

/// Returns the key of an annotation. `path` is the name of a setting, or `section.member`.
pub(crate) fn key(subject: AnnotationSubject<'_>, path: &str) -> String {
    subject.key(&format!("{PREFIX}{path}"))
}

/// Converts the members of an object to annotations. Skips null settings, but keeps the null members of a
/// section.
pub(crate) fn to_annotations(subject: AnnotationSubject<'_>, settings: &Value) -> Annotations {
    let mut annotations = Annotations::new();
    for (name, value) in members(settings) {
        if SECTIONS.contains(&name.as_str()) {
            for (member, value) in members(value) {
                meter::charge(200);
                annotations.insert(key(subject, &format!("{name}.{member}")), value.to_string());
            }
        } else if !value.is_null() {
            annotations.insert(key(subject, name), value.to_string());
        }
    }
    annotations
}

/// Returns one setting, or null.
pub(crate) fn get(spec: &CollectionSpec, subject: AnnotationSubject<'_>, path: &str) -> Value {
    if spec.annotations.is_empty() {
        return Value::Null;
    }
    spec.annotations.get(&key(subject, path)).map_or(Value::Null, |text| parse(text))
}

/// Returns the members of a section of the collection as an object.
pub(crate) fn section(spec: &CollectionSpec, name: &str) -> Value {
    let prefix = format!("{PREFIX}{name}.");
    let following = spec.annotations.range(prefix.clone()..);
    json_object(following.map_while(|(key, text)| Some((key.strip_prefix(&prefix)?, parse(text)))))
}

/// Returns the members of `defaults`, overridden by all settings of a subject.
pub(crate) fn overlay(spec: &CollectionSpec, subject: AnnotationSubject<'_>, defaults: &Value) -> Value {
    let mut all = defaults.as_object().cloned().unwrap_or_default();
    for (key, text) in &spec.annotations {
        let (owner, label) = AnnotationSubject::split(key);
        let Some(path) = label.strip_prefix(PREFIX).filter(|_| owner == subject) else { continue };
        if let Some((name, member)) = path.split_once('.') {
            if let Value::Object(section) = all.entry(name).or_insert_with(|| json!({})) {
                section.insert(member.to_owned(), parse(text));
            }
        } else {
            all.insert(path.to_owned(), parse(text));
        }
    }
    Value::Object(all)
}

/// Returns the datatype that a vector was created with, or null.
pub(crate) fn datatype(spec: &CollectionSpec, stored_name: &str) -> Value {
    get(spec, AnnotationSubject::Vector(stored_name), "datatype")
}

/// Returns the parameters that the index of a field was created with, or null.
pub(crate) fn index_parameters(spec: &CollectionSpec, path: &str) -> Value {
    get(spec, AnnotationSubject::Field(path), "field_schema")
}

/// Iterates over the members of an object. Other values have none.
pub(crate) fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Flotilla's own API can store any text.
fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}
