//! Metrics of the GPU, and of the tiers of the vectors.

use prometheus::core::Collector;
use prometheus::{Gauge, GaugeVec, IntCounterVec, Opts};

use super::resources::raise_to;
use crate::partition::registry::Registry;

/// A node without a GPU exports the same metrics, with zeros.
pub(super) struct DeviceMetrics {
    tiers: GaugeVec,
    active: Gauge,
    memory: Gauge,
    transfers: IntCounterVec,
    operations: IntCounterVec,
    fallbacks: IntCounterVec,
}

impl DeviceMetrics {
    pub(super) fn new() -> Option<DeviceMetrics> {
        let tiers = Opts::new(
            "flotilla_vector_tier_bytes",
            "Vectors and indexes of sealed segments: hot (copies on the GPU), warm (searched in RAM), cold (stay on disk)",
        );
        Some(DeviceMetrics {
            tiers: GaugeVec::new(tiers, &["tier"]).ok()?,
            active: Gauge::new("flotilla_gpu_active", "1 if the node has a working GPU, else 0").ok()?,
            memory: Gauge::new("flotilla_gpu_memory_bytes", "Size of all buffers on the GPU, in bytes")
                .ok()?,
            transfers: counter(
                "flotilla_gpu_transfer_bytes_total",
                "Bytes to the GPU (segments, queries), from it (finalists), or in both directions (matrices)",
                "content",
            )?,
            operations: counter(
                "flotilla_gpu_operations_total",
                "Searches of one segment (scan) and matrix products (product) that the GPU computed",
                "kind",
            )?,
            fallbacks: counter(
                "flotilla_gpu_fallbacks_total",
                "Times that the processor replaced the GPU",
                "reason",
            )?,
        })
    }

    pub(super) fn all(&self) -> [&dyn Collector; 6] {
        [&self.tiers, &self.active, &self.memory, &self.transfers, &self.operations, &self.fallbacks]
    }

    pub(super) fn update(&self, registry: &Registry) {
        let device = registry.device();
        let stats = device.stats();
        let mut warm = 0;
        let mut cold = 0;
        for replica in registry.serving() {
            let status = replica.status();
            warm += status.warm_bytes;
            cold += status.cold_bytes;
        }
        for (tier, bytes) in [("hot", stats.resident_bytes), ("warm", warm), ("cold", cold)] {
            self.tiers.with_label_values(&[tier]).set(bytes as f64);
        }
        self.active.set(f64::from(device.accelerator().is_some()));
        self.memory.set(stats.allocated_bytes as f64);
        raise_to(&self.transfers, "segments", stats.block_bytes);
        raise_to(&self.transfers, "queries", stats.query_bytes);
        raise_to(&self.transfers, "finalists", stats.finalist_bytes);
        raise_to(&self.transfers, "matrices", stats.matrix_bytes);
        raise_to(&self.operations, "scan", stats.scans);
        raise_to(&self.operations, "product", stats.products);
        // Alerts need the series before the first failure.
        raise_to(&self.fallbacks, "lost", 0);
        for (reason, count) in stats.fallbacks {
            raise_to(&self.fallbacks, reason, count);
        }
    }
}

fn counter(name: &str, help: &str, label: &str) -> Option<IntCounterVec> {
    IntCounterVec::new(Opts::new(name, help), &[label]).ok()
}
