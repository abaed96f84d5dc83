//! Metrics for the number of shard nodes: recommended, minimum, whether scaling in is safe, and failures of
//! its protection.
//!
//! Only the leader of the meta group exports the recommendation. The other values are computed from this
//! node's map, so they may be outdated on a disconnected node.

use std::sync::Arc;

use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::scaling;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntGauge, IntGaugeVec, Opts};

/// Collector: see the module.
pub(super) struct ScalingMetrics {
    meta: Arc<MetaGroup>,
    desired: IntGaugeVec,
    floor: IntGauge,
    is_safe: IntGauge,
    policy_failures: IntCounter,
}

/// Returns the counter of failed updates of the scale-in policy; `None` if its name is invalid.
pub fn policy_failures() -> Option<IntCounter> {
    let help = "Failed updates of the Kubernetes policy that protects shard nodes with data from a scale-in";
    IntCounter::new("flotilla_scale_in_policy_failures_total", help).ok()
}

impl ScalingMetrics {
    /// Creates the collector; `None` if a metric name is invalid.
    pub fn new(meta: Arc<MetaGroup>, policy_failures: Option<IntCounter>) -> Option<ScalingMetrics> {
        let help = "Recommended number of shard nodes, by reason; exported by the leader of the meta group";
        let desired = IntGaugeVec::new(options("desired_shard_nodes", help), &["reason"]).ok()?;
        let help = "Minimum number of shard nodes without data loss, counted by ordinals";
        let floor = IntGauge::with_opts(options("shard_nodes_min", help)).ok()?;
        let help = "1 if the shard node with the highest ordinal is drained and can stop for good, else 0";
        let is_safe = IntGauge::with_opts(options("scale_in_safe", help)).ok()?;
        Some(ScalingMetrics { meta, desired, floor, is_safe, policy_failures: policy_failures? })
    }

    fn all(&self) -> [&dyn Collector; 4] {
        [&self.desired, &self.floor, &self.is_safe, &self.policy_failures]
    }

    /// Descriptions of the metrics.
    pub fn desc(&self) -> Vec<&Desc> {
        self.all().into_iter().flat_map(Collector::desc).collect()
    }

    pub fn collect(&self) -> Vec<MetricFamily> {
        self.desired.reset();
        if let Some(decision) = &self.meta.report().recommendation {
            self.desired.with_label_values(&[decision.reason.word()]).set(decision.nodes.into());
        }
        let map = self.meta.map();
        self.floor.set(scaling::floor(&map).into());
        self.is_safe.set(scaling::is_scale_in_safe(&map).into());
        self.all().into_iter().flat_map(Collector::collect).collect()
    }
}

fn options(name: &str, help: &str) -> Opts {
    Opts::new(format!("flotilla_{name}"), help)
}
