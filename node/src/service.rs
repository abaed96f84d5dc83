//! gRPC services of the node: they convert requests, check their target and epoch, and call the layer below.

mod appends;
mod backups;
mod compaction;
pub mod digests;
pub mod former_process;
mod fulltext;
mod joining;
mod meta;
mod moves;
pub mod node_status;
mod peer;
mod raft;
mod raft_groups;
mod read_request;
pub mod relay;
mod replace;
mod report;
mod scaling;
mod search_result;
mod shard;
mod splits;
mod succession;
mod vector_status;
mod write;
mod write_stream;

use std::time::Duration;

use flotilla_proto::call_timeout;
use futures::FutureExt as _;
use tonic::{Request, Status};

pub use self::backups::BackupService;
pub use self::joining::JoiningPeerService;
pub use self::meta::{CollectionDefaults, MetaService};
pub use self::moves::MovePlanner;
pub use self::peer::PeerService;
pub use self::raft::RaftService;
pub use self::report::NodeReporter;
pub use self::shard::ShardService;
pub use self::write_stream::WriteStreamService;

/// Timeout of calls without a deadline.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// Maximum timeout of a call.
const DEADLINE_MAX: Duration = Duration::from_secs(600);

/// Returns the remaining time of a call.
fn time_left<T>(request: &Request<T>) -> Duration {
    call_timeout::of(request.metadata()).unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MAX)
}

/// Runs `work` with a timeout.
fn with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, flotilla_proto::api_error::ApiError>>,
) -> impl Future<Output = Result<T, Status>> {
    // Not an async function: its future would contain `work` twice.
    tokio::time::timeout(timeout, work).map(move |result| match result {
        Ok(value) => value.map_err(Status::from),
        Err(_) => Err(flotilla_proto::api_error::ApiError::DeadlineExceeded(format!(
            "the call timed out after {} ms",
            timeout.as_millis()
        ))
        .into()),
    })
}
