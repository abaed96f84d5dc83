//! Sends the appends of many groups to one other node over a single stream.
//!
//! All waiting appends are sent as one message, and so are the responses, because a message costs much more
//! than its content. A heartbeat may wait a short time ([`Append::delay_max`]); the next message then
//! includes it. If the stream breaks, all its pending appends fail, and the next append opens a new stream.
//!
//! Measured on 2026-11-21: with separate calls, the heartbeats of 68 idle groups on three nodes used 33 % of
//! a node's CPU time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::{clock, task};
use flotilla_model::ids::PartitionId;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::peer;
use flotilla_proto::peer::raft_client::RaftClient;
use flotilla_security::AuthenticatedChannel;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::rollback::RollbackGuard;

/// Maximum number of queued appends. If the queue is full, callers wait.
const QUEUE_MAX: usize = 1_024;
/// Maximum number of appends per message, and their approximate size in bytes.
const BATCH_APPENDS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Number of messages to buffer for the connection.
const BATCHES_BUFFERED: usize = 4;
/// Number of pending responses above which those without a waiting caller are removed.
const PENDING_MAX: usize = 1_024;

/// The stream of appends to one node. Its task ends when it and all its callers are dropped.
#[derive(Debug)]
pub struct AppendQueue {
    queue: mpsc::Sender<QueuedAppend>,
    last_response: SharedResponse,
}

/// The last response of the other node.
#[derive(Clone, Copy, Debug)]
struct LastResponse {
    command_set: u32,
    locked_command_set: u32,
    received_at: clock::Instant,
}

type SharedResponse = Arc<Mutex<Option<LastResponse>>>;

/// Log entries or a heartbeat of one group.
#[derive(Debug)]
pub struct Append {
    /// The group that the entries belong to.
    pub group: PartitionId,
    /// Encoded vote, previous log id and commit index.
    pub head: Bytes,
    /// The encoded entries.
    pub entries: Vec<Bytes>,
    /// Maximum delay, so that the append can share a message with others.
    pub delay_max: Duration,
}

#[derive(Debug)]
struct QueuedAppend {
    append: Append,
    due: clock::Instant,
    response: oneshot::Sender<Result<Bytes, Status>>,
}

impl AppendQueue {
    /// Creates a queue over `channel` to the recipient `to`. Opens the stream with the first append. `guard`
    /// receives the marks in the responses.
    pub fn new(channel: AuthenticatedChannel, to: peer::To, guard: Arc<RollbackGuard>) -> AppendQueue {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        let last_response = SharedResponse::default();
        task::spawn(run(channel, to, receiver, last_response.clone(), guard));
        AppendQueue { queue, last_response }
    }

    /// Returns the newest set of commands that the other node can apply, or `None` if it has not responded
    /// yet.
    pub fn command_set(&self) -> Option<u32> {
        self.last_response.lock().map(|response| response.command_set)
    }

    /// Returns the [locked](super::ClusterVersion::locked) command set of the other node; 0 if it is unknown.
    pub fn locked_command_set(&self) -> u32 {
        self.last_response.lock().map_or(0, |response| response.locked_command_set)
    }

    pub(super) fn answered_at(&self) -> Option<clock::Instant> {
        self.last_response.lock().map(|response| response.received_at)
    }

    /// Returns a handle for appends. It remains valid after the queue is dropped.
    pub fn client(&self) -> AppendClient {
        AppendClient(self.queue.clone())
    }
}

/// Handle for appends, see [`AppendQueue::client`].
pub struct AppendClient(mpsc::Sender<QueuedAppend>);

impl AppendClient {
    /// Sends the append and waits for the response without a timeout.
    ///
    /// # Errors
    /// The status from the other node; `Unavailable` if it cannot be reached or the stream breaks.
    pub async fn append(&self, append: Append) -> Result<Bytes, Status> {
        let (response, receiver) = oneshot::channel();
        let due = clock::now() + append.delay_max;
        self.0.send(QueuedAppend { append, due, response }).await.map_err(|_| stream_closed())?;
        receiver.await.map_err(|_| stream_closed())?
    }
}

fn stream_closed() -> Status {
    Status::unavailable("the stream to the node is closed")
}

async fn run(
    channel: AuthenticatedChannel,
    to: peer::To,
    mut queue: mpsc::Receiver<QueuedAppend>,
    last_response: SharedResponse,
    guard: Arc<RollbackGuard>,
) {
    let client = RaftClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    while let Some(first) = queue.recv().await {
        let mut stream = OpenStream {
            waiting: vec![first],
            last_response: last_response.clone(),
            ..OpenStream::default()
        };
        let status = stream.run_stream(client.clone(), to.clone(), &mut queue, &guard).await;
        for queued in stream.waiting {
            let _ = queued.response.send(Err(status.clone()));
        }
        for response in stream.pending.into_values() {
            let _ = response.send(Err(status.clone()));
        }
    }
}

#[derive(Default)]
struct OpenStream {
    waiting: Vec<QueuedAppend>,
    pending: HashMap<u64, oneshot::Sender<Result<Bytes, Status>>>,
    last_ticket: u64,
    last_response: SharedResponse,
}

