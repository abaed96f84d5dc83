//! Checked aggregation requests.

use std::ops::Bound;

use flotilla_meter as meter;

use super::calendar::DateIntervals;
use super::{Datum, DistinctMode, GroupName, NumberIntervals};
use crate::limits::GROUPS_MAX;
use crate::scalar::Scalar;
use crate::schema::{FieldType, uuid_text};

/// An aggregation with the name that the client gave it.
#[derive(Clone, Debug, PartialEq)]
pub struct NamedAggregation {
    /// Name of the result in the response.
    pub name: String,
    /// The metric or the groups to compute.
    pub aggregation: Aggregation,
}

/// A checked aggregation.
#[derive(Clone, Debug, PartialEq)]
pub struct Aggregation {
    /// The field; `None` for a count of records.
    pub field: Option<Field>,
    /// The metric or the kind of groups.
    pub kind: AggregationKind,
    /// For histograms: also return the empty groups between others.
    pub with_empty: bool,
    /// Order of the groups by a metric; `None`: the order of the kind.
    pub order_by: Option<GroupOrder>,
    /// Conditions that returned groups meet.
    pub having: Vec<GroupCondition>,
    /// Aggregations within each group, by name.
    pub nested: Vec<NamedAggregation>,
}

/// A payload field.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The path as given in the request.
    pub name: String,
    /// The steps of the path.
    pub path: Vec<String>,
    /// The declared type; `None`: undeclared.
    pub kind: Option<FieldType>,
}

/// A metric, or a way to group records.
#[derive(Clone, Debug, PartialEq)]
pub enum AggregationKind {
    /// Count, sum, mean, minimum or maximum of the values, or all of them.
    Metric(Metric),
    /// Percentiles, from 0 to 100.
    Percentiles(Vec<f64>),
    /// The number of distinct values.
    Cardinality(DistinctMode),
    /// One group for each distinct value.
    Terms {
        /// Number of groups to return.
        size: usize,
        /// Order of the groups.
        order: Order,
        /// Number of leading characters of a text that count; 0: all.
        prefix: usize,
    },
    /// One group for each range.
    Ranges(Vec<ValueRange>),
    /// Groups of equal width over numbers.
    Histogram(NumberIntervals),
    /// Groups over datetimes.
    DateHistogram(DateIntervals),
}

/// A metric over the values of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Number of values, which can differ from the number of records.
    Count,
    /// Sum of the integers and floats.
    Sum,
    /// Mean.
    Avg,
    /// Minimum.
    Min,
    /// Maximum.
    Max,
    /// All other metrics.
    Stats,
}

/// The order of `terms` groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// By descending count, then by value.
    Count,
    /// By ascending value.
    Value,
}

/// A number or datetime of each group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupMetric {
    /// The number of records.
    Count,
    /// The result of the nested aggregation at this position.
    Nested(usize),
}

/// The order of groups by a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupOrder {
    /// The number or datetime that determines the order.
    pub metric: GroupMetric,
    /// Whether the group with the smallest number is the first.
    pub is_ascending: bool,
    /// Maximum number of groups to return. For terms, [`AggregationKind::Terms`] contains it.
    pub size: usize,
}

/// A condition that returned groups meet.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupCondition {
    /// The number or datetime that must lie within the bounds.
    pub metric: GroupMetric,
    /// Lower bound.
    pub from: Bound<Scalar>,
    /// Upper bound.
    pub to: Bound<Scalar>,
}

/// A half-open range of values.
#[derive(Clone, Debug, PartialEq)]
pub struct ValueRange {
    /// Name of the range in the response.
    pub name: String,
    /// Lower bound, inclusive.
    pub from: Option<Scalar>,
    /// Upper bound, exclusive.
    pub to: Option<Scalar>,
}

impl ValueRange {
    fn contains(&self, value: &Scalar) -> bool {
        use std::cmp::Ordering::{Equal, Greater, Less};
        self.from.as_ref().is_none_or(|bound| matches!(value.compare(bound), Some(Equal | Greater)))
            && self.to.as_ref().is_none_or(|bound| value.compare(bound) == Some(Less))
    }
}

impl Aggregation {
    /// Returns whether the aggregation groups records.
    pub fn makes_groups(&self) -> bool {
        matches!(
            self.kind,
            AggregationKind::Terms { .. }
                | AggregationKind::Ranges(_)
                | AggregationKind::Histogram(_)
                | AggregationKind::DateHistogram(_)
        )
    }

