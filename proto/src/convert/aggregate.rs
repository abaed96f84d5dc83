//! Aggregations: converts requests and results.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::aggregate::{
    Aggregation, AggregationKind, DateIntervals, DistinctMode, EmptyGroupBudget, Field, Group, GroupName,
    Groups, Metric, Moments, NamedAggregation, NumberIntervals, Order, PartialAggregation, PartialResult,
    Unit, ValueRange, Zone, check_exact_counts,
};
use flotilla_model::filter::Scalar;
use flotilla_model::limits::*;
use flotilla_model::record::Value;
use flotilla_model::schema::{
    CollectionSpec, FieldType, check_max, check_range, sortable_datetime, sortable_instant,
};

use super::enums::WireEnum as _;
use super::group_selection::with_group_selection;
use super::record::{value_from_wire, value_to_wire};
use super::shared_query::SharedFilter;
use crate::v1::aggregation::{DateHistogram, Histogram, Ranges, Terms};
use crate::v1::aggregation_result as result;
use crate::{shard, v1};

type WireAggregations = BTreeMap<String, v1::Aggregation>;

const PERCENTS_DEFAULT: [f64; 7] = [1.0, 5.0, 25.0, 50.0, 75.0, 95.0, 99.0];
const UTC_OFFSET_MAX: i32 = 1_080;

/// Aggregations that are valid for a collection. The default is none.
#[derive(Clone, Debug, Default)]
pub struct CheckedAggregations {
    /// Sorted by name.
    pub list: Vec<NamedAggregation>,
    node_request: shard::AggregateRequest,
}

impl CheckedAggregations {
    /// See [`aggregations_from_wire`].
    pub fn new(wire: &WireAggregations, spec: &CollectionSpec) -> Result<CheckedAggregations, Violation> {
        let list = aggregations_from_wire(wire.clone(), spec)?;
        let node_request = shard::AggregateRequest { aggregations: wire.clone(), ..Default::default() };
        Ok(CheckedAggregations { list, node_request })
    }

    /// Returns the cheapest aggregation, a count of the records.
    pub fn only_count(spec: &CollectionSpec) -> Result<CheckedAggregations, Violation> {
        let kind = Some(v1::aggregation::Kind::Metric(v1::aggregation::Metric::Count.into()));
        let count = v1::Aggregation { kind, ..Default::default() };
        CheckedAggregations::new(&[("count".to_owned(), count)].into(), spec)
    }

    /// Returns the requests to try in turn. In the last one, each partition sends all its groups.
    pub fn rounds(&self) -> impl Iterator<Item = Cow<'_, CheckedAggregations>> {
        iter::once(Cow::Borrowed(self)).chain(iter::once_with(|| Cow::Owned(self.with_all_groups())))
    }

    fn with_all_groups(&self) -> CheckedAggregations {
        let mut node_request = self.node_request.clone();
        let mut pending: Vec<&mut v1::Aggregation> = node_request.aggregations.values_mut().collect();
        while let Some(wire) = pending.pop() {
            if let Some(v1::aggregation::Kind::Terms(terms)) = &wire.kind
                && Order::from_wire(terms.order) == Some(Order::Count)
            {
                // For any other order, partitions omit nothing. The router orders as requested.
                wire.order_by = Some(v1::aggregation::OrderBy { ascending: true, ..Default::default() });
            }
            pending.extend(wire.aggregations.values_mut());
        }
        CheckedAggregations { list: self.list.clone(), node_request }
    }

    /// Returns the request to a partition, without its target. `view` is 0 for the newest one.
    pub fn node_request(&self, shared_filter: Option<SharedFilter>, view: u64) -> shard::AggregateRequest {
        shard::AggregateRequest { shared_filter, view, ..self.node_request.clone() }
    }
}

/// Converts the aggregations of a request and checks them against the collection. Returns them sorted by
/// name.
///
/// # Errors
/// A violation that contains the aggregation, the limit and the value.
pub fn aggregations_from_wire(
    wire: WireAggregations,
    spec: &CollectionSpec,
) -> Result<Vec<NamedAggregation>, Violation> {
    let mut total = 0;
    let aggregations = convert_level("aggregations", wire, spec, 1, &mut total)?;
    if aggregations.is_empty() {
        return Err(Violation::new("aggregations", "is empty; at least one is needed"));
    }
    Ok(aggregations)
}

