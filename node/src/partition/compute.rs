//! Runs the computation of a read: at once if it is short, and otherwise in turns with those of other
//! callers.

use flotilla_env::{objects, task};
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::Fault;

use super::{Replica, registry};

/// Like [`schedule::compute`], but takes simulated time in the simulator.
pub(super) async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    if task::is_simulated() {
        return task::spawn_cpu(work).await.map_err(|lost| ApiError::Internal(lost.to_string()));
    }
    schedule::compute(work).await
}

/// Like [`schedule::try_inline`], for work that reads segments. It also returns `None` instead of waiting for
/// the object store.
pub(super) fn try_read_inline<T>(read: impl FnOnce() -> Result<T, Fault>) -> Option<Result<T, Fault>> {
    schedule::try_inline(|| objects::reading(read))
}

impl Replica {
    /// Runs `work` outside of the runtime. The meter can pause it, and stops it if the future is dropped.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, ApiError> {
        let waiting = self.shared.resources.load().count_waiting();
        let running = self.computing.clone();
        let result = Box::pin(on_own_thread(move || {
            drop(waiting);
            let _running = running;
            objects::reading(work)
        }));
        result.await?.map_err(|fault| self.read_failed(&fault))
    }

    /// Tries a cheap read on the calling task, where it needs no turn and no switch between threads. If the
    /// estimate was wrong, stops it and repeats it with [`Replica::compute`].
    pub(super) async fn compute_unless_cheap<T: Send + 'static>(
        &self,
        is_cheap: bool,
        mut read: impl FnMut() -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, ApiError> {
        if is_cheap && let Some(result) = try_read_inline(&mut read) {
            return result.map_err(|fault| self.read_failed(&fault));
        }
        self.compute(read).await
    }

    pub(super) fn read_failed(&self, fault: &Fault) -> ApiError {
        match fault {
            Fault::Cancelled => {
                return ApiError::DeadlineExceeded("the caller canceled the request".to_owned());
            }
            // Another replica may have the data in its cache.
            Fault::Unavailable(reason) => {
                return ApiError::Unavailable(format!("partition {}: {reason}", self.id));
            }
            Fault::ObjectStore(reason) => {
                return ApiError::ObjectStore(format!("partition {}: {reason}", self.id));
            }
            Fault::Damaged { file, .. } if self.store.abandon_past_file(file) => {
                tracing::warn!(partition = self.id.0, %fault, "a past segment is damaged: the history now starts after it");
                return self.outside_history();
            }
            _ => {}
        }
        tracing::error!(partition = self.id.0, %fault, "a read failed");
        if matches!(fault, Fault::Damaged { .. }) {
            self.quarantine.enter_for_fault(fault);
        }
        registry::quarantined(self.id, &fault.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use flotilla_meter::{MILLISECOND, charge};

    use crate::partition::test_node::ReplicaTestNode;

    #[tokio::test]
    async fn read_with_a_wrong_estimate_leaves_the_runtime() {
        let dir = tempfile::tempdir().unwrap();
        let node = ReplicaTestNode::open(dir.path(), 1).await;
        let replica = node.replica(1).await.unwrap();
        for (work, stays) in [(MILLISECOND, true), (3 * MILLISECOND, false)] {
            let read = replica.compute_unless_cheap(true, move || {
                charge(work);
                Ok(thread::current().id())
            });
            assert_eq!(read.await.unwrap() == thread::current().id(), stays);
        }
        drop(replica);
        node.close().await;
    }
}
