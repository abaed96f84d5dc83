//! Backups and restores that the shard nodes run. Only they have the repository and its credentials.
//!
//! The router keeps no state: each call first collects the jobs of all nodes. All routers prefer the leader
//! of the meta group, which accepts one job at a time. Two jobs can overlap only while a node is unreachable
//! or the leader changes, like two runs of the commands.

use std::cmp::Reverse;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::placement::NodeKind;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::{shard, v1};
use futures::FutureExt as _;
use tonic::Status;

use super::forward;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::run_all;
use crate::nodes::node_client::rpc;

/// Nodes return their jobs from memory.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The jobs of all shard nodes.
#[derive(Default)]
struct ClusterJobs {
    response: v1::BackupJobsResponse,
    /// The preferred one of the responding nodes with a repository.
    runner: Option<u64>,
}

async fn collect(router: &Router, deadline: Deadline) -> Result<ClusterJobs, Status> {
    let map = router.placement.wait_for_map(deadline).await?;
    let deadline = deadline.capped(NODE_TIMEOUT);
    let nodes: Vec<u64> =
        map.nodes.iter().filter(|node| node.role == NodeKind::Shard).map(|node| node.id.0).collect();
    let calls = nodes.iter().map(|&node| {
        let call = forward(router, node, v1::BackupJobsRequest {}, deadline, rpc!(jobs));
        deadline.enforce(call).map(move |result| (node, result)).boxed()
    });
    let mut results = run_all(calls.collect()).await;
    results.sort_by_key(|(node, _)| *node);
    let mut all = ClusterJobs::default();
    for (node, result) in results {
        match result {
            Ok(shard::NodeJobsResponse { has_repository, leads_cluster, jobs }) => {
                if has_repository && (leads_cluster || all.runner.is_none()) {
                    all.runner = Some(node);
                }
                all.response.jobs.extend(jobs.into_iter().map(|job| v1::BackupJob { node, ..job }));
            }
            Err(_) => all.response.silent_nodes.push(node),
        }
    }
    if all.response.silent_nodes.len() == nodes.len() {
        return Err(ApiError::Unavailable("no shard node responds".to_owned()).into());
    }
    all.response.jobs.sort_by_key(|job| Reverse(job.started_ms));
    Ok(all)
}

pub(crate) async fn jobs(router: &Router, deadline: Deadline) -> Result<v1::BackupJobsResponse, Status> {
    Ok(collect(router, deadline).await?.response)
}

pub(crate) async fn list(
    router: &Router,
    request: v1::ListBackupsRequest,
    deadline: Deadline,
) -> Result<v1::ListBackupsResponse, Status> {
    match collect(router, deadline).await?.runner {
        Some(node) => forward(router, node, request, deadline, rpc!(list)).await,
        None => Ok(v1::ListBackupsResponse::default()),
    }
}

pub(crate) async fn start(
    router: &Router,
    request: shard::StartJobRequest,
    deadline: Deadline,
) -> Result<v1::StartBackupJobResponse, Status> {
    let all = collect(router, deadline).await?;
    // A former leader may still run a job. It then rejects a second one, and still returns plans.
    let running = all.response.jobs.iter().find(|job| job.state() == v1::backup_job::State::Running);
    let node = running.map(|job| job.node).or(all.runner).ok_or_else(|| {
        invalid(Violation::new("backup.to", "is not set: configure it on the server, or on all shard nodes"))
    })?;
    let mut response = forward(router, node, request, deadline, rpc!(start_job)).await?;
    if let Some(job) = &mut response.job {
        job.node = node;
    }
    Ok(response)
}