    /// Returns whether the selection depends on numbers that only the merged result contains.
    pub(super) fn selects_by_metric(&self) -> bool {
        self.order_by.is_some() || !self.having.is_empty()
    }

    /// Returns whether partitions must send all groups: for the selection by a metric, here or in a nested
    /// aggregation. A group that one partition omits would lack a part of its nested groups.
    pub fn needs_all_groups(&self) -> bool {
        self.selects_by_metric() || self.nested.iter().any(|nested| nested.aggregation.needs_all_groups())
    }

    /// Returns whether times count in their [sortable notation](crate::schema::sortable_instant),
    /// so that all notations of an instant are equal. A prefix applies to the stored text.
    pub fn compares_instants(&self) -> bool {
        self.field.as_ref().is_some_and(|field| field.kind.is_none())
            && !matches!(self.kind, AggregationKind::Terms { prefix: 1.., .. })
    }

    /// Calls `visit` with each group of a value.
    pub fn groups_of(&self, datum: Datum<'_>, visit: &mut dyn FnMut(GroupName)) {
        match &self.kind {
            AggregationKind::Terms { prefix, .. } => {
                GroupName::of(datum, *prefix).into_iter().for_each(visit)
            }
            AggregationKind::Ranges(ranges) => {
                let Some(value) = scalar(datum) else { return };
                let text_bytes = if let Scalar::Text(text) = &value { text.len() } else { 0 };
                meter::charge(ranges.len() * (10 + text_bytes / 32));
                for (index, range) in (0..).zip(ranges) {
                    if range.contains(&value) {
                        visit(GroupName::Index(index));
                    }
                }
            }
            AggregationKind::Histogram(intervals) => {
                if let Some(index) = intervals.index(datum) {
                    visit(GroupName::Whole(index));
                }
            }
            AggregationKind::DateHistogram(intervals) => {
                if let Datum::Time(micros) = datum {
                    visit(GroupName::Time(intervals.interval_start(micros)));
                }
            }
            AggregationKind::Metric(_)
            | AggregationKind::Percentiles(_)
            | AggregationKind::Cardinality(_) => {}
        }
    }

    /// Returns how many groups a partition sends at most. More than requested, so that the merged result is
    /// usually [exact](super::has_exact_groups).
    pub fn partition_groups_max(&self) -> usize {
        match &self.kind {
            // By value, each partition sends the same first groups.
            AggregationKind::Terms { size, order: Order::Value, .. } if !self.selects_by_metric() => *size,
            _ if self.needs_all_groups() => GROUPS_MAX,
            AggregationKind::Terms { size, order: Order::Count, .. } => size.saturating_mul(4).max(10_000),
            _ => GROUPS_MAX,
        }
    }
}

fn scalar(datum: Datum<'_>) -> Option<Scalar> {
    Some(match datum {
        Datum::Truth(_) | Datum::Map => return None,
        Datum::Whole(int) => Scalar::Int(int),
        Datum::Float(float) => Scalar::Float(float),
        Datum::Time(micros) => Scalar::Time(micros),
        Datum::Text(text) => Scalar::Text(text.to_owned()),
        Datum::Uuid(id) => Scalar::Text(uuid_text(id)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_by_a_metric_needs_all_outer_groups() {
        let terms = |order, nested| Aggregation {
            field: None,
            kind: AggregationKind::Terms { size: 10, order, prefix: 0 },
            with_empty: false,
            order_by: None,
            having: vec![],
            nested,
        };
        let within = |aggregation| vec![NamedAggregation { name: "a".into(), aggregation }];
        let order_by = GroupOrder { metric: GroupMetric::Count, is_ascending: true, size: usize::MAX };
        let ordered = Aggregation { order_by: Some(order_by), ..terms(Order::Count, vec![]) };
        let plain = terms(Order::Count, within(terms(Order::Count, vec![])));
        assert_eq!(plain.partition_groups_max(), 10_000);
        assert_eq!(terms(Order::Count, within(ordered.clone())).partition_groups_max(), GROUPS_MAX);
        assert_eq!(terms(Order::Value, within(ordered)).partition_groups_max(), 10);
        assert_eq!(Aggregation { order_by: Some(order_by), ..plain }.partition_groups_max(), GROUPS_MAX);
    }
}
