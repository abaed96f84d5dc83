//! Aggregations before their check against the schema.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::restriction::Restriction;
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_proto::convert::value_from_wire;
use flotilla_proto::v1;
use flotilla_proto::v1::aggregation::{self, Metric};

use crate::request::datetime_warning::describe;
use crate::request::record_request::Action;
use crate::request::unknown_fields::RequestFields;

/// Aggregations by name.
#[derive(Debug)]
pub struct Aggregate(pub BTreeMap<String, v1::Aggregation>);

impl Action for Aggregate {
    fn check_fields(&mut self, restriction: &Restriction) -> Result<(), Violation> {
        let mut pending: Vec<_> = self.0.values().collect();
        while let Some(aggregation) = pending.pop() {
            restriction.check_fields([&aggregation.field])?;
            pending.extend(aggregation.aggregations.values());
        }
        Ok(())
    }
}

impl Aggregate {
    /// Adds the fields of the aggregations, which must be valid, and the warning about their bounds.
    pub(crate) fn add_fields<'a>(
        &'a self,
        mut fields: RequestFields<'a>,
        spec: &CollectionSpec,
    ) -> RequestFields<'a> {
        let mut pending: Vec<_> = self.0.values().rev().collect();
        while let Some(aggregation) = pending.pop() {
            fields = fields.and([&aggregation.field]);
            fields.bound_warning = fields.bound_warning.or_else(|| bound_warning(spec, aggregation));
            pending.extend(aggregation.aggregations.values().rev());
        }
        fields
    }
}

/// Returns a warning about the first implausible datetime in a condition on groups, or in a range.
fn bound_warning(spec: &CollectionSpec, groups: &v1::Aggregation) -> Option<String> {
    let in_condition = groups.having.iter().find_map(|test| {
        // The other metrics of a datetime field are counts.
        let metric = groups.aggregations.get(&test.metric).filter(|metric| keeps_unit(metric))?;
        find_value(spec, &metric.field, [&test.gt, &test.gte, &test.lt, &test.lte].into_iter().flatten())
    });
    let Some(aggregation::Kind::Ranges(list)) = &groups.kind else { return in_condition };
    let bounds = list.ranges.iter().flat_map(|range| [&range.from, &range.to]).flatten();
    in_condition.or_else(|| find_value(spec, &groups.field, bounds))
}

/// Whether the result has the unit of the field, so that it is a datetime for a field of datetimes.
fn keeps_unit(metric: &v1::Aggregation) -> bool {
    [Metric::Min, Metric::Max, Metric::Avg]
        .iter()
        .any(|kind| metric.kind == Some(aggregation::Kind::Metric((*kind).into())))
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

#[cfg(test)]
mod tests {
    use flotilla_proto::convert::value_to_wire;

    use super::*;

    #[test]
    fn warnings_cover_nested_aggregations() {
        let spec =
            CollectionSpec { fields: [("at".to_owned(), FieldType::Datetime)].into(), ..Default::default() };
        let mut ranges = aggregation::Ranges { ranges: vec![Default::default()] };
        ranges.ranges[0].from = Some(value_to_wire(&1_767_225_600_i64.into()));
        let kind = Some(aggregation::Kind::Ranges(ranges));
        let inner = v1::Aggregation { field: "at".into(), kind, ..Default::default() };
        let outer = v1::Aggregation { aggregations: [("x".to_owned(), inner)].into(), ..Default::default() };
        let aggregate = Aggregate([("y".to_owned(), outer)].into());
        let fields = aggregate.add_fields(RequestFields::default(), &spec);
        assert!(format!("{fields:?}").contains(r#"paths: {"at": false}"#), "{fields:?}");
        assert!(fields.datetime_warning(&spec).unwrap().starts_with("the datetime 1767225600 for `at`"));
    }
}
