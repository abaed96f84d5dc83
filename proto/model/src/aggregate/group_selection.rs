//! Selects groups by a number of each group, and orders them by it: `having` and `order_by` of a request.
//!
//! Only merged results contain the final numbers. So partitions send all groups of such an aggregation
//! ([`Aggregation::needs_all_groups`]), and the router selects.

use std::cmp::Ordering;
use std::ops::Bound;

use flotilla_meter as meter;

use super::{
    Aggregation, AggregationKind, Group, GroupCondition, GroupMetric, GroupOrder, Groups, Metric,
    PartialAggregation,
};
use crate::charged_sort;
use crate::record::Value;
use crate::scalar::Scalar;
use crate::schema::FieldType;

impl GroupMetric {
    /// Returns the number of a group; `None` if the group has no values for it.
    fn value(self, aggregation: &Aggregation, group: &Group) -> Option<Scalar> {
        meter::charge(50);
        let GroupMetric::Nested(index) = self else { return Some(count(group.count)) };
        let nested = &aggregation.nested.get(index)?.aggregation;
        let value = match (group.nested.get(index)?, &nested.kind) {
            (PartialAggregation::Moments(moments), AggregationKind::Metric(metric)) => {
                moments.metric(*metric, nested.field.as_ref().and_then(|field| field.kind.as_ref()))?
            }
            (PartialAggregation::Quantiles(quantiles), AggregationKind::Percentiles(percents)) => {
                Value::Float(quantiles.values(percents).first().copied()?)
            }
            (PartialAggregation::Distinct(distinct, _), _) => {
                return Some(count(distinct.count()));
            }
            _ => return None,
        };
        let kind = nested.compares_as_datetime(&value).then_some(&FieldType::Datetime);
        // Only a damaged result contains NaN, which has no place in an order.
        Scalar::of(&value, kind).filter(|scalar| !matches!(scalar, Scalar::Float(float) if float.is_nan()))
    }
}

fn count(count: u64) -> Scalar {
    Scalar::Int(count.into())
}

impl GroupOrder {
    /// Compares two groups by their numbers. Groups without a number come last.
    fn compare(self, a: Option<&Scalar>, b: Option<&Scalar>) -> Ordering {
        match (a, b) {
            (Some(a), Some(b)) => {
                let order = a.order(b);
                if self.is_ascending { order } else { order.reverse() }
            }
            (a, b) => b.is_some().cmp(&a.is_some()),
        }
    }
}

impl GroupCondition {
    fn contains(&self, value: &Scalar) -> bool {
        let is_above = match &self.from {
            Bound::Unbounded => true,
            Bound::Included(bound) => value.compare(bound).is_some_and(Ordering::is_ge),
            Bound::Excluded(bound) => value.compare(bound).is_some_and(Ordering::is_gt),
        };
        let is_below = match &self.to {
            Bound::Unbounded => true,
            Bound::Included(bound) => value.compare(bound).is_some_and(Ordering::is_le),
            Bound::Excluded(bound) => value.compare(bound).is_some_and(Ordering::is_lt),
        };
        is_above && is_below
    }
}

impl Aggregation {
    /// Returns whether the result is a single number or datetime, by which groups can be ordered.
    pub fn has_single_result(&self) -> bool {
        match &self.kind {
            AggregationKind::Metric(metric) => *metric != Metric::Stats,
            AggregationKind::Percentiles(percents) => percents.len() == 1,
            AggregationKind::Cardinality(_) => true,
            _ => false,
        }
    }

    /// Returns whether a result of this single metric, or a bound for it, is a datetime.
    pub fn compares_as_datetime(&self, value: &Value) -> bool {
        let (Some(field), AggregationKind::Metric(metric)) = (&self.field, &self.kind) else { return false };
        match (&field.kind, metric) {
            (Some(FieldType::Datetime), Metric::Avg | Metric::Min | Metric::Max) => true,
            (None, Metric::Min | Metric::Max) => matches!(value, Value::Text(_)),
            _ => false,
        }
    }

