//! Aggregations over records and over groups of records.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use flotilla_model::record::Value;
use flotilla_proto::convert::{value_from_wire, value_to_wire};
use flotilla_proto::v1;
pub use flotilla_proto::v1::aggregation::date_histogram::Unit;
use flotilla_proto::v1::aggregation::{
    self, Cardinality, DateHistogram, Having, Histogram, Kind, Metric, OrderBy, Percentiles, Range, Ranges,
    Terms,
};
use flotilla_proto::v1::aggregation_result::{self, Kind as ResultKind};

use crate::{Client, Error, ReadOptions, Result};

/// An aggregation request: named aggregations over the records that match a filter.
///
/// ```
/// use flotilla_client::{Aggregate, Aggregation, filter};
///
/// let by_owner = Aggregation::terms("owner").size(5).with("cores", Aggregation::sum("cpu"));
/// let request = Aggregate::new().filter(filter::eq("power_state", "on")).with("owners", by_owner);
/// ```
#[derive(Clone, Debug, Default)]
pub struct Aggregate {
    pub(crate) wire: v1::AggregateRequest,
    pub(crate) read: ReadOptions,
}

impl Aggregate {
    /// No aggregations. Add at least one before sending the request.
    pub fn new() -> Aggregate {
        Aggregate::default()
    }

    /// Adds an aggregation under this name.
    pub fn with(mut self, name: &str, aggregation: Aggregation) -> Aggregate {
        self.wire.aggregations.insert(name.to_owned(), aggregation.0);
        self
    }
}

/// A metric or a grouping. `flotilla/v1/aggregate.proto` contains the exact definitions.
#[derive(Clone, Debug, PartialEq)]
pub struct Aggregation(pub(crate) v1::Aggregation);

impl Aggregation {
    fn new(field: &str, kind: Kind) -> Aggregation {
        Aggregation(v1::Aggregation { field: field.to_owned(), kind: Some(kind), ..Default::default() })
    }

    fn metric(field: &str, metric: Metric) -> Aggregation {
        Aggregation::new(field, Kind::Metric(metric.into()))
    }

    /// Number of values of the field; with an empty field name, number of records.
    pub fn count(field: &str) -> Aggregation {
        Aggregation::metric(field, Metric::Count)
    }

    /// Exact sum of the numeric values.
    pub fn sum(field: &str) -> Aggregation {
        Aggregation::metric(field, Metric::Sum)
    }

    /// Mean of the values.
    pub fn avg(field: &str) -> Aggregation {
        Aggregation::metric(field, Metric::Avg)
    }

    /// Smallest value.
    pub fn min(field: &str) -> Aggregation {
        Aggregation::metric(field, Metric::Min)
    }

    /// Largest value.
    pub fn max(field: &str) -> Aggregation {
        Aggregation::metric(field, Metric::Max)
    }

    /// Count, sum, mean, minimum and maximum.
    pub fn stats(field: &str) -> Aggregation {
        Aggregation::metric(field, Metric::Stats)
    }

    /// Percentiles, given as percents from 0 to 100. Default if empty: 1, 5, 25, 50, 75, 95 and 99.
    pub fn percentiles(field: &str, percents: &[f64]) -> Aggregation {
        Aggregation::new(field, Kind::Percentiles(Percentiles { percents: percents.to_vec() }))
    }

    /// Number of distinct values. Above 4,096 it is an estimate, unless it is [exact](Aggregation::exact).
    pub fn cardinality(field: &str) -> Aggregation {
        Aggregation::new(field, Kind::Cardinality(Cardinality::default()))
    }

    /// Never estimates. The request fails if a count exceeds 1,000,000. Only for a cardinality.
    pub fn exact(mut self) -> Aggregation {
        if let Some(Kind::Cardinality(cardinality)) = &mut self.0.kind {
            cardinality.exact = true;
        }
        self
    }

    /// One bucket per value. Returns the ten largest buckets by default.
    pub fn terms(field: &str) -> Aggregation {
        Aggregation::new(field, Kind::Terms(Terms::default()))
    }

    /// One bucket per range. A range includes its start and excludes its end; `None` means unbounded.
    pub fn ranges(
        field: &str,
        ranges: impl IntoIterator<Item = (Option<Value>, Option<Value>)>,
    ) -> Aggregation {
        let ranges = ranges.into_iter().map(|(from, to)| Range {
            name: String::new(),
            from: from.as_ref().map(value_to_wire),
            to: to.as_ref().map(value_to_wire),
        });
        Aggregation::new(field, Kind::Ranges(Ranges { ranges: ranges.collect() }))
    }

    /// Buckets of numbers, each `interval` wide.
    pub fn histogram(field: &str, interval: f64) -> Aggregation {
        Aggregation::new(field, Kind::Histogram(Histogram { interval, ..Default::default() }))
    }

