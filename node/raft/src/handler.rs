//! The entry point for calls from other replicas of a group. It does not depend on the type of the state
//! machine.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::clock;
use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_proto::api_error::ApiError;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::{Instant as _, TokioInstant};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Group;
use super::network::{AppendHead, AppendResponse};
use super::snapshot_sender::OfferHead;
use super::types::{Entry, LogId, Types, Vote, decode_entry, encode};

/// A heartbeat waits for the disk for this fraction (1/n) of its interval.
const HEARTBEAT_WAIT_DIVISOR: u32 = 8;
/// A replica with a disk that has completed nothing for this time answers no heartbeats. Its leader must not
/// count on it.
const DISK_STALL_MAX: Duration = Duration::from_secs(10);

/// Calls that a group accepts from other nodes.
#[flotilla_proto::async_service]
pub trait RaftHandler: Send + Sync {
    /// Appends entries from the leader.
    async fn append(&self, head: Bytes, entries: Vec<Bytes>) -> Result<Bytes, ApiError>;
    /// Answers a vote request; with `pre`, a pre-vote request, which does not change the vote.
    async fn vote(&self, request: Bytes, pre: bool) -> Result<Bytes, ApiError>;
    /// Starts an election to take over the leadership, or prepares for the transfer to another replica.
    async fn transfer(&self, request: Bytes) -> Result<Bytes, ApiError>;
    /// Decides whether this replica needs an offered snapshot.
    fn decide_offer(&self, head: &Bytes) -> Result<OfferDecision, ApiError>;
    /// Whether `node` is neither voter nor learner in the committed membership. Only the leader can answer.
    async fn is_removed(&self, node: NodeId) -> Result<bool, ApiError>;
}

/// Decision on an offered snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OfferDecision {
    /// Install it. Contains the log index at its end.
    Accept(LogIndex),
    /// The replica already has this state on disk. Contains the vote for the response.
    NotNeeded(Bytes),
    /// The sender is no longer the leader. Contains the newer vote for the response.
    StaleLeader(Bytes),
}

fn decode<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, ApiError> {
    postcard::from_bytes(bytes).map_err(|e| ApiError::Internal(format!("cannot decode a raft message: {e}")))
}

fn encode_response<T: Serialize>(value: &T) -> Result<Bytes, ApiError> {
    encode(value).map_err(|e| ApiError::Internal(e.to_string()))
}

/// Returns the encoded vote of a snapshot offer, for the response.
pub fn offer_vote(head: &Bytes) -> Result<Bytes, ApiError> {
    let (vote, _): OfferHead = decode(head)?;
    encode_response(&vote)
}

/// Returns the last log index of an offered snapshot.
pub fn offer_end(head: &Bytes) -> Result<LogIndex, ApiError> {
    let (_, mark): OfferHead = decode(head)?;
    mark.applied
        .map(|id| id.index)
        .ok_or_else(|| ApiError::Internal("the offered snapshot contains no applied entry".to_owned()))
}

impl Group {
    /// Completes if a heartbeat can be answered although the disk still writes later entries. openraft would
    /// wait for them, so a slow disk or a large batch would end the lease of the leader.
    async fn confirm_heartbeat(&self, vote: Vote, previous: Option<LogId>) {
        let received_at = TokioInstant::now();
        clock::sleep(self.heartbeat / HEARTBEAT_WAIT_DIVISOR).await;
        // The answer promises to reject other candidates for the time of a lease.
        let has_promised = self.raft.with_raft_state(move |state| {
            *state.vote_ref() == vote && state.vote_last_modified() >= Some(received_at)
        });
        // It also acknowledges the log up to `previous`.
        if has_promised.await.unwrap_or(false)
            && self.log.disk_full_reason().is_none()
            && let Some(flushed) = self.raft.watch_log_progress().get()
            && flushed.vote == vote
            && flushed.last_log_id >= previous
        {
            let mut stall = self.disk_stall.lock();
            stall.take_if(|(last, _)| *last != flushed.last_log_id);
            if stall.get_or_insert((flushed.last_log_id, clock::now())).1.elapsed() < DISK_STALL_MAX {
                return;
            }
        }
        std::future::pending().await
    }
}

