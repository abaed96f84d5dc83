//! openraft's calls to other replicas of a group, over the gRPC package `flotilla.peer.v2`.
//!
//! A call contains openraft's message (postcard), entries in the log's encoding, and the intended recipient.
//! If a node cannot be reached or does not have the replica (yet), the call returns *unreachable*, and
//! openraft waits before it retries.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::clock;
use flotilla_env::transfer::Throttle;
use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_proto::peer;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::snapshot_sender::{self, DurableState};
use super::types::{LogId, Types, Vote, encode, encode_entry};
use crate::peers::Peers;
use crate::peers::append_queue::Append;

/// Pause before entries are sent again after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Replaces [`RETRY_PAUSE`] for a silent node. Its first answer ends the pause
/// ([`Group::retry_replication`](crate::Group)).
const SILENT_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Timeout of an append to a node that answers other calls.
const SLOW_APPEND_TIMEOUT: Duration = Duration::from_secs(120);

/// Header of an append: vote, previous log id, commit index.
pub(super) type AppendHead = (Vote, Option<LogId>, Option<LogId>);

/// The answer to an append. Its encoding must not change, because nodes of two versions exchange it.
#[derive(Serialize, Deserialize)]
pub(super) enum AppendResponse {
    /// The log contains all entries of the append.
    Success,
    /// Never sent. It keeps the numbers of the following variants.
    Reserved,
    /// The log lacks the entry that precedes the append.
    Conflict,
    /// The sender is no longer the leader.
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> AppendResponse {
        match result {
            Ok(_) => AppendResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

/// Creates the connections of one group to other nodes.
#[derive(Clone)]
pub struct Network {
    /// Connections to the other nodes.
    pub peers: Arc<Peers>,
    /// The group that uses the connections.
    pub group: PartitionId,
    /// Rate limit for snapshots, shared by all groups.
    pub throttle: Arc<Throttle>,
    /// Interval of the heartbeats.
    pub heartbeat: Duration,
    /// The highest commit index that this node has sent to other replicas. Their readers may see entries up
    /// to this index.
    pub sent_commit_index: Arc<AtomicU64>,
}

/// The connection of a group to one other node.
pub struct Connection {
    network: Network,
    target: NodeId,
    /// The last commit index that the target received.
    received_commit: Option<LogId>,
    /// The last log index that the target acknowledged.
    acknowledged_index: LogIndex,
    /// Time of the last append.
    sent_at: Option<clock::Instant>,
    /// Whether the connection has carried entries.
    sends_entries: bool,
    /// Whether openraft uses the connection only for its heartbeats.
    sends_heartbeats: bool,
    /// Whether the connection transfers a Raft snapshot. Each transfer has its own connection.
    sends_snapshot: bool,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _node: &openraft::BasicNode) -> Connection {
        Connection {
            network: self.clone(),
            target: NodeId(target),
            received_commit: None,
            acknowledged_index: 0,
            sent_at: None,
            sends_entries: false,
            sends_heartbeats: false,
            sends_snapshot: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &openraft::BasicNode) -> Connection {
        Connection { sends_heartbeats: true, ..self.new_client(target, node).await }
    }
}

fn unreachable(error: impl std::fmt::Display) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&io::Error::other(error.to_string())))
}

fn failed(status: &Status) -> RPCError<Types> {
    match status.code() {
        Code::Internal | Code::InvalidArgument => {
            RPCError::Network(NetworkError::new(&io::Error::other(status.message().to_owned())))
        }
        _ => unreachable(status.message()),
    }
}

fn encode_body<T: Serialize>(value: &T) -> Result<Bytes, RPCError<Types>> {
    encode(value).map_err(|e| RPCError::Network(NetworkError::new(&io::Error::other(e))))
}

fn decode_body<T: DeserializeOwned>(body: &Bytes) -> Result<T, RPCError<Types>> {
    postcard::from_bytes(body).map_err(|e| RPCError::Network(NetworkError::new(&io::Error::other(e))))
}

impl Connection {
    fn to(&self) -> Option<peer::To> {
        Some(self.network.peers.recipient(self.target, self.network.group))
    }

    /// Converts the response for openraft. Updates the acknowledged index of the target, and reports if the
    /// target has lost entries.
    fn track_response(
        &mut self,
        request: &AppendEntriesRequest<Types>,
        response: AppendResponse,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        match (response, request.prev_log_id) {
            (AppendResponse::Success, previous) => {
                let end = request.entries.last().map(|entry| entry.log_id).or(previous);
                self.acknowledged_index = self.acknowledged_index.max(end.map_or(0, |id| id.index));
                Ok(Ok(end))
            }
            (AppendResponse::Conflict, Some(previous)) => {
                if previous.index <= self.acknowledged_index && self.acknowledged_index > 0 {
                    tracing::error!(
                        group = self.network.group.0,
                        node = self.target.0,
                        acknowledged_index = self.acknowledged_index,
                        previous_index = previous.index,
                        "a replica has lost entries that it had acknowledged; the leader sends them again"
                    );
                    self.acknowledged_index = 0;
                }
                Ok(Err(AppendError::Conflict { log_id: previous, hint: None }))
            }
            (AppendResponse::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (AppendResponse::Conflict | AppendResponse::Reserved, _) => {
                Err(unreachable("the answer does not match the append"))
            }
        }
    }

    fn client(
        &self,
    ) -> Result<peer::raft_client::RaftClient<flotilla_security::AuthenticatedChannel>, RPCError<Types>> {
        self.network.peers.raft(self.target).map_err(unreachable)
    }

    /// Limits a call without entries to openraft's timeout.
    async fn with_timeout<T>(
        &self,
        kind: RPCTypes,
        timeout: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RPCError<Types>> {
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(status)) => Err(failed(&status)),
            Err(_) => Err(RPCError::Timeout(Timeout {
                action: kind,
                id: self.network.peers.node().0,
                target: self.target.0,
                timeout,
            })),
        }
    }

