//! Checks of names, paths, keys and payload values that do not depend on a collection. [`crate::schema`]
//! re-exports them.

use std::fmt::Display;

use flotilla_meter as meter;

use crate::Violation;
use crate::limits::*;
use crate::record::{Key, Payload, Value};

/// Rejects a name that is empty, too long, starts with a dot, or contains characters other than
/// `A-Z a-z 0-9 _ - .`.
pub fn check_name(field: &str, name: &str) -> Result<(), Violation> {
    if name.is_empty() {
        return Err(Violation::new(field, "a name has at least 1 character"));
    }
    check_max(field, "bytes", NAME_BYTES_MAX, name.len())?;
    if let Some(bad) = name.chars().find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))) {
        return Err(Violation::new(
            field,
            format!("character {bad:?} is not allowed in a name; allowed are A-Z a-z 0-9 _ - ."),
        ));
    }
    if name.starts_with('.') {
        return Err(Violation::new(field, "a name must not start with a dot"));
    }
    Ok(())
}

/// Rejects a dotted path that is too long or has an empty step.
pub fn check_path(field: &str, path: &str) -> Result<(), Violation> {
    check_max(field, "bytes", NAME_BYTES_MAX, path.len())?;
    if path.split('.').any(str::is_empty) {
        return Err(Violation::new(field, format!("`{path}` is not a dotted path: a step is empty")));
    }
    Ok(())
}

/// Rejects a shard delimiter that is not a printable ASCII character.
pub fn check_delimiter(delimiter: char) -> Result<(), Violation> {
    if delimiter.is_ascii() && !delimiter.is_ascii_control() {
        return Ok(());
    }
    let description = format!("must be one printable ASCII character, got {delimiter:?}");
    Err(Violation::new("spec.shard_delimiter", description))
}

/// Rejects a key prefix that is empty or longer than a text key.
pub fn check_key_prefix(field: &str, prefix: &str) -> Result<(), Violation> {
    if prefix.is_empty() {
        return Err(Violation::new(field, "must have at least 1 byte; omit it to scan all records"));
    }
    check_max(field, "bytes", KEY_BYTES_MAX, prefix.len())
}

/// Rejects a text key that is empty or too long.
pub fn check_key(field: &str, key: &Key) -> Result<(), Violation> {
    match key {
        Key::Text(text) if text.is_empty() => Err(Violation::new(field, "a text key has at least 1 byte")),
        Key::Text(text) => check_max(field, "bytes", KEY_BYTES_MAX, text.len()),
        Key::Number(_) => Ok(()),
    }
}

/// Returns `value`, or rejects it if it is outside `min` to `max` or NaN.
pub fn check_range<T: PartialOrd + Display>(field: &str, min: T, max: T, value: T) -> Result<T, Violation> {
    if min <= value && value <= max { Ok(value) } else { Err(Violation::range(field, min, max, value)) }
}

/// Rejects a time to live above [`TTL_MS_MAX`]. 0 means that records do not expire.
pub fn check_ttl(ttl_ms: u64) -> Result<(), Violation> {
    if ttl_ms <= TTL_MS_MAX { Ok(()) } else { Err(Violation::range("ttl_ms", 0, TTL_MS_MAX, ttl_ms)) }
}

/// Returns an error if `got` exceeds `max`. The message contains the name of the counted `items`, in the
/// plural.
pub fn check_max(field: &str, items: &str, max: usize, got: usize) -> Result<(), Violation> {
    if got <= max { Ok(()) } else { Err(Violation::new(field, format!("{got} {items}, the limit is {max}"))) }
}

/// Rejects values that are nested too deep and floats that are not finite. Returns the approximate stored
/// size in bytes.
pub fn check_values(location: &str, values: &Payload) -> Result<usize, Violation> {
    check_shape(values, 1).map_err(|violation| violation.with_prefix(location))
}

/// Like [`check_values`]. The paths in errors start at `fields`.
pub(crate) fn check_shape(fields: &Payload, depth: usize) -> Result<usize, Violation> {
    meter::charge(10 * fields.len());
    check_max("", "levels", PAYLOAD_DEPTH_MAX, depth)?;
    let mut bytes = 1;
    for (name, value) in fields {
        check_max("", "bytes in the name of a field", NAME_BYTES_MAX, name.len())?;
        bytes +=
            name.len() + 1 + check_value(value, depth).map_err(|violation| violation.with_prefix(name))?;
    }
    Ok(bytes)
}

pub(crate) fn check_value(value: &Value, depth: usize) -> Result<usize, Violation> {
    Ok(match value {
        Value::Null | Value::Bool(_) => 2,
        Value::Float(f) if !f.is_finite() => {
            return Err(Violation::new("", format!("the value is {f}, not a finite number")));
        }
        Value::Int(_) | Value::Unsigned(_) | Value::Float(_) => 9,
        Value::Text(text) => text.len() + 2,
        Value::List(items) => {
            check_max("", "levels", PAYLOAD_DEPTH_MAX, depth + 1)?;
            meter::charge(5 * items.len());
            let mut bytes = 2;
            for item in items {
                bytes += check_value(item, depth + 1)?;
            }
            bytes
        }
        Value::Map(fields) => check_shape(fields, depth + 1)?,
    })
}
