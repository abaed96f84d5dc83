//! Prometheus metrics of the node, read at each scrape.

mod device;
mod recall;
mod resources;
mod scaling;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_log::Lanes;
use flotilla_meta::MetaGroup;
use flotilla_model::tenant::{TENANT_OTHER, TENANTS_NAMED_MAX};
use flotilla_trace::LatencyHistograms;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, IntCounter, IntCounterVec, IntGaugeVec, Opts};

use self::device::DeviceMetrics;
use self::recall::RecallMetrics;
use self::resources::ResourceMetrics;
use self::scaling::ScalingMetrics;
pub(super) use self::scaling::policy_failures;
use crate::partition::registry::Registry;

/// Prometheus collector for the replicas and the log of this node. Replica metrics have the partition id as
/// label.
pub struct NodeMetrics {
    registry: Arc<Registry>,
    lanes: Arc<Lanes>,
    partition: Vec<(ReplicaMetric, GaugeVec)>,
    log: Option<IntGaugeVec>,
    quarantined: Option<IntGaugeVec>,
    divergences: Option<IntCounterVec>,
    device: Option<DeviceMetrics>,
    recall: Option<RecallMetrics>,
    resources: Option<ResourceMetrics>,
    scaling: Option<ScalingMetrics>,
    tenants: Option<IntGaugeVec>,
    timings: Option<LatencyHistograms>,
}

#[derive(Clone, Copy)]
enum ReplicaMetric {
    Records,
    Segments,
    Growing,
    Unindexed,
    DiskBytes,
    MemoryBytes,
    IndexPermille,
    Waiting,
    Stale,
    Pending,
    IndexEta,
    IsLeader,
    Term,
    LogIndex,
    AppliedIndex,
    PurgedIndex,
    Lag,
    LagEntries,
}

const REPLICA_METRICS: [(ReplicaMetric, &str, &str); 18] = [
    (ReplicaMetric::Records, "partition_records", "Live records of the partition"),
    (ReplicaMetric::Segments, "partition_segments", "Sealed segments"),
    (ReplicaMetric::Growing, "partition_growing_records", "Records in growing segments"),
    (ReplicaMetric::Unindexed, "partition_unindexed_vectors", "Vectors searched by scanning"),
    (ReplicaMetric::DiskBytes, "partition_disk_bytes", "Size of the partition's files in bytes"),
    (ReplicaMetric::MemoryBytes, "partition_memory_bytes", "Memory in bytes, without memory-mapped files"),
    (
        ReplicaMetric::IndexPermille,
        "partition_index_progress_permille",
        "Progress of the indexes of vectors and fields, in thousandths",
    ),
    (
        ReplicaMetric::Waiting,
        "partition_waiting_vectors",
        "Vectors that wait for their index; writes are delayed while there are more than index.backlog_max",
    ),
    (
        ReplicaMetric::Stale,
        "partition_stale_records",
        "Records in segments without an index for the current type of a field; filters on that field scan them",
    ),
    (
        ReplicaMetric::Pending,
        "partition_pending_embeddings",
        "Derived vectors that records with text still lack; 0 on followers",
    ),
    (
        ReplicaMetric::IndexEta,
        "partition_index_eta_seconds",
        "Estimated time until all indexes are complete; absent if unknown",
    ),
    (
        ReplicaMetric::IsLeader,
        "partition_is_leader",
        "1 if the replica on this node considers itself the leader of the partition, else 0",
    ),
    (ReplicaMetric::Term, "raft_term", "Raft term of the partition"),
    (ReplicaMetric::LogIndex, "raft_log_index", "Last index in the Raft log"),
    (ReplicaMetric::AppliedIndex, "raft_applied_index", "Last applied log index"),
    (ReplicaMetric::PurgedIndex, "raft_purged_index", "Log index up to which the log is purged"),
    (
        ReplicaMetric::Lag,
        "replica_lag_seconds",
        "Maximum delay of the replica behind its leader; absent if unknown",
    ),
    (
        ReplicaMetric::LagEntries,
        "replica_lag_entries",
        "Acknowledged log entries that this replica has not applied yet",
    ),
];

