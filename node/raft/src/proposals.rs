//! Batches the proposals of a group, so that the log writes and replicates them together.
//!
//! One task per group submits the queued proposals to openraft. An idle group submits a proposal immediately.
//! While a batch is in progress, the next one waits until it is large enough ([`BATCH_MIN`],
//! [`BATCH_BYTES_MIN`]) or the previous one has completed. This is Nagle's algorithm for TCP segments (RFC
//! 896). Large batches do not wait for each other.
//!
//! A submitted proposal cannot be withdrawn. So only [`UNAPPLIED_BYTES_MAX`] are in progress. Further ones
//! wait with their callers, and cost nothing if these leave.
//!
//! A traced proposal has a span "replicate". It starts when the batch is submitted, and ends when a majority
//! has stored the proposal and this node has applied it.
//!
//! Measured on 2026-11-21: with 64 clients that write one record each, batching saves 10 % of the syncs per
//! record. The throughput did not change measurably.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::task;
use flotilla_log::GroupLog;
use flotilla_model::ids::PartitionId;
use flotilla_proto::api_error::ApiError;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::error::{ClientWriteError, Fatal};
use openraft::raft::{WriteOption, WriteResult};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tracing::Span;
use tracing::field::Empty;

use super::failure::{stop_error, wait_stopped};
use super::state_machine::StateMachine;
use super::types::{Proposal, Types};
use crate::machine::Reply;

/// Maximum number of proposals in a batch, and their size in bytes.
const BATCH_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 8 << 20;
/// Minimum number of proposals, or bytes, for a batch to be submitted while another one is in progress.
const BATCH_MIN: usize = 64;
const BATCH_BYTES_MIN: usize = 64 << 10;
/// Maximum number of proposals in progress, and their size in bytes. A larger one runs alone.
const QUEUE_MAX: usize = 1_024;
const UNAPPLIED_BYTES_MAX: usize = 16 << 20;
/// Maximum wait for the cause after a group has stopped.
const STOP_CAUSE_TIMEOUT: Duration = Duration::from_secs(2);

struct QueuedProposal {
    command: Bytes,
    reply: oneshot::Sender<Result<Reply, ApiError>>,
    /// The span of the caller.
    span: Span,
    /// Its part of [`UNAPPLIED_BYTES_MAX`].
    share: OwnedSemaphorePermit,
}

/// The proposal queue of one group.
pub(super) struct ProposalQueue {
    group: PartitionId,
    queue: mpsc::Sender<QueuedProposal>,
    unapplied: Arc<Semaphore>,
    task: task::JoinHandle<()>,
}

type Raft = openraft::Raft<Types, StateMachine>;

impl ProposalQueue {
    /// Starts the task of the group.
    pub fn start(group: PartitionId, raft: Raft, log: GroupLog) -> ProposalQueue {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        let task = task::spawn(run(group, raft, log, receiver));
        ProposalQueue { group, queue, unapplied: Arc::new(Semaphore::new(UNAPPLIED_BYTES_MAX)), task }
    }

    /// See [`super::Group::propose`].
    pub async fn propose(&self, command: Bytes) -> Result<Reply, ApiError> {
        let (reply, receiver) = oneshot::channel();
        let closing = || ApiError::Unavailable(format!("partition {} is closing on this node", self.group));
        let bytes = command.len().clamp(UNAPPLIED_BYTES_MAX / QUEUE_MAX, UNAPPLIED_BYTES_MAX);
        let share = self.unapplied.clone().acquire_many_owned(bytes as u32).await.map_err(|_| closing())?;
        let proposal = QueuedProposal { command, reply, span: Span::current(), share };
        self.queue.send(proposal).await.map_err(|_| closing())?;
        receiver.await.map_err(|_| {
            let reason = "the group stopped; it is unknown whether the write was applied, so retry it with the same request id";
            ApiError::Unavailable(format!("partition {}: {reason}", self.group))
        })?
    }

    /// Stops the task. Later proposals return an error.
    pub fn stop(&self) {
        self.task.abort();
    }
}

