//! Prometheus metrics of the node, read at each scrape.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::objects::{ObjectClient, ObjectCounters};
use flotilla_env::usage::{MemoryUsage, PURPOSES};
use flotilla_index::Processor;
use flotilla_log::Lanes;
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::scaling;
use flotilla_model::tenant::{TENANT_OTHER, TENANTS_NAMED_MAX};
use flotilla_storage::vector_cache::VectorCache;
use flotilla_trace::LatencyHistograms;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, GaugeVec, IntCounter, IntCounterVec, Opts};

use crate::builders::BuildCounters;
use crate::objects::ObjectTier;
use crate::partition::Replica;
use crate::partition::registry::Registry;
use crate::partition::usage::shared_memory;
use crate::worker::CopyCounters;

/// Number of collections with their own series. The memory of smaller ones is added to the node's own.
const COLLECTIONS_MAX: usize = 100;

/// Prometheus collector of a node. Each scrape creates its series anew, so those of removed replicas
/// disappear.
pub struct NodeMetrics {
    pub(super) registry: Arc<Registry>,
    pub(super) meta: Arc<MetaGroup>,
    pub(super) lanes: Arc<Lanes>,
    pub(super) divergences: Option<IntCounterVec>,
    pub(super) policy_failures: Option<IntCounter>,
    /// Exported separately. This collector only removes the series of partitions that left the node.
    pub(super) timings: Option<LatencyHistograms>,
}

/// Returns the counter of failed updates of the scale-in policy; `None` if its name is invalid.
pub(super) fn policy_failures() -> Option<IntCounter> {
    let help = "Failed updates of the Kubernetes policy that protects shard nodes with data from a scale-in";
    IntCounter::new("flotilla_scale_in_policy_failures_total", help).ok()
}

/// Removes the histograms of closed replicas, also if nobody reads the metrics. Never returns.
pub(super) async fn prune_timings(registry: Arc<Registry>, timings: LatencyHistograms) {
    loop {
        flotilla_env::clock::sleep(std::time::Duration::from_secs(10)).await;
        if registry.has_many() {
            let serving: BTreeSet<String> =
                registry.serving().iter().map(|replica| replica.id().to_string()).collect();
            timings.retain(|partition| serving.contains(partition));
        }
    }
}

impl Collector for NodeMetrics {
    /// A Prometheus registry uses the descriptions only to identify a collector, so one is sufficient.
    fn desc(&self) -> Vec<&Desc> {
        self.policy_failures.iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut scrape = Scrape::default();
        let mut serving = BTreeSet::new();
        for replica in self.registry.serving() {
            let id = replica.id().to_string();
            read_replica(&mut scrape, &replica, &id);
            // Creates the series with value 0, so that alerts work from the start.
            self.divergences.iter().for_each(|counter| drop(counter.with_label_values(&[&id])));
            serving.insert(id);
        }
        self.divergences.iter().for_each(|counter| remove_unused_series(counter, &serving));
        let help = "Replicas on this node by state; only open ones have metrics of their own";
        scrape.gauge("replicas", help, &[("state", "open")], serving.len() as f64);
        scrape.gauge("replicas", help, &[("state", "closed")], self.registry.closed_totals().replicas as f64);
        self.timings.iter().for_each(|timings| timings.retain(|partition| serving.contains(partition)));
        let help =
            "1 if the replica on this node is quarantined and rejects requests until it is rebuilt, else 0";
        let quarantined = self.registry.quarantined().into_iter().map(|(id, _)| (id.to_string(), 1.0));
        for (id, value) in serving.into_iter().map(|id| (id, 0.0)).chain(quarantined) {
            scrape.gauge("replica_quarantined", help, &[("partition", &id)], value);
        }
        self.read_log(&mut scrape);
        self.read_memory(&mut scrape);
        self.read_usage(&mut scrape);
        self.read_condition(&mut scrape);
        self.read_caches(&mut scrape);
        self.read_copies(&mut scrape);
        read_builds(&mut scrape, &self.registry.work_permits().builders.counters);
        self.registry.object_tier().into_iter().for_each(|tier| read_objects(&mut scrape, tier));
        self.read_device(&mut scrape);
        self.read_scaling(&mut scrape);
        let families = scrape.families().chain(self.divergences.iter().flat_map(Collector::collect));
        families.chain(self.policy_failures.iter().flat_map(Collector::collect)).collect()
    }
}

