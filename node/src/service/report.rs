//! Reports the replicas and the resources of this node for `Cluster.Summary` and `Cluster.Partitions`.
//!
//! A report only reads state: it opens no replica and wakes no Raft group.

mod disk_usage;
mod replicas;
mod request_exchange;
mod traffic_history;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, memory};
use flotilla_proto::{shard, v1};
use parking_lot::Mutex;

use self::disk_usage::DiskMeter;
use self::request_exchange::RequestExchange;
use self::traffic_history::TrafficHistory;
use crate::partition::registry::Registry;
use crate::partition::usage::shared_memory;
use crate::resources::usage::PURPOSES;
use crate::resources::{MemoryPurpose, MemoryUsage, PressureStep};

/// The memory usage is cached this long for each replica, so that its CPU share does not grow with their
/// number.
const CACHE_TIME_PER_REPLICA: Duration = Duration::from_millis(1);

/// Creates the reports, and caches their expensive parts.
pub struct NodeReporter {
    registry: Arc<Registry>,
    started: clock::Instant,
    disk: DiskMeter,
    /// The latest estimate and its expiry time.
    memory: Mutex<Option<(MemoryUsage, clock::Instant)>>,
    traffic: Mutex<TrafficHistory>,
    running: Mutex<RequestExchange>,
}

impl NodeReporter {
    /// Creates the reporter. It does no work between reports.
    pub fn new(registry: Arc<Registry>, data_dir: &Path) -> NodeReporter {
        NodeReporter {
            registry,
            started: clock::now(),
            disk: DiskMeter::new(data_dir),
            memory: Mutex::default(),
            traffic: Mutex::default(),
            running: Mutex::default(),
        }
    }

    pub(super) fn record_traffic(
        &self,
        request: shard::RecordTrafficRequest,
    ) -> shard::RecordTrafficResponse {
        if let Some(update) = request.running {
            return self.running.lock().update(update, clock::now());
        }
        self.traffic.lock().record(request, clock::unix_millis());
        shard::RecordTrafficResponse::default()
    }

    pub(super) async fn report(&self, request: shard::ReportRequest) -> shard::ReportResponse {
        let mut response = shard::ReportResponse {
            node: self.registry.node().0,
            replicas: replicas::describe(&self.registry, &request),
            ..Default::default()
        };
        if request.with_node {
            response.resources = Some(self.resources().await);
            response.backup = self.registry.backup_runner().and_then(|runner| runner.summary());
            let traffic = self.traffic.lock();
            response.traffic = traffic.samples();
            response.slow_queries = traffic.slow_queries();
        }
        response
    }

    async fn resources(&self) -> v1::NodeResources {
        let disk = self.disk.shares(&self.registry).await;
        let limits = self.registry.resources();
        let (memory_bytes, memory_limit_bytes) = limits.memory();
        let space = limits.disk();
        let objects = self.registry.work_permits().objects.as_ref();
        v1::NodeResources {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: self.started.elapsed().as_secs(),
            cpu_used: limits.cpu_usage(),
            cpus: memory::cpu_limit(),
            memory_bytes,
            memory_limit_bytes,
            memory: memory_shares(self.memory_usage(), memory_bytes),
            disk_bytes: disk.iter().map(|share| share.bytes).sum(),
            disk_free_bytes: space.free,
            disk_reserve_bytes: space.reserve,
            disk,
            is_memory_full: limits.pressure_step() >= PressureStep::RefuseWrites,
            is_disk_full: space.is_low,
            object_store_error: objects.and_then(|tier| tier.recent_error()).unwrap_or_default(),
            clock_error_ms: clock::read().wall_error_ms,
        }
    }

    fn memory_usage(&self) -> MemoryUsage {
        let mut cached = self.memory.lock();
        if let Some((usage, expiry)) = *cached
            && clock::now() < expiry
        {
            return usage;
        }
        let replicas = self.registry.serving();
        let mut usage = shared_memory(&self.registry.lanes);
        for replica in &replicas {
            usage += replica.usage();
        }
        *cached = Some((usage, clock::now() + CACHE_TIME_PER_REPLICA * replicas.len() as u32));
        usage
    }
}

/// Divides the measured memory of the process among the purposes.
fn memory_shares(estimates: MemoryUsage, process_bytes: u64) -> Vec<v1::UsageShare> {
    // The estimates include buffers that are not resident yet, so their sum can exceed the measurement.
    let scale = (process_bytes as f64 / estimates.total().max(1) as f64).min(1.0);
    let mut shares = Vec::new();
    for purpose in PURPOSES {
        let (name, description) = match purpose {
            MemoryPurpose::Vectors => {
                ("new vectors", "Vectors in growing segments. A seal moves them to disk.")
            }
            MemoryPurpose::Graph => ("index builds", "Vector indexes under construction."),
            MemoryPurpose::Payload => {
                ("new records", "Growing segments, and 8 bytes for each sealed record.")
            }
            MemoryPurpose::Log => ("write-ahead log", "Recent and queued log entries."),
            MemoryPurpose::Scratch => ("running reads", "Buffers of searches and scans."),
            MemoryPurpose::Caches => ("caches", "Results, filters and vectors. Memory pressure evicts them."),
        };
        let bytes = (estimates.of(purpose) as f64 * scale) as u64;
        shares.push(v1::UsageShare { purpose: name.into(), bytes, description: description.into() });
    }
    shares.push(v1::UsageShare {
        purpose: "other".into(),
        bytes: process_bytes.saturating_sub(shares.iter().map(|share| share.bytes).sum()),
        description: "Connections, Raft groups, open indexes, and free memory of the allocator.".into(),
    });
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_shares_add_up_to_the_measurement() {
        let estimates =
            MemoryUsage::default().with(MemoryPurpose::Vectors, 700).with(MemoryPurpose::Log, 333);
        for measured in [0, 500, 5_000] {
            let shares = memory_shares(estimates, measured);
            assert_eq!(shares.iter().map(|share| share.bytes).sum::<u64>(), measured);
        }
    }
}
