//! Metrics for memory, CPU, disk and caches.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_log::Lanes;
use flotilla_storage::vector_cache::VectorCache;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Gauge, GaugeVec, IntCounterVec, IntGauge, IntGaugeVec, Opts};

use crate::partition::registry::Registry;
use crate::partition::usage::shared_memory;
use crate::resources::MemoryUsage;
use crate::resources::usage::PURPOSES;

/// Number of collections with their own series. The memory of smaller ones is added to the node's own.
const COLLECTIONS_MAX: usize = 100;
/// Label value for memory without a collection, and for collections without their own series.
const NODE_COLLECTION: &str = "";
/// Label value of the query cache.
const QUERY_CACHE: &str = "query";
/// Label value of the vector cache.
const VECTOR_CACHE: &str = "vectors";

/// Collector: see the module.
pub(super) struct ResourceMetrics {
    registry: Arc<Registry>,
    lanes: Arc<Lanes>,
    memory: IntGaugeVec,
    pressure: Gauge,
    pressure_step: IntGauge,
    usage: IntGauge,
    limit: IntGauge,
    cpu: Gauge,
    cpu_limit: Gauge,
    search_p99: Gauge,
    reads_waiting: IntGauge,
    disk_usage: IntGauge,
    disk_free: IntGauge,
    disk_reserve: IntGauge,
    hits: IntCounterVec,
    shared: IntCounterVec,
    misses: IntCounterVec,
    cached: GaugeVec,
}

fn bytes(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Raises a counter to `count`, which never decreases.
pub(super) fn raise_to(counter: &IntCounterVec, label: &str, count: u64) {
    let counter = counter.with_label_values(&[label]);
    counter.inc_by(count.saturating_sub(counter.get()));
}

impl ResourceMetrics {
    /// Creates the collector; `None` if a metric name is invalid.
    pub fn new(registry: Arc<Registry>, lanes: Arc<Lanes>) -> Option<ResourceMetrics> {
        let help = "Memory in bytes by collection and purpose, without mapped files; an empty collection is the node itself";
        Some(ResourceMetrics {
            registry,
            lanes,
            memory: IntGaugeVec::new(options("memory_bytes", help), &["collection", "purpose"]).ok()?,
            pressure: Gauge::with_opts(options(
                "memory_pressure",
                "Memory usage relative to the limit, 0 to 1",
            ))
            .ok()?,
            pressure_step: gauge(
                "memory_pressure_step",
                "Step of the reaction to memory pressure, 0 (normal) to 5",
            )?,
            usage: gauge("memory_usage_bytes", "Memory of the process in bytes, without mapped files")?,
            limit: gauge("memory_limit_bytes", "Memory limit of the process in bytes; 0 if unknown")?,
            cpu: Gauge::with_opts(options("cpu_usage", "CPU usage of the process, in cores")).ok()?,
            cpu_limit: Gauge::with_opts(options("cpu_limit", "CPU time that the process may use, in cores"))
                .ok()?,
            search_p99: Gauge::with_opts(options(
                "node_search_p99_seconds",
                "99th percentile of the searches on the node in the last minute; 0 without searches",
            ))
            .ok()?,
            reads_waiting: gauge("node_reads_waiting", "Reads that wait to run on the node")?,
            disk_usage: gauge("disk_usage_bytes", "Size of the files of all replicas on the node, in bytes")?,
            disk_free: gauge("disk_free_bytes", "Free space on the data folder's disk, in bytes")?,
            disk_reserve: gauge(
                "disk_reserve_bytes",
                "Free disk space in bytes below which writes are rejected",
            )?,
            hits: cache_counter("cache_hits_total", "Cache hits")?,
            shared: cache_counter(
                "cache_shared_total",
                "Answers shared with an identical concurrent request",
            )?,
            misses: cache_counter("cache_misses_total", "Cache misses")?,
            cached: GaugeVec::new(options("cache_bytes", "Size of the cache in bytes"), &["cache"]).ok()?,
        })
    }

    fn all(&self) -> [&dyn Collector; 16] {
        [
            &self.memory,
            &self.pressure,
            &self.pressure_step,
            &self.usage,
            &self.limit,
            &self.cpu,
            &self.cpu_limit,
            &self.search_p99,
            &self.reads_waiting,
            &self.disk_usage,
            &self.disk_free,
            &self.disk_reserve,
            &self.hits,
            &self.shared,
            &self.misses,
            &self.cached,
        ]
    }

    /// Descriptions of the metrics.
    pub fn desc(&self) -> Vec<&Desc> {
        self.all().into_iter().flat_map(Collector::desc).collect()
    }

    pub fn collect(&self) -> Vec<MetricFamily> {
        self.read_memory();
        self.read_usage();
        self.read_caches();
        self.all().into_iter().flat_map(Collector::collect).collect()
    }

    fn read_memory(&self) {
        let mut by_collection: BTreeMap<String, MemoryUsage> = BTreeMap::new();
        for replica in self.registry.serving() {
            *by_collection.entry(replica.spec().name.clone()).or_default() += replica.usage();
        }
        let mut node = shared_memory(&self.lanes);
        let mut largest: Vec<(String, MemoryUsage)> = by_collection.into_iter().collect();
        largest.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.total()));
        largest.drain(COLLECTIONS_MAX.min(largest.len())..).for_each(|(_, usage)| node += usage);
        self.memory.reset();
        for (name, usage) in
            largest.iter().map(|(name, usage)| (name.as_str(), usage)).chain([(NODE_COLLECTION, &node)])
        {
            for purpose in PURPOSES {
                self.memory.with_label_values(&[name, purpose.label()]).set(bytes(usage.of(purpose)));
            }
        }
    }

    fn read_usage(&self) {
        let resources = self.registry.resources();
        let (used, limit) = resources.memory();
        let disk = resources.disk();
        self.pressure.set(resources.pressure());
        self.pressure_step.set(resources.pressure_step() as i64);
        self.usage.set(bytes(used));
        self.limit.set(bytes(limit));
        self.cpu.set(resources.cpu_usage());
        self.cpu_limit.set(flotilla_env::memory::cpu_limit());
        self.search_p99.set(resources.load().p99().unwrap_or_default().as_secs_f64());
        self.reads_waiting.set(bytes(resources.load().waiting()));
        self.disk_usage
            .set(bytes(self.registry.serving().iter().map(|replica| replica.status().disk_bytes).sum()));
        self.disk_free.set(bytes(disk.free));
        self.disk_reserve.set(bytes(disk.reserve));
    }

    fn read_caches(&self) {
        let stats = self.registry.query_cache().stats();
        raise_to(&self.hits, QUERY_CACHE, stats.hits);
        raise_to(&self.shared, QUERY_CACHE, stats.shared);
        raise_to(&self.misses, QUERY_CACHE, stats.misses);
        self.cached.with_label_values(&[QUERY_CACHE]).set(stats.bytes as f64);
        let stats = VectorCache::existing().map(VectorCache::stats).unwrap_or_default();
        raise_to(&self.hits, VECTOR_CACHE, stats.hits);
        raise_to(&self.misses, VECTOR_CACHE, stats.misses);
        self.cached.with_label_values(&[VECTOR_CACHE]).set(stats.bytes as f64);
    }
}

fn options(name: &str, help: &str) -> Opts {
    Opts::new(format!("flotilla_{name}"), help)
}

fn gauge(name: &str, help: &str) -> Option<IntGauge> {
    IntGauge::with_opts(options(name, help)).ok()
}

fn cache_counter(name: &str, help: &str) -> Option<IntCounterVec> {
    IntCounterVec::new(options(name, help), &["cache"]).ok()
}
