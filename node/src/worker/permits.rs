//! The queues in which the workers of all replicas take turns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_index::{BuildThreads, Device, Progress};
use flotilla_model::ids::CollectionId;
use flotilla_model::schema::CollectionSpec;
use flotilla_port::schedule::{self, FairQueue};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::CopyCounters;
use crate::builders::BuilderPool;
use crate::objects::ObjectTier;
use crate::resources::ResourceLimits;

/// An erasure counts as running for this time after its last call. Callers poll all nodes more often.
const ERASURE_CALL_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Limits the number of background jobs that run at the same time on a node.
#[derive(Clone, Debug)]
pub struct WorkPermits {
    pub(super) resources: Arc<ResourceLimits>,
    pub(super) sealing: FairQueue,
    pub(super) building: FairQueue,
    pub(super) merging: FairQueue,
    /// One turn for each range of a segment that is in transit.
    pub(super) fetching: FairQueue,
    pub(super) comparing: FairQueue,
    /// One turn for each chunk on its way to the object store.
    pub(super) uploading: FairQueue,
    /// The work that moves files between the disk and the cache of objects.
    pub(super) offloading: FairQueue,
    /// The object store of the node (default: none).
    pub objects: Option<Arc<ObjectTier>>,
    pub(super) threads: Arc<BuildThreads>,
    /// The processes that build vector indexes (default: none).
    pub builders: Arc<BuilderPool>,
    /// The results of the copies of segments.
    pub copies: Arc<CopyCounters>,
    last_erasure_call: Arc<Mutex<Option<clock::Instant>>>,
    /// The collections that need a moment, because this node has changed them without a request.
    pub moment_requests: watch::Sender<BTreeSet<CollectionId>>,
}

impl WorkPermits {
    /// Creates the permits. Two seals can run at a time: writes wait for them, and partitions with equal load
    /// are full at the same time. Two graph builds or merges can run at a time, but only one merge, so that a
    /// missing graph never waits for merges. No builds or merges start while memory is short.
    pub fn new(resources: Arc<ResourceLimits>) -> WorkPermits {
        // The last turn of each queue is for another tenant, so that it never waits for a foreign backlog.
        let [sealing, building, offloading] = [(); 3].map(|()| FairQueue::with_owner_capacity(3, |_| 2));
        let merging = FairQueue::with_owner_capacity(2, |_| 1);
        let threads = Arc::new(BuildThreads::new(schedule::cores_of_owner));
        let [fetching, comparing, uploading] = [(); 3].map(|()| FairQueue::with_owner_capacity(5, |_| 4));
        let copies = Arc::default();
        WorkPermits {
            resources,
            sealing,
            building,
            merging,
            fetching,
            comparing,
            uploading,
            offloading,
            objects: None,
            threads,
            builders: Arc::default(),
            copies,
            last_erasure_call: Arc::default(),
            moment_requests: watch::Sender::default(),
        }
    }

    /// Requests a moment after work of the server. A single partition needs none.
    pub fn request_moment(&self, collection: CollectionId, spec: &CollectionSpec) {
        if spec.partitions > 1 && !spec.history().is_zero() {
            self.moment_requests.send_if_modified(|requests| requests.insert(collection));
        }
    }

    /// Returns the progress for builds that share the threads and the builders of the node.
    pub(super) fn progress_on(&self, device: Arc<dyn Device>) -> Progress {
        Progress::on_device(device).with_threads(self.threads.clone()).with_dispatcher(self.builders.clone())
    }

    /// Prevents the adoption of segments with erased data for some time: other nodes may not have finished.
    pub(crate) fn record_erasure_call(&self) {
        *self.last_erasure_call.lock() = Some(clock::now());
    }

    pub(super) fn is_erasure_running(&self) -> bool {
        self.last_erasure_call.lock().is_some_and(|at| at.elapsed() < ERASURE_CALL_INTERVAL_MAX)
    }
}

#[cfg(test)]
impl WorkPermits {
    /// Waits for a turn to seal, like a collection without a tenant.
    pub(crate) async fn hold_seal(&self) -> schedule::Turn {
        self.sealing.acquire().await
    }

    /// Prevents graph builds and merges without a tenant while the returned turns are held.
    pub(crate) async fn hold_builds(&self) -> [schedule::Turn; 2] {
        [self.building.acquire().await, self.building.acquire().await]
    }
}
