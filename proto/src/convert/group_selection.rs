//! Converts the conditions on groups, and their order by a metric.

use std::ops::Bound;

use flotilla_model::Violation;
use flotilla_model::aggregate::{
    Aggregation, AggregationKind, GroupCondition, GroupMetric, GroupOrder, Order,
};
use flotilla_model::filter::{Scalar, range_bound};
use flotilla_model::limits::HAVING_MAX;
use flotilla_model::schema::{FieldType, check_max};

use super::record::value_from_wire;
use crate::v1;
use crate::v1::aggregation::{Having, OrderBy};

/// Adds the order and the conditions to an aggregation, whose nested aggregations are complete.
pub(super) fn with_group_selection(
    location: &str,
    mut aggregation: Aggregation,
    order_by: Option<OrderBy>,
    having: Vec<Having>,
) -> Result<Aggregation, Violation> {
    if (order_by.is_some() || !having.is_empty()) && !aggregation.makes_groups() {
        return Err(Violation::new(location, "it forms no groups, so order_by and having do not apply"));
    }
    check_max(&format!("{location}.having"), "conditions", HAVING_MAX, having.len())?;
    if let Some(order_by) = order_by {
        aggregation.order_by = group_order(&format!("{location}.order_by"), &aggregation, &order_by)?;
    }
    let mut conditions = Vec::with_capacity(having.len());
    for (index, having) in having.into_iter().enumerate() {
        conditions.push(group_condition(&format!("{location}.having[{index}]"), &aggregation, having)?);
    }
    Ok(Aggregation { having: conditions, ..aggregation })
}

/// Returns `None` if the order is that of terms without `order_by`.
fn group_order(
    location: &str,
    aggregation: &Aggregation,
    order_by: &OrderBy,
) -> Result<Option<GroupOrder>, Violation> {
    let metric = group_metric(location, aggregation, &order_by.metric)?;
    if let AggregationKind::Terms { order, .. } = &aggregation.kind {
        if *order == Order::Value {
            return Err(Violation::new(location, "cannot be combined with `terms.order`"));
        }
        if order_by.size > 0 {
            return Err(Violation::new(format!("{location}.size"), "set `terms.size` instead"));
        }
        if metric == GroupMetric::Count && !order_by.ascending {
            return Ok(None);
        }
    }
    let size = if order_by.size == 0 { usize::MAX } else { order_by.size as usize };
    Ok(Some(GroupOrder { metric, is_ascending: order_by.ascending, size }))
}

fn group_metric(location: &str, aggregation: &Aggregation, name: &str) -> Result<GroupMetric, Violation> {
    if name.is_empty() {
        return Ok(GroupMetric::Count);
    }
    let Some(index) = aggregation.nested.iter().position(|nested| nested.name == name) else {
        let reason = format!("the buckets contain no aggregation `{name}`");
        return Err(Violation::new(format!("{location}.metric"), reason));
    };
    if !aggregation.nested[index].aggregation.has_single_result() {
        let reason = format!(
            "`{name}` has several results; use a count, sum, avg, min, max, cardinality or a single percentile"
        );
        return Err(Violation::new(format!("{location}.metric"), reason));
    }
    Ok(GroupMetric::Nested(index))
}

fn group_condition(
    location: &str,
    aggregation: &Aggregation,
    having: Having,
) -> Result<GroupCondition, Violation> {
    let metric = group_metric(location, aggregation, &having.metric)?;
    let nested = match metric {
        GroupMetric::Count => None,
        GroupMetric::Nested(index) => Some(&aggregation.nested[index].aggregation),
    };
    let from = bound_from_wire(location, nested, ["gt", "gte"], [having.gt, having.gte])?;
    let to = bound_from_wire(location, nested, ["lt", "lte"], [having.lt, having.lte])?;
    if matches!((&from, &to), (Bound::Unbounded, Bound::Unbounded)) {
        return Err(Violation::new(location, "needs at least one of gt, gte, lt, lte"));
    }
    Ok(GroupCondition { metric, from, to })
}

fn bound_scalar(
    location: &str,
    nested: Option<&Aggregation>,
    name: &str,
    value: v1::Value,
) -> Result<Scalar, Violation> {
    let location = format!("{location}.{name}");
    let value = value_from_wire(&location, value)?;
    let is_time = nested.is_some_and(|nested| nested.compares_as_datetime(&value));
    let covered = Scalar::covered_by(&value, is_time.then_some(&FieldType::Datetime));
    let covered = covered.filter(|covered| match covered.start() {
        Scalar::Int(_) | Scalar::Time(_) => true,
        Scalar::Float(float) => float.is_finite(),
        Scalar::Bool(_) | Scalar::Text(_) => false,
    });
    let expected = if is_time { "a datetime" } else { "a finite number" };
    covered
        .map(|covered| range_bound(covered, name))
        .ok_or_else(|| Violation::new(location, format!("must be {expected}, got {}", value.type_name())))
}

fn bound_from_wire(
    location: &str,
    nested: Option<&Aggregation>,
    names: [&str; 2],
    values: [Option<v1::Value>; 2],
) -> Result<Bound<Scalar>, Violation> {
    match values {
        [None, None] => Ok(Bound::Unbounded),
        [Some(value), None] => bound_scalar(location, nested, names[0], value).map(Bound::Excluded),
        [None, Some(value)] => bound_scalar(location, nested, names[1], value).map(Bound::Included),
        [Some(_), Some(_)] => {
            Err(Violation::new(location, format!("takes one of {} and {}", names[0], names[1])))
        }
    }
}
