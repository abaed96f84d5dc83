//! Connects the background fill of derived vectors to the node of this process. The fill uses a router of its
//! own, which has no port.

use std::sync::{Arc, Weak};

use flotilla_model::ids::{CollectionId, PartitionId};
use flotilla_node::partition::Replica;
use flotilla_router::Router;
use flotilla_router::records::fill::{self, FillHost, FillReplica, PendingTexts, RecordVersions};
use tokio::task::JoinHandle;
use tonic::Status;

use crate::private_router::PrivateRouter;

/// Starts the fill. Abort the task before the node stops. `host` contains the models and the credentials
/// for the nodes.
pub fn start(host: PrivateRouter) -> JoinHandle<()> {
    let records_per_second = host.options.fill_records_per_second;
    tokio::spawn(async move {
        tokio::select! {
            () = fill::run(&host, host.node.maps(), records_per_second) => {}
            () = fill::take_moments(&host, host.node.moment_requests()) => {}
        }
    })
}

impl FillHost for PrivateRouter {
    fn led_replicas(&self) -> Vec<Arc<dyn FillReplica>> {
        let replicas = self.node.replicas_to_fill().into_iter();
        replicas.map(|replica| Arc::new(LedReplica::new(&replica)) as Arc<dyn FillReplica>).collect()
    }

    fn start_router(&self) -> Result<Arc<Router>, Status> {
        self.start().map_err(|error| Status::internal(format!("cannot start a router: {error}")))
    }
}

struct LedReplica {
    collection: CollectionId,
    partition: PartitionId,
    /// A strong reference would keep the replica open.
    replica: Weak<Replica>,
}

impl LedReplica {
    fn new(replica: &Arc<Replica>) -> LedReplica {
        LedReplica {
            collection: replica.collection(),
            partition: replica.id(),
            replica: Arc::downgrade(replica),
        }
    }
}

#[tonic::async_trait]
impl FillReplica for LedReplica {
    fn collection(&self) -> CollectionId {
        self.collection
    }

    fn partition(&self) -> PartitionId {
        self.partition
    }

    fn serial(&self) -> u64 {
        self.replica.upgrade().map_or(0, |replica| replica.view_serial())
    }

    async fn pending(
        &self,
        column: &str,
        limit: usize,
        skipped: RecordVersions,
    ) -> Result<PendingTexts, Status> {
        let replica = self.replica.upgrade().ok_or_else(|| Status::unavailable("the replica has closed"))?;
        let found = replica.pending_records(column, limit, skipped).await?;
        // Without a quorum, another node may already lead and embed the same texts. The fill retries later.
        if !replica.group().is_active_leader() {
            return Ok(PendingTexts { texts: Vec::new(), has_more: false, total: found.pending });
        }
        Ok(PendingTexts { texts: found.texts, has_more: found.has_more, total: found.pending })
    }

    fn set_error(&self, vector: &str, error: String) {
        if let Some(replica) = self.replica.upgrade() {
            replica.set_fill_error(vector, error);
        }
    }
}