impl OpenStream {
    /// Sends appends and receives responses until the stream ends. Returns the reason.
    async fn run_stream(
        &mut self,
        mut client: RaftClient<AuthenticatedChannel>,
        to: peer::To,
        queue: &mut mpsc::Receiver<QueuedAppend>,
        guard: &RollbackGuard,
    ) -> Status {
        let (batches, outgoing) = mpsc::channel(BATCHES_BUFFERED);
        let mut to = Some(to);
        let first_message = self.next_message(&mut to);
        assert!(to.is_none(), "the first message of a stream names its recipient");
        // The channel is empty, so this cannot fail.
        let _ = batches.try_send(first_message);
        let mut responses = match client.append(ReceiverStream::new(outgoing)).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return status,
        };
        loop {
            let now = clock::now();
            let due = self.waiting.iter().map(|queued| queued.due).min();
            let is_due = due.is_some_and(|due| due <= now) || self.waiting.len() >= BATCH_APPENDS_MAX;
            tokio::select! {
                message = responses.message() => match message {
                    Ok(Some(appended)) => {
                        appended.mark.into_iter().for_each(|mark| guard.record(mark));
                        self.deliver_responses(appended);
                    }
                    Ok(None) => return Status::unavailable("the other node closed the stream"),
                    Err(status) => return status,
                },
                count = queue.recv_many(&mut self.waiting, BATCH_APPENDS_MAX), if self.waiting.len() < BATCH_APPENDS_MAX => {
                    if count == 0 {
                        return Status::cancelled("the node has left the cluster or has a new address");
                    }
                }
                permit = batches.reserve(), if is_due => match permit {
                    Ok(permit) => permit.send(self.next_message(&mut to)),
                    Err(_) => return stream_error(&mut responses).await,
                },
                () = tokio::time::sleep_until(due.unwrap_or(now).to_tokio()), if due.is_some() && !is_due => {}
            }
        }
    }

    /// Creates the next message from the waiting appends, up to the size limit.
    fn next_message(&mut self, to: &mut Option<peer::To>) -> peer::Appends {
        let mut bytes = 0;
        let fitting = self
            .waiting
            .iter()
            .take_while(|queued| {
                let fits = bytes < BATCH_BYTES_MAX;
                bytes +=
                    queued.append.head.len() + queued.append.entries.iter().map(Bytes::len).sum::<usize>();
                fits
            })
            .count();
        assert!(fitting > 0 || self.waiting.is_empty(), "the first append fits, whatever its size");
        let mut appends = Vec::with_capacity(fitting);
        for QueuedAppend { append, response, .. } in self.waiting.drain(..fitting) {
            // The caller may have given up in the meantime.
            if response.is_closed() {
                continue;
            }
            self.last_ticket += 1;
            let replaced = self.pending.insert(self.last_ticket, response);
            assert!(replaced.is_none(), "a ticket identifies one append of a stream");
            let Append { group, head, entries, .. } = append;
            appends.push(peer::Append { ticket: self.last_ticket, group: group.0, head, entries });
        }
        if self.pending.len() > PENDING_MAX {
            self.pending.retain(|_, response| !response.is_closed());
        }
        peer::Appends { to: to.take(), appends }
    }

    fn deliver_responses(&mut self, appended: peer::Appended) {
        let peer::Appended { command_set, locked_command_set, .. } = appended;
        *self.last_response.lock() =
            Some(LastResponse { command_set, locked_command_set, received_at: clock::now() });
        for result in appended.answers {
            if let Some(response) = self.pending.remove(&result.ticket) {
                let _ = response.send(match Code::from_i32(result.code) {
                    Code::Ok => Ok(result.body),
                    code => Err(Status::new(code, result.refused)),
                });
            }
        }
    }
}

