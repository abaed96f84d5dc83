//! Checks the values that a condition compares with against the type of its field, and converts them to
//! scalars.

use std::ops::RangeInclusive;

use super::Bounds;
use super::predicate::Predicate;
use crate::Violation;
use crate::record::Value;
use crate::scalar::{Scalar, range_bound};
use crate::schema::FieldType;

/// Checks a value of a condition. Returns the first and the last scalar that it covers.
pub(super) fn covered_scalars(
    field: &str,
    test: &str,
    value: &Value,
    kind: Option<&FieldType>,
) -> Result<RangeInclusive<Scalar>, Violation> {
    if kind == Some(&FieldType::Geo) {
        let description = "the field is declared as geo, which supports only within, within_box and exists";
        return Err(invalid_test(field, test, description));
    }
    match value {
        Value::Null => {
            return Err(invalid_test(
                field,
                test,
                "null equals nothing; use `not exists` for missing values",
            ));
        }
        Value::List(_) | Value::Map(_) => return Err(type_error(field, test, "a single value", value)),
        Value::Float(f) if !f.is_finite() => {
            return Err(invalid_test(field, test, format!("the value is {f}, not a finite number")));
        }
        _ => {}
    }
    let has_valid_type = match kind {
        None | Some(FieldType::Datetime | FieldType::Uuid) => true,
        Some(FieldType::Keyword | FieldType::Text(_)) => {
            matches!(value, Value::Text(_))
        }
        Some(FieldType::Integer | FieldType::Float) => {
            matches!(value, Value::Int(_) | Value::Unsigned(_) | Value::Float(_))
        }
        Some(FieldType::Bool) => matches!(value, Value::Bool(_)),
        Some(FieldType::Geo) => false,
    };
    match Scalar::covered_by(value, kind) {
        Some(covered) if has_valid_type => Ok(covered),
        _ => {
            let is_number = matches!(value, Value::Int(_) | Value::Unsigned(_) | Value::Float(_));
            let hint = match kind {
                Some(kind) if is_number && (*kind == FieldType::Keyword || kind.is_text()) => {
                    " (text in quotes, also if it contains only digits)"
                }
                _ => kind.map_or("", FieldType::hint),
            };
            Err(type_error(
                field,
                test,
                &format!("{}{hint}", kind.map_or_else(|| "a single value".to_owned(), FieldType::name)),
                value,
            ))
        }
    }
}

pub(super) fn range(field: &str, bounds: &Bounds, kind: Option<&FieldType>) -> Result<Predicate, Violation> {
    if bounds.set().next().is_none() {
        return Err(invalid_test(field, "range", "needs at least one of gt, gte, lt, lte"));
    }
    if bounds.gt.is_some() && bounds.gte.is_some() || bounds.lt.is_some() && bounds.lte.is_some() {
        return Err(invalid_test(field, "range", "takes one of gt and gte, and one of lt and lte"));
    }
    let from = bound(field, kind, [("gt", &bounds.gt), ("gte", &bounds.gte)])?;
    let to = bound(field, kind, [("lt", &bounds.lt), ("lte", &bounds.lte)])?;
    if let (Some((from, _)), Some((to, _))) = (&from, &to)
        && from.compare(to).is_none()
    {
        return Err(invalid_test(field, "range", "the bounds are of different types"));
    }
    Ok(Predicate::Range { from, to })
}

/// Returns one end of a range, and whether the range includes it.
fn bound(
    field: &str,
    kind: Option<&FieldType>,
    [open, closed]: [(&str, &Option<Value>); 2],
) -> Result<Option<(Scalar, bool)>, Violation> {
    let (name, value, inclusive) = match (open, closed) {
        ((name, Some(value)), _) => (name, value, false),
        (_, (name, Some(value))) => (name, value, true),
        _ => return Ok(None),
    };
    if matches!(value, Value::Bool(_)) {
        return Err(invalid_test(field, name, "booleans have no order"));
    }
    Ok(Some((range_bound(covered_scalars(field, name, value, kind)?, name), inclusive)))
}

fn invalid_test(field: &str, test: &str, description: impl Into<String>) -> Violation {
    Violation::new(format!("filter.{field}.{test}"), description)
}

fn type_error(field: &str, test: &str, expected: &str, value: &Value) -> Violation {
    invalid_test(field, test, format!("expected {expected}, got a value of type {}", value.type_name()))
}
