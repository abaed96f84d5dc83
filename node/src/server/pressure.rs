//! Frees memory under pressure. Checks the memory 4 times per second.
//!
//! Each [`PressureStep`] adds an action:
//!
//! - `seal_early`: seals the largest growing segment, one after the other.
//! - `refuse_writes`: rejects writes ([`ResourceLimits::check_write_capacity`]) and drops views older than 2
//!   seconds.
//! - `stop_builds`: workers start no index builds and merges ([`ResourceLimits::wait_until_builds_allowed`]).
//! - `drop_caches`: aborts running builds and clears all caches.
//! - `from_disk`: drops all views and halves the number of concurrent reads.
//!
//! Sealed segments are memory-mapped, and the kernel drops their pages by itself. So in the last step all
//! reads come from disk.

use std::sync::Arc;
use std::time::Duration;

use flotilla_port::schedule::CORES;
use flotilla_storage::vector_cache::VectorCache;

use crate::partition::Replica;
use crate::partition::registry::Registry;
use crate::resources::{PressureStep, ResourceLimits};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The CPU time is sampled on every 4th tick.
const SLOW_CHECK_TICKS: u64 = 4;
/// Minimum size of a growing segment that is sealed early, in bytes.
const EARLY_SEAL_BYTES_MIN: u64 = 1 << 20;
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
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for tick in 0_u64.. {
            ticks.tick().await;
            if tick % SLOW_CHECK_TICKS == 0 {
                self.resources.sample_cpu();
            }
            let (before, now) = self.resources.sample_memory();
            if let Some(vectors) = VectorCache::existing() {
                vectors.set_memory_limit(self.resources.memory().1);
            }
            self.log_change(before, now);
            self.free_resources(before, now).await;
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
        let largest = replicas
            .iter()
            .map(|replica| (replica.store.growing_bytes(), replica))
            .max_by_key(|(bytes, _)| *bytes);
        if let Some((bytes, replica)) = largest.filter(|(bytes, _)| *bytes >= EARLY_SEAL_BYTES_MIN) {
            seal(replica, bytes).await;
        }
    }
}

async fn seal(replica: &Replica, bytes: u64) {
    tracing::debug!(partition = replica.id().0, bytes, "sealing a growing segment early, to free memory");
    if let Err(error) = replica.worker.seal_early().await {
        tracing::debug!(partition = replica.id().0, %error, "could not seal the growing segment");
    }
}