    /// Completes when an append counts as lost. A slow node or link still carries it, and a second copy would
    /// only queue up behind the first one.
    async fn wait_until_lost(&self, check_interval: Duration) {
        if self.sends_heartbeats {
            // openraft sends the next heartbeat only after this one has ended.
            return clock::sleep(self.network.heartbeat).await;
        }
        let started = clock::now();
        loop {
            clock::sleep(check_interval).await;
            #[cfg(feature = "planted")]
            if flotilla_env::planted::has(flotilla_env::planted::Bug::RetryStorm) {
                return;
            }
            if self.network.peers.contacts().is_silent(self.target)
                || started.elapsed() >= SLOW_APPEND_TIMEOUT
            {
                return;
            }
        }
    }

    async fn request_vote(
        &self,
        request: VoteRequest<Types>,
        timeout: Duration,
        pre: bool,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if request.last_log_id
            < self.network.peers.guard().floor(self.network.group).map_err(unreachable)?.last
        {
            return Err(unreachable("this replica lacks entries that it may have acknowledged"));
        }
        let mut client = self.client()?;
        let message = peer::Envelope { to: self.to(), body: encode_body(&request)? };
        let call = async { if pre { client.pre_vote(message).await } else { client.vote(message).await } };
        let response = self.with_timeout(RPCTypes::Vote, timeout, call).await?;
        decode_body(&response.get_ref().body)
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = DurableState;

    fn backoff(&self) -> Option<Backoff> {
        let peers = self.network.peers.clone();
        let target = self.target;
        // openraft cannot end the pause between two attempts of a Raft snapshot early.
        let can_wait = !self.sends_snapshot;
        Some(Backoff::new(std::iter::repeat_with(move || {
            if can_wait && peers.contacts().is_silent(target) { SILENT_RETRY_PAUSE } else { RETRY_PAUSE }
        })))
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let head: AppendHead = (request.vote, request.prev_log_id, request.leader_commit);
        let entries = request.entries.iter().map(encode_entry).collect::<Result<Vec<Bytes>, _>>();
        let entries = entries.map_err(|e| RPCError::Network(NetworkError::new(&io::Error::other(e))))?;
        let Network { peers, group, heartbeat, .. } = &self.network;
        peers.guard().floor(*group).map_err(unreachable)?;
        let has_news = !entries.is_empty() || self.received_commit != request.leader_commit;
        // A request waits for the first heartbeat after a hibernation. Other heartbeats can wait to share a
        // message.
        let is_first = self.sent_at.is_some_and(|sent_at| sent_at.elapsed() > *heartbeat * 2);
        let delay_max = if has_news || is_first { Duration::ZERO } else { *heartbeat / 10 };
        self.sent_at = Some(clock::now());
        let bytes = entries.iter().map(Bytes::len).sum();
        self.sends_entries |= !entries.is_empty();
        // A heartbeat never waits behind entries, also if it has a new commit index.
        let data_group = (has_news && self.sends_entries).then_some(*group);
        let client = peers.append_client(self.target, data_group, bytes).map_err(unreachable)?;
        // Store it before sending: a reader on the target may see these entries first, and reads here must
        // then include them.
        let committed = request.leader_commit.map_or(0, |committed| committed.index);
        self.network.sent_commit_index.fetch_max(committed, Ordering::SeqCst);
        let append = Append { group: *group, head: encode_body(&head)?, entries, delay_max };
        let response = tokio::select! {
            biased;
            response = client.append(append) => response.map_err(|status| failed(&status))?,
            () = self.wait_until_lost(option.soft_ttl()) => return Err(unreachable("no answer to an append")),
        };
        self.received_commit = request.leader_commit;
        self.track_response(&request, decode_body(&response)?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(request, option.soft_ttl(), false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(request, option.soft_ttl(), true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<Types, DurableState>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        self.sends_snapshot = true;
        let bulk = self.network.peers.bulk(self.target).map_err(|error| stream_error(error.into()))?;
        let to = self.network.peers.recipient(self.target, self.network.group);
        let sending = snapshot_sender::send(bulk, to, vote, snapshot.snapshot, self.network.throttle.clone());
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = sending => match result {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(status) => Err(stream_error(status)),
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let message = peer::Envelope { to: self.to(), body: encode_body(&request)? };
        let mut client = self.client()?;
        let response =
            self.with_timeout(RPCTypes::TransferLeader, option.soft_ttl(), client.transfer(message));
        decode_body(&response.await?.get_ref().body)
    }
}

fn stream_error(status: Status) -> StreamingError<Types> {
    StreamingError::Unreachable(Unreachable::new(&io::Error::other(status)))
}
