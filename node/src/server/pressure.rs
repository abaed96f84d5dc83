//! Frees memory under pressure. Checks the memory 4 times per second, and more often near the limit.
//!
//! Each [`PressureStep`] adds an action:
//!
//! - `seal_early`: seals the largest growing segments. A node with many replicas closes the idle ones.
//! - `refuse_writes`: rejects writes ([`ResourceLimits::check_write_capacity`]) except for small ones, and
//!   drops views older than 2 seconds.
//! - `stop_builds`: workers start no index builds and merges ([`ResourceLimits::wait_until_builds_allowed`]).
//!   The owners of the most unsealed rows apply long commands slowly.
//! - `drop_caches`: aborts running builds and clears all caches.
//! - `from_disk`: drops all views and halves the number of concurrent reads.
//!
//! Sealed segments are memory-mapped, and the kernel drops their pages by itself. So in the last step all
//! reads come from disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_index::Processor;
use flotilla_port::schedule::CORES;
use flotilla_storage::vector_cache::VectorCache;

use crate::partition::Replica;
use crate::partition::registry::Registry;
use crate::resources::{PressureStep, ResourceLimits, sample_interval};

/// Interval at which the actions of a step are repeated.
const ACTION_INTERVAL: Duration = Duration::from_millis(250);
const CPU_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum size of a growing segment that is sealed early, in bytes. Many small ones can fill the memory.
const EARLY_SEAL_BYTES_MIN: u64 = 64 << 10;
/// A round of early seals needs the first number of growing bytes, and ends after the second one.
const ROUND_BYTES_MIN: u64 = 1 << 20;
const ROUND_BYTES_MAX: u64 = 4 << 20;
/// Maximum age of views, kept for the second phase of searches, while memory is short.
const VIEW_AGE_MAX: Duration = Duration::from_secs(2);

/// Reacts to memory pressure: see the module.
pub(super) struct PressureController {
    resources: Arc<ResourceLimits>,
    registry: Arc<Registry>,
    /// Number of long reads that compute at a time, except in the last step.
    threads: usize,
}

impl PressureController {
    pub fn new(registry: Arc<Registry>, threads: usize) -> PressureController {
        let resources = registry.resources().clone();
        PressureController { resources, registry, threads }
    }

    /// Runs until the task is aborted.
    pub async fn run(self) {
        let mut acted_at = clock::now();
        let mut cpu_sampled_at = clock::now();
        loop {
            if cpu_sampled_at.elapsed() >= CPU_INTERVAL {
                cpu_sampled_at = clock::now();
                self.resources.sample_cpu();
            }
            let (before, now) = self.resources.sample_memory();
            let (used, limit) = self.resources.memory();
            if let Some(vectors) = VectorCache::existing() {
                vectors.set_memory_limit(limit);
            }
            Processor::set_memory_limit(limit);
            self.log_change(before, now);
            if before.max(now) >= PressureStep::RefuseWrites {
                self.renew_allowances();
            }
            if now != before || acted_at.elapsed() >= ACTION_INTERVAL {
                acted_at = clock::now();
                self.free_resources(before, now).await;
            }
            clock::sleep(sample_interval(used, limit)).await;
        }
    }

    fn renew_allowances(&self) {
        let replicas = self.registry.serving();
        let unsealed: Vec<_> =
            replicas.iter().map(|replica| (replica.spec(), replica.write_memory())).collect();
        self.resources.renew_allowances(unsealed.iter().map(|(spec, bytes)| (spec.name.as_str(), *bytes)));
        for (replica, (spec, _)) in replicas.iter().zip(&unsealed) {
            replica
                .is_short_of_memory
                .store(self.resources.must_delay_applies(&spec.name), Ordering::Relaxed);
        }
    }

    fn log_change(&self, before: PressureStep, now: PressureStep) {
        let (used, limit) = self.resources.memory();
        let step = now.to_string();
        if now > before {
            tracing::warn!(used, limit, step, "memory usage is high: freeing memory");
        } else if now < before {
            tracing::info!(used, limit, step, "memory usage has fallen");
        }
    }

    async fn free_resources(&self, before: PressureStep, now: PressureStep) {
        if now != before {
            CORES.set_capacity(if now == PressureStep::FromDisk { self.threads / 2 } else { self.threads });
        }
        if now == PressureStep::Normal {
            return;
        }
        let replicas = self.registry.serving();
        if now >= PressureStep::DropCaches {
            self.registry.query_cache().clear();
            VectorCache::existing().into_iter().for_each(VectorCache::clear);
            Processor::drop_codes();
            replicas.iter().for_each(|replica| replica.store.drop_caches());
        }
        if now >= PressureStep::DropCaches && before < PressureStep::DropCaches {
            replicas.iter().for_each(|replica| replica.worker.cancel_builds());
        }
        if now >= PressureStep::RefuseWrites {
            let is_last = now == PressureStep::FromDisk;
            let age_max = if is_last { Duration::ZERO } else { VIEW_AGE_MAX };
            replicas.iter().for_each(|replica| replica.views.evict(age_max, is_last));
        }
        let sealable = replicas.iter().filter(|replica| !replica.store.is_full());
        let mut growing: Vec<_> = sealable.map(|replica| (replica.store.growing_bytes(), replica)).collect();
        growing.retain(|(bytes, _)| *bytes >= EARLY_SEAL_BYTES_MIN);
        growing.sort_by_key(|(bytes, _)| *bytes);
        // Seals that free almost nothing would only create small segments.
        if growing.iter().map(|(bytes, _)| bytes).sum::<u64>() < ROUND_BYTES_MIN {
            return;
        }
        let mut sealed_bytes = 0;
        while sealed_bytes < ROUND_BYTES_MAX
            && let Some((bytes, replica)) = growing.pop()
        {
            seal(replica, bytes).await;
            sealed_bytes += bytes;
        }
    }
}

async fn seal(replica: &Replica, bytes: u64) {
    tracing::debug!(partition = replica.id().0, bytes, "sealing a growing segment early, to free memory");
    if let Err(error) = replica.worker.seal_early().await {
        tracing::debug!(partition = replica.id().0, %error, "could not seal the growing segment");
    }
}