/// Removes the series with the value 0 of all partitions that are not `serving`.
fn remove_unused_series(counter: &IntCounterVec, serving: &BTreeSet<String>) {
    for family in counter.collect() {
        for label in family.get_metric().iter().flat_map(|series| series.get_label()) {
            if !serving.contains(label.value()) && counter.with_label_values(&[label.value()]).get() == 0 {
                let _ = counter.remove_label_values(&[label.value()]);
            }
        }
    }
}

fn read_replica(scrape: &mut Scrape, replica: &Replica, id: &str) {
    let status = replica.status();
    let (term, last, purged) = replica.group().log_metrics();
    let (lag, lag_entries) = replica.lag_stats();
    let labels = &[("partition", id)];
    let mut gauge = |name, help, value: u64| scrape.gauge(name, help, labels, value as f64);
    gauge("partition_records", "Live records of the partition", status.records);
    gauge("partition_segments", "Sealed segments", status.segments);
    gauge("partition_growing_records", "Records in growing segments", status.growing_rows);
    gauge("partition_unindexed_vectors", "Vectors searched by scanning", status.unindexed_vectors);
    gauge("partition_disk_bytes", "Size of the partition's files in bytes", status.disk_bytes);
    gauge(
        "partition_object_bytes",
        "Size of the partition's data that is only in the object store",
        status.remote_bytes,
    );
    gauge("partition_memory_bytes", "Memory in bytes, without memory-mapped files", status.memory_bytes);
    let help = "Progress of the indexes of vectors and fields, in thousandths";
    gauge("partition_index_progress_permille", help, (status.index_progress * 1000.0) as u64);
    let help =
        "Vectors that wait for their index; writes are delayed while there are more than index.backlog_max";
    gauge("partition_waiting_vectors", help, status.waiting_vectors);
    let help = "Records in segments without an index for the current type of a field; filters on that field scan them";
    gauge("partition_stale_records", help, status.stale_records);
    let help = "Derived vectors that records with text still lack; 0 on followers";
    gauge("partition_pending_embeddings", help, replica.fill_backlog().map_or(0, |(pending, _)| pending));
    let help = "1 if the replica on this node considers itself the leader of the partition, else 0";
    gauge("partition_is_leader", help, replica.group().is_leader().into());
    gauge("raft_term", "Raft term of the partition", term);
    gauge("raft_log_index", "Last index in the Raft log", last);
    gauge("raft_applied_index", "Last applied log index", replica.group().applied());
    gauge("raft_purged_index", "Log index up to which the log is purged", purged);
    let help = "Acknowledged log entries that this replica has not applied yet";
    gauge("replica_lag_entries", help, lag_entries);
    if let Some(lag) = lag {
        let help = "Maximum delay of the replica behind its leader; absent if unknown";
        scrape.gauge("replica_lag_seconds", help, labels, lag.as_secs_f64());
    }
    if let (_, Some(eta)) = replica.indexing_progress(&status) {
        let help = "Estimated time until all indexes are complete; absent if unknown";
        scrape.gauge("partition_index_eta_seconds", help, labels, eta.as_secs_f64());
    }
    for (vector, estimate) in replica.recall_estimates(&status) {
        let labels = &[("partition", id), ("vector", &vector)];
        let help = "Share of the nearest records that searches without options must return";
        scrape.gauge("recall_target", help, labels, rounded(estimate.target));
        let help = "Compared searches in the measured recall, at most 100";
        scrape.gauge("recall_samples", help, labels, estimate.samples as f64);
        // Without samples, a vector has no measured recall.
        let Some(mean) = estimate.mean else { continue };
        let help =
            "Mean share of the nearest records that searches without options return, over the newest samples";
        scrape.gauge("recall_at_k", help, labels, rounded(mean));
        let help =
            "Highest recall that sampling noise explains; the recall is too low if this is below the target";
        scrape.gauge("recall_upper_bound", help, labels, rounded(estimate.upper_bound));
    }
}