fn convert_level(
    location: &str,
    wire: WireAggregations,
    spec: &CollectionSpec,
    depth: usize,
    total: &mut usize,
) -> Result<Vec<NamedAggregation>, Violation> {
    if wire.is_empty() {
        return Ok(vec![]);
    }
    check_max("aggregations", "levels", AGGREGATION_DEPTH_MAX, depth)?;
    *total += wire.len();
    check_max("aggregations", "aggregations", AGGREGATIONS_MAX, *total)?;
    let mut level = Vec::with_capacity(wire.len());
    for (name, wire) in wire {
        let location = format!("{location}.{name}");
        if name.is_empty() {
            return Err(Violation::new(location, "the name is empty"));
        }
        check_max(&location, "bytes in the name", NAME_BYTES_MAX, name.len())?;
        if wire.ignore_own_filter {
            let reason = "requires an aggregation at the top level of a search, over its matches";
            return Err(Violation::new(format!("{location}.ignore_own_filter"), reason));
        }
        let field = field_from_wire(&location, &wire, spec)?;
        let declared = field.as_ref().and_then(|field| field.kind.as_ref());
        let with_empty = with_empty(&wire.kind);
        let kind = kind_from_wire(&location, wire.kind, declared)?;
        let aggregation =
            Aggregation { field, kind, with_empty, order_by: None, having: vec![], nested: vec![] };
        if !wire.aggregations.is_empty() && !aggregation.makes_groups() {
            return Err(Violation::new(location, "it forms no groups and cannot contain other aggregations"));
        }
        let nested = convert_level(&location, wire.aggregations, spec, depth + 1, total)?;
        let aggregation = Aggregation { nested, ..aggregation };
        let aggregation = with_group_selection(&location, aggregation, wire.order_by, wire.having)?;
        level.push(NamedAggregation { name, aggregation });
    }
    Ok(level)
}

fn field_from_wire(
    location: &str,
    wire: &v1::Aggregation,
    spec: &CollectionSpec,
) -> Result<Option<Field>, Violation> {
    use v1::aggregation::{Kind as WireKind, Metric as WireMetric};
    if wire.field.is_empty() {
        if wire.kind == Some(WireKind::Metric(WireMetric::Count.into())) {
            return Ok(None);
        }
        return Err(Violation::new(
            format!("{location}.field"),
            "is missing; every aggregation except a count requires it",
        ));
    }
    let kind = spec.declared_type(&format!("{location}.field"), &wire.field)?;
    if kind == Some(FieldType::Geo) {
        let reason = format!(
            "`{}` is declared as geo and cannot be aggregated; count the matches of a filter instead",
            wire.field
        );
        return Err(Violation::new(format!("{location}.field"), reason));
    }
    let path = wire.field.split('.').map(str::to_owned).collect();
    Ok(Some(Field { name: wire.field.clone(), path, kind }))
}

fn kind_from_wire(
    location: &str,
    wire: Option<v1::aggregation::Kind>,
    declared: Option<&FieldType>,
) -> Result<AggregationKind, Violation> {
    use v1::aggregation::Kind as WireKind;
    let is_number = matches!(declared, None | Some(FieldType::Integer | FieldType::Float));
    let is_time = declared == Some(&FieldType::Datetime);
    let kind = declared;
    let declared = declared.map_or_else(|| "undeclared".to_owned(), FieldType::name);
    Ok(match wire {
        None => return reject(location, "the kind of aggregation is missing".to_owned()),
        Some(WireKind::Metric(metric)) => match Metric::from_wire(metric) {
            None => return Err(Violation::range(format!("{location}.metric"), 1, 6, metric)),
            Some(metric @ (Metric::Count | Metric::Stats)) => AggregationKind::Metric(metric),
            Some(Metric::Sum) if is_time => return reject(location, "datetimes have no sum".to_owned()),
            Some(metric) if is_number || is_time => AggregationKind::Metric(metric),
            _ => return reject(location, format!("it needs numbers, the field is declared as {declared}")),
        },
        Some(WireKind::Percentiles(_) | WireKind::Histogram(_)) if !is_number => {
            return reject(location, format!("it needs numbers, the field is declared as {declared}"));
        }
        Some(WireKind::Percentiles(options)) => percents(location, options.percents)?,
        Some(WireKind::Cardinality(options)) => AggregationKind::Cardinality(if options.exact {
            DistinctMode::Exact
        } else {
            DistinctMode::Estimated
        }),
        Some(WireKind::Terms(options)) => terms(location, options)?,
        Some(WireKind::Ranges(options)) => ranges(location, options, kind)?,
        Some(WireKind::Histogram(Histogram { interval, offset, with_empty: _ })) => {
            if !(interval.is_finite() && interval > 0.0) {
                return reject(location, format!("interval: must be above 0, got {interval}"));
            }
            if !offset.is_finite() {
                return reject(location, format!("offset: must be finite, got {offset}"));
            }
            AggregationKind::Histogram(NumberIntervals::new(interval, offset))
        }
        Some(WireKind::DateHistogram(_)) if !is_time => {
            return reject(
                location,
                format!("it needs a field that is declared as datetime, but this one is {declared}"),
            );
        }
        Some(WireKind::DateHistogram(options)) => date_intervals(location, options)?,
    })
}