    /// Date histogram by calendar unit, in UTC or in a [time zone](Aggregation::time_zone).
    pub fn by_date(field: &str, unit: Unit) -> Aggregation {
        let histogram = DateHistogram { unit: unit.into(), ..Default::default() };
        Aggregation::new(field, Kind::DateHistogram(histogram))
    }

    /// Starts days in the time zone with this IANA name, such as `Europe/Berlin`. Only for
    /// [`Aggregation::by_date`].
    pub fn time_zone(mut self, name: &str) -> Aggregation {
        if let Some(Kind::DateHistogram(histogram)) = &mut self.0.kind {
            histogram.time_zone = name.to_owned();
        }
        self
    }

    /// Date histogram with a fixed interval in milliseconds.
    pub fn by_time(field: &str, interval_ms: u64) -> Aggregation {
        Aggregation::new(field, Kind::DateHistogram(DateHistogram { interval_ms, ..Default::default() }))
    }

    /// Also returns empty buckets between the first and the last used one, at most 100,000. Only for
    /// histograms.
    pub fn with_empty(mut self) -> Aggregation {
        match &mut self.0.kind {
            Some(Kind::Histogram(histogram)) => histogram.with_empty = true,
            Some(Kind::DateHistogram(histogram)) => histogram.with_empty = true,
            _ => {}
        }
        self
    }

    /// Maximum number of buckets: for terms, 1 to 10,000. Ranges and histograms return all buckets unless the
    /// request orders them by a metric; set the order first.
    pub fn size(mut self, size: u32) -> Aggregation {
        match (&mut self.0.kind, &mut self.0.order_by) {
            (Some(Kind::Terms(terms)), _) => terms.size = size,
            (_, Some(order_by)) => order_by.size = size,
            _ => {}
        }
        self
    }

    /// Orders buckets by the result of a nested aggregation, the largest first. An empty name is the number
    /// of records.
    ///
    /// ```
    /// use flotilla_client::Aggregation;
    ///
    /// let revenue = Aggregation::sum("price");
    /// let best_shops =
    ///     Aggregation::terms("shop").with("revenue", revenue).order_by_largest("revenue").size(5);
    /// ```
    pub fn order_by_largest(self, metric: &str) -> Aggregation {
        self.order_by(metric, false)
    }

    /// Like [`Aggregation::order_by_largest`], the smallest first.
    pub fn order_by_smallest(self, metric: &str) -> Aggregation {
        self.order_by(metric, true)
    }

    fn order_by(mut self, metric: &str, ascending: bool) -> Aggregation {
        self.0.order_by = Some(OrderBy { metric: metric.to_owned(), ascending, size: 0 });
        self
    }

    /// Returns only buckets for which the result of a nested aggregation is in this range. An empty name is
    /// the number of records. Several conditions must all hold.
    ///
    /// ```
    /// use flotilla_client::{Aggregation, Value};
    ///
    /// let shops = Aggregation::terms("shop").with("revenue", Aggregation::sum("price"));
    /// let large_shops = shops.having("revenue", Value::from(1_000)..);
    /// ```
    pub fn having(mut self, metric: &str, range: impl RangeBounds<Value>) -> Aggregation {
        let mut having = Having { metric: metric.to_owned(), ..Having::default() };
        match range.start_bound() {
            Bound::Included(value) => having.gte = Some(value_to_wire(value)),
            Bound::Excluded(value) => having.gt = Some(value_to_wire(value)),
            Bound::Unbounded => {}
        }
        match range.end_bound() {
            Bound::Included(value) => having.lte = Some(value_to_wire(value)),
            Bound::Excluded(value) => having.lt = Some(value_to_wire(value)),
            Bound::Unbounded => {}
        }
        self.0.having.push(having);
        self
    }

    /// Orders buckets by value instead of by size. Only for terms.
    pub fn order_by_value(mut self) -> Aggregation {
        if let Some(Kind::Terms(terms)) = &mut self.0.kind {
            terms.order = aggregation::terms::Order::Value.into();
        }
        self
    }

    /// In a search, ignores the conditions of the filter on this field, so that a facet also counts the
    /// values that are not selected.
    pub fn ignore_own_filter(mut self) -> Aggregation {
        self.0.ignore_own_filter = true;
        self
    }

    /// Groups text by its first `chars` characters. Only for terms.
    pub fn prefix(mut self, chars: u32) -> Aggregation {
        if let Some(Kind::Terms(terms)) = &mut self.0.kind {
            terms.prefix_chars = chars;
        }
        self
    }

    /// Adds a nested aggregation, computed for each bucket.
    pub fn with(mut self, name: &str, aggregation: Aggregation) -> Aggregation {
        self.0.aggregations.insert(name.to_owned(), aggregation.0);
        self
    }
}