fn gauge(name: &str, help: &str, label: &str) -> Option<IntGaugeVec> {
    IntGaugeVec::new(Opts::new(format!("flotilla_{name}"), help), &[label]).ok()
}

fn by_partition(name: &str, help: &str) -> Option<GaugeVec> {
    GaugeVec::new(Opts::new(format!("flotilla_{name}"), help), &["partition"]).ok()
}

/// Sets a time in seconds. An unknown time has no series.
fn set_time(gauge: &GaugeVec, partition: &str, time: Option<Duration>) {
    if let Some(time) = time {
        gauge.with_label_values(&[partition]).set(time.as_secs_f64());
    }
}

impl NodeMetrics {
    /// Creates the collector. `timings` is exported separately; this collector only removes series of
    /// partitions that left the node.
    pub fn new(
        registry: Arc<Registry>,
        meta: Arc<MetaGroup>,
        lanes: Arc<Lanes>,
        divergences: Option<IntCounterVec>,
        timings: Option<LatencyHistograms>,
        policy_failures: Option<IntCounter>,
    ) -> NodeMetrics {
        let partition = REPLICA_METRICS
            .iter()
            .filter_map(|(metric, name, help)| Some((*metric, by_partition(name, help)?)))
            .collect();
        let help = "Log lanes: segments, queued_bytes and lanes_* are current values, the others count since the start";
        let log = gauge("log", help, "figure");
        let help =
            "1 if the replica on this node is quarantined and rejects requests until it is rebuilt, else 0";
        let quarantined = gauge("replica_quarantined", help, "partition");
        let recall = RecallMetrics::new();
        let resources = ResourceMetrics::new(registry.clone(), lanes.clone());
        let help = "Bytes stored on this node by tenant; tenants beyond the 100 largest are summed up";
        let tenants = gauge("tenant_storage_bytes", help, "tenant");
        let scaling = ScalingMetrics::new(meta, policy_failures);
        NodeMetrics {
            registry,
            lanes,
            partition,
            log,
            quarantined,
            divergences,
            device: DeviceMetrics::new(),
            recall,
            resources,
            scaling,
            tenants,
            timings,
        }
    }

    /// Returns the gauges with series for each serving replica.
    fn replica_gauges(&self) -> impl Iterator<Item = &GaugeVec> {
        let recall = self.recall.iter().flat_map(RecallMetrics::gauges);
        self.partition.iter().map(|(_, gauge)| gauge).chain(recall)
    }

