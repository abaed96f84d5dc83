//! gRPC service for the small writes and reads of routers: receives them over streams, and returns their
//! results.
//!
//! The calls of a message run concurrently, and none waits for another one. Each result is sent as soon as
//! it is ready, together with all others that are ready. The writes of a partition start one after the other,
//! so that the proposal queue of its Raft group contains all of them: they then share one log append and one
//! replication round. Each read has its own task, so that the reads of a stream can use all cores.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::task;
use flotilla_meta::MetaGroup;
use flotilla_port::batched_read;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::call_timeout;
use flotilla_proto::shard::call_result::Outcome;
use flotilla_proto::shard::shard_server::Shard;
use flotilla_proto::shard::{self, writes_server};
use futures::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{DEADLINE_MAX, RpcResult};

/// Maximum number of running calls per stream. Beyond it, new calls are refused.
const RUNNING_MAX: usize = 16_384;
/// Number of results that wait for the router, beyond which the stream is not read.
const FINISHED_MAX: usize = 1_024;
/// Approximate maximum size of a message with results, in bytes.
const RESULTS_BYTES_MAX: usize = 1 << 20;
/// Maximum number of buffered messages with results.
const BUFFERED_RESULTS_MAX: usize = 4;

type ResultSender = mpsc::Sender<Result<shard::CallResults, Status>>;
type RunningCall = Abortable<BoxFuture<'static, shard::CallResult>>;

/// The service: see the module.
pub struct CallStreamService {
    shard: Arc<dyn Shard>,
    meta: Arc<MetaGroup>,
}

impl CallStreamService {
    /// Creates the service. `shard` applies each call.
    pub fn new(shard: impl Shard, meta: Arc<MetaGroup>) -> CallStreamService {
        CallStreamService { shard: Arc::new(shard), meta }
    }
}

#[flotilla_proto::async_service]
impl writes_server::Writes for CallStreamService {
    type ApplyStream = BoxStream<'static, Result<shard::CallResults, Status>>;

    async fn apply(&self, request: Request<Streaming<shard::CallBatch>>) -> RpcResult<Self::ApplyStream> {
        let (results, outgoing) = mpsc::channel(BUFFERED_RESULTS_MAX);
        let shard = self.shard.clone();
        let shutdown = self.meta.streams_ended();
        let account = RequestAccount::current_or_background();
        task::spawn(async move {
            if let Err(status) = serve(shard, account, request.into_inner(), &results, shutdown).await {
                // The router may have disconnected.
                let _ = results.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing).boxed()))
    }
}

/// Serves one stream until the router ends it or this node shuts down. Then completes the running calls.
async fn serve(
    shard: Arc<dyn Shard>,
    account: RequestAccount,
    mut incoming: Streaming<shard::CallBatch>,
    results: &ResultSender,
    shutdown: impl Future<Output = ()>,
) -> Result<(), Status> {
    let mut shutdown = pin!(shutdown);
    let mut running: FuturesUnordered<RunningCall> = FuturesUnordered::new();
    let mut handles: HashMap<u64, AbortHandle> = HashMap::new();
    // Results that are not sent yet.
    let mut finished: Vec<shard::CallResult> = Vec::new();
    let mut has_ended = false;
    let mut is_stopping = false;
    loop {
        let is_ending = has_ended || is_stopping;
        if is_ending && running.is_empty() && finished.is_empty() {
            return if has_ended { Ok(()) } else { Err(shutting_down().into()) };
        }
        tokio::select! {
            // Also during the shutdown: otherwise cancelled calls would delay it, and new ones would wait
            // for its end.
            message = incoming.message(), if !has_ended && finished.len() < FINISHED_MAX => {
                let Some(shard::CallBatch { mut calls, cancelled }) = message? else {
                    has_ended = true;
                    continue;
                };
                cancelled.iter().filter_map(|ticket| handles.remove(ticket)).for_each(|handle| handle.abort());
                if let Some(status) = refusal(is_stopping, running.len()) {
                    finished.extend(calls.iter().map(|call| refused(call.ticket, &status)));
                    continue;
                }
                calls.sort_by_key(partition);
                for call in calls {
                    let ticket = call.ticket;
                    let (call, handle) = abortable(start(shard.clone(), &account, call));
                    handles.insert(ticket, handle);
                    running.push(call);
                }
            }
            Some(first) = running.next(), if !running.is_empty() => {
                let mut next = Some(first);
                while let Some(result) = next {
                    // Cancelled calls have no result.
                    if let Ok(result) = result {
                        handles.remove(&result.ticket);
                        finished.push(result);
                    }
                    next = running.next().now_or_never().flatten();
                }
            }
            // The running calls continue while the router does not read. They can hold resources that other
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

/// Returns the error for new calls if the stream accepts none now. The router retries them.
fn refusal(is_stopping: bool, running: usize) -> Option<Status> {
    if is_stopping {
        return Some(shutting_down().into());
    }
    (running >= RUNNING_MAX).then(|| {
        ApiError::Unavailable(format!("{RUNNING_MAX} calls of this router are running: retry")).into()
    })
}

fn refused(ticket: u64, status: &Status) -> shard::CallResult {
    shard::CallResult { ticket, outcome: Some(Outcome::Error(status.clone().into())), cost: None }
}

/// Removes the oldest results, up to the size limit of a message.
fn next_message(finished: &mut Vec<shard::CallResult>) -> shard::CallResults {
    let mut bytes = 0;
    let fitting = finished.iter().take_while(|result| {
        let fits = bytes < RESULTS_BYTES_MAX;
        bytes += result.encoded_len();
        fits
    });
    let count = fitting.count();
    shard::CallResults { results: finished.drain(..count).collect() }
}

fn partition(call: &shard::BatchedCall) -> u64 {
    let target = call.write.as_ref().and_then(|write| write.target.as_ref());
    target.map_or(0, |target| target.partition)
}

/// Returns the result of a call. Dropping it stops the call.
fn start(
    shard: Arc<dyn Shard>,
    stream: &RequestAccount,
    call: shard::BatchedCall,
) -> BoxFuture<'static, shard::CallResult> {
    let shard::BatchedCall { ticket, timeout_micros, write, read } = call;
    let timeout = Duration::from_micros(timeout_micros).min(DEADLINE_MAX);
    let Some(read) = read else {
        return apply(shard, ticket, call_timeout::request(write.unwrap_or_default(), timeout)).boxed();
    };
    let (read, result) =
        batched_read::serve(shard, stream.for_other_request(), read, timeout).remote_handle();
    task::spawn(read);
    result.map(move |result| shard::CallResult { ticket, ..result }).boxed()
}

/// Applies one write. A panic fails only this write.
async fn apply(
    shard: Arc<dyn Shard>,
    ticket: u64,
    request: Request<shard::WriteRequest>,
) -> shard::CallResult {
    let outcome = match AssertUnwindSafe(shard.write(request)).catch_unwind().await {
        Ok(Ok(response)) => Outcome::Response(response.into_inner()),
        Ok(Err(status)) => Outcome::Error(status.into()),
        Err(_) => {
            let reason = "the write panicked; it is unknown whether it was applied";
            Outcome::Error(Status::from(ApiError::Internal(reason.to_owned())).into())
        }
    };
    shard::CallResult { ticket, outcome: Some(outcome), cost: None }
}
