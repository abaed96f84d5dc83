//! gRPC service for Raft: passes calls to their group, and rejects calls for another node or cluster.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::{clock, fs, task};
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::{self, raft_server};
use flotilla_raft::handler::{self, OfferDecision, RaftHandler};
use flotilla_raft::snapshot_receiver::{SnapshotReceiver, staging_folder};
use futures::StreamExt as _;
use tokio::sync::{RwLock, Semaphore};
use tonic::{Request, Response, Status, Streaming};

use super::RpcResult;
use super::appends::{self, AppendResults};
use super::node_handles::{NodeHandles, check_target};

/// Maximum number of snapshots received at the same time.
const INCOMING_SNAPSHOTS_MAX: usize = 4;
/// Maximum time between two pieces of a snapshot.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of the checks whether the files of an unfinished snapshot are still needed.
const STAGING_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The service: see the module.
pub struct RaftService {
    groups: Arc<NodeHandles>,
    permits: Semaphore,
    offers: Arc<SnapshotOffers>,
}

struct SnapshotOffers {
    groups: Arc<NodeHandles>,
    /// The last one of each group.
    accepted: parking_lot::Mutex<HashMap<PartitionId, AcceptedOffer>>,
    /// Shared by all work in staging folders, except for their removal.
    staging: Arc<RwLock<()>>,
}

/// An accepted offer of a snapshot.
struct AcceptedOffer {
    /// `None` from the first piece on.
    inbox: Option<SnapshotReceiver>,
    head: Bytes,
}

/// Removes the files of an offer that its sender abandons, once the replica has caught up without it or has
/// another leader. Their hard links would keep replaced segments on the disk.
async fn remove_if_abandoned(
    offers: Weak<SnapshotOffers>,
    group: PartitionId,
    head: Bytes,
    staging: PathBuf,
) {
    loop {
        clock::sleep(STAGING_CHECK_INTERVAL).await;
        let Some(offers) = offers.upgrade() else { return };
        let is_last = || offers.accepted.lock().get(&group).is_some_and(|last| last.head == head);
        let is_obsolete = !fs::exists(&staging).unwrap_or(true)
            || is_last()
                && offers.groups.group(group).await.is_ok_and(|handler| {
                    handler
                        .decide_offer(&head)
                        .is_ok_and(|decision| !matches!(decision, OfferDecision::Accept(_)))
                });
        let Ok(exclusive) = offers.staging.clone().try_write_owned() else { continue };
        if !is_last() {
            return;
        }
        if is_obsolete {
            offers.accepted.lock().remove(&group);
            drop(offers);
            let removal = on_disk(move || {
                let _exclusive = exclusive;
                fs::remove_dir_if_exists(&staging)
            });
            if let Err(error) = removal.await {
                tracing::warn!(group = group.0, %error, "could not remove an abandoned Raft snapshot");
            }
            return;
        }
    }
}

impl RaftService {
    /// Creates the service for this node's groups.
    pub(crate) fn new(node: NodeHandles) -> RaftService {
        let permits = Semaphore::new(INCOMING_SNAPSHOTS_MAX);
        let groups = Arc::new(node);
        let offers =
            SnapshotOffers { groups: groups.clone(), accepted: Default::default(), staging: Arc::default() };
        RaftService { groups, permits, offers: Arc::new(offers) }
    }

    async fn handler(&self, to: Option<&peer::To>) -> Result<(PartitionId, Arc<dyn RaftHandler>), ApiError> {
        let group = check_target(&self.groups.peers, to)?;
        Ok((group, self.groups.group(group).await?))
    }

    fn folder(&self, group: PartitionId) -> PathBuf {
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
        let shared = self.offers.staging.clone().read_owned().await;
        let take = |offer: &mut AcceptedOffer| Some((offer.inbox.take()?, offer.head.clone()));
        let offered = self.offers.accepted.lock().get_mut(&group).and_then(take);
        let (mut inbox, head) = offered.ok_or_else(|| {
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
            let _shared = shared;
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
        let _shared = self.offers.staging.read().await;
        // The sender can cancel this call while it creates the files.
        self.offers.accepted.lock().insert(group, AcceptedOffer { inbox: None, head: head.clone() });
        task::spawn(remove_if_abandoned(
            Arc::downgrade(&self.offers),
            group,
            head.clone(),
            staging_folder(&folder),
        ));
        let (inbox, from) = on_disk(move || SnapshotReceiver::open(&folder, files)).await?;
        self.offers.accepted.lock().insert(group, AcceptedOffer { inbox: Some(inbox), head });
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