    /// Returns the requested groups of a merged result, in the requested order.
    pub fn select_groups(&self, mut groups: Groups) -> Groups {
        groups.list.retain(|group| {
            self.having.iter().all(|condition| {
                condition.metric.value(self, group).is_some_and(|value| condition.contains(&value))
            })
        });
        let (order, size) = match (self.order_by, &self.kind) {
            (None, AggregationKind::Terms { size, order, .. }) => return groups.into_first(*size, *order),
            (None, _) => return groups,
            (Some(order), AggregationKind::Terms { size, .. }) => (order, *size),
            (Some(order), _) => (order, order.size),
        };
        let mut numbered: Vec<(Option<Scalar>, Group)> =
            groups.list.into_iter().map(|group| (order.metric.value(self, &group), group)).collect();
        // The sort is stable, so groups with equal numbers stay in the order of their names.
        charged_sort::stable(&mut numbered, |(a, _), (b, _)| order.compare(a.as_ref(), b.as_ref()));
        let omitted: u64 = numbered.iter().skip(size).map(|(_, group)| group.count).sum();
        numbered.truncate(size);
        Groups {
            list: numbered.into_iter().map(|(_, group)| group).collect(),
            other_count: groups.other_count.saturating_add(omitted),
            ..groups
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aggregate::{Datum, Field, GroupName, Moments, NamedAggregation, Order};

    /// Terms with the nested aggregation `price`.
    fn terms(metric: Metric, kind: Option<FieldType>, size: usize) -> Aggregation {
        let field = |name: &str, kind| Some(Field { name: name.into(), path: vec![name.into()], kind });
        let plain = |field, kind| Aggregation {
            field,
            kind,
            with_empty: false,
            order_by: None,
            having: vec![],
            nested: vec![],
        };
        let price = plain(field("price", kind), AggregationKind::Metric(metric));
        let by_shop = AggregationKind::Terms { size, order: Order::Count, prefix: 0 };
        let nested = vec![NamedAggregation { name: "price".into(), aggregation: price }];
        Aggregation { nested, ..plain(field("shop", None), by_shop) }
    }

    fn groups(list: &[(&str, &[Datum<'_>])]) -> Groups {
        let group = |(name, values): &(&str, &[Datum<'_>])| {
            let mut moments = Moments::default();
            values.iter().for_each(|value| moments.add(*value));
            let nested = vec![PartialAggregation::Moments(moments)];
            Group {
                name: GroupName::Text((*name).into()),
                count: values.len() as u64,
                count_error_max: 0,
                nested,
            }
        };
        Groups::of(list.iter().map(group).collect()).unwrap()
    }

    fn names(groups: &Groups) -> Vec<&str> {
        let name = |group| match group {
            &Group { name: GroupName::Text(ref name), .. } => name.as_str(),
            _ => "",
        };
        groups.list.iter().map(name).collect()
    }

    #[test]
    fn groups_are_ordered_by_a_metric() {
        use Datum::{Float, Text, Whole};
        let found = || {
            groups(&[
                ("a", &[Whole(3), Whole(4)]),
                ("b", &[Float(7.5)]),
                ("c", &[Text("free"), Text("free"), Text("free")]),
                ("d", &[Whole(7)]),
            ])
        };
        let by = |is_ascending, size| {
            let order = GroupOrder { metric: GroupMetric::Nested(0), is_ascending, size: usize::MAX };
            Aggregation { order_by: Some(order), ..terms(Metric::Max, None, size) }
        };
        assert_eq!(names(&by(false, 9).select_groups(found())), ["b", "d", "a", "c"]);
        assert_eq!(names(&by(true, 9).select_groups(found())), ["a", "d", "b", "c"]);
        let first = by(false, 2).select_groups(found());
        assert_eq!((names(&first), first.other_count), (vec!["b", "d"], 5));
        let by_count = GroupOrder { metric: GroupMetric::Count, is_ascending: true, size: usize::MAX };
        let by_count = Aggregation { order_by: Some(by_count), ..terms(Metric::Max, None, 9) };
        assert_eq!(names(&by_count.select_groups(found())), ["b", "d", "a", "c"]);
    }

    #[test]
    fn sums_of_decimals_are_compared_exactly() {
        use Datum::Float;
        let found = || groups(&[("a", &[Float(0.3); 11]), ("b", &[Float(0.1), Float(0.2), Float(-0.3)])]);
        let select = |from, to| {
            let having = vec![GroupCondition { metric: GroupMetric::Nested(0), from, to }];
            let selected = Aggregation { having, ..terms(Metric::Sum, None, 9) }.select_groups(found());
            names(&selected).join("")
        };
        let bound = |value| Bound::Included(Scalar::Float(value));
        assert_eq!(select(bound(3.3), bound(3.3)), "a");
        assert_eq!(select(Bound::Excluded(Scalar::Int(0)), Bound::Unbounded), "a");
        assert_eq!(select(bound(0.0), bound(0.0)), "b");
    }

    #[test]
    fn conditions_exclude_groups() {
        use Datum::{Time, Whole};
        let having = |metric, from, to| vec![GroupCondition { metric, from, to }];
        let sums = || groups(&[("a", &[Whole(3), Whole(4)]), ("b", &[Whole(8)]), ("c", &[])]);
        let select = |having| {
            let aggregation = Aggregation { having, ..terms(Metric::Sum, None, 9) };
            let selected = aggregation.select_groups(sums());
            assert_eq!(selected.other_count, 0);
            names(&selected).join("")
        };
        let price = GroupMetric::Nested(0);
        assert_eq!(select(having(price, Bound::Included(Scalar::Int(7)), Bound::Unbounded)), "ab");
        assert_eq!(select(having(price, Bound::Excluded(Scalar::Int(7)), Bound::Unbounded)), "b");
        assert_eq!(select(having(price, Bound::Unbounded, Bound::Excluded(Scalar::Float(7.5)))), "ac");
        assert_eq!(
            select(having(GroupMetric::Count, Bound::Included(Scalar::Int(2)), Bound::Unbounded)),
            "a"
        );

        let latest = having(price, Bound::Included(Scalar::Time(5)), Bound::Unbounded);
        let aggregation = Aggregation { having: latest, ..terms(Metric::Max, Some(FieldType::Datetime), 9) };
        let times = groups(&[("a", &[Time(3), Time(5)]), ("b", &[Time(4)]), ("c", &[])]);
        assert_eq!(names(&aggregation.select_groups(times)), ["a"]);
    }
}
