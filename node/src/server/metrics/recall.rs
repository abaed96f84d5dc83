//! Metrics of the target recall and the measured recall, by partition and vector.

use prometheus::{GaugeVec, Opts};

use crate::partition::recall::RecallEstimate;

/// The gauges: see the module.
pub(super) struct RecallMetrics {
    target: GaugeVec,
    mean: GaugeVec,
    upper_bound: GaugeVec,
    samples: GaugeVec,
}

impl RecallMetrics {
    pub(super) fn new() -> Option<RecallMetrics> {
        Some(RecallMetrics {
            target: gauge(
                "flotilla_recall_target",
                "Share of the nearest records that searches without options must return",
            )?,
            mean: gauge(
                "flotilla_recall_at_k",
                "Mean share of the nearest records that searches without options return, over the newest samples",
            )?,
            upper_bound: gauge(
                "flotilla_recall_upper_bound",
                "Highest recall that sampling noise explains; the recall is too low if this is below the target",
            )?,
            samples: gauge(
                "flotilla_recall_samples",
                "Compared searches in the measured recall, at most 100",
            )?,
        })
    }

    pub(super) fn gauges(&self) -> [&GaugeVec; 4] {
        [&self.target, &self.mean, &self.upper_bound, &self.samples]
    }

    /// Sets the series of a vector. Without samples, it has no measured recall.
    pub(super) fn set(&self, partition: &str, vector: &str, estimate: &RecallEstimate) {
        let labels = [partition, vector];
        self.target.with_label_values(&labels).set(rounded(estimate.target));
        self.samples.with_label_values(&labels).set(estimate.samples as f64);
        if let Some(mean) = estimate.mean {
            self.mean.with_label_values(&labels).set(rounded(mean));
            self.upper_bound.with_label_values(&labels).set(rounded(estimate.upper_bound));
        }
    }
}

fn gauge(name: &str, help: &str) -> Option<GaugeVec> {
    GaugeVec::new(Opts::new(name, help), &["partition", "vector"]).ok()
}

/// Rounds to 6 decimals, so that the target 0.95 does not appear as 0.949999988.
fn rounded(share: f32) -> f64 {
    (f64::from(share) * 1e6).round() / 1e6
}
