//! Sends the small writes, or the small reads, of many requests to one node over a single stream.
//!
//! The transport costs more than such a call. So all calls that are ready share one message, and so do their
//! results. A single call is sent immediately, because there is no timer: other calls join its message only
//! if their requests are ready at the same moment, or arrive while the connection is busy.
//!
//! The calls of a message are independent. Each has its own deadline and its own result, and none waits for
//! another one. If a caller gives up, its call is removed from the queue or stopped on the node. If the
//! stream breaks, all its pending calls fail. Their callers retry them with the same request ids, and the
//! next call opens a new stream.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard;
use flotilla_proto::shard::call_result::Outcome;
use flotilla_proto::shard::encoded_read::Method;
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::shard::writes_client::WritesClient;
use flotilla_security::AuthenticatedChannel;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Maximum size of a call that shares a message, in bytes. Larger ones would delay the others.
pub(crate) const CALL_BYTES_MAX: usize = 16 << 10;
/// Maximum number of calls per message, and their approximate size in bytes.
const BATCH_CALLS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Maximum number of queued calls. If the queue is full, callers wait.
const QUEUE_MAX: usize = 1_024;
/// Maximum size of all unanswered calls, in bytes. The stream serves all callers in order, so this limits
/// the delay that one of them can cause.
const BACKLOG_BYTES_MAX: usize = 512 << 10;

/// After the node has declined a read, the reads of its partition avoid the stream for this time.
const DECLINED_PAUSE: Duration = Duration::from_secs(10);

type CallOutcome = Result<shard::CallResult, Status>;

/// The stream of calls to one node. Its task ends when this value is dropped.
#[derive(Debug)]
pub struct CallQueue {
    queue: mpsc::Sender<QueuedCall>,
    /// Notified when a caller gives up.
    abandoned: Arc<Notify>,
    backlog: Semaphore,
    /// By partition.
    declined_at: Mutex<HashMap<u64, Instant>>,
}

#[derive(Debug)]
struct QueuedCall {
    call: shard::BatchedCall,
    deadline: Instant,
    result: oneshot::Sender<CallOutcome>,
}

/// The result of a call for its caller. If it is dropped before the result arrives, the call is cancelled.
struct PendingResult<'a> {
    receiver: oneshot::Receiver<CallOutcome>,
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

impl CallQueue {
    /// Creates a queue over `channel`. Opens the stream with the first call.
    pub(crate) fn new(channel: AuthenticatedChannel) -> CallQueue {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        let abandoned = Arc::new(Notify::new());
        tokio::spawn(run(channel, receiver, abandoned.clone()));
        CallQueue {
            queue,
            abandoned,
            backlog: Semaphore::new(BACKLOG_BYTES_MAX),
            declined_at: Mutex::default(),
        }
    }

    /// Returns a share of the stream, to keep until the result arrives. Without one, the write needs its own
    /// call, which the node meters and schedules for its caller.
    pub(crate) fn admit(&self, write: &shard::WriteRequest) -> Option<SemaphorePermit<'_>> {
        let is_cheap = match &write.command {
            None | Some(Command::Upsert(shard::Records { condition: None, .. }) | Command::Delete(_)) => true,
            // The cost of a patch depends on the stored record.
            Some(Command::Patch(shard::Patches { patches, condition: None, change: None, .. })) => {
                patches.len() == 1
            }
            Some(_) => false,
        };
        let bytes = is_cheap.then(|| write.encoded_len()).filter(|bytes| *bytes <= CALL_BYTES_MAX)?;
        self.reserve(bytes)
    }

    fn reserve(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.backlog.try_acquire_many(bytes.max(BACKLOG_BYTES_MAX / QUEUE_MAX) as u32).ok()
    }

    /// Sends the write and waits for its result.
    ///
    /// # Errors
    /// The node's refusal, a failure to reach the node, or `DEADLINE_EXCEEDED` after `timeout`.
    pub(crate) async fn write(
        &self,
        write: shard::WriteRequest,
        timeout: Duration,
    ) -> Result<shard::WriteResponse, Status> {
        let call = shard::BatchedCall { write: Some(write), ..Default::default() };
        match self.call(call, timeout).await?.outcome {
            Some(Outcome::Response(response)) => Ok(response),
            Some(Outcome::Error(error)) => Err(error.into()),
            _ => Err(Status::internal("the node returned no result for a write")),
        }
    }

    /// Like [`CallQueue::write`], for an encoded read. Returns `None` if it needs its own call.
    pub(crate) async fn read(
        &self,
        method: Method,
        partition: u64,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Option<Bytes>, Status> {
        let is_declined =
            self.declined_at.lock().get(&partition).is_some_and(|at| at.elapsed() < DECLINED_PAUSE);
        let Some(_share) = self.reserve(request.len()).filter(|_| !is_declined) else { return Ok(None) };
        let owner = RequestAccount::forwarded_owner().and_then(|name| name.to_str().map(str::to_owned).ok());
        let read = shard::EncodedRead { method: method.into(), request, owner: owner.unwrap_or_default() };
        let result =
            self.call(shard::BatchedCall { read: Some(read), ..Default::default() }, timeout).await?;
        if let Some((cost, account)) = result.cost.zip(RequestAccount::current()) {
            account.add_counted_cost(cost.into());
        }
        match result.cost.and(result.outcome) {
            // A slice would keep the responses of other callers in memory.
            Some(Outcome::ReadResponse(response)) => Ok(Some(Bytes::copy_from_slice(&response))),
            Some(Outcome::Error(error)) => Err(error.into()),
            _ => {
                let mut declined_at = self.declined_at.lock();
                declined_at.retain(|_, at| at.elapsed() < DECLINED_PAUSE);
                declined_at.insert(partition, Instant::now());
                Ok(None)
            }
        }
    }

    async fn call(&self, call: shard::BatchedCall, timeout: Duration) -> CallOutcome {
        let deadline = Instant::now() + timeout;
        let (sender, receiver) = oneshot::channel();
        let mut result = PendingResult { receiver, abandoned: &self.abandoned };
        let answered = async {
            let queued = QueuedCall { call, deadline, result: sender };
            self.queue.send(queued).await.map_err(|_| stream_closed())?;
            (&mut result.receiver).await.map_err(|_| stream_closed())?
        };
        tokio::time::timeout_at(deadline, answered).await.unwrap_or_else(|_| {
            Err(ApiError::DeadlineExceeded("a shard node did not respond in time".to_owned()).into())
        })
    }
}