/// Response of an [`Aggregate`] request.
#[derive(Clone, Debug, PartialEq)]
pub struct AggregateResult {
    /// Number of records that match the filter.
    pub count: u64,
    /// Results by the name that the request gave to each aggregation.
    pub results: BTreeMap<String, AggregationResult>,
    /// Which partitions responded.
    pub coverage: v1::Coverage,
}

/// Result of one aggregation. Its variant depends on the kind of the aggregation.
#[derive(Clone, Debug, PartialEq)]
pub enum AggregationResult {
    /// A single metric; null if no value exists.
    Value(Value),
    /// All basic metrics.
    Stats {
        /// Number of values, which can differ from the number of records.
        count: u64,
        /// Sum; `None` for datetimes.
        sum: Option<Value>,
        /// Mean.
        avg: Option<Value>,
        /// Smallest value.
        min: Option<Value>,
        /// Largest value.
        max: Option<Value>,
    },
    /// The requested percentiles, exact or estimated.
    Percentiles {
        /// Pairs of percent and value.
        values: Vec<(f64, f64)>,
        /// Relative error of the values; 0 means exact.
        relative_error: f64,
    },
    /// Number of distinct values.
    Cardinality {
        /// The count.
        value: u64,
        /// Relative standard error; 0 means exact.
        relative_error: f64,
    },
    /// Buckets of terms, ranges or histograms.
    Buckets {
        /// The buckets in the requested order.
        buckets: Vec<Bucket>,
        /// Number of records in buckets beyond the requested size. A record counts once per bucket.
        other_count: u64,
        /// Always 0, because the counts are exact.
        count_error_max: u64,
        /// Number of records that belong to no bucket, because the field has no value that fits.
        missing_count: u64,
    },
}

/// A group of records.
#[derive(Clone, Debug, PartialEq)]
pub struct Bucket {
    /// The value, the lower bound of the interval, or the name of the range.
    pub value: Value,
    /// Number of records.
    pub count: u64,
    /// Results of nested aggregations by name.
    pub results: BTreeMap<String, AggregationResult>,
}

impl Client {
    /// Computes aggregations over the records that match a filter.
    pub async fn aggregate(&self, collection: &str, request: Aggregate) -> Result<AggregateResult> {
        let read = self.resolve_read(collection, request.read);
        let collection = collection.to_owned();
        let message = v1::AggregateRequest { collection, read: Some(read.to_wire()), ..request.wire };
        let response = self.call_read(message, read.preference_or_default()).await?;
        Ok(AggregateResult {
            count: response.count,
            results: results_from_response(response.results)?,
            coverage: response.coverage.unwrap_or_default(),
        })
    }
}

pub(crate) fn results_from_response(
    results: BTreeMap<String, v1::AggregationResult>,
) -> Result<BTreeMap<String, AggregationResult>> {
    results.into_iter().map(|(name, result)| Ok((name, result_from_response(result)?))).collect()
}

fn result_from_response(result: v1::AggregationResult) -> Result<AggregationResult> {
    Ok(match result.kind {
        None => AggregationResult::Value(Value::Null),
        Some(ResultKind::Value(value)) => AggregationResult::Value(to_value(value)?),
        Some(ResultKind::Stats(stats)) => AggregationResult::Stats {
            count: stats.count,
            sum: stats.sum.map(to_value).transpose()?,
            avg: stats.avg.map(to_value).transpose()?,
            min: stats.min.map(to_value).transpose()?,
            max: stats.max.map(to_value).transpose()?,
        },
        Some(ResultKind::Percentiles(percentiles)) => AggregationResult::Percentiles {
            values: percentiles.percents.into_iter().zip(percentiles.values).collect(),
            relative_error: percentiles.relative_error,
        },
        Some(ResultKind::Cardinality(cardinality)) => AggregationResult::Cardinality {
            value: cardinality.value,
            relative_error: cardinality.relative_error,
        },
        Some(ResultKind::Buckets(buckets)) => AggregationResult::Buckets {
            buckets: buckets.buckets.into_iter().map(bucket_from_response).collect::<Result<_>>()?,
            other_count: buckets.other_count,
            count_error_max: buckets.count_error_max,
            missing_count: buckets.missing_count,
        },
    })
}

fn to_value(value: v1::Value) -> Result<Value> {
    value_from_wire("result", value).map_err(Error::invalid_response)
}

fn bucket_from_response(bucket: aggregation_result::Bucket) -> Result<Bucket> {
    let value =
        value_from_wire("bucket.value", bucket.value.unwrap_or_default()).map_err(Error::invalid_response)?;
    Ok(Bucket { value, count: bucket.count, results: results_from_response(bucket.results)? })
}
