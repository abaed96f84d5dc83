//! Finds the counts in merged results that should be exact, but are not.

use flotilla_meter as meter;

use super::{AggregationKind, DistinctMode, NamedAggregation, Order, PartialAggregation};
use crate::Violation;
use crate::limits::DISTINCT_VALUES_MAX;

/// Returns whether the groups that partitions have omitted cannot change the response.
pub fn has_exact_groups(aggregations: &[NamedAggregation], results: &[PartialAggregation]) -> bool {
    aggregations.iter().zip(results).all(|(NamedAggregation { aggregation, .. }, result)| {
        let PartialAggregation::Groups(groups) = result else { return true };
        meter::charge(10 + 20 * groups.list.len());
        // The response contains no group with fewer records.
        let count_min = match aggregation.kind {
            AggregationKind::Terms { size, order: Order::Count, .. }
                if size <= groups.list.len() && !aggregation.selects_by_metric() =>
            {
                let mut counts: Vec<u64> = groups.list.iter().map(|group| group.count).collect();
                *counts.select_nth_unstable(groups.list.len() - size.max(1)).1
            }
            _ => 1,
        };
        let mut candidates =
            groups.list.iter().filter(|group| group.count.saturating_add(group.count_error_max) >= count_min);
        groups.count_error_max < count_min
            && candidates.all(|group| {
                group.count_error_max == 0 && has_exact_groups(&aggregation.nested, &group.nested)
            })
    })
}

/// Rejects an exact count of distinct values that has exceeded its limit, and has become an estimate. Call it
/// before the selection of groups, which can depend on the counts.
///
/// # Errors
/// A violation that contains the aggregation, the limit and the estimate.
pub fn check_exact_counts(
    aggregations: &[NamedAggregation],
    results: &[PartialAggregation],
) -> Result<(), Violation> {
    let Some((path, estimate)) = find_estimate(aggregations, results) else { return Ok(()) };
    // The estimate can be slightly below the limit.
    let count = estimate.max(DISTINCT_VALUES_MAX as u64 + 1);
    let description = format!(
        "about {count} distinct values, the limit of an exact count is {DISTINCT_VALUES_MAX}: narrow the filter, or accept an \
         estimate"
    );
    Err(Violation::new(format!("aggregations.{path}.exact"), description))
}

/// Returns the dotted names and the estimate of the first such count.
fn find_estimate(aggregations: &[NamedAggregation], results: &[PartialAggregation]) -> Option<(String, u64)> {
    meter::charge(10 + 5 * results.len());
    aggregations.iter().zip(results).find_map(|(named, result)| match result {
        PartialAggregation::Distinct(counter, DistinctMode::Exact) if counter.relative_error() > 0.0 => {
            Some((named.name.clone(), counter.count()))
        }
        PartialAggregation::Groups(groups) => {
            let nested = &named.aggregation.nested;
            let (path, estimate) =
                groups.list.iter().find_map(|group| find_estimate(nested, &group.nested))?;
            Some((format!("{}.{path}", named.name), estimate))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::aggregate::distinct::hash;
    use crate::aggregate::{Aggregation, DistinctCounter, Group, GroupName, Groups, PartialResult};

    proptest::proptest! {
        #[test]
        fn groups_that_count_as_exact_equal_those_of_all_values(
            partitions in proptest::collection::vec(proptest::collection::vec(0..6_u64, 8), 2..4),
            size in 1..4_usize,
        ) {
            let kind = AggregationKind::Terms { size, order: Order::Count, prefix: 0 };
            let aggregation = Aggregation {
                field: None, kind, with_empty: false, order_by: None, having: vec![], nested: vec![],
            };
            let aggregations = [NamedAggregation { name: "terms".into(), aggregation }];
            let first_groups = |keep: usize| {
                let mut merged = PartialResult::new(&aggregations);
                for counts in &partitions {
                    let list = (0..).zip(counts).filter(|(_, count)| **count > 0).map(|(name, count)| Group {
                        name: GroupName::Whole(name),
                        count: count.pow(2),
                        count_error_max: 0,
                        nested: vec![],
                    });
                    let mut groups = Groups::of(list.collect()).unwrap();
                    groups.truncate_partial(keep, Order::Count);
                    merged.aggregations[0].merge(PartialAggregation::Groups(groups)).unwrap();
                }
                let is_exact = has_exact_groups(&aggregations, &merged.aggregations);
                let PartialAggregation::Groups(groups) = merged.aggregations.remove(0) else { panic!() };
                let first = groups.into_first(size, Order::Count);
                is_exact.then_some((first.list, first.other_count))
            };
            let exact = first_groups(8).unwrap();
            for keep in size..8 {
                proptest::prop_assert!(first_groups(keep).is_none_or(|first| first == exact), "{keep}");
            }
        }
    }

    fn partition_result(values: Range<u64>) -> PartialResult {
        let mut counter = DistinctCounter::default();
        values.for_each(|value| counter.add(hash(0, &value.to_le_bytes()), DistinctMode::Exact));
        PartialResult {
            records: 0,
            aggregations: vec![PartialAggregation::Distinct(counter, DistinctMode::Exact)],
        }
    }

    #[test]
    fn count_is_exact_up_to_the_limit_and_rejected_above() {
        let aggregation = Aggregation {
            field: None,
            kind: AggregationKind::Cardinality(DistinctMode::Exact),
            with_empty: false,
            order_by: None,
            having: Vec::new(),
            nested: Vec::new(),
        };
        let aggregations = [NamedAggregation { name: "users".into(), aggregation }];
        let limit = DISTINCT_VALUES_MAX as u64;
        let mut merged = partition_result(5_000..limit);
        let encoded = partition_result(0..10_000).encode().unwrap();
        merged.merge(PartialResult::decode(&encoded, &aggregations).unwrap()).unwrap();
        assert_eq!(check_exact_counts(&aggregations, &merged.aggregations), Ok(()));
        let PartialAggregation::Distinct(counter, _) = &merged.aggregations[0] else { panic!() };
        assert_eq!((counter.count(), counter.relative_error()), (limit, 0.0));

        merged.merge(partition_result(limit..limit + 1)).unwrap();
        assert!(merged.bytes() < 20_000, "the counter drops its values");
        let error = check_exact_counts(&aggregations, &merged.aggregations).unwrap_err().to_string();
        assert!(error.starts_with("aggregations.users.exact: about 10"), "{error}");
        assert!(error.contains("the limit of an exact count is 1000000"), "{error}");

        let estimated =
            vec![PartialAggregation::Distinct(DistinctCounter::default(), DistinctMode::Estimated)];
        let other_mode = PartialResult { records: 0, aggregations: estimated }.encode().unwrap();
        assert!(PartialResult::decode(&other_mode, &aggregations).is_err());
    }
}
