//! Warns about an integer for a datetime that is probably not a number of milliseconds, in conditions and in
//! writes.

use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_model::payload_change::PayloadChange;
use flotilla_model::record::{Payload, Record, Value, visit_values};
use flotilla_model::schema::{CollectionSpec, FieldType, implausible_millis};

/// Returns a warning about the first such condition of a checked filter.
pub(crate) fn find(spec: &CollectionSpec, filter: &Filter) -> Option<String> {
    filter.find_map(&|condition| {
        let field =
            condition.field().filter(|field| spec.fields.get(*field) == Some(&FieldType::Datetime))?;
        match condition {
            Filter::Equal(_, value) => describe(field, value),
            Filter::In(_, values) | Filter::Except(_, values) => {
                meter::charge(5 * values.len());
                values.iter().find_map(|value| describe(field, value))
            }
            Filter::Range(_, bounds) | Filter::DatetimeRange(_, bounds) => {
                bounds.set().find_map(|(_, value)| describe(field, value))
            }
            _ => None,
        }
    })
}

/// Returns a warning about the first such value of a record, or about its expiry time.
pub(crate) fn find_in_record(spec: &CollectionSpec, record: &Record) -> Option<String> {
    find_in_payload(spec, &record.payload).or_else(|| {
        let expires_at_ms = record.expires_at_ms?;
        let problem = implausible_millis(i64::try_from(expires_at_ms).ok()?)?;
        Some(format!("expires_at_ms {expires_at_ms} of record `{}` {problem}", record.key))
    })
}

/// Returns a warning about the first such value that a change sets.
pub(crate) fn find_in_change(spec: &CollectionSpec, change: &PayloadChange) -> Option<String> {
    match change {
        PayloadChange::Replace(entries) | PayloadChange::Merge { path: None, entries } => {
            find_in_payload(spec, entries)
        }
        PayloadChange::Merge { path: Some(path), entries } => {
            find_in_payload(spec, &Payload::from([(path.without_brackets(), Value::Map(entries.clone()))]))
        }
        PayloadChange::Remove(_) => None,
    }
}

/// Also accepts the values that a patch sets, because a path reaches a field with dots in its name.
pub(crate) fn find_in_payload(spec: &CollectionSpec, payload: &Payload) -> Option<String> {
    let mut warning = None;
    for (field, _) in spec.fields.iter().filter(|(_, kind)| **kind == FieldType::Datetime) {
        let steps: Vec<String>;
        // Most fields are not nested, and need no allocation for each record.
        let path = if field.contains('.') {
            steps = field.split('.').map(str::to_owned).collect();
            &steps
        } else {
            std::slice::from_ref(field)
        };
        let is_found = visit_values(payload, path, &mut |value| {
            warning = describe(field, value);
            warning.is_some()
        });
        if is_found {
            break;
        }
    }
    warning
}

/// Returns the warning about a value for a field of datetimes, if it needs one.
pub(crate) fn describe(field: &str, value: &Value) -> Option<String> {
    let Value::Int(integer) = *value else { return None };
    let problem = implausible_millis(integer)?;
    Some(format!(
        "the datetime {integer} for `{field}` {problem}; write it as text, such as \"2026-01-31 08:00\""
    ))
}
