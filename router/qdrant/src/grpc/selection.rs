//! The requested parts of points.

use crate::body_value::BodyValue;
use crate::messages::with_payload_selector::SelectorOptions as PayloadOptions;
use crate::messages::with_vectors_selector::SelectorOptions as VectorOptions;
use crate::messages::{WithPayloadSelector, WithVectorsSelector};

pub(super) fn with_payload(selector: WithPayloadSelector) -> Option<BodyValue> {
    selector.selector_options.map(|options| match options {
        PayloadOptions::Enable(all) => BodyValue::from(all),
        PayloadOptions::Include(include) => paths("include", include.fields),
        PayloadOptions::Exclude(exclude) => paths("exclude", exclude.fields),
    })
}

fn paths(kind: &'static str, fields: Vec<String>) -> BodyValue {
    BodyValue::member(kind, BodyValue::list(fields, BodyValue::from))
}

pub(super) fn with_vectors(selector: WithVectorsSelector) -> Option<BodyValue> {
    selector.selector_options.map(|options| match options {
        VectorOptions::Enable(all) => BodyValue::from(all),
        VectorOptions::Include(include) => BodyValue::list(include.names, BodyValue::from),
    })
}
