//! Latency histograms that store an **exemplar** for each bucket: the last trace with a value in the bucket.
//! Only exported traces are stored, so that their ids can be looked up.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::{Metric, MetricFamily};
use prometheus::{HistogramOpts, HistogramVec};

/// Upper bounds of the buckets, in seconds. They include the latency targets.
const BUCKET_BOUNDS: [f64; 17] =
    [0.0005, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.025, 0.05, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 2.0, 3.0];

/// A trace and its measured value.
#[derive(Clone, Debug, PartialEq)]
pub struct Exemplar {
    /// Id of the trace.
    pub trace: String,
    /// The measured time, in seconds.
    pub seconds: f64,
    /// Time of the measurement, since 1970.
    pub at: Duration,
}

/// The exemplars of one histogram, one for each bucket. The last bucket has no upper bound.
type Buckets = [Option<Exemplar>; BUCKET_BOUNDS.len() + 1];

/// A family of latency histograms. Clones share the data.
#[derive(Clone, Debug)]
pub struct LatencyHistograms {
    name: &'static str,
    histograms: HistogramVec,
    exemplars: Arc<Mutex<HashMap<Vec<String>, Buckets>>>,
}

impl LatencyHistograms {
    /// Creates an empty family.
    ///
    /// # Errors
    /// The name of the metric or of a label is invalid.
    pub fn new(
        name: &'static str,
        help: &str,
        labels: &[&'static str],
    ) -> Result<LatencyHistograms, prometheus::Error> {
        let histograms =
            HistogramVec::new(HistogramOpts::new(name, help).buckets(BUCKET_BOUNDS.to_vec()), labels)?;
        if labels.is_empty() {
            // A histogram without labels appears on the page from the start.
            drop(histograms.with_label_values::<&str>(&[]));
        }
        Ok(LatencyHistograms { name, histograms, exemplars: Arc::default() })
    }

    /// Records a time. If the current trace is exported, it becomes the exemplar of the bucket.
    pub fn observe(&self, labels: &[&str], seconds: f64) {
        self.histograms.with_label_values(labels).observe(seconds);
        if let Some(trace) = crate::exported_trace_id() {
            let at = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let labels = labels.iter().map(|label| (*label).to_owned()).collect();
            let mut exemplars = self.exemplars.lock();
            let bucket =
                BUCKET_BOUNDS.iter().position(|bound| seconds <= *bound).unwrap_or(BUCKET_BOUNDS.len());
            exemplars.entry(labels).or_default()[bucket] = Some(Exemplar { trace, seconds, at });
        }
    }

    /// Removes the histograms for which `is_active` returns false for the value of their first label.
    pub fn retain(&self, is_active: impl Fn(&str) -> bool) {
        let order = self.labels();
        for family in self.histograms.collect() {
            for metric in family.get_metric() {
                let label_values = values(metric, &order);
                if label_values.first().is_some_and(|first| !is_active(first)) {
                    // Ignore the error if another thread has removed the histogram.
                    let _ = self.histograms.remove_label_values(&label_values);
                    self.exemplars.lock().remove(&label_values);
                }
            }
        }
    }

    /// Returns the name of the family.
    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the exemplar of a bucket. `labels` are the label values in the order of their declaration.
    pub(crate) fn exemplar(&self, labels: &[String], bucket: usize) -> Option<Exemplar> {
        self.exemplars.lock().get(labels)?.get(bucket)?.clone()
    }

    /// Returns the label names in the order of their declaration.
    pub(crate) fn labels(&self) -> Vec<String> {
        self.histograms.desc().first().map(|desc| desc.variable_labels.clone()).unwrap_or_default()
    }
}

/// Returns the label values of a histogram, in the order of the names in `order`.
pub(crate) fn values(metric: &Metric, order: &[String]) -> Vec<String> {
    let pairs = order.iter().filter_map(|name| metric.get_label().iter().find(|pair| pair.name() == name));
    pairs.map(|pair| pair.value().to_owned()).collect()
}

impl Collector for LatencyHistograms {
    fn desc(&self) -> Vec<&Desc> {
        self.histograms.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.histograms.collect()
    }
}
