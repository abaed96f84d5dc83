use flotilla_model::record::Payload;

use crate::json;

/// Parses a payload from a JSON object.
pub(crate) fn payload(text: &str) -> Payload {
    let serde_json::Value::Object(fields) = serde_json::from_str(text).unwrap() else { panic!("{text}") };
    json::payload_from(fields)
}
