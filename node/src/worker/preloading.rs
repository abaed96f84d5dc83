//! Gives a GPU the codes of new segments, so that no search has to create them.

use std::sync::Arc;

use flotilla_storage::Fault;

use super::{Track, WorkerState};

impl WorkerState {
    /// Does nothing during a bulk load, because its merges would soon replace the segments.
    pub(super) async fn preload(self: &Arc<WorkerState>) -> Result<(), Fault> {
        if self.merging.device().accelerator().is_none() || self.is_hidden() || self.store.is_bulk_load() {
            return Ok(());
        }
        let preload = |state: &WorkerState| {
            let view = state.store.view();
            let segments: Vec<_> = view.segments().collect();
            flotilla_query::preload(
                &segments,
                &state.store.spec(),
                &state.merging,
                state.store.index_threads(),
            )
            .map_err(|_| Fault::Cancelled)
        };
        self.step(Track::Merging, preload).await
    }
}
