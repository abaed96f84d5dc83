//! Watches the free disk space, manages the [`ReserveFile`], and returns the unused space of the log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs, task};
use flotilla_log::Lanes;

use super::history_upkeep::RESERVE_FACTOR;
use crate::partition::registry::Registry;
use crate::resources::reserve_file::ReserveFile;
use crate::resources::{DiskSample, ResourceLimits};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`CHECK_INTERVAL`] while little space is free.
const TIGHT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time after a request for space during which the reserve file stays released and no merge starts. Longer
/// than the pause before a retry of the blocked work.
const RELEASE_MIN: Duration = Duration::from_secs(10);
/// Maximum age of views that keep merged segments while writes are rejected.
const VIEW_AGE_MAX: Duration = Duration::from_secs(2);

/// Reacts to the free disk space: see the module.
pub(super) struct DiskController {
    resources: Arc<ResourceLimits>,
    registry: Arc<Registry>,
    folder: PathBuf,
    reserve_file: ReserveFile,
    released_at: Option<clock::Instant>,
}

impl DiskController {
    /// Creates the controller for the data folder `folder`.
    pub fn new(registry: Arc<Registry>, folder: &Path, reserve_file: ReserveFile) -> DiskController {
        let resources = registry.resources().clone();
        DiskController { resources, registry, folder: folder.to_owned(), reserve_file, released_at: None }
    }

    /// Runs until the task is aborted. The log shrinks after about `quiet` without writes.
    pub async fn run(mut self, quiet: Duration) {
        // Separate loops: a compaction of the log can wait for the space of the reserve file.
        let shrinking = shrink_log(self.registry.lanes.clone(), self.resources.clone(), quiet);
        let checking = async {
            loop {
                if let Err(error) = self.check().await {
                    tracing::warn!(%error, "could not check the free disk space");
                }
                let is_tight = self.resources.is_disk_tight(self.resources.disk().free);
                clock::sleep(if is_tight { TIGHT_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
            }
        };
        tokio::join!(shrinking, checking);
    }

    async fn check(&mut self) -> io::Result<()> {
        let sample = self.sample().await?;
        if self.resources.apply_disk_sample(sample) {
            match self.resources.check_disk_space() {
                Err(error) => {
                    tracing::warn!(%error, "rejecting writes: the disk is nearly full");
                    self.registry.serving().iter().for_each(|replica| replica.worker.wake_reclaiming());
                }
                Ok(()) => {
                    tracing::info!(free = sample.free, "accepting writes again: the disk has free space")
                }
            }
        }
        if self.resources.disk().is_low {
            for replica in self.registry.serving().iter().filter(|replica| replica.store.has_retired()) {
                replica.views.evict(VIEW_AGE_MAX, true);
            }
        }
        let bytes = if self.answer_space_requests() {
            0
        } else if self.resources.disk().is_low {
            sample.reserve_file.min(sample.reserve_file_target)
        } else {
            sample.reserve_file_target
        };
        if bytes != self.reserve_file.bytes() {
            let mut file = self.reserve_file.clone();
            let resized = task::spawn_cpu(move || file.resize(bytes).map(|()| file));
            self.reserve_file = resized.await.map_err(io::Error::other)??;
        }
        Ok(())
    }

    async fn sample(&self) -> io::Result<DiskSample> {
        let folder = self.folder.clone();
        let measured = task::spawn_cpu(move || {
            fs::empty_trash(&folder);
            Ok::<_, io::Error>((fs::free_bytes(&folder)?, fs::total_bytes(&folder)?))
        });
        let (free, total) = measured.await.map_err(io::Error::other)??;
        let mut sample =
            DiskSample { free, total, reserve_file: self.reserve_file.bytes(), reserve_file_target: 0 };
        if self.resources.is_disk_tight(free + sample.reserve_file) {
            let sizes: Vec<(u64, u64)> =
                self.registry.serving().iter().map(|replica| replica.store.rewrite_sizes()).collect();
            let unsealed = sizes.iter().map(|(unsealed, _)| unsealed).sum();
            let largest = sizes.iter().map(|(_, largest)| *largest).max().unwrap_or(0);
            sample.reserve_file_target = self.resources.reserve_file_target(total, unsealed, largest);
        }
        Ok(sample)
    }

    /// Returns whether blocked work needs the space of the reserve file. If so, cancels the running builds
    /// and merges, because their incomplete files can fill the disk for a long time.
    fn answer_space_requests(&mut self) -> bool {
        if self.registry.lanes.stats().lanes_full > 0 {
            self.resources.request_space(0);
        }
        // If the file is too small for the work, it stays for later deletes.
        if self.resources.take_space_request().is_some_and(|missing| missing <= self.reserve_file.bytes()) {
            self.released_at = Some(clock::now());
        }
        let is_claimed = self.released_at.is_some_and(|released_at| released_at.elapsed() < RELEASE_MIN);
        let was_claimed = self.resources.set_space_claimed(is_claimed);
        if is_claimed && !was_claimed {
            self.registry.serving().iter().for_each(|replica| replica.worker.cancel_builds());
        }
        is_claimed
    }
}

/// Compacts the quiet lanes regularly, and all lanes before a history must end. Never returns.
async fn shrink_log(lanes: Arc<Lanes>, resources: Arc<ResourceLimits>, quiet: Duration) {
    let mut checked_at = clock::now();
    loop {
        clock::sleep(CHECK_INTERVAL).await;
        let disk = resources.disk();
        let is_low = disk.is_low || disk.free < disk.reserve_with_margin().saturating_mul(RESERVE_FACTOR + 1);
        if !is_low && checked_at.elapsed() < quiet {
            continue;
        }
        match lanes.shrink(is_low).await {
            Ok(()) => {}
            Err(flotilla_log::Error::LacksSpace { missing_bytes, .. }) => {
                resources.request_space(missing_bytes)
            }
            // The lane has logged its damage or failure.
            Err(error) => tracing::debug!(%error, "could not shrink the log"),
        }
        checked_at = clock::now();
    }
}
