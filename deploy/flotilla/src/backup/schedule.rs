//! Runs the automatic backups and the backup jobs of a server that has `backup.to`. Both use a router of
//! their own, which has no port.

use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::{BackupJobs, Connection, RouterKeys, Schedule, ScheduleHost, ScheduleMetrics};
use flotilla_node::partition::backup_runner::BackupRunner;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::server_files::{API_KEYS_FILE, ROUTER_SETTINGS_FILE};
use flotilla_proto::{shard, v1};
use flotilla_trace::MetricsPage;
use tokio::task::JoinHandle;

use crate::private_router::PrivateRouter;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the schedule, and registers its metrics. Abort the task before the node stops. `router` contains
/// the addresses and the credentials for the nodes.
///
/// # Errors
/// If `page` already has the metrics.
pub fn start(
    schedule: Option<Schedule>,
    router: PrivateRouter,
    page: &MetricsPage,
) -> anyhow::Result<Option<JoinHandle<()>>> {
    let Some(schedule) = schedule else { return Ok(None) };
    let metrics = ScheduleMetrics::new(&schedule)?;
    page.register(Box::new(metrics.clone()))?;
    let jobs = BackupJobs::open(schedule.clone(), router.node.data_dir());
    let host = Arc::new(HostNode { router, metrics, jobs });
    host.router.node.set_backup_runner(&host);
    Ok(Some(tokio::spawn(async move {
        tokio::join!(Box::pin(schedule.run(&*host, &host.metrics)), Box::pin(host.jobs.run(&*host)));
    })))
}

/// The node that runs the schedule and the jobs.
struct HostNode {
    router: PrivateRouter,
    metrics: ScheduleMetrics,
    jobs: BackupJobs,
}

#[tonic::async_trait]
impl BackupRunner for HostNode {
    fn summary(&self) -> Option<v1::BackupSummary> {
        self.metrics.summary()
    }

    fn jobs(&self) -> Vec<v1::BackupJob> {
        self.jobs.jobs()
    }

    async fn list(&self, request: v1::ListBackupsRequest) -> Result<v1::ListBackupsResponse, ApiError> {
        self.jobs.list(request).await
    }

    async fn start_job(
        &self,
        request: shard::StartJobRequest,
    ) -> Result<v1::StartBackupJobResponse, ApiError> {
        self.jobs.start(self, request).await
    }
}

impl ScheduleHost for HostNode {
    fn is_leader(&self) -> bool {
        self.router.node.leads_cluster()
    }

    fn connect(&self) -> anyhow::Result<Connection> {
        Ok(Connection::new(self.router.connect()?, TIMEOUT))
    }

    fn router_keys(&self) -> RouterKeys {
        match &self.router.options.server_files.routers_folder {
            Some(folder) if folder.join(API_KEYS_FILE).exists() => RouterKeys::Received,
            Some(folder) if !folder.join(ROUTER_SETTINGS_FILE).exists() => RouterKeys::Unknown,
            _ => RouterKeys::NotUsed,
        }
    }
}