fn read_builds(scrape: &mut Scrape, counters: &BuildCounters) {
    let help = "Duration of the node's builds of vector indexes, by the process that has run them";
    for (place, micros) in [("builder", &counters.builder_micros), ("node", &counters.node_micros)] {
        let seconds = micros.load(Ordering::Relaxed) as f64 / 1e6;
        scrape.fractional_counter("index_build_seconds_total", help, ("place", place), seconds);
    }
}

fn read_objects(scrape: &mut Scrape, tier: &ObjectTier) {
    let none = ObjectCounters::default();
    let ObjectCounters { succeeded, failed, hedged, read_bytes, written_bytes, damaged, restored } =
        tier.client().map_or(&none, ObjectClient::counters);
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let help = "Requests to the object store for segments";
    for (result, count) in [("succeeded", succeeded), ("failed", failed), ("hedged", hedged)] {
        scrape.counter("object_requests_total", help, ("result", result), load(count));
    }
    let help = "Bytes of segments that the node has exchanged with the object store";
    for (direction, bytes) in [("read", read_bytes), ("written", written_bytes)] {
        scrape.counter("object_bytes_total", help, ("direction", direction), load(bytes));
    }
    let help = "Reads of missing or damaged objects, and objects that were restored from the cache";
    for (event, count) in [("found", damaged), ("restored", restored)] {
        scrape.counter("object_damage_total", help, ("event", event), load(count));
    }
    let help = "1 if the node has an object store, but neither writes nor deletes objects, else 0";
    scrape.gauge("object_store_read_only", help, &[], f64::from(u8::from(tier.is_read_only())));
    let help = "Keys of tenants that still need a former master key";
    scrape.gauge("object_keys_outdated", help, &[], tier.outdated_key_count() as f64);
}

/// Rounds to 6 decimals, so that the target 0.95 does not appear as 0.949999988.
fn rounded(share: f32) -> f64 {
    (f64::from(share) * 1e6).round() / 1e6
}