#[flotilla_proto::async_service]
impl RaftHandler for Group {
    async fn append(&self, head: Bytes, entries: Vec<Bytes>) -> Result<Bytes, ApiError> {
        let (vote, prev_log_id, leader_commit): AppendHead = decode(&head)?;
        if let Some(higher) = self.peers.guard().floor(self.id)?.higher_vote(&vote) {
            return encode_response(&AppendResponse::HigherVote(higher));
        }
        let entries: Vec<Entry> = entries
            .iter()
            .map(|body| {
                decode_entry(body).ok_or_else(|| ApiError::Internal("cannot decode a log entry".to_owned()))
            })
            .collect::<Result<_, _>>()?;
        self.join_floor.record_append(&vote, leader_commit);
        let is_heartbeat = entries.is_empty();
        let request = AppendEntriesRequest::<Types> { vote, prev_log_id, entries, leader_commit };
        assert!(!self.join_floor.is_pending(), "the floor must be stored with the vote of the first append");
        let response = tokio::select! {
            biased;
            response = self.raft.append_entries(request) => response.map(AppendResponse::from),
            () = self.confirm_heartbeat(vote, prev_log_id), if is_heartbeat => Ok(AppendResponse::Success),
        };
        self.follow_guard();
        self.end_hibernation(!matches!(response, Ok(AppendResponse::HigherVote(_)) | Err(_)));
        encode_response(&response.map_err(|error| self.raft_error(&error))?)
    }

    async fn vote(&self, request: Bytes, pre: bool) -> Result<Bytes, ApiError> {
        let own_vote = self.raft.metrics().borrow_watched().vote;
        let request: VoteRequest<Types> = decode(&request)?;
        let mut floor = self.peers.guard().floor(self.id)?;
        floor.last = floor.last.max(self.join_floor.get());
        let higher = floor.higher_vote(&request.vote);
        if higher.is_some() || request.last_log_id < floor.last {
            return encode_response(&VoteResponse::<Types>::new(
                higher.unwrap_or(own_vote),
                floor.last,
                false,
            ));
        }
        // If the present leader has requested a transfer, its lease does not matter. A delayed transfer of an
        // earlier leader must respect it.
        if request.leadership_transfer_from != Some(own_vote) {
            let reject =
                |reason: &str| Err(ApiError::Unavailable(format!("partition {}: {reason}", self.id)));
            if clock::now() < self.gate.votes_from {
                return reject("the node grants no votes right after its start");
            }
            if self.has_hibernating_leader() {
                return reject("the group hibernates, and its leader responds");
            }
        }
        self.wake();
        let response = if pre { self.raft.pre_vote(request).await } else { self.raft.vote(request).await };
        encode_response(&response.map_err(|error| self.raft_error(&error))?)
    }

    async fn transfer(&self, request: Bytes) -> Result<Bytes, ApiError> {
        self.wake();
        let request: TransferLeaderRequest<Types> = decode(&request)?;
        let response = self.raft.handle_transfer_leader(request).await;
        encode_response(&response.map_err(|error| self.stopped(&error))?)
    }

    fn decide_offer(&self, head: &Bytes) -> Result<OfferDecision, ApiError> {
        let (vote, mark): OfferHead = decode(head)?;
        if let Some(higher) = self.peers.guard().floor(self.id)?.higher_vote(&vote) {
            return Ok(OfferDecision::StaleLeader(encode_response(&higher)?));
        }
        let own_vote: Vote = self.raft.metrics().borrow_watched().vote;
        if matches!(vote.partial_cmp(&own_vote), Some(Ordering::Less) | None) {
            return Ok(OfferDecision::StaleLeader(encode_response(&own_vote)?));
        }
        let Some(end) = mark.applied else { return Ok(OfferDecision::NotNeeded(encode_response(&vote)?)) };
        if end.index > self.applied() {
            return Ok(OfferDecision::Accept(end.index));
        }
        // An applied entry may not be durable yet: a committed entry is applied while the log still waits for
        // its disk. A replica may only acknowledge entries that survive a crash.
        if !self.log.is_durable(end.index).map_err(|error| ApiError::Internal(error.to_string()))? {
            return Err(ApiError::Unavailable(format!(
                "partition {}: entry {} is not durable on this node yet; retry later",
                self.id, end.index
            )));
        }
        Ok(OfferDecision::NotNeeded(encode_response(&vote)?))
    }

    async fn is_removed(&self, node: NodeId) -> Result<bool, ApiError> {
        // Renews the lease if the group hibernates.
        let _ = self.read_index().await;
        let term = self.raft.metrics().borrow_watched().current_term;
        let is_leader =
            || self.is_confirmed_leader() && self.raft.metrics().borrow_watched().current_term == term;
        if !is_leader() {
            return Err(self.not_leader(self.leader().map(|leader| leader.0)));
        }
        let is_removed = self.raft.with_raft_state(move |state| {
            let last = state.membership_state.effective();
            let committed = state.membership_state.committed();
            let is_settled =
                last.log_id() == committed.log_id() && last.membership().get_joint_config().len() == 1;
            is_settled && last.membership().get_node(&node.0).is_none()
        });
        let is_removed = is_removed.await.map_err(|error| self.stopped(&error))?;
        // The node was the leader during the whole check, so the membership is current.
        if is_leader() { Ok(is_removed) } else { Err(self.not_leader(None)) }
    }
}
