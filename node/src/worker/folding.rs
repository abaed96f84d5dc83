//! The folding track: moves the patches of sealed segments from memory to indexed files. See
//! [`Store::fold_patches`](flotilla_storage::Store::fold_patches). It has its own track, because merges and
//! index builds can take hours.

use std::sync::Arc;
use std::time::Duration;

use flotilla_index::Progress;
use flotilla_storage::Fault;
use tokio::sync::Notify;

use super::{FREEZE_AFTER_IDLE, Track, WorkerState};

/// The state of the folding track.
#[derive(Default)]
pub(super) struct FoldState {
    pub wake: Notify,
    pub progress: Progress,
}

impl WorkerState {
    /// Returns the time without writes that the next fold still needs; `None` if there is none.
    fn time_until_fold(&self) -> Option<Duration> {
        let pause = self.store.pause_before_fold()?;
        Some(pause.saturating_sub(self.write_pause.elapsed(self.store.last_change())))
    }

    pub(super) async fn fold(self: &Arc<WorkerState>) -> Result<(), Fault> {
        let fold = |state: &WorkerState| {
            let pause = state.write_pause.elapsed(state.store.last_change());
            state.store.fold_patches(pause, &state.folding.progress)
        };
        while self.time_until_fold() == Some(Duration::ZERO) && self.step(Track::Folding, fold).await? {
            self.notify_progress();
        }
        Ok(())
    }

    pub(super) async fn wait_for_fold(&self) {
        let woken = self.folding.wake.notified();
        match self.time_until_fold() {
            None => woken.await,
            Some(remaining) => _ = tokio::time::timeout(remaining.max(FREEZE_AFTER_IDLE), woken).await,
        }
    }
}
