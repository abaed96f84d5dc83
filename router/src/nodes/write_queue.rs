//! Sends the small writes of many requests to one node over a single stream.
//!
//! A call costs much more than a small write. So all writes that are ready share one message, and so do their
//! results. A single write is sent immediately, because there is no timer: other writes join its message only
//! if their requests are ready at the same moment, or arrive while the connection is busy.
//!
//! The writes of a message are independent. Each has its own deadline and its own result, and none waits for
//! another one. If a caller gives up, its write is removed from the queue or stopped on the node. If the
//! stream breaks, all its pending writes fail. Their callers retry them with the same request ids, and the
//! next write opens a new stream.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard;
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::shard::write_result::Outcome;
use flotilla_proto::shard::writes_client::WritesClient;
use flotilla_security::AuthenticatedChannel;
use prost::Message as _;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Maximum size of a write that shares a message, in bytes. Larger ones would delay the others.
const WRITE_BYTES_MAX: usize = 16 << 10;
/// Maximum number of writes per message, and their approximate size in bytes.
const BATCH_WRITES_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Maximum number of queued writes. If the queue is full, callers wait.
const QUEUE_MAX: usize = 1_024;
/// Maximum size of all unanswered writes, in bytes. The stream serves all callers in order, so this limits
/// the delay that one of them can cause.
const BACKLOG_BYTES_MAX: usize = 512 << 10;

type WriteOutcome = Result<shard::WriteResponse, Status>;

/// The stream of writes to one node. Its task ends when this value is dropped.
#[derive(Debug)]
pub struct WriteQueue {
    queue: mpsc::Sender<QueuedWrite>,
    /// Notified when a caller gives up.
    abandoned: Arc<Notify>,
    backlog: Semaphore,
}

#[derive(Debug)]
struct QueuedWrite {
    write: shard::WriteRequest,
    deadline: Instant,
    result: oneshot::Sender<WriteOutcome>,
}

/// The result of a write for its caller. If it is dropped before the result arrives, the write is cancelled.
struct PendingResult<'a> {
    receiver: oneshot::Receiver<WriteOutcome>,
    abandoned: &'a Notify,
}

impl Drop for PendingResult<'_> {
    fn drop(&mut self) {
        if !self.receiver.is_terminated() {
            self.receiver.close();
            self.abandoned.notify_one();
        }
    }
}

impl WriteQueue {
    /// Creates a queue over `channel`. Opens the stream with the first write.
    pub(crate) fn new(channel: AuthenticatedChannel) -> WriteQueue {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        let abandoned = Arc::new(Notify::new());
        tokio::spawn(run(channel, receiver, abandoned.clone()));
        WriteQueue { queue, abandoned, backlog: Semaphore::new(BACKLOG_BYTES_MAX) }
    }

    /// Returns a share of the stream, to keep until the result arrives. Without one, the write needs its own
    /// call, which the node meters and schedules for its caller.
    pub(crate) fn admit(&self, write: &shard::WriteRequest) -> Option<SemaphorePermit<'_>> {
        let is_cheap = match &write.command {
            None | Some(Command::Upsert(_) | Command::UpsertIf(_) | Command::Delete(_)) => true,
            // The cost of a patch depends on the stored record.
            Some(Command::Patch(list)) => list.patches.len() == 1,
            Some(_) => false,
        };
        let bytes = is_cheap.then(|| write.encoded_len()).filter(|bytes| *bytes <= WRITE_BYTES_MAX)?;
        self.backlog.try_acquire_many(bytes.max(BACKLOG_BYTES_MAX / QUEUE_MAX) as u32).ok()
    }

    /// Sends the write and waits for its result.
    ///
    /// # Errors
    /// The node's refusal, a failure to reach the node, or `DEADLINE_EXCEEDED` after `timeout`.
    pub(crate) async fn write(&self, write: shard::WriteRequest, timeout: Duration) -> WriteOutcome {
        let deadline = Instant::now() + timeout;
        let (sender, receiver) = oneshot::channel();
        let mut result = PendingResult { receiver, abandoned: &self.abandoned };
        let written = async {
            let queued = QueuedWrite { write, deadline, result: sender };
            self.queue.send(queued).await.map_err(|_| stream_closed())?;
            (&mut result.receiver).await.map_err(|_| stream_closed())?
        };
        tokio::time::timeout_at(deadline, written).await.unwrap_or_else(|_| {
            Err(ApiError::DeadlineExceeded("a shard node did not respond in time".to_owned()).into())
        })
    }
}

fn stream_closed() -> Status {
    Status::unavailable("the stream to the node is closed")
}

