//! Detects payloads for which a payload index returns other results than in Qdrant, because it does not
//! contain the structure of lists.

use flotilla_model::record::{Payload, Value};
use flotilla_model::schema::{AnnotationSubject, CollectionSpec};

use crate::json_path::{JsonPath, PathStep};
use crate::settings;

/// The paths of the payload indexes of a collection, with their brackets.
pub(crate) struct IndexedPaths(Vec<JsonPath>);

impl IndexedPaths {
    pub(crate) fn of(spec: &CollectionSpec) -> IndexedPaths {
        let paths = spec.lenient_fields.iter();
        IndexedPaths(
            paths
                .filter_map(|path| declared_path(spec, path).or_else(|| JsonPath::parse(path).ok()))
                .collect(),
        )
    }

    /// Returns a warning if the lists of the payload do not fit a path.
    pub(crate) fn warning(&self, payload: &Payload) -> Option<String> {
        let path = self.0.iter().find(|path| !fits_fields(path.steps(), payload))?;
        Some(format!(
            "the lists of a point do not fit the payload index `{path}`: conditions on it can match other points than in Qdrant"
        ))
    }
}

/// Returns the path that the index of a field was created with, if it has brackets or quotes.
pub(super) fn declared_path(spec: &CollectionSpec, dotted: &str) -> Option<JsonPath> {
    JsonPath::parse(settings::get(spec, AnnotationSubject::Field(dotted), "field_name").as_str()?).ok()
}

fn fits_fields(steps: &[PathStep], fields: &Payload) -> bool {
    let Some((first, rest)) = steps.split_first() else { return true };
    first.name().and_then(|name| fields.get(name)).is_none_or(|value| fits(rest, value))
}

fn fits(steps: &[PathStep], value: &Value) -> bool {
    match (steps, value) {
        ([PathStep::Elements, rest @ ..], Value::List(items)) => items.iter().all(|item| fits(rest, item)),
        ([PathStep::Elements, ..], value) => *value == Value::Null,
        (_, Value::Map(fields)) => fits_fields(steps, fields),
        ([], Value::List(items)) if !items.is_empty() => {
            items.iter().any(|item| *item != Value::Null)
                && !items.iter().any(|item| matches!(item, Value::List(_)))
        }
        (_, Value::List(items)) => items.is_empty(),
        _ => true,
    }
}
