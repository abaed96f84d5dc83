//! Closes idle replicas, and opens closed ones for their work.
//!
//! A node with few replicas closes none by itself, except for those without records if it runs alone. A node
//! with many closes the idle ones, and the least recently used while too many are open or memory is short.
//!
//! Only a hibernating replica closes. A follower needs no permission, because the node answers the leader's
//! announcements from its note. A leader first asks the other members to close, or they would elect another
//! one. It closes when each of them has done so or is silent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::{clock, task};
use flotilla_model::ids::PartitionId;
use flotilla_storage::store::Store;
use tokio::sync::{oneshot, watch};

use super::table::{ClosedContent, ClosedReplica};
use super::{Registry, ReplicaEntry};
use crate::partition::Replica;
use crate::resources::PressureStep;

/// Maximum time that the start of a node waits for its replicas with data.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// The time until a replica is idle grows by its initial value with this number of records, because the
/// first searches after an opening take longer.
const RECORDS_PER_IDLE_TIME: u64 = 10_000;
/// All closed replicas together are checked at most at the rate of this number of open ones.
const CHECK_RATE_MAX: u64 = 60;
/// A check counts once more for each of these sizes.
const CHECK_BYTES: u64 = 64 << 20;
/// Number of closed replicas among which one round looks for files to check.
const CHECK_CANDIDATES_MAX: usize = 1_000;

impl Registry {
    /// Starts the task: see the module. Returns after the first openings, or after [`START_TIMEOUT`].
    pub async fn start_upkeep(self: &Arc<Registry>) -> task::JoinHandle<()> {
        let registry = self.clone();
        let interval = (self.heartbeat() / 2).min(self.shared.open_limits.idle_after);
        let (opened, are_open) = oneshot::channel::<()>();
        let task = task::spawn(async move {
            registry.open_due().await;
            drop(opened);
            let opening = async {
                loop {
                    clock::sleep(interval).await;
                    registry.open_due().await;
                }
            };
            let closing = async {
                loop {
                    registry.wait_while_all_closed().await;
                    clock::sleep(interval).await;
                    for replica in registry.select_idle() {
                        registry.close(replica).await;
                    }
                }
            };
            tokio::join!(opening, closing, registry.check_closed_files());
        });
        let _ = tokio::time::timeout(START_TIMEOUT, are_open).await;
        task
    }

    fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.shared.home.options.heartbeat_ms)
    }

    /// Returns the replicas that should close. Leaders among them begin to ask their members.
    fn select_idle(&self) -> Vec<Arc<Replica>> {
        let mode = *self.mode.read();
        let mut replicas = self.serving();
        if !(mode.is_alone || mode.has_many) {
            replicas.retain(|replica| replica.closing.is_requested.load(Ordering::Relaxed));
        }
        let is_short = self.resources().pressure_step() > PressureStep::Normal;
        let mut excess = replicas.len().saturating_sub(if is_short { 0 } else { self.kept_open() });
        let idle_after = self.shared.open_limits.idle_after;
        if mode.has_many {
            replicas.sort_by_cached_key(|replica| std::cmp::Reverse(replica.idle_time()));
        }
        replicas.retain(|replica| {
            let idle = replica.idle_time();
            let is_requested = &replica.closing.is_requested;
            // Most of many replicas get single requests. The heartbeats after one would cost more than it.
            if mode.has_many && idle >= 2 * self.heartbeat() && replica.requests() > 0 {
                replica.group.hibernate_soon();
            }
            // A cut needs the files of its view, which a reopened store would not keep for it.
            if !replica.group.is_hibernating() || self.cuts.has_pinned(replica.id) {
                is_requested.store(false, Ordering::Relaxed);
                return false;
            }
            let is_leader = replica.group.is_leader();
            let is_idle = if mode.has_many {
                let is_spare = excess > 0 || is_leader && replica.requests() == 0;
                is_spare && idle >= self.heartbeat()
                    || idle >= idle_after
                        && idle
                            >= idle_after
                                .mul_f64((1 + replica.status().records / RECORDS_PER_IDLE_TIME) as f64)
            } else {
                mode.is_alone && idle >= idle_after && replica.status().records == 0
            };
            excess = excess.saturating_sub(usize::from(is_idle));
            if is_leader {
                is_requested.store(is_idle, Ordering::Relaxed);
            }
            is_idle || is_requested.load(Ordering::Relaxed)
        });
        replicas
    }

    /// Starts to close a replica, or else the work that must precede this. Does nothing while it is in use.
    pub(crate) async fn close(&self, replica: Arc<Replica>) {
        let id = replica.id();
        let requests = replica.requests();
        let map = self.applied_map.read().clone();
        let Some(placement) = map.collections.get(&replica.spec().name).map(|c| c.share()) else { return };
        let Some(note) = replica.prepare_closing(&placement).await else { return };
        let (closing, closed) = watch::channel(());
        {
            // `reconcile` replaces the map before it visits the entries, and waits for this transition.
            let map = self.applied_map.read();
            let mut replicas = self.replicas.write();
            let is_current = map.collection(&placement.spec.name).is_some_and(|c| *c == *placement)
                && matches!(replicas.get(&id), Some(ReplicaEntry::Serving(open)) if Arc::ptr_eq(open, &replica));
            // Each running request holds a further reference, and gets it under this lock.
            let is_used = Arc::strong_count(&replica) > 2 || replica.requests() != requests;
            if !is_current || is_used || self.cuts.has_pinned(id) || replica.group.check_disk_space().is_err()
            {
                return;
            }
            replicas.insert(id, ReplicaEntry::InTransition(closed));
        }
        let replicas = self.replicas.clone();
        // The work continues if the caller is canceled.
        drop(task::spawn(async move {
            let entry = match replica.close(note).await {
                Ok(note) => ReplicaEntry::Closed(Arc::new(ClosedReplica {
                    placement,
                    content: note.map_or(ClosedContent::Unknown, |note| ClosedContent::Noted(Box::new(note))),
                    is_outdated: false,
                    stopped_at: clock::now(),
                })),
                Err(error) => {
                    tracing::error!(partition = id.0, %error, "could not close a replica: it is quarantined");
                    ReplicaEntry::Quarantined(error.to_string())
                }
            };
            replicas.write().insert(id, entry);
            // Wakes the callers that wait for the replica.
            drop(closing);
        }));
    }

    /// Checks the files of one closed replica after the other. Opens those with a fault, which repairs it.
    async fn check_closed_files(&self) {
        let every = self.shared.worker.verify_every;
        if every.is_zero() {
            return;
        }
        let mut next = None;
        let mut checked_bytes = 0;
        loop {
            let rate = self.closed_totals().replicas.clamp(1, CHECK_RATE_MAX);
            clock::sleep(every.mul_f64((1 + checked_bytes / CHECK_BYTES) as f64 / rate as f64)).await;
            checked_bytes = 0;
            let Some((id, bytes)) = self.next_with_files(&mut next) else { continue };
            checked_bytes = bytes;
            let folder = self.folder_of(id);
            // If a request opens the replica meanwhile, a false alarm only causes a second check.
            if let Ok(Ok(())) = task::spawn_background(move || Store::verify_folder(&folder)).await {
                continue;
            }
            self.open_for_work(id);
            if let Some(ReplicaEntry::Serving(replica)) = self.opened_entry(id).await
                && let Err(error) = replica.check_files().await
            {
                tracing::warn!(partition = id.0, %error, "the check of a closed replica has failed");
            }
        }
    }

    /// Returns a closed replica at or after `next` with the size of its files, and advances `next`.
    fn next_with_files(&self, next: &mut Option<PartitionId>) -> Option<(PartitionId, u64)> {
        let replicas = self.replicas.read();
        // Each process starts at another replica, because a round can take longer than it runs.
        let first = next.or_else(|| {
            let skipped = self.quotas().boot().checked_rem(replicas.noted.len() as u64)?;
            replicas.noted.values().nth(skipped as usize).copied()
        })?;
        let round = replicas.closed_from(first).chain(replicas.closed_from(PartitionId(0)));
        round.take(CHECK_CANDIDATES_MAX).find_map(|(id, closed)| {
            *next = Some(PartitionId(id.0 + 1));
            closed.note().filter(|note| note.disk_bytes > 0).map(|note| (id, note.disk_bytes))
        })
    }
}