impl NodeMetrics {
    fn read_log(&self, scrape: &mut Scrape) {
        let help = "Log lanes: segments, queued_bytes and lanes_* are current values, the others count since the start";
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
            scrape.gauge("log", help, &[("figure", figure)], value as f64);
        }
    }

    fn read_memory(&self, scrape: &mut Scrape) {
        let mut by_collection: BTreeMap<String, MemoryUsage> = BTreeMap::new();
        for replica in self.registry.serving() {
            *by_collection.entry(replica.spec().name.clone()).or_default() += replica.usage();
        }
        let mut node = shared_memory(&self.lanes);
        let mut largest: Vec<(String, MemoryUsage)> = by_collection.into_iter().collect();
        largest.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.total()));
        largest.drain(COLLECTIONS_MAX.min(largest.len())..).for_each(|(_, usage)| node += usage);
        let help = "Memory in bytes by collection and purpose, without mapped files; an empty collection is the node itself";
        for (name, usage) in largest.into_iter().chain([(String::new(), node)]) {
            for purpose in PURPOSES {
                let labels = [("collection", name.as_str()), ("purpose", purpose.label())];
                scrape.gauge("memory_bytes", help, &labels, usage.of(purpose) as f64);
            }
        }
    }

    fn read_usage(&self, scrape: &mut Scrape) {
        let resources = self.registry.resources();
        let (used, limit) = resources.memory();
        let disk = resources.disk();
        let files: u64 = self.registry.serving().iter().map(|replica| replica.status().disk_bytes).sum();
        let files = files + self.registry.closed_totals().disk_bytes;
        let mut gauge = |name, help, value| scrape.gauge(name, help, &[], value);
        gauge("memory_pressure", "Memory usage relative to the limit, 0 to 1", resources.pressure());
        let help = "Step of the reaction to memory pressure, 0 (normal) to 5";
        gauge("memory_pressure_step", help, f64::from(resources.pressure_step() as u8));
        gauge("memory_usage_bytes", "Memory of the process in bytes, without mapped files", used as f64);
        gauge("memory_limit_bytes", "Memory limit of the process in bytes; 0 if unknown", limit as f64);
        gauge("cpu_usage", "CPU usage of the process, in cores", resources.cpu_usage());
        gauge("cpu_limit", "CPU time that the process may use, in cores", flotilla_env::memory::cpu_limit());
        let help = "99th percentile of the searches on the node in the last minute; 0 without searches";
        gauge("node_search_p99_seconds", help, resources.load().p99().unwrap_or_default().as_secs_f64());
        gauge("node_reads_waiting", "Reads that wait to run on the node", resources.load().waiting() as f64);
        gauge("disk_usage_bytes", "Size of the files of all replicas on the node, in bytes", files as f64);
        gauge("disk_free_bytes", "Free space on the data folder's disk, in bytes", disk.free as f64);
        let help = "Free disk space in bytes below which writes are rejected";
        gauge("disk_reserve_bytes", help, disk.reserve as f64);
        let help = "Bytes stored on this node by tenant; tenants beyond the 100 largest are summed up";
        for (tenant, bytes) in largest_tenants(self.registry.stored_by_tenant()) {
            scrape.gauge("tenant_storage_bytes", help, &[("tenant", &tenant)], bytes as f64);
        }
    }

    fn read_condition(&self, scrape: &mut Scrape) {
        let help =
            "How far the wall clock is ahead of the time of the cluster; 0 up to 2 s in both directions";
        scrape.gauge(
            "clock_error_seconds",
            help,
            &[],
            flotilla_env::clock::read().wall_error_ms as f64 / 1e3,
        );
        let group = self.meta.group();
        let reason = group.peers().contacts().condition(group.node()).speed.slow_reason;
        let help =
            "1 if this part of the node is much slower than that of most others, so that it leads nothing";
        for part in ["CPU", "disk", "network"] {
            let is_slow = u8::from(reason.contains(part));
            scrape.gauge("node_slow", help, &[("part", &part.to_lowercase())], is_slow.into());
        }
    }

    fn read_caches(&self, scrape: &mut Scrape) {
        let query = self.registry.query_cache().stats();
        let vectors = VectorCache::existing().map(VectorCache::stats).unwrap_or_default();
        let [object_bytes, object_hits, object_misses] =
            self.registry.object_tier().map(|tier| tier.cache.stats()).unwrap_or_default();
        for (cache, hits, misses, bytes) in [
            ("query", query.hits, query.misses, query.bytes),
            ("vectors", vectors.hits, vectors.misses, vectors.bytes),
            ("objects", object_hits, object_misses, object_bytes),
        ] {
            scrape.counter("cache_hits_total", "Cache hits", ("cache", cache), hits);
            scrape.counter("cache_misses_total", "Cache misses", ("cache", cache), misses);
            scrape.gauge("cache_bytes", "Size of the cache in bytes", &[("cache", cache)], bytes as f64);
        }
        let help = "Answers shared with an identical concurrent request";
        scrape.counter("cache_shared_total", help, ("cache", "query"), query.shared);
    }

    fn read_copies(&self, scrape: &mut Scrape) {
        let CopyCounters { adopted, failed, rejected, bytes } = &*self.registry.work_permits().copies;
        let help = "Attempts to copy the segments of a leader instead of building them";
        for (result, count) in [("adopted", adopted), ("failed", failed), ("rejected", rejected)] {
            scrape.counter("segment_copies_total", help, ("result", result), count.load(Ordering::Relaxed));
        }
        let help = "Bytes of segments that this node has received instead of building them";
        scrape.counter(
            "segment_copy_bytes_total",
            help,
            ("source", "replica"),
            bytes.load(Ordering::Relaxed),
        );
    }

    /// A node without a GPU exports the same metrics, with zeros.
    fn read_device(&self, scrape: &mut Scrape) {
        let device = self.registry.device();
        let stats = device.stats();
        let stores: Vec<_> = self.registry.serving().iter().map(|replica| replica.status()).collect();
        let warm = stores.iter().map(|status| status.warm_bytes).sum::<u64>() + Processor::code_bytes();
        let cold = stores.iter().map(|status| status.cold_bytes).sum();
        let help = "Vectors and indexes of sealed segments: hot (codes on the GPU), warm (searched in RAM), cold (stay on disk)";
        for (tier, bytes) in [("hot", stats.resident_bytes), ("warm", warm), ("cold", cold)] {
            scrape.gauge("vector_tier_bytes", help, &[("tier", tier)], bytes as f64);
        }
        let help = "1 if the node has a working GPU, else 0";
        scrape.gauge("gpu_active", help, &[], device.accelerator().is_some().into());
        let help = "Size of all buffers on the GPU, in bytes";
        scrape.gauge("gpu_memory_bytes", help, &[], stats.allocated_bytes as f64);
        let help =
            "Bytes to the GPU (segments, queries), from it (finalists), or in both directions (matrices)";
        scrape.counter("gpu_transfer_bytes_total", help, ("content", "segments"), stats.block_bytes);
        scrape.counter("gpu_transfer_bytes_total", help, ("content", "queries"), stats.query_bytes);
        scrape.counter("gpu_transfer_bytes_total", help, ("content", "finalists"), stats.finalist_bytes);
        scrape.counter("gpu_transfer_bytes_total", help, ("content", "matrices"), stats.matrix_bytes);
        let help = "Searches of one segment (scan), assignments to centroids (product), and the batches of both (submission) on the GPU";
        scrape.counter("gpu_operations_total", help, ("kind", "scan"), stats.scans);
        scrape.counter("gpu_operations_total", help, ("kind", "product"), stats.products);
        scrape.counter("gpu_operations_total", help, ("kind", "submission"), stats.submissions);
        let help = "Times that the processor replaced the GPU";
        // Alerts need the series before the first failure.
        for (reason, count) in stats.fallbacks.into_iter().chain([("lost", 0)]) {
            scrape.counter("gpu_fallbacks_total", help, ("reason", reason), count);
        }
    }

    /// The values from this node's map may be outdated on a disconnected node.
    fn read_scaling(&self, scrape: &mut Scrape) {
        let help = "Recommended number of shard nodes, by reason; exported by the leader of the meta group";
        if let Some(decision) = &self.meta.report().recommendation {
            let labels = [("reason", decision.reason.word())];
            scrape.gauge("desired_shard_nodes", help, &labels, decision.nodes.into());
        }
        let map = self.meta.map();
        let help = "Minimum number of shard nodes without data loss, counted by ordinals";
        scrape.gauge("shard_nodes_min", help, &[], scaling::floor(&map).into());
        let help = "1 if the shard node with the highest ordinal is drained and can stop for good, else 0";
        scrape.gauge("scale_in_safe", help, &[], scaling::is_scale_in_safe(&map).into());
    }
}

