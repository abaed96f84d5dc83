//! Converts arguments to the types in the schema of their tool.
//!
//! Models, and the programs that pass on their calls, often send the right value in another type: `2.0` or
//! `"2"` for an integer, or a list as JSON in a text. A value changes only if the schema rejects its type. So
//! texts and the contents of payloads remain as they are, and the parser reports each value that has no
//! conversion.
//!
//! They also send placeholders such as `0` or `"{}"` for optional arguments that they do not need. These get
//! their defaults. The arguments that select the records of a write are required, so none is widened.

use flotilla_meter as meter;
use serde_json::{Map, Value};

use crate::api::items;

/// From this value on, a float may be another integer than the one that the caller wrote.
const EXACT_FLOAT_END: f64 = (1_u64 << 53) as f64;
/// Placeholders, except in the arguments with arbitrary text.
const NULL_WORDS: [&str; 3] = ["null", "none", "undefined"];
const FREE_TEXT_ARGUMENTS: [&str; 3] = ["name_contains", "prefix", "title"];

/// Converts the fields of an object, and removes the unused ones. Keeps all fields if the schema does not
/// list them.
pub fn coerce_fields(fields: &mut Map<String, Value>, schema: &Map<String, Value>) {
    let Some(properties) = schema.get("properties") else { return };
    fields.retain(|name, value| {
        let is_required = schema.get("required").is_some_and(|names| items(names).any(|other| other == name));
        // An unknown argument such as `confirm: false` must remain an error.
        let is_optional = !is_required && properties.get(name).is_some();
        if is_optional && is_placeholder(value, FREE_TEXT_ARGUMENTS.contains(&name.as_str())) {
            return false;
        }
        coerce(value, &properties[name]);
        let is_zero = is_optional && *value == 0;
        !value.is_null() && !is_zero && (is_required || *value != "")
    });
}

fn is_placeholder(value: &Value, is_free_text: bool) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => !is_free_text && number.as_f64() == Some(0.0),
        Value::Array(list) => list.iter().all(|element| element.is_null() || *element == ""),
        Value::Object(fields) => fields.is_empty(),
        Value::String(text) => {
            meter::charge(text.len());
            let compact: String = text.split_whitespace().collect();
            matches!(compact.as_str(), "" | "{}" | "[]" | "\"\"" | "''")
                || !is_free_text && NULL_WORDS.iter().any(|word| compact.eq_ignore_ascii_case(word))
        }
    }
}

fn coerce(value: &mut Value, schema: &Value) {
    meter::charge(50);
    if let Some(converted) = converted(value, schema) {
        *value = converted;
    }
    match (value, schema) {
        (Value::Object(fields), Value::Object(schema)) => coerce_fields(fields, schema),
        (Value::Array(list), _) => list.iter_mut().for_each(|element| coerce(element, &schema["items"])),
        _ => {}
    }
}

/// Returns `None` if the value needs no conversion, or has none.
fn converted(value: &Value, schema: &Value) -> Option<Value> {
    match value {
        Value::String(text) if !allows(schema, "string") => {
            let parsed = serde_json::from_str(text).ok()?;
            Some(converted(&parsed, schema).unwrap_or(parsed))
        }
        Value::Number(number) if number.is_f64() && allows(schema, "integer") => {
            let float = number.as_f64()?;
            (float.fract() == 0.0 && float.abs() < EXACT_FLOAT_END).then(|| (float as i64).into())
        }
        // A float is not converted, because its text is lost: `1.10` is `1.1`.
        Value::Number(number) if !number.is_f64() && schema["type"] == "string" => {
            Some(number.to_string().into())
        }
        _ => None,
    }
}

fn allows(schema: &Value, kind: &str) -> bool {
    schema["type"] == kind || items(&schema["anyOf"]).any(|choice| allows(choice, kind))
}
