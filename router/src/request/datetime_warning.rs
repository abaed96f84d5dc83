//! Warns about an integer for a datetime that is probably not a number of milliseconds, in conditions and in
//! writes.

use std::collections::BTreeMap;

use flotilla_model::filter::Filter;
use flotilla_model::payload_change::PayloadChange;
use flotilla_model::record::{Payload, Record, Value, visit_values};
use flotilla_model::schema::{CollectionSpec, FieldType, implausible_millis};
use flotilla_proto::convert::value_from_wire;
use flotilla_proto::v1;
use flotilla_proto::v1::aggregation::{self, Metric};

/// Returns a warning about the first such condition of a checked filter.
pub(crate) fn find(spec: &CollectionSpec, filter: &Filter) -> Option<String> {
    filter.find_map(&|condition| {
        let field =
            condition.field().filter(|field| spec.fields.get(*field) == Some(&FieldType::Datetime))?;
        match condition {
            Filter::Equal(_, value) => describe(field, value),
            Filter::In(_, values) | Filter::Except(_, values) => {
                values.iter().find_map(|value| describe(field, value))
            }
            Filter::Range(_, bounds) | Filter::DatetimeRange(_, bounds) => {
                bounds.set().find_map(|(_, value)| describe(field, value))
            }
            _ => None,
        }
    })
}

/// Returns a warning about the first such bound of a range, or condition on groups, in checked aggregations.
pub(crate) fn find_in_aggregations(
    spec: &CollectionSpec,
    aggregations: &BTreeMap<String, v1::Aggregation>,
) -> Option<String> {
    // The other metrics of a datetime field are counts.
    aggregations.values().find_map(|groups| {
        let found = groups.having.iter().find_map(|test| {
            let metric = groups.aggregations.get(&test.metric).filter(|metric| keeps_unit(metric))?;
            find_value(spec, &metric.field, [&test.gt, &test.gte, &test.lt, &test.lte].into_iter().flatten())
        });
        found
            .or_else(|| find_in_ranges(spec, groups))
            .or_else(|| find_in_aggregations(spec, &groups.aggregations))
    })
}

fn find_in_ranges(spec: &CollectionSpec, groups: &v1::Aggregation) -> Option<String> {
    let Some(aggregation::Kind::Ranges(list)) = &groups.kind else { return None };
    find_value(spec, &groups.field, list.ranges.iter().flat_map(|range| [&range.from, &range.to]).flatten())
}

/// Whether the result has the unit of the field, so that it is a datetime for a field of datetimes.
fn keeps_unit(metric: &v1::Aggregation) -> bool {
    [Metric::Min, Metric::Max, Metric::Avg]
        .iter()
        .any(|kind| metric.kind == Some(aggregation::Kind::Metric((*kind).into())))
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

fn find_value<'a>(
    spec: &CollectionSpec,
    field: &str,
    values: impl IntoIterator<Item = &'a v1::Value>,
) -> Option<String> {
    if spec.fields.get(field) != Some(&FieldType::Datetime) {
        return None;
    }
    values.into_iter().find_map(|value| describe(field, &value_from_wire(field, value.clone()).ok()?))
}

fn describe(field: &str, value: &Value) -> Option<String> {
    let Value::Int(integer) = *value else { return None };
    let problem = implausible_millis(integer)?;
    Some(format!(
        "the datetime {integer} for `{field}` {problem}; write it as text, such as \"2026-01-31 08:00\""
    ))
}
