//! gRPC service for the small writes of routers: receives them over one stream per router, and returns their
//! results.
//!
//! The writes of a message run concurrently, and none waits for another one. Each result is sent as soon as
//! it is ready, together with all others that are ready. The writes of a partition start one after the other,
//! so that the proposal queue of its Raft group contains all of them: they then share one log append and one
//! replication round.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::task;
use flotilla_meta::MetaGroup;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::call_timeout;
use flotilla_proto::shard::shard_server::Shard;
use flotilla_proto::shard::write_result::Outcome;
use flotilla_proto::shard::{self, writes_server};
use futures::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{DEADLINE_MAX, RpcResult};

/// Maximum number of running writes per stream. Beyond it, new writes are refused.
const RUNNING_MAX: usize = 16_384;
/// Number of results that wait for the router, beyond which the stream is not read.
const FINISHED_MAX: usize = 1_024;
/// Approximate maximum size of a message with results, in bytes.
const RESULTS_BYTES_MAX: usize = 1 << 20;
/// Maximum number of buffered messages with results.
const BUFFERED_RESULTS_MAX: usize = 4;

type ResultSender = mpsc::Sender<Result<shard::WriteResults, Status>>;
type RunningWrite = Abortable<BoxFuture<'static, shard::WriteResult>>;

/// The service: see the module.
pub struct WriteStreamService {
    shard: Arc<dyn Shard>,
    meta: Arc<MetaGroup>,
}

impl WriteStreamService {
    /// Creates the service. `shard` applies each write.
    pub fn new(shard: impl Shard, meta: Arc<MetaGroup>) -> WriteStreamService {
        WriteStreamService { shard: Arc::new(shard), meta }
    }
}

#[flotilla_proto::async_service]
impl writes_server::Writes for WriteStreamService {
    type ApplyStream = BoxStream<'static, Result<shard::WriteResults, Status>>;

    async fn apply(&self, request: Request<Streaming<shard::WriteBatch>>) -> RpcResult<Self::ApplyStream> {
        let (results, outgoing) = mpsc::channel(BUFFERED_RESULTS_MAX);
        let shard = self.shard.clone();
        let shutdown = self.meta.streams_ended();
        task::spawn(async move {
            if let Err(status) = serve(shard, request.into_inner(), &results, shutdown).await {
                // The router may have disconnected.
                let _ = results.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing).boxed()))
    }
}

/// Serves one stream until the router ends it or this node shuts down. Then completes the running writes.
async fn serve(
    shard: Arc<dyn Shard>,
    mut incoming: Streaming<shard::WriteBatch>,
    results: &ResultSender,
    shutdown: impl Future<Output = ()>,
) -> Result<(), Status> {
    let mut shutdown = pin!(shutdown);
    let mut running: FuturesUnordered<RunningWrite> = FuturesUnordered::new();
    let mut handles: HashMap<u64, AbortHandle> = HashMap::new();
    // Results that are not sent yet.
    let mut finished: Vec<shard::WriteResult> = Vec::new();
    let mut has_ended = false;
    let mut is_stopping = false;
    loop {
        let is_ending = has_ended || is_stopping;
        if is_ending && running.is_empty() && finished.is_empty() {
            return if has_ended { Ok(()) } else { Err(shutting_down().into()) };
        }
        tokio::select! {
            // Also during the shutdown: otherwise cancelled writes would delay it, and new ones would wait
            // for its end.
            message = incoming.message(), if !has_ended && finished.len() < FINISHED_MAX => {
                let Some(shard::WriteBatch { mut writes, cancelled }) = message? else {
                    has_ended = true;
                    continue;
                };
                cancelled.iter().filter_map(|ticket| handles.remove(ticket)).for_each(|handle| handle.abort());
                if let Some(status) = refusal(is_stopping, running.len()) {
                    finished.extend(writes.iter().map(|write| refused(write.ticket, &status)));
                    continue;
                }
                writes.sort_by_key(partition);
                for write in writes {
                    let ticket = write.ticket;
                    let (write, handle) = abortable(apply(shard.clone(), write).boxed());
                    handles.insert(ticket, handle);
                    running.push(write);
                }
            }
            Some(first) = running.next(), if !running.is_empty() => {
                let mut next = Some(first);
                while let Some(result) = next {
                    // Cancelled writes have no result.
                    if let Ok(result) = result {
                        handles.remove(&result.ticket);
                        finished.push(result);
                    }
                    next = running.next().now_or_never().flatten();
                }
            }
            // The running writes continue while the router does not read. They can hold resources that other
            // clients need.
            permit = results.reserve(), if !finished.is_empty() => match permit {
                Ok(permit) => permit.send(Ok(next_message(&mut finished))),
                Err(_) => return Ok(()),
            },
            () = &mut shutdown, if !is_stopping => is_stopping = true,
        }
    }
}

fn shutting_down() -> ApiError {
    ApiError::Unavailable("this node is shutting down".to_owned())
}

/// Returns the error for new writes if the stream accepts none now. The router retries them.
fn refusal(is_stopping: bool, running: usize) -> Option<Status> {
    if is_stopping {
        return Some(shutting_down().into());
    }
    (running >= RUNNING_MAX).then(|| {
        ApiError::Unavailable(format!("{RUNNING_MAX} writes of this router are running: retry")).into()
    })
}

fn refused(ticket: u64, status: &Status) -> shard::WriteResult {
    shard::WriteResult { ticket, outcome: Some(Outcome::Error(status.clone().into())) }
}

/// Removes the oldest results, up to the size limit of a message.
fn next_message(finished: &mut Vec<shard::WriteResult>) -> shard::WriteResults {
    let mut bytes = 0;
    let fitting = finished.iter().take_while(|result| {
        let fits = bytes < RESULTS_BYTES_MAX;
        bytes += result.encoded_len();
        fits
    });
    let count = fitting.count();
    shard::WriteResults { results: finished.drain(..count).collect() }
}

fn partition(write: &shard::BatchedWrite) -> u64 {
    let target = write.write.as_ref().and_then(|write| write.target.as_ref());
    target.map_or(0, |target| target.partition)
}

/// Applies one write. A panic fails only this write.
async fn apply(shard: Arc<dyn Shard>, batched: shard::BatchedWrite) -> shard::WriteResult {
    let shard::BatchedWrite { ticket, timeout_micros, write } = batched;
    let timeout = Duration::from_micros(timeout_micros).min(DEADLINE_MAX);
    let request = call_timeout::request(write.unwrap_or_default(), timeout);
    let outcome = match AssertUnwindSafe(shard.write(request)).catch_unwind().await {
        Ok(Ok(response)) => Outcome::Response(response.into_inner()),
        Ok(Err(status)) => Outcome::Error(status.into()),
        Err(_) => {
            let reason = "the write panicked; it is unknown whether it was applied";
            Outcome::Error(Status::from(ApiError::Internal(reason.to_owned())).into())
        }
    };
    shard::WriteResult { ticket, outcome: Some(outcome) }
}
