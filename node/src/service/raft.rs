//! gRPC service for Raft: passes calls to their group, and rejects calls for another node or cluster.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::task;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::{self, raft_server};
use flotilla_raft::handler::{self, OfferDecision, RaftHandler};
use flotilla_raft::snapshot_receiver::SnapshotReceiver;
use futures::StreamExt as _;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::RpcResult;
use super::appends::{self, AppendResults};
use super::node_handles::{NodeHandles, check_target};

/// Maximum number of snapshots received at the same time.
const INCOMING_SNAPSHOTS_MAX: usize = 4;
/// Maximum time between two pieces of a snapshot.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// The service: see the module.
pub struct RaftService {
    groups: Arc<NodeHandles>,
    permits: Semaphore,
    offered: parking_lot::Mutex<HashMap<PartitionId, AcceptedOffer>>,
}

/// An accepted offer of a snapshot.
struct AcceptedOffer {
    inbox: SnapshotReceiver,
    head: Bytes,
}

impl RaftService {
    /// Creates the service for this node's groups.
    pub(crate) fn new(node: NodeHandles) -> RaftService {
        let permits = Semaphore::new(INCOMING_SNAPSHOTS_MAX);
        RaftService { groups: Arc::new(node), permits, offered: parking_lot::Mutex::default() }
    }

    async fn handler(&self, to: Option<&peer::To>) -> Result<(PartitionId, Arc<dyn RaftHandler>), ApiError> {
        let group = check_target(&self.groups.peers, to)?;
        Ok((group, self.groups.group(group).await?))
    }

    fn folder(&self, group: PartitionId) -> std::path::PathBuf {
        let NodeHandles { registry, meta, .. } = &*self.groups;
        if group == META_GROUP { meta.folder().to_owned() } else { registry.folder_of(group) }
    }

    /// Receives the pieces of an offered snapshot, and replaces the state of the replica with it, unless the
    /// replica is newer.
    async fn receive(&self, mut pieces: Streaming<peer::SnapshotPiece>) -> Result<Bytes, Status> {
        let _permit = self.permits.try_acquire().map_err(|_| {
            ApiError::Unavailable(format!("already receiving {INCOMING_SNAPSHOTS_MAX} snapshots: retry"))
        })?;
        let first = next_piece(&mut pieces)
            .await?
            .ok_or_else(|| Status::invalid_argument("the stream contains no piece of a snapshot"))?;
        let (group, _) = self.handler(first.to.as_ref()).await?;
        let offered = self.offered.lock().remove(&group);
        let AcceptedOffer { mut inbox, head } = offered.ok_or_else(|| {
            ApiError::Unavailable("the snapshot was not offered before it was sent: retry".to_owned())
        })?;
        let mut piece = Some(first);
        while let Some(received) = piece {
            inbox = on_disk(move || inbox.write(&received).map(|_| inbox)).await?;
            piece = next_piece(&mut pieces).await?;
        }
        let inbox = on_disk(move || inbox.verify().map(|()| inbox)).await?;
        let end = handler::offer_end(&head)?;
        tracing::info!(group = group.0, end, "received a snapshot: restarting the replica");
        // Runs in its own task: the installation must complete even if the sender cancels the call.
        let groups = self.groups.clone();
        let installing = task::spawn(async move {
            if group == META_GROUP {
                groups.meta.install(inbox, end).await.map_err(|error| ApiError::Internal(error.to_string()))
            } else {
                groups.registry.install(group, inbox, end).await
            }
        });
        installing.await.map_err(|error| Status::internal(error.to_string()))??;
        Ok(handler::offer_vote(&head)?)
    }
}

async fn next_piece(
    pieces: &mut Streaming<peer::SnapshotPiece>,
) -> Result<Option<peer::SnapshotPiece>, Status> {
    match tokio::time::timeout(PIECE_TIMEOUT, pieces.next()).await {
        Ok(piece) => piece.transpose(),
        Err(_) => Err(Status::deadline_exceeded("the sender of the snapshot stopped sending")),
    }
}

#[flotilla_proto::async_service]
impl raft_server::Raft for RaftService {
    type AppendStream = AppendResults;

    async fn append(&self, request: Request<Streaming<peer::Appends>>) -> RpcResult<Self::AppendStream> {
        Ok(Response::new(appends::serve_stream(self.groups.clone(), request.into_inner())))
    }

    async fn vote(&self, request: Request<peer::Envelope>) -> RpcResult<peer::Envelope> {
        let peer::Envelope { to, body } = request.into_inner();
        let (_, handler) = self.handler(to.as_ref()).await?;
        Ok(Response::new(peer::Envelope { to: None, body: handler.vote(body, false).await? }))
    }

    async fn pre_vote(&self, request: Request<peer::Envelope>) -> RpcResult<peer::Envelope> {
        let peer::Envelope { to, body } = request.into_inner();
        let (_, handler) = self.handler(to.as_ref()).await?;
        Ok(Response::new(peer::Envelope { to: None, body: handler.vote(body, true).await? }))
    }

    async fn transfer(&self, request: Request<peer::Envelope>) -> RpcResult<peer::Envelope> {
        let peer::Envelope { to, body } = request.into_inner();
        let (_, handler) = self.handler(to.as_ref()).await?;
        Ok(Response::new(peer::Envelope { to: None, body: handler.transfer(body).await? }))
    }

    async fn offer(&self, request: Request<peer::SnapshotOffer>) -> RpcResult<peer::SnapshotWanted> {
        let peer::SnapshotOffer { to, head, files } = request.into_inner();
        let (group, handler) = self.handler(to.as_ref()).await?;
        match handler.decide_offer(&head)? {
            OfferDecision::Accept(_) => {}
            OfferDecision::NotNeeded(refused) | OfferDecision::StaleLeader(refused) => {
                return Ok(Response::new(peer::SnapshotWanted { from: Vec::new(), refused }));
            }
        }
        let folder = self.folder(group);
        let (inbox, from) = on_disk(move || SnapshotReceiver::open(&folder, files)).await?;
        self.offered.lock().insert(group, AcceptedOffer { inbox, head });
        Ok(Response::new(peer::SnapshotWanted { from, refused: Bytes::new() }))
    }

    async fn leave(&self, request: Request<peer::LeaveRequest>) -> RpcResult<peer::LeaveResponse> {
        let peer::LeaveRequest { to } = request.into_inner();
        let from = NodeId(to.as_ref().map_or(0, |to| to.from));
        let (_, handler) = self.handler(to.as_ref()).await?;
        Ok(Response::new(peer::LeaveResponse { is_out: handler.is_removed(from).await? }))
    }

    async fn send(
        &self,
        request: Request<Streaming<peer::SnapshotPiece>>,
    ) -> RpcResult<peer::SnapshotInstalled> {
        let body = self.receive(request.into_inner()).await?;
        Ok(Response::new(peer::SnapshotInstalled { body }))
    }
}

/// Runs file operations on a blocking thread.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let result = task::spawn_cpu(work).await.map_err(|lost| Status::internal(lost.to_string()))?;
    result.map_err(|error| Status::internal(error.to_string()))
}