impl Drop for ProposalQueue {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn run(group: PartitionId, raft: Raft, log: GroupLog, mut queue: mpsc::Receiver<QueuedProposal>) {
    let mut in_flight = FuturesUnordered::new();
    let mut queued: Vec<QueuedProposal> = Vec::new();
    loop {
        assert!(queued.is_empty() || !in_flight.is_empty(), "a proposal waits only for a running batch");
        assert!(queued.len() < BATCH_MIN, "a large batch does not wait");
        tokio::select! {
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            count = queue.recv_many(&mut queued, BATCH_MAX), if queued.len() < BATCH_MAX => {
                if count == 0 {
                    break;
                }
            }
        }
        queued.retain(|proposal| !proposal.reply.is_closed());
        while !queued.is_empty() && (in_flight.is_empty() || is_large_enough(&queued)) {
            let batch: Vec<QueuedProposal> = queued.drain(..next_batch_len(&queued)).collect();
            let proposals = batch.len();
            assert!(proposals > 0, "the first proposal fits into a batch, whatever its size");
            let started = batch.into_iter().map(|proposal| {
                let span = proposal.span.in_scope(|| replicate_span(group, proposals));
                (Proposal(proposal.command), (proposal.reply, span, proposal.share))
            });
            let (commands, replies): (Vec<Proposal>, Vec<_>) = started.unzip();
            match raft.client_write_many(commands, WriteOption::default()).await {
                Ok(mut results) => {
                    let log = &log;
                    let raft = &raft;
                    in_flight.push(async move {
                        for (reply, span, _share) in replies {
                            let Some(result) = results.next().await else { return };
                            let result = match result {
                                Ok(written) => {
                                    record_log_index(&span, &written);
                                    Ok(written)
                                }
                                Err(error) => Err(stop_cause(raft, error).await),
                            };
                            // The caller may have given up in the meantime.
                            let _ = reply.send(into_reply(group, log, result));
                        }
                    });
                }
                Err(error) => {
                    let cause = stop_cause(&raft, error).await;
                    for (reply, ..) in replies {
                        let _ = reply.send(Err(stop_error(group, &log, &cause)));
                    }
                }
            }
        }
    }
}

/// Creates the span of one proposal if it is traced.
fn replicate_span(group: PartitionId, proposals: usize) -> Span {
    flotilla_trace::step!(
        "replicate",
        partition = group.0 as i64,
        proposals = proposals as i64,
        log_index = Empty,
    )
}

/// Records the log index of the proposal in its span.
fn record_log_index(span: &Span, written: &WriteResult<Types>) {
    if let Ok(written) = written {
        span.record("log_index", written.log_id.index as i64);
    }
}

fn is_large_enough(queued: &[QueuedProposal]) -> bool {
    queued.len() >= BATCH_MIN
        || queued.iter().map(|proposal| proposal.command.len()).sum::<usize>() >= BATCH_BYTES_MIN
}

/// Returns the number of proposals at the front that fit one batch; at least one.
fn next_batch_len(queued: &[QueuedProposal]) -> usize {
    let mut bytes = 0;
    let fitting = queued.iter().take(BATCH_MAX).take_while(|proposal| {
        let fits = bytes < BATCH_BYTES_MAX;
        bytes += proposal.command.len();
        fits
    });
    fitting.count()
}

/// Waits for the cause of the stop, because the first error may only report the stop itself.
async fn stop_cause(raft: &Raft, error: Fatal<Types>) -> Fatal<Types> {
    tokio::time::timeout(STOP_CAUSE_TIMEOUT, wait_stopped(raft)).await.ok().flatten().unwrap_or(error)
}

fn into_reply(
    group: PartitionId,
    log: &GroupLog,
    result: Result<WriteResult<Types>, Fatal<Types>>,
) -> Result<Reply, ApiError> {
    match result {
        Ok(Ok(written)) => Ok(written.response),
        Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
            Err(ApiError::NotLeader { partition: group.0, leader: forward.leader_id })
        }
        Ok(Err(other)) => Err(ApiError::Unavailable(format!(
            "partition {group}: {other}; it is unknown whether the write was applied, so retry it with the same request id"
        ))),
        Err(error) => Err(stop_error(group, log, &error)),
    }
}