fn reject<T>(location: &str, reason: String) -> Result<T, Violation> {
    Err(Violation::new(location, reason))
}

fn with_empty(wire: &Option<v1::aggregation::Kind>) -> bool {
    use v1::aggregation::Kind as WireKind;
    match wire {
        Some(WireKind::Histogram(options)) => options.with_empty,
        Some(WireKind::DateHistogram(options)) => options.with_empty,
        _ => false,
    }
}

fn percents(location: &str, percents: Vec<f64>) -> Result<AggregationKind, Violation> {
    check_max(&format!("{location}.percents"), "percents", PERCENTS_MAX, percents.len())?;
    if let Some(invalid) = percents.iter().find(|percent| !(0.0..=100.0).contains(*percent)) {
        return Err(Violation::range(format!("{location}.percents"), 0, 100, invalid));
    }
    Ok(AggregationKind::Percentiles(if percents.is_empty() { PERCENTS_DEFAULT.to_vec() } else { percents }))
}

fn terms(location: &str, options: Terms) -> Result<AggregationKind, Violation> {
    let size = if options.size == 0 { TERMS_DEFAULT } else { options.size };
    check_range(&format!("{location}.size"), 1, TERMS_MAX, size)?;
    let order = Order::from_wire(options.order)
        .ok_or_else(|| Violation::range(format!("{location}.order"), 0, 2, options.order))?;
    let prefix = options.prefix_chars as usize;
    check_range(&format!("{location}.prefix_chars"), 0, GROUP_BYTES_MAX, prefix)?;
    Ok(AggregationKind::Terms { size: size as usize, order, prefix })
}

fn ranges(location: &str, options: Ranges, kind: Option<&FieldType>) -> Result<AggregationKind, Violation> {
    check_max(&format!("{location}.ranges"), "ranges", RANGES_MAX, options.ranges.len())?;
    if options.ranges.is_empty() {
        return Err(Violation::new(format!("{location}.ranges"), "at least one is needed"));
    }
    let mut ranges = Vec::with_capacity(options.ranges.len());
    for (index, range) in options.ranges.into_iter().enumerate() {
        let location = format!("{location}.ranges[{index}]");
        check_max(&location, "bytes in the name", NAME_BYTES_MAX, range.name.len())?;
        let from = bound_from_wire(&location, "from", kind, range.from)?;
        let to = bound_from_wire(&location, "to", kind, range.to)?;
        let name = if range.name.is_empty() {
            format!("{} to {}", bound_label(&from), bound_label(&to))
        } else {
            range.name
        };
        ranges.push(ValueRange { name, from: from.map(|bound| bound.0), to: to.map(|bound| bound.0) });
    }
    Ok(AggregationKind::Ranges(ranges))
}

fn bound_from_wire(
    location: &str,
    side: &str,
    kind: Option<&FieldType>,
    value: Option<v1::Value>,
) -> Result<Option<(Scalar, Value)>, Violation> {
    let Some(value) = value else { return Ok(None) };
    let location = format!("{location}.{side}");
    let value = value_from_wire(&location, value)?;
    let scalar = match (&value, kind) {
        (Value::Text(text), None) if text.contains(':') => {
            Some(Scalar::Text(sortable_datetime(text).unwrap_or_else(|| text.clone())))
        }
        _ => Scalar::of(&value, kind).filter(|scalar| !matches!(scalar, Scalar::Bool(_))),
    };
    let scalar = scalar.ok_or_else(|| {
        Violation::new(location, format!("a value of type {} is not a valid bound", value.type_name()))
    })?;
    Ok(Some((scalar, value)))
}

