//! The metrics page, in the text format of Prometheus, or as OpenMetrics 1.0 with exemplars for scrapers that
//! accept it.
//!
//! OpenMetrics differs in four points: the name of a counter family has no suffix `_total`, bucket bounds are
//! floats (`1.0`), the type of a family precedes its help, and the page ends with `# EOF`.

use std::fmt::Write as _;
use std::sync::Arc;

use parking_lot::RwLock;
use prometheus::core::Collector;
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{Registry, TextEncoder};
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::ACCEPT;

use crate::latency::{LatencyHistograms, values};

#[cfg(test)]
mod tests;

/// Content type of the Prometheus format.
const PLAIN: &str = "text/plain; version=0.0.4";
/// Content type of OpenMetrics, as in the request header and as in the response.
const OPEN_METRICS: &str = "application/openmetrics-text";
const OPEN_METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The metrics of one page. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct MetricsPage {
    registry: Registry,
    timings: Arc<RwLock<Vec<LatencyHistograms>>>,
}

impl From<Registry> for MetricsPage {
    fn from(registry: Registry) -> MetricsPage {
        MetricsPage { registry, timings: Arc::default() }
    }
}

impl MetricsPage {
    /// Adds a collector.
    ///
    /// # Errors
    /// One of its names is in use.
    pub fn register(&self, collector: Box<dyn Collector>) -> Result<(), prometheus::Error> {
        self.registry.register(collector)
    }

    /// Adds timings, with their exemplars.
    ///
    /// # Errors
    /// Their name is in use.
    pub fn register_latencies(&self, timings: &LatencyHistograms) -> Result<(), prometheus::Error> {
        self.registry.register(Box::new(timings.clone()))?;
        self.timings.write().push(timings.clone());
        Ok(())
    }

    /// Returns the underlying registry.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns the content type and the page, in the format that the request headers accept.
    ///
    /// # Errors
    /// A collector is inconsistent.
    pub fn render(&self, headers: &HeaderMap) -> Result<(&'static str, String), prometheus::Error> {
        let families = self.registry.gather();
        if accepts_open_metrics(headers) {
            let timings = self.timings.read();
            return Ok((OPEN_METRICS_TYPE, open_metrics(&families, &timings)));
        }
        Ok((PLAIN, TextEncoder::new().encode_to_string(&families)?))
    }
}

/// Returns whether the request headers accept OpenMetrics with a weight above 0.
fn accepts_open_metrics(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
    accepted.flat_map(|accept| accept.split(',')).any(|media_type| {
        let mut parts = media_type.split(';').map(str::trim);
        let is_open_metrics = parts.next().is_some_and(|name| name.eq_ignore_ascii_case(OPEN_METRICS));
        is_open_metrics && !parts.any(has_zero_weight)
    })
}

fn has_zero_weight(part: &str) -> bool {
    part.strip_prefix("q=").is_some_and(|weight| weight.parse() == Ok(0.0_f64))
}

/// Escapes a label value or a help text.
fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n").replace('"', "\\\"")
}

/// Formats a float, always with a decimal point or an exponent.
fn float(value: f64) -> String {
    match value {
        _ if value.is_nan() => "NaN".to_owned(),
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => format!("{value:?}"),
    }
}

/// Formats labels as `{a="1",b="2"}`, with one optional additional label. Returns an empty text without
/// labels.
fn labels(pairs: &[LabelPair], extra: Option<(&str, &str)>) -> String {
    let pairs = pairs.iter().map(|pair| (pair.name(), pair.value())).chain(extra);
    let formatted: Vec<String> =
        pairs.map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    if formatted.is_empty() { String::new() } else { format!("{{{}}}", formatted.join(",")) }
}

/// Formats all families in the OpenMetrics format.
fn open_metrics(families: &[MetricFamily], timings: &[LatencyHistograms]) -> String {
    let mut text = String::new();
    for family in families {
        let exemplars = timings.iter().find(|timings| timings.name() == family.name());
        write_family(&mut text, family, exemplars);
    }
    text.push_str("# EOF\n");
    text
}

/// Writes one family. Writing to a string cannot fail.
fn write_family(text: &mut String, family: &MetricFamily, timings: Option<&LatencyHistograms>) {
    let full_name = family.name();
    let (name, kind) = match (family.get_field_type(), full_name.strip_suffix("_total")) {
        (MetricType::COUNTER, Some(name)) => (name, "counter"),
        (MetricType::GAUGE, _) => (full_name, "gauge"),
        (MetricType::HISTOGRAM, _) => (full_name, "histogram"),
        // Counters without the suffix, and types that Flotilla does not use.
        _ => (full_name, "unknown"),
    };
    let _ = writeln!(text, "# TYPE {name} {kind}\n# HELP {name} {}", escaped(family.help()));
    let order = timings.map(LatencyHistograms::labels).unwrap_or_default();
    for metric in family.get_metric() {
        match family.get_field_type() {
            MetricType::HISTOGRAM => write_histogram(text, name, metric, timings, &order),
            MetricType::COUNTER => write_sample(text, full_name, metric, metric.get_counter().get_value()),
            _ => write_sample(text, full_name, metric, metric.get_gauge().get_value()),
        }
    }
}

fn write_sample(text: &mut String, name: &str, metric: &Metric, value: f64) {
    let _ = writeln!(text, "{name}{} {}", labels(metric.get_label(), None), float(value));
}

fn write_histogram(
    text: &mut String,
    name: &str,
    metric: &Metric,
    timings: Option<&LatencyHistograms>,
    order: &[String],
) {
    let histogram = metric.get_histogram();
    let pairs = metric.get_label();
    let label_values = values(metric, order);
    let buckets =
        histogram.get_bucket().iter().map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
    let last = (f64::INFINITY, histogram.get_sample_count());
    // The registry omits the last bucket. Its count equals the total count.
    let buckets = buckets.filter(|(bound, _)| bound.is_finite()).chain([last]);
    for (n, (bound, count)) in buckets.enumerate() {
        let labels = labels(pairs, Some(("le", &float(bound))));
        let _ = write!(text, "{name}_bucket{labels} {count}");
        if let Some(exemplar) = timings.and_then(|timings| timings.exemplar(&label_values, n)) {
            let trace = escaped(&exemplar.trace);
            let seconds = float(exemplar.seconds);
            let at = exemplar.at.as_secs_f64();
            let _ = write!(text, " # {{trace_id=\"{trace}\"}} {seconds} {at:.3}");
        }
        text.push('\n');
    }
    let labels = labels(pairs, None);
    let _ = writeln!(text, "{name}_sum{labels} {}", float(histogram.get_sample_sum()));
    let _ = writeln!(text, "{name}_count{labels} {}", histogram.get_sample_count());
}