fn stream_closed() -> Status {
    Status::unavailable("the stream to the node is closed")
}

async fn run(channel: AuthenticatedChannel, mut queue: mpsc::Receiver<QueuedCall>, abandoned: Arc<Notify>) {
    let client = WritesClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    while let Some(first) = queue.recv().await {
        let mut stream = CallStream { waiting: vec![first], ..CallStream::default() };
        let status = stream.run(client.clone(), &mut queue, &abandoned).await;
        // Without this, each call that arrived during a failed connection attempt would start another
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
struct CallStream {
    waiting: Vec<QueuedCall>,
    /// The sent calls by ticket.
    pending: HashMap<u64, oneshot::Sender<CallOutcome>>,
    /// Tickets of sent calls to stop.
    cancelled: Vec<u64>,
    last_ticket: u64,
}

impl CallStream {
    /// Sends calls and receives results until the stream ends. Returns the reason.
    async fn run(
        &mut self,
        mut client: WritesClient<AuthenticatedChannel>,
        queue: &mut mpsc::Receiver<QueuedCall>,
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
                count = queue.recv_many(&mut self.waiting, BATCH_CALLS_MAX), if self.waiting.len() < BATCH_CALLS_MAX => {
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

    /// Creates the next message from the waiting calls, up to the limits.
    fn next_message(&mut self) -> shard::CallBatch {
        let mut bytes = 0;
        let fitting = self.waiting.iter().take(BATCH_CALLS_MAX).take_while(|queued| {
            let fits = bytes < BATCH_BYTES_MAX;
            bytes += queued.call.encoded_len();
            fits
        });
        let fitting = fitting.count();
        let mut calls = Vec::with_capacity(fitting);
        for QueuedCall { call, deadline, result } in self.waiting.drain(..fitting) {
            // The caller may have given up in the meantime.
            if result.is_closed() {
                continue;
            }
            self.last_ticket += 1;
            self.pending.insert(self.last_ticket, result);
            let timeout = deadline.saturating_duration_since(Instant::now());
            let timeout_micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
            calls.push(shard::BatchedCall { ticket: self.last_ticket, timeout_micros, ..call });
        }
        shard::CallBatch { calls, cancelled: std::mem::take(&mut self.cancelled) }
    }

    /// Stops the sent calls without a waiting caller.
    fn cancel_abandoned(&mut self) {
        let abandoned = self.pending.extract_if(|_, result| result.is_closed());
        self.cancelled.extend(abandoned.map(|(ticket, _)| ticket));
    }

    fn deliver_results(&mut self, message: shard::CallResults) {
        for result in message.results {
            if let Some(caller) = self.pending.remove(&result.ticket) {
                // The caller may have given up in the meantime.
                let _ = caller.send(Ok(result));
            }
        }
    }
}