/// Returns the reason for the end of a stream that accepts no more messages.
async fn stream_error(responses: &mut Streaming<peer::Appended>) -> Status {
    loop {
        match responses.message().await {
            Ok(Some(_)) => {}
            Ok(None) => return Status::unavailable("the other node closed the stream"),
            Err(status) => return status,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;

    use flotilla_proto::peer::raft_server::{Raft, RaftServer};
    use futures::future::join_all;
    use futures::{Stream, StreamExt as _};
    use parking_lot::Mutex;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response};

    use super::*;

    /// Responds to each append with its own head, rejects those of group 7, and closes the stream on the head
    /// `end`.
    #[derive(Clone, Default)]
    struct Echo(Arc<Mutex<Vec<usize>>>);

    type ResponseStream = Pin<Box<dyn Stream<Item = Result<peer::Appended, Status>> + Send>>;

    #[flotilla_proto::async_service]
    impl Raft for Echo {
        type AppendStream = ResponseStream;

        async fn append(
            &self,
            request: Request<Streaming<peer::Appends>>,
        ) -> Result<Response<ResponseStream>, Status> {
            let sizes = self.0.clone();
            let responses = request.into_inner().map(move |message| {
                let message = message?;
                sizes.lock().push(message.appends.len());
                if message.appends.iter().any(|append| append.head == "end") {
                    return Err(Status::aborted("requested by the test"));
                }
                let respond = |append: peer::Append| match append.group {
                    7 => peer::AppendAnswer {
                        ticket: append.ticket,
                        code: Code::NotFound.into(),
                        refused: "no group 7".to_owned(),
                        ..Default::default()
                    },
                    _ => {
                        peer::AppendAnswer { ticket: append.ticket, body: append.head, ..Default::default() }
                    }
                };
                // In reverse order, because responses may arrive in any order.
                Ok(peer::Appended {
                    answers: message.appends.into_iter().rev().map(respond).collect(),
                    ..Default::default()
                })
            });
            Ok(Response::new(Box::pin(responses)))
        }

        async fn vote(&self, _: Request<peer::Envelope>) -> Result<Response<peer::Envelope>, Status> {
            Err(Status::unimplemented("vote"))
        }

        async fn pre_vote(&self, _: Request<peer::Envelope>) -> Result<Response<peer::Envelope>, Status> {
            Err(Status::unimplemented("pre_vote"))
        }

        async fn transfer(&self, _: Request<peer::Envelope>) -> Result<Response<peer::Envelope>, Status> {
            Err(Status::unimplemented("transfer"))
        }

        async fn leave(
            &self,
            _: Request<peer::LeaveRequest>,
        ) -> Result<Response<peer::LeaveResponse>, Status> {
            Err(Status::unimplemented("leave"))
        }

        async fn offer(
            &self,
            _: Request<peer::SnapshotOffer>,
        ) -> Result<Response<peer::SnapshotWanted>, Status> {
            Err(Status::unimplemented("offer"))
        }

        async fn send(
            &self,
            _: Request<Streaming<peer::SnapshotPiece>>,
        ) -> Result<Response<peer::SnapshotInstalled>, Status> {
            Err(Status::unimplemented("send"))
        }
    }

    async fn queue_to_echo_server() -> (AppendQueue, Echo) {
        let echo = Echo::default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serving = tonic::transport::Server::builder().add_service(RaftServer::new(echo.clone()));
        task::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
        let trust = flotilla_security::ClusterTrust::default();
        let channel = trust.connect_lazy(&crate::peers::endpoint(&address, &trust).unwrap());
        let guard = Arc::new(RollbackGuard::new(flotilla_model::ids::NodeId(1)));
        (AppendQueue::new(channel, peer::To::default(), guard), echo)
    }

    fn append(group: u64, head: &'static str, delay_max: Duration) -> Append {
        Append {
            group: PartitionId(group),
            head: Bytes::from_static(head.as_bytes()),
            entries: vec![],
            delay_max,
        }
    }

    const LONG: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn delayed_appends_join_the_next_message() {
        let (queue, echo) = queue_to_echo_server().await;
        let client = queue.client();
        assert_eq!(
            client.append(append(1, "first", LONG)).await.unwrap(),
            "first",
            "the first append opens the stream"
        );
        let appends =
            (0..50).map(|_| append(1, "patient", LONG)).chain([append(2, "urgent", Duration::ZERO)]);
        let responses = join_all(appends.map(|append| client.append(append))).await;
        let (urgent, patient) = responses.split_last().unwrap();
        assert_eq!(urgent.as_ref().unwrap(), "urgent");
        assert!(patient.iter().all(|response| response.as_ref().unwrap() == "patient"));
        assert_eq!(*echo.0.lock(), [1, 51]);
        // A single append is sent when its maximum delay has passed.
        assert_eq!(client.append(append(1, "late", Duration::from_millis(20))).await.unwrap(), "late");
    }

    #[tokio::test]
    async fn broken_stream_fails_only_its_pending_appends() {
        let (queue, echo) = queue_to_echo_server().await;
        let client = queue.client();
        let status = client.append(append(7, "x", Duration::ZERO)).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::NotFound, "no group 7"));
        let all = [append(1, "a", LONG), append(1, "end", Duration::ZERO)];
        for response in join_all(all.map(|append| client.append(append))).await {
            assert_eq!(response.unwrap_err().code(), Code::Aborted);
        }
        assert_eq!(client.append(append(1, "again", Duration::ZERO)).await.unwrap(), "again");
        assert_eq!(echo.0.lock().iter().sum::<usize>(), 4);
    }

    #[tokio::test]
    async fn abandoned_append_is_not_sent_and_client_outlives_queue() {
        let (queue, echo) = queue_to_echo_server().await;
        let client = queue.client();
        client.append(append(1, "first", Duration::ZERO)).await.unwrap();
        assert!(tokio::time::timeout(Duration::ZERO, client.append(append(1, "gone", LONG))).await.is_err());
        client.append(append(1, "here", Duration::ZERO)).await.unwrap();
        assert_eq!(echo.0.lock().iter().sum::<usize>(), 2);
        drop(queue);
        assert_eq!(client.append(append(1, "still", Duration::ZERO)).await.unwrap(), "still");
    }
}
