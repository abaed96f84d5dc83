//! Reference implementation of aggregations: computes them over all records at once, for comparison with the
//! product.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::aggregate::{
    Aggregation, AggregationKind, Datum, Group, Groups, NamedAggregation, PartialAggregation, PartialResult,
    truncate_chars,
};
use flotilla_model::limits::GROUP_BYTES_MAX;
use flotilla_model::record::{Payload, visit_values};

/// Returns the result of `aggregations` over `records`.
pub fn aggregate_naively(records: &[&Payload], aggregations: &[NamedAggregation]) -> PartialResult {
    let tallies = aggregations.iter().map(|named| tally(records, &named.aggregation)).collect();
    PartialResult { records: records.len() as u64, aggregations: tallies }
}

fn tally(records: &[&Payload], aggregation: &Aggregation) -> PartialAggregation {
    let mut tally = PartialAggregation::new(aggregation);
    let mut groups: BTreeMap<_, Vec<&Payload>> = BTreeMap::new();
    let mut other_count = 0;
    let mut missing_count = 0;
    for record in records {
        let mut names = BTreeSet::new();
        let mut long_texts = BTreeSet::new();
        let Some(field) = &aggregation.field else {
            if let PartialAggregation::Moments(moments) = &mut tally {
                moments.add(Datum::Map);
            }
            continue;
        };
        visit_values(record, &field.path, &mut |value| {
            if let Some(datum) = Datum::of(value, field.kind.as_ref()) {
                match &mut tally {
                    PartialAggregation::Moments(moments) => moments.add(datum),
                    PartialAggregation::Quantiles(quantiles) => {
                        datum.number().into_iter().for_each(|n| quantiles.add(n))
                    }
                    PartialAggregation::Distinct(distinct, mode) => {
                        datum.hash().into_iter().for_each(|hash| distinct.add(hash, *mode))
                    }
                    PartialAggregation::Groups(_) => {
                        aggregation.groups_of(datum, &mut |name| {
                            names.insert(name);
                        });
                        long_texts.extend(long_text(aggregation, datum));
                    }
                }
            }
            false
        });
        other_count += long_texts.len() as u64;
        missing_count += u64::from(names.is_empty() && long_texts.is_empty());
        names.into_iter().for_each(|name| groups.entry(name).or_default().push(record));
    }
    if let PartialAggregation::Groups(_) = tally {
        let group = |(name, records): (_, Vec<&Payload>)| {
            let count = records.len() as u64;
            Group {
                name,
                count,
                count_error_max: 0,
                nested: aggregate_naively(&records, &aggregation.nested).aggregations,
            }
        };
        tally = PartialAggregation::Groups(Groups {
            list: groups.into_iter().map(group).collect(),
            other_count,
            count_error_max: 0,
            missing_count,
        });
    }
    tally
}

/// Returns the text of a group that is too long for a name.
fn long_text(aggregation: &Aggregation, datum: Datum<'_>) -> Option<String> {
    let (AggregationKind::Terms { prefix, .. }, Datum::Text(text)) = (&aggregation.kind, datum) else {
        return None;
    };
    let text = truncate_chars(text, *prefix);
    (text.len() > GROUP_BYTES_MAX).then(|| text.to_owned())
}