async fn run(channel: AuthenticatedChannel, mut queue: mpsc::Receiver<QueuedWrite>, abandoned: Arc<Notify>) {
    let client = WritesClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    while let Some(first) = queue.recv().await {
        let mut stream = WriteStream { waiting: vec![first], ..WriteStream::default() };
        let status = stream.run(client.clone(), &mut queue, &abandoned).await;
        // Without this, each write that arrived during a failed connection attempt would start another
        // attempt.
        while let Ok(queued) = queue.try_recv() {
            stream.waiting.push(queued);
        }
        let waiting = stream.waiting.into_iter().map(|queued| queued.result);
        for result in waiting.chain(stream.pending.into_values()) {
            // The caller may have given up in the meantime.
            let _ = result.send(Err(status.clone()));
        }
    }
}

/// One open stream.
#[derive(Default)]
struct WriteStream {
    waiting: Vec<QueuedWrite>,
    /// The sent writes by ticket.
    pending: HashMap<u64, oneshot::Sender<WriteOutcome>>,
    /// Tickets of sent writes to stop.
    cancelled: Vec<u64>,
    last_ticket: u64,
}

impl WriteStream {
    /// Sends writes and receives results until the stream ends. Returns the reason.
    async fn run(
        &mut self,
        mut client: WritesClient<AuthenticatedChannel>,
        queue: &mut mpsc::Receiver<QueuedWrite>,
        abandoned: &Notify,
    ) -> Status {
        let (batches, outgoing) = mpsc::channel(1);
        // The channel is empty, so this cannot fail.
        let _ = batches.try_send(self.next_message());
        let mut results = match client.apply(ReceiverStream::new(outgoing)).await {
            Ok(results) => results.into_inner(),
            Err(status) => return status,
        };
        loop {
            let has_message = !self.waiting.is_empty() || !self.cancelled.is_empty();
            tokio::select! {
                biased;
                message = results.message() => match message {
                    Ok(Some(message)) => self.deliver_results(message),
                    Ok(None) => return Status::unavailable("the node closed the stream"),
                    Err(status) => return status,
                },
                () = abandoned.notified() => self.cancel_abandoned(),
                count = queue.recv_many(&mut self.waiting, BATCH_WRITES_MAX), if self.waiting.len() < BATCH_WRITES_MAX => {
                    if count == 0 {
                        return Status::cancelled("the router has closed its connection to the node");
                    }
                    if count == self.waiting.len() {
                        // The requests that are ready now can join the message.
                        tokio::task::yield_now().await;
                    }
                }
                // After the node has closed its side, the results end with the reason.
                permit = batches.reserve(), if has_message && !batches.is_closed() => {
                    if let Ok(permit) = permit {
                        permit.send(self.next_message());
                    }
                }
            }
        }
    }

    /// Creates the next message from the waiting writes, up to the limits.
    fn next_message(&mut self) -> shard::WriteBatch {
        let mut bytes = 0;
        let fitting = self.waiting.iter().take(BATCH_WRITES_MAX).take_while(|queued| {
            let fits = bytes < BATCH_BYTES_MAX;
            bytes += queued.write.encoded_len();
            fits
        });
        let fitting = fitting.count();
        let mut writes = Vec::with_capacity(fitting);
        for QueuedWrite { write, deadline, result } in self.waiting.drain(..fitting) {
            // The caller may have given up in the meantime.
            if result.is_closed() {
                continue;
            }
            self.last_ticket += 1;
            self.pending.insert(self.last_ticket, result);
            let timeout = deadline.saturating_duration_since(Instant::now());
            let timeout_micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
            writes.push(shard::BatchedWrite { ticket: self.last_ticket, timeout_micros, write: Some(write) });
        }
        shard::WriteBatch { writes, cancelled: std::mem::take(&mut self.cancelled) }
    }

    /// Stops the sent writes without a waiting caller.
    fn cancel_abandoned(&mut self) {
        let abandoned = self.pending.extract_if(|_, result| result.is_closed());
        self.cancelled.extend(abandoned.map(|(ticket, _)| ticket));
    }

    fn deliver_results(&mut self, message: shard::WriteResults) {
        for shard::WriteResult { ticket, outcome } in message.results {
            let Some(result) = self.pending.remove(&ticket) else { continue };
            // The caller may have given up in the meantime.
            let _ = result.send(match outcome {
                Some(Outcome::Response(response)) => Ok(response),
                Some(Outcome::Error(error)) => Err(error.into()),
                None => Err(Status::internal("the node returned no result for a write")),
            });
        }
    }
}
