//! Receives appends for many Raft groups over one stream, and returns their results. The sender is
//! [`AppendQueue`](flotilla_raft::peers::append_queue::AppendQueue).
//!
//! The appends of a message run concurrently. Each result is sent as soon as it is ready, together with all
//! others that are ready. While [`UNANSWERED_MAX`] appends are unanswered, the stream is not read.
//! The stream also carries the requests for [read indexes](crate::partition::read_index).

use std::pin::Pin;
use std::sync::Arc;

use flotilla_env::task;
use flotilla_meta::COMMAND_SET;
use flotilla_model::ids::PartitionId;
use flotilla_proto::peer;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::node_handles::{NodeHandles, check_target};
use super::with_timeout;
use crate::partition::lag::{READ_INDEXES_GROUP, RESPONSE_TIMEOUT};

/// Maximum number of unanswered appends per stream.
const UNANSWERED_MAX: usize = 512;
/// Maximum number of buffered result messages.
const BUFFERED_RESULTS_MAX: usize = 4;

pub type AppendResults = Pin<Box<dyn Stream<Item = Result<peer::Appended, Status>> + Send>>;

/// Serves one stream until the sender ends it or this node shuts down.
pub(super) fn serve_stream(groups: Arc<NodeHandles>, incoming: Streaming<peer::Appends>) -> AppendResults {
    let (results, outgoing) = mpsc::channel(BUFFERED_RESULTS_MAX);
    let shutdown = groups.meta.streams_ended();
    task::spawn(async move {
        let error_status = tokio::select! {
            result = serve(groups, incoming, &results) => result.err(),
            () = shutdown => Some(Status::unavailable("this node is shutting down")),
        };
        if let Some(status) = error_status {
            // The sender may have disconnected.
            let _ = results.send(Err(status)).await;
        }
    });
    Box::pin(ReceiverStream::new(outgoing))
}

async fn serve(
    groups: Arc<NodeHandles>,
    mut incoming: Streaming<peer::Appends>,
    results: &mpsc::Sender<Result<peer::Appended, Status>>,
) -> Result<(), Status> {
    let mut running: FuturesUnordered<BoxFuture<'static, peer::AppendAnswer>> = FuturesUnordered::new();
    let mut is_target_checked = false;
    loop {
        tokio::select! {
            message = incoming.message(), if running.len() < UNANSWERED_MAX => {
                let Some(message) = message? else { return Ok(()) };
                if !is_target_checked {
                    check_target(&groups.peers, message.to.as_ref())?;
                    is_target_checked = true;
                }
                running.extend(message.appends.into_iter().map(|append| append_to(groups.clone(), append).boxed()));
            }
            Some(first) = running.next(), if !running.is_empty() => {
                let mut ready = vec![first];
                while let Some(Some(next)) = running.next().now_or_never() {
                    ready.push(next);
                }
                let mark = Some(groups.registry.folder_mark());
                let locked_command_set = groups.peers.locked_command_set(groups.peers.node());
                let appended = peer::Appended { answers: ready, command_set: COMMAND_SET, mark, locked_command_set };
                if results.send(Ok(appended)).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

async fn append_to(groups: Arc<NodeHandles>, append: peer::Append) -> peer::AppendAnswer {
    let peer::Append { ticket, group, head, entries } = append;
    let result: Result<_, Status> = async {
        if PartitionId(group) != READ_INDEXES_GROUP {
            return Ok(groups.group(PartitionId(group)).await?.append(head, entries).await?);
        }
        let request = flotilla_proto::decode_message(head)?;
        let answer = async { Ok(groups.registry.read_indexes(&request).await) };
        Ok(with_timeout(RESPONSE_TIMEOUT, answer).await?.encode_to_vec().into())
    }
    .await;
    match result {
        Ok(body) => peer::AppendAnswer { ticket, body, ..Default::default() },
        Err(status) => {
            let refused = status.message().to_owned();
            peer::AppendAnswer { ticket, code: status.code().into(), refused, ..Default::default() }
        }
    }
}
