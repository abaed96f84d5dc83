//! gRPC services of the node: they convert requests, check their target and epoch, and call the layer below.

mod appends;
mod backups;
mod call_stream;
mod compaction;
pub(crate) mod digests;
pub mod former_process;
mod fulltext;
mod history;
mod joining;
mod meta;
mod moves;
mod neighbors;
mod node_handles;
pub(crate) mod node_status;
mod peer;
mod raft;
mod read_request;
pub mod relay;
mod replace;
mod report;
mod request_timer;
mod scaling;
mod search_result;
mod segments;
mod shard;
mod splits;
mod succession;
mod vector_status;
mod write;

use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::ids::CollectionId;
use flotilla_port::poll_clock::recent_time;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::call_timeout;
use futures::FutureExt as _;
use tonic::{Request, Response, Status};

pub(crate) use self::backups::BackupService;
pub(crate) use self::call_stream::CallStreamService;
pub(crate) use self::joining::JoiningPeerService;
pub use self::meta::CollectionDefaults;
pub(crate) use self::meta::MetaService;
pub(crate) use self::moves::MovePlanner;
pub(crate) use self::node_handles::NodeHandles;
pub(crate) use self::peer::PeerService;
pub(crate) use self::raft::RaftService;
pub(crate) use self::report::NodeReporter;
pub use self::shard::ShardService;

/// Timeout of calls without a deadline.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// Maximum timeout of a call. It covers the timeouts of all clients.
const DEADLINE_MAX: Duration = Duration::from_secs(100_000);

/// Returns the remaining time of a call.
fn time_left<T>(request: &Request<T>) -> Duration {
    call_timeout::of_request(request).unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MAX)
}

/// Runs `work` with a timeout.
fn with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, ApiError>>,
) -> impl Future<Output = Result<T, Status>> {
    // Not an async function: its future would contain `work` twice.
    tokio::time::timeout_at(recent_time() + timeout, work).map(move |result| match result {
        Ok(value) => value.map_err(Status::from),
        Err(_) => {
            Err(ApiError::DeadlineExceeded(format!("the call timed out after {} ms", timeout.as_millis()))
                .into())
        }
    })
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Returns the result of `work` as the response, or an error after the timeout.
fn respond<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, ApiError>>,
) -> impl Future<Output = RpcResult<T>> {
    with_timeout(timeout, work).map(|result| result.map(Response::new))
}

fn parse_id(field: &str, text: &str) -> Result<CollectionId, Violation> {
    text.parse().map_err(|_| Violation::new(field, format!("`{text}` is not an id")))
}
