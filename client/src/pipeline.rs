//! Pipelined reads: one shared stream per host instead of a call per read.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use flotilla_proto::v1::pipeline_request::Request as StreamRequest;
use flotilla_proto::v1::pipeline_response::Response as StreamResponse;
use flotilla_security::AuthenticatedChannel;
use futures::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::services::{self, Rpc, rpc};

/// Maximum number of reads per host that wait to be sent.
const PENDING_READS_MAX: usize = 64;

/// A read request that can be sent as a separate call or on a stream.
pub(crate) trait PipelinedRead: Clone + Sized {
    type Response;

    /// Sends the read as a separate call.
    const SEND: Rpc<Self, Self::Response>;

    /// Returns the name of the collection; for a batch, that of its first search.
    fn collection(&self) -> &str;

    /// Converts the read to a stream message.
    fn into_stream_request(self) -> StreamRequest;

    /// Extracts the response, or returns `None` if it belongs to another kind of read.
    fn from_stream_response(response: StreamResponse) -> Option<Self::Response>;
}

macro_rules! pipelined_reads {
    ($($kind:ident: $request:ident -> $response:ident by $service:ident.$verb:ident $(in $list:ident)?),* $(,)?) => {
        $(impl PipelinedRead for v1::$request {
            type Response = v1::$response;

            const SEND: Rpc<Self, v1::$response> = rpc!(services::$service, $verb);

            fn collection(&self) -> &str {
                let read = Some(self)$(.and_then(|batch| batch.$list.first()))?;
                read.map_or("", |read| &read.collection)
            }

            fn into_stream_request(self) -> StreamRequest {
                StreamRequest::$kind(self)
            }

            fn from_stream_response(response: StreamResponse) -> Option<v1::$response> {
                match response {
                    StreamResponse::$kind(response) => Some(response),
                    _ => None,
                }
            }
        })*
    };
}

pipelined_reads!(
    Aggregate: AggregateRequest -> AggregateResponse by records.aggregate,
    Count: CountRequest -> CountResponse by records.count,
    Get: GetRequest -> GetResponse by records.get,
    Scan: ScanRequest -> ScanResponse by records.scan,
    Search: SearchRequest -> SearchResponse by searching.search,
    SearchBatch: SearchBatchRequest -> SearchBatchResponse by searching.search_batch in searches,
);

/// A read and the channel for its response.
type PendingRead = (v1::PipelineRequest, oneshot::Sender<Result<StreamResponse, Status>>);

/// The open streams by host. Each stream is opened on first use.
#[derive(Debug, Default)]
pub(crate) struct ReadPipelines(Mutex<HashMap<usize, mpsc::Sender<PendingRead>>>);

impl ReadPipelines {
    /// Sends a read to `host` over `channel` and waits at most `time` for the response.
    pub async fn send_read<Q: PipelinedRead>(
        &self,
        host: usize,
        channel: AuthenticatedChannel,
        read: Q,
        time: Duration,
    ) -> Result<Q::Response, Status> {
        let timeout_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1);
        let request = v1::PipelineRequest { timeout_ms, request: Some(read.into_stream_request()) };
        let response = async {
            // A stream may end normally before all reads are answered. The host is healthy, so retry once on
            // a new stream.
            for _ in 0..2 {
                let (response_tx, response_rx) = oneshot::channel();
                let queue = self.open_stream(host, channel.clone());
                if queue.send((request.clone(), response_tx)).await.is_ok()
                    && let Ok(response) = response_rx.await
                {
                    return response;
                }
            }
            Err(ApiError::Unavailable("the read stream ended twice before a response arrived".to_owned())
                .into())
        };
        let Ok(response) = tokio::time::timeout(time, response).await else {
            return Err(
                ApiError::DeadlineExceeded(format!("the read timed out after {timeout_ms} ms")).into()
            );
        };
        match response? {
            StreamResponse::Failure(failure) => {
                let details = failure.details.into();
                Err(Status::with_details(failure.code.into(), failure.message, details))
            }
            response => Q::from_stream_response(response)
                .ok_or_else(|| Status::internal("the response belongs to another kind of read")),
        }
    }

    fn open_stream(&self, host: usize, channel: AuthenticatedChannel) -> mpsc::Sender<PendingRead> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = open.get(&host).filter(|queue| !queue.is_closed()) {
            return queue.clone();
        }
        let (queue, reads) = mpsc::channel(PENDING_READS_MAX);
        tokio::spawn(run(channel, reads));
        open.insert(host, queue.clone());
        queue
    }
}

/// Runs one stream until the server or the last client closes it. If the stream fails, all pending reads
/// receive the error.
async fn run(channel: AuthenticatedChannel, reads: mpsc::Receiver<PendingRead>) {
    let waiting: Arc<Mutex<VecDeque<_>>> = Arc::default();
    let pending = waiting.clone();
    let requests = stream::unfold((reads, pending), |(mut reads, pending)| async move {
        let (request, response_tx) = reads.recv().await?;
        // Responses arrive in the order in which reads are sent.
        pending.lock().unwrap_or_else(PoisonError::into_inner).push_back(response_tx);
        Some((request, (reads, pending)))
    });
    // Stops sending as soon as the response stream ends.
    let (end, ended) = oneshot::channel::<()>();
    let requests = requests.take_until(ended);
    let responses = async {
        let mut responses = services::records(channel).pipeline(requests).await?.into_inner();
        while let Some(v1::PipelineResponse { response, .. }) = responses.message().await? {
            let Some(response_tx) = pop_front(&waiting) else {
                return Err(Status::internal("unexpected response"));
            };
            // The caller may have timed out already.
            let _ = response_tx.send(response.ok_or_else(|| Status::internal("the response is empty")));
        }
        Ok(())
    };
    let outcome: Result<(), Status> = responses.await;
    drop(end);
    while let Some(response_tx) = pop_front(&waiting) {
        if let Err(status) = &outcome {
            let _ = response_tx.send(Err(status.clone()));
        }
    }
}

fn pop_front<T>(waiting: &Mutex<VecDeque<T>>) -> Option<T> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
}