fn bound_label(bound: &Option<(Scalar, Value)>) -> String {
    let Some((_, value)) = bound else { return "*".to_owned() };
    match value {
        Value::Int(int) => int.to_string(),
        Value::Unsigned(int) => int.to_string(),
        Value::Float(float) => float.to_string(),
        Value::Text(text) => text.clone(),
        other => other.type_name().to_owned(),
    }
}

fn date_intervals(location: &str, options: DateHistogram) -> Result<AggregationKind, Violation> {
    let unit = Unit::from_wire(options.unit);
    check_range(&format!("{location}.unit"), 0, 5, options.unit)?;
    let width = i64::try_from(options.interval_ms).ok().and_then(|millis| millis.checked_mul(1_000));
    let step = match (unit, width) {
        (Some(unit), Some(0)) => Ok(unit),
        (None, Some(width)) if width > 0 => Err(width),
        (_, None) => {
            let location = format!("{location}.interval_ms");
            return Err(Violation::range(location, 1, i64::MAX / 1_000, options.interval_ms));
        }
        _ => return Err(Violation::new(location, "it needs either an interval_ms above 0 or a unit")),
    };
    Ok(AggregationKind::DateHistogram(DateIntervals { step, zone: zone(location, &options)? }))
}

fn zone(location: &str, options: &DateHistogram) -> Result<Zone, Violation> {
    let minutes = options.utc_offset_minutes;
    check_range(&format!("{location}.utc_offset_minutes"), -UTC_OFFSET_MAX, UTC_OFFSET_MAX, minutes)?;
    let name = &options.time_zone;
    if name.is_empty() {
        return Ok(Zone::Fixed(i64::from(minutes) * 60_000_000));
    }
    let location = format!("{location}.time_zone");
    check_max(&location, "bytes", NAME_BYTES_MAX, name.len())?;
    if minutes != 0 || options.interval_ms != 0 {
        return Err(Violation::new(location, "cannot be combined with utc_offset_minutes or interval_ms"));
    }
    Zone::named(name).ok_or_else(|| {
        Violation::new(
            location,
            format!("unknown time zone {name:?}; use an IANA name such as Europe/Berlin"),
        )
    })
}

/// Converts the result to a response without coverage.
///
/// # Errors
/// The histograms have too many empty groups, or an exact count has too many distinct values.
pub fn aggregate_response_to_wire(
    aggregations: &[NamedAggregation],
    partial: PartialResult,
) -> Result<v1::AggregateResponse, Violation> {
    check_exact_counts(aggregations, &partial.aggregations)?;
    let results = results(aggregations, partial.aggregations, &mut EmptyGroupBudget::default())?;
    Ok(v1::AggregateResponse { count: partial.records, results, coverage: None })
}

type Results = BTreeMap<String, v1::AggregationResult>;

fn results(
    aggregations: &[NamedAggregation],
    partials: Vec<PartialAggregation>,
    budget: &mut EmptyGroupBudget,
) -> Result<Results, Violation> {
    let results = aggregations.iter().zip(partials).map(|(named, partial)| {
        meter::charge(200);
        meter::reserve(size_of::<(String, v1::AggregationResult)>() + named.name.len());
        let kind = Some(result_to_wire(&named.aggregation, partial, budget)?);
        Ok((named.name.clone(), v1::AggregationResult { kind }))
    });
    results.collect()
}

