//! Warns about an integer for a datetime that is probably not a number of milliseconds, in conditions and in
//! writes.

use std::collections::BTreeMap;

use flotilla_model::payload_change::PayloadChange;
use flotilla_model::record::{Payload, Record, Value, visit_values};
use flotilla_model::schema::{CollectionSpec, FieldType, implausible_millis};
use flotilla_proto::convert::{patch_options_from_wire, value_from_wire};
use flotilla_proto::v1::aggregation::{self, Metric};
use flotilla_proto::v1::filter::Kind;
use flotilla_proto::v1::patch_request::Target;
use flotilla_proto::v1::{self, value};

/// Returns a warning about the first such condition of a checked filter.
pub(crate) fn find(spec: &CollectionSpec, filter: &v1::Filter) -> Option<String> {
    match filter.kind.as_ref()? {
        Kind::All(list) | Kind::Any(list) => list.filters.iter().find_map(|part| find(spec, part)),
        Kind::Not(part) => find(spec, part),
        Kind::AtLeast(test) => test.filters.iter().find_map(|part| find(spec, part)),
        Kind::ValueAt(test) => find(spec, test.filter.as_ref()?),
        Kind::Element(test) => find(spec, test.filter.as_ref()?),
        Kind::Equal(test) => find_value(spec, &test.field, &test.value),
        Kind::In(test) => find_value(spec, &test.field, &test.values),
        Kind::Except(test) => find_value(spec, &test.field, &test.values),
        Kind::Range(test) | Kind::DatetimeRange(test) => {
            find_value(spec, &test.field, [&test.gt, &test.gte, &test.lt, &test.lte].into_iter().flatten())
        }
        _ => None,
    }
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

/// Returns a warning about the first such value that a patch sets.
pub(crate) fn find_in_patch(spec: &CollectionSpec, request: &v1::PatchRequest) -> Option<String> {
    if !spec.fields.values().any(|kind| *kind == FieldType::Datetime) {
        return None;
    }
    match request.target.as_ref()? {
        Target::Patches(list) => {
            let in_patches = list.patches.iter().find_map(|patch| find_in_set(spec, &patch.set));
            in_patches.or_else(|| find_in_change(spec, list.change.clone()))
        }
        Target::Matching(matching) => find_in_set(spec, &matching.set),
    }
}

fn find_in_change(spec: &CollectionSpec, change: Option<v1::PayloadChange>) -> Option<String> {
    let payload = match patch_options_from_wire(None, change).ok()?.change? {
        PayloadChange::Replace(entries) | PayloadChange::Merge { path: None, entries } => entries,
        PayloadChange::Merge { path: Some(path), entries } => {
            Payload::from([(path.without_brackets(), Value::Map(entries))])
        }
        PayloadChange::Remove(_) => return None,
    };
    find_in_payload(spec, &payload)
}

fn find_in_set(spec: &CollectionSpec, set: &BTreeMap<String, v1::Value>) -> Option<String> {
    // A path also reaches a field with dots in its name, so the paths of a patch can serve as names.
    let fields = set
        .iter()
        .filter_map(|(path, value)| Some((path.clone(), value_from_wire("set", value.clone()).ok()?)));
    find_in_payload(spec, &fields.collect())
}

fn find_in_payload(spec: &CollectionSpec, payload: &Payload) -> Option<String> {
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
            if let Value::Int(integer) = value {
                warning = describe(field, *integer);
            }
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
    values.into_iter().find_map(|value| {
        let Some(value::Kind::Integer(integer)) = value.kind else { return None };
        describe(field, integer)
    })
}

fn describe(field: &str, integer: i64) -> Option<String> {
    let problem = implausible_millis(integer)?;
    Some(format!(
        "the datetime {integer} for `{field}` {problem}; write it as text, such as \"2026-01-31 08:00\""
    ))
}