    fn update(&self) {
        for gauge in self.replica_gauges() {
            gauge.reset();
        }
        for replica in self.registry.serving() {
            let status = replica.status();
            let ((term, last, purged), applied) = replica.log_positions();
            let (lag, lag_entries) = replica.lag_stats();
            let id = replica.id().to_string();
            // Creates the series with value 0, so that alerts work from the start.
            self.divergences.iter().for_each(|counter| drop(counter.with_label_values(&[&id])));
            for (metric, gauge) in &self.partition {
                let value = match metric {
                    ReplicaMetric::IndexEta => {
                        set_time(gauge, &id, replica.indexing_progress(&status).1);
                        continue;
                    }
                    ReplicaMetric::Lag => {
                        set_time(gauge, &id, lag);
                        continue;
                    }
                    ReplicaMetric::Pending => replica.fill_backlog().map_or(0, |(pending, _)| pending),
                    ReplicaMetric::Records => status.records,
                    ReplicaMetric::Segments => status.segments,
                    ReplicaMetric::Growing => status.growing_rows,
                    ReplicaMetric::Unindexed => status.unindexed_vectors,
                    ReplicaMetric::DiskBytes => status.disk_bytes,
                    ReplicaMetric::MemoryBytes => status.memory_bytes,
                    ReplicaMetric::IndexPermille => (status.index_progress * 1000.0) as u64,
                    ReplicaMetric::Waiting => status.waiting_vectors,
                    ReplicaMetric::Stale => status.stale_records,
                    ReplicaMetric::IsLeader => u64::from(replica.group().is_leader()),
                    ReplicaMetric::Term => term,
                    ReplicaMetric::LogIndex => last,
                    ReplicaMetric::AppliedIndex => applied,
                    ReplicaMetric::PurgedIndex => purged,
                    ReplicaMetric::LagEntries => lag_entries,
                };
                gauge.with_label_values(&[&id]).set(value as f64);
            }
            if let Some(recall) = &self.recall {
                for (vector, estimate) in replica.recall_estimates(&status) {
                    recall.set(&id, &vector, &estimate);
                }
            }
        }
        if let Some(device) = &self.device {
            device.update(&self.registry);
        }
        if let Some(timings) = &self.timings {
            let local: BTreeSet<String> =
                self.registry.serving().iter().map(|replica| replica.id().to_string()).collect();
            timings.retain(|partition| local.contains(partition));
        }
        if let Some(gauge) = &self.tenants {
            gauge.reset();
            for (tenant, bytes) in largest_tenants(self.registry.stored_by_tenant()) {
                gauge.with_label_values(&[&tenant]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
        }
        if let Some(gauge) = &self.quarantined {
            gauge.reset();
            for replica in self.registry.serving() {
                gauge.with_label_values(&[&replica.id().to_string()]).set(0);
            }
            for (id, _) in self.registry.quarantined() {
                gauge.with_label_values(&[&id.to_string()]).set(1);
            }
        }
        let stats = self.lanes.stats();
        for (figure, value) in [
            ("records", stats.records),
            ("bytes", stats.bytes),
            ("syncs", stats.syncs),
            ("sync_micros", stats.sync_micros),
            ("sync_micros_max", stats.sync_micros_max),
            ("segments", stats.segments),
            ("queued_bytes", stats.queued_bytes),
            ("lanes_full", stats.lanes_full),
            ("lanes_poisoned", stats.lanes_poisoned),
        ] {
            if let Some(log) = &self.log {
                log.with_label_values(&[figure]).set(i64::try_from(value).unwrap_or(i64::MAX));
            }
        }
    }
}

/// Returns the largest tenants by name, and the sum of all others.
fn largest_tenants(stored: BTreeMap<String, u64>) -> Vec<(String, u64)> {
    let mut stored: Vec<(String, u64)> = stored.into_iter().collect();
    stored.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    let others = stored.split_off(stored.len().min(TENANTS_NAMED_MAX));
    if !others.is_empty() {
        stored.push((TENANT_OTHER.to_owned(), others.iter().map(|(_, bytes)| bytes).sum()));
    }
    stored
}

impl Collector for NodeMetrics {
    fn desc(&self) -> Vec<&Desc> {
        let partition = self.replica_gauges().flat_map(|gauge| gauge.desc());
        let node =
            self.log.iter().chain(&self.quarantined).chain(&self.tenants).flat_map(|gauge| gauge.desc());
        let node = node.chain(self.resources.iter().flat_map(|resources| resources.desc()));
        let node = node.chain(self.scaling.iter().flat_map(|scaling| scaling.desc()));
        let node = node.chain(self.device.iter().flat_map(DeviceMetrics::all).flat_map(Collector::desc));
        partition.chain(node).chain(self.divergences.iter().flat_map(|counter| counter.desc())).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.update();
        let partition = self.replica_gauges().flat_map(|gauge| gauge.collect());
        let node =
            self.log.iter().chain(&self.quarantined).chain(&self.tenants).flat_map(|gauge| gauge.collect());
        let node = node.chain(self.resources.iter().flat_map(|resources| resources.collect()));
        let node = node.chain(self.scaling.iter().flat_map(|scaling| scaling.collect()));
        let node = node.chain(self.device.iter().flat_map(DeviceMetrics::all).flat_map(Collector::collect));
        partition.chain(node).chain(self.divergences.iter().flat_map(|counter| counter.collect())).collect()
    }
}
