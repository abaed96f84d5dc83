//! Counts the values that a sum, mean, minimum or maximum ignores, because they are text or booleans.

use std::collections::BTreeMap;

use flotilla_meter as meter;

use super::{AggregationKind, NamedAggregation, PartialAggregation};

/// Returns the number of ignored values by field, without fields that have none.
pub fn ignored_values<'a>(
    aggregations: &'a [NamedAggregation],
    results: &[PartialAggregation],
) -> BTreeMap<&'a str, u64> {
    meter::charge(20 + 20 * results.len());
    let mut ignored: BTreeMap<&str, u64> = BTreeMap::new();
    for (NamedAggregation { aggregation, .. }, result) in aggregations.iter().zip(results) {
        match (result, &aggregation.field) {
            (PartialAggregation::Moments(moments), Some(field))
                if let AggregationKind::Metric(metric) = aggregation.kind
                    && let count @ 1.. = moments.ignored_count(metric) =>
            {
                keep_max(&mut ignored, &field.name, count);
            }
            (PartialAggregation::Groups(groups), _) => {
                let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
                for group in &groups.list {
                    for (field, count) in ignored_values(&aggregation.nested, &group.nested) {
                        *totals.entry(field).or_default() += count;
                    }
                }
                totals.into_iter().for_each(|(field, count)| keep_max(&mut ignored, field, count));
            }
            _ => {}
        }
    }
    ignored
}

/// Several metrics of one field ignore the same values, so their counts must not be added.
fn keep_max<'a>(ignored: &mut BTreeMap<&'a str, u64>, field: &'a str, count: u64) {
    let max = ignored.entry(field).or_default();
    *max = count.max(*max);
}

#[cfg(test)]
mod tests {
    use super::super::{Aggregation, Datum, Field, Group, GroupName, Groups, Metric, Moments, Order};
    use super::*;

    fn named(field: &str, kind: AggregationKind, nested: Vec<NamedAggregation>) -> NamedAggregation {
        let field = Some(Field { name: field.to_owned(), path: vec![field.to_owned()], kind: None });
        let aggregation =
            Aggregation { field, kind, with_empty: false, order_by: None, having: vec![], nested };
        NamedAggregation { name: "a".to_owned(), aggregation }
    }

    #[test]
    fn ignored_values_of_all_groups_are_counted() {
        let metrics = || {
            [Metric::Sum, Metric::Max, Metric::Count]
                .map(|metric| named("price", AggregationKind::Metric(metric), vec![]))
                .to_vec()
        };
        let mut moments = Moments::default();
        for datum in [Datum::Whole(1), Datum::Text("2"), Datum::Truth(true)] {
            moments.add(datum);
        }
        let results = vec![PartialAggregation::Moments(moments); 3];
        assert_eq!(ignored_values(&metrics(), &results), [("price", 2)].into());
        assert_eq!(ignored_values(&metrics()[2..], &results[2..]), BTreeMap::new());
        let terms = AggregationKind::Terms { size: 10, order: Order::Count, prefix: 0 };
        let by_shop = [named("shop", terms, metrics())];
        let group = |name: i128| Group {
            name: GroupName::Whole(name),
            count: 3,
            count_error_max: 0,
            nested: results.clone(),
        };
        let groups = Groups { list: vec![group(1), group(2)], ..Groups::default() };
        assert_eq!(ignored_values(&by_shop, &[PartialAggregation::Groups(groups)]), [("price", 4)].into());
    }
}
