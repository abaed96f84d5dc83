//! The interface between the fill and the node in its process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{CollectionId, Epoch, LogIndex, PartitionId};
use flotilla_model::record::Key;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::Router;

/// The fill stops its router after this time without use, because a router polls all nodes.
const ROUTER_IDLE_TIME: Duration = Duration::from_secs(60);

/// Records by version and key. A write to a record creates another version.
pub type RecordVersions = Arc<BTreeSet<(LogIndex, Key)>>;

/// The node that runs the fill.
pub trait FillHost: Send + Sync {
    /// Returns the replicas with derived vectors that the node leads, sorted by partition. Wakes none.
    fn led_replicas(&self) -> Vec<Arc<dyn FillReplica>>;

    /// Starts a router with the models and the credentials of the node.
    fn start_router(&self) -> Result<Arc<Router>, Status>;
}

/// The local state of a replica.
#[tonic::async_trait]
pub trait FillReplica: Send + Sync {
    /// Returns the id of its collection.
    fn collection(&self) -> CollectionId;

    /// Returns the id of its partition.
    fn partition(&self) -> PartitionId;

    /// Returns a number that changes with the records.
    fn serial(&self) -> u64;

    /// Returns up to `limit` records that wait for the derived vector in this column, except the `skipped`
    /// ones.
    async fn pending(
        &self,
        column: &str,
        limit: usize,
        skipped: RecordVersions,
    ) -> Result<PendingTexts, Status>;

    /// Sets the error in the status of a derived vector. An empty text removes it.
    fn set_error(&self, vector: &str, error: String);
}

/// Some of the records of a partition that wait for a derived vector.
#[derive(Debug)]
pub struct PendingTexts {
    /// The version, the key and the text of each record.
    pub texts: Vec<(LogIndex, Key, String)>,
    /// Whether another call can find further records.
    pub has_more: bool,
    /// Number of all pending records, including skipped ones.
    pub total: u64,
}

/// A replica at one check. Two values are equal if neither the records nor the placement have changed.
#[derive(Clone)]
pub(super) struct LedPartition {
    pub replica: Arc<dyn FillReplica>,
    pub state: (Epoch, u64),
}

impl LedPartition {
    pub fn new(replica: &Arc<dyn FillReplica>, epoch: Epoch) -> LedPartition {
        LedPartition { replica: replica.clone(), state: (epoch, replica.serial()) }
    }
}

impl PartialEq for LedPartition {
    fn eq(&self, other: &LedPartition) -> bool {
        self.replica.partition() == other.replica.partition() && self.state == other.state
    }
}

/// A router that runs only while the fill has work.
pub(super) struct LazyRouter<'a> {
    host: &'a dyn FillHost,
    /// The router and the time of its last use.
    running: Mutex<Option<(Arc<Router>, Instant)>>,
}

impl<'a> LazyRouter<'a> {
    pub fn new(host: &'a dyn FillHost) -> LazyRouter<'a> {
        LazyRouter { host, running: Mutex::default() }
    }

    pub fn get(&self) -> Result<Arc<Router>, Status> {
        let mut running = self.running.lock();
        let router = match running.take() {
            Some((router, _)) => router,
            None => self.host.start_router()?,
        };
        *running = Some((router.clone(), Instant::now()));
        Ok(router)
    }

    pub fn stop_if_idle(&self) {
        self.running.lock().take_if(|(_, used_at)| used_at.elapsed() >= ROUTER_IDLE_TIME);
    }

    pub fn stop(&self) {
        self.running.lock().take();
    }
}