/// The metrics by name, without the prefix `flotilla_`.
#[derive(Default)]
struct Scrape {
    gauges: BTreeMap<&'static str, prometheus::Result<GaugeVec>>,
    counters: BTreeMap<&'static str, prometheus::Result<CounterVec>>,
}

impl Scrape {
    /// Sets a gauge. `labels` contains names and values.
    fn gauge(&mut self, name: &'static str, help: &str, labels: &[(&str, &str)], value: f64) {
        let (names, values): (Vec<&str>, Vec<&str>) = labels.iter().copied().unzip();
        let gauge = self.gauges.entry(name).or_insert_with(|| GaugeVec::new(options(name, help), &names));
        gauge.iter().for_each(|gauge| gauge.with_label_values(&values).set(value));
    }

    /// Adds to a counter, which starts at 0 in each scrape.
    fn counter(&mut self, name: &'static str, help: &str, label: (&str, &str), count: u64) {
        self.fractional_counter(name, help, label, count as f64);
    }

    fn fractional_counter(
        &mut self,
        name: &'static str,
        help: &str,
        (label, value): (&str, &str),
        count: f64,
    ) {
        let counter =
            self.counters.entry(name).or_insert_with(|| CounterVec::new(options(name, help), &[label]));
        counter.iter().for_each(|counter| counter.with_label_values(&[value]).inc_by(count));
    }

    fn families(&self) -> impl Iterator<Item = MetricFamily> {
        let gauges = self.gauges.values().flatten().flat_map(GaugeVec::collect);
        gauges.chain(self.counters.values().flatten().flat_map(CounterVec::collect))
    }
}

fn options(name: &str, help: &str) -> Opts {
    Opts::new(format!("flotilla_{name}"), help)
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
