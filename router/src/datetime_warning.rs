//! Warns about a condition that compares a datetime field with an integer that is probably not a number of milliseconds.

use std::collections::BTreeMap;

use flotilla_proto::schema::{CollectionSpec, FieldType, implausible_millis};
use flotilla_proto::v1::aggregation::{self, Metric};
use flotilla_proto::v1::filter::Kind;
use flotilla_proto::v1::{self, value};

/// Returns a warning about the first such condition of a checked filter.
pub(crate) fn find(spec: &CollectionSpec, filter: &v1::Filter) -> Option<String> {
    match filter.kind.as_ref()? {
        Kind::All(list) | Kind::Any(list) => list.filters.iter().find_map(|part| find(spec, part)),
        Kind::Not(part) => find(spec, part),
        Kind::AtLeast(test) => test.filters.iter().find_map(|part| find(spec, part)),
        Kind::Element(test) => find(spec, test.filter.as_ref()?),
        Kind::Equal(test) => find_value(spec, &test.field, &test.value),
        Kind::In(test) => find_value(spec, &test.field, &test.values),
        Kind::Range(test) => {
            find_value(spec, &test.field, [&test.gt, &test.gte, &test.lt, &test.lte].into_iter().flatten())
        }
        _ => None,
    }
}

/// Returns a warning about the first such condition on the groups of checked aggregations.
pub(crate) fn find_in_having(
    spec: &CollectionSpec,
    aggregations: &BTreeMap<String, v1::Aggregation>,
) -> Option<String> {
    // The other metrics of a datetime field are counts.
    let is_datetime = |metric: &&v1::Aggregation| {
        [Metric::Min, Metric::Max, Metric::Avg]
            .iter()
            .any(|kind| metric.kind == Some(aggregation::Kind::Metric((*kind).into())))
    };
    aggregations.values().find_map(|groups| {
        let found = groups.having.iter().find_map(|test| {
            let metric = groups.aggregations.get(&test.metric).filter(is_datetime)?;
            find_value(spec, &metric.field, [&test.gt, &test.gte, &test.lt, &test.lte].into_iter().flatten())
        });
        found.or_else(|| find_in_having(spec, &groups.aggregations))
    })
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
        let problem = implausible_millis(integer)?;
        Some(format!(
            "the datetime {integer} for `{field}` {problem}; write it as text, such as \"2026-01-31 08:00\""
        ))
    })
}