fn result_to_wire(
    aggregation: &Aggregation,
    partial: PartialAggregation,
    budget: &mut EmptyGroupBudget,
) -> Result<result::Kind, Violation> {
    let kind = aggregation.field.as_ref().and_then(|field| field.kind.as_ref());
    Ok(match (partial, &aggregation.kind) {
        (PartialAggregation::Moments(moments), AggregationKind::Metric(metric)) => {
            metric_result(&moments, *metric, kind)
        }
        (PartialAggregation::Quantiles(quantiles), AggregationKind::Percentiles(percents)) => {
            meter::reserve(2 * size_of_val(percents.as_slice()));
            result::Kind::Percentiles(result::Percentiles {
                percents: percents.clone(),
                values: quantiles.values(percents),
                relative_error: quantiles.relative_error(),
            })
        }
        (PartialAggregation::Distinct(distinct, _), _) => result::Kind::Cardinality(result::Cardinality {
            value: distinct.count(),
            relative_error: distinct.relative_error(),
        }),
        (PartialAggregation::Groups(groups), _) => {
            let groups = aggregation.insert_empty_groups(groups, budget)?;
            result::Kind::Buckets(buckets_to_wire(aggregation, groups, kind, budget)?)
        }
        // Unreachable: the results match their aggregations.
        (PartialAggregation::Moments(_) | PartialAggregation::Quantiles(_), _) => {
            result::Kind::Value(value_to_wire(&Value::Null))
        }
    })
}

fn metric_result(moments: &Moments, metric: Metric, kind: Option<&FieldType>) -> result::Kind {
    if metric != Metric::Stats {
        return result::Kind::Value(value_to_wire(&moments.metric(metric, kind).unwrap_or(Value::Null)));
    }
    let [sum, avg, min, max] = [Metric::Sum, Metric::Avg, Metric::Min, Metric::Max]
        .map(|metric| moments.metric(metric, kind).as_ref().map(value_to_wire));
    result::Kind::Stats(result::Stats { count: moments.value_count(), sum, avg, min, max })
}

fn buckets_to_wire(
    aggregation: &Aggregation,
    groups: Groups,
    kind: Option<&FieldType>,
    budget: &mut EmptyGroupBudget,
) -> Result<result::Buckets, Violation> {
    let groups = aggregation.select_groups(groups);
    let Groups { other_count, missing_count, .. } = groups;
    meter::reserve(groups.list.len() * size_of::<result::Bucket>());
    let mut buckets = Vec::with_capacity(groups.list.len());
    for group in groups.list {
        meter::charge(200);
        let value = bucket_value(aggregation, &group, kind);
        // The default name of a range contains its bounds, which can be long texts.
        if let Value::Text(text) = &value {
            meter::reserve(text.len());
        }
        let value = Some(value_to_wire(&value));
        let results = results(&aggregation.nested, group.nested, budget)?;
        buckets.push(result::Bucket { value, count: group.count, results });
    }
    Ok(result::Buckets { buckets, other_count, count_error_max: 0, missing_count })
}

/// Returns the value that identifies a group in a response: the name of its range, the start of its interval,
/// or its term.
fn bucket_value(aggregation: &Aggregation, group: &Group, kind: Option<&FieldType>) -> Value {
    match &aggregation.kind {
        AggregationKind::Ranges(value_ranges) => {
            let GroupName::Index(index) = group.name else { return Value::Null };
            let range = usize::try_from(index).ok().and_then(|index| value_ranges.get(index));
            range.map_or(Value::Null, |range| Value::Text(range.name.clone()))
        }
        AggregationKind::Histogram(intervals) => {
            let GroupName::Whole(index) = group.name else { return Value::Null };
            intervals.start(index, kind)
        }
        AggregationKind::DateHistogram(intervals) => {
            let GroupName::Time(start) = group.name else { return Value::Null };
            intervals.zone.time_value(start)
        }
        _ => match group.name.value(kind) {
            Value::Text(text) if aggregation.compares_instants() && sortable_instant(&text).is_some() => {
                Value::Text(text + "Z")
            }
            value => value,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_time_zones_are_rejected() {
        let days = DateHistogram { unit: 1, time_zone: "Europe/Berlin".into(), ..Default::default() };
        assert!(date_intervals("a", days.clone()).is_ok());
        for (options, expected) in [
            (DateHistogram { time_zone: "Mars".into(), ..days.clone() }, "unknown time zone \"Mars\""),
            (DateHistogram { time_zone: "x".repeat(256), ..days.clone() }, "256 bytes, the limit is 255"),
            (DateHistogram { utc_offset_minutes: 60, ..days.clone() }, "cannot be combined"),
            (DateHistogram { unit: 0, interval_ms: 1_000, ..days }, "cannot be combined"),
        ] {
            let error = date_intervals("a", options).unwrap_err().to_string();
            assert!(error.starts_with(&format!("a.time_zone: {expected}")), "{error}");
        }
    }
}
