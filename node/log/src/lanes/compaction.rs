//! Requests compactions of lanes: to return disk space, or to remove purged entries from the files.

use std::sync::atomic::Ordering;

use futures::future::join_all;
use tokio::sync::oneshot;

use super::Lanes;
use crate::Error;
use crate::lane::{Lane, LogChange, QueuedChange};

/// Unused space that a lane may keep, in bytes, in addition to 1/8 of the size of its live entries.
const UNUSED_BYTES_MAX: u64 = 3 << 20;
const UNUSED_DIVISOR: u64 = 8;
/// A lane is quiet if it has written less than this since the previous check, in bytes.
const QUIET_BYTES_MAX: u64 = 256 << 10;

impl Lanes {
    /// Compacts the lanes with much unused space. Skips lanes with many writes since the previous call,
    /// because they soon need their large files again, unless `is_urgent` is set.
    ///
    /// # Errors
    /// The first error of a lane, as for [`Lanes::compact`].
    pub async fn shrink(&self, is_urgent: bool) -> Result<(), Error> {
        let mut result = Ok(());
        // One at a time, because each compaction frees space for the next.
        for lane in &self.lanes {
            let written = lane.counters.bytes.load(Ordering::Relaxed);
            let before = lane.counters.bytes_at_shrink.swap(written, Ordering::Relaxed);
            let is_quiet = written.saturating_sub(before) < QUIET_BYTES_MAX;
            if (is_quiet || is_urgent) && has_unused_space(lane) {
                result = result.and(compact(lane).await);
            }
        }
        result
    }

    /// Compacts all lanes. Afterwards no file contains an entry that was purged, truncated or removed before
    /// the call.
    ///
    /// # Errors
    /// [`Error::LacksSpace`] or [`Error::KeepsDamage`]; the lane then continues with its present files.
    pub async fn compact(&self) -> Result<(), Error> {
        join_all(self.lanes.iter().map(|lane| compact(lane))).await.into_iter().collect()
    }
}

fn has_unused_space(lane: &Lane) -> bool {
    let shared = lane.lock();
    let Some(excess) = shared.file_bytes().checked_sub(UNUSED_BYTES_MAX) else { return false };
    let live = shared.live_bytes();
    excess > live + live / UNUSED_DIVISOR
}

async fn compact(lane: &Lane) -> Result<(), Error> {
    let (sender, result) = oneshot::channel();
    // The request uses the queue, so that all earlier purges are written first.
    let request = QueuedChange { group: 0, change: LogChange::Compact(sender), on_flushed: None };
    lane.wait_for_queue(1, 0).await?.push(request, 1, 0);
    lane.work.notify_one();
    result.await.unwrap_or_else(|_| Err(lane.poison_error()))
}
