//! Backups and restores that a node runs for callers of the API, in its configured repository.
//!
//! A call validates the request and queues the job. [`BackupJobs::run`] executes it, so a job outlives its
//! call and ends with its node. A node runs one job at a time. Jobs never delete backups.

mod history;
mod listing;
mod plan;
mod work;

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::{shard, v1};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use self::history::JobHistory;
use self::work::JobWork;
use crate::connection::call_error;
use crate::restore::NameInUse;
use crate::{Repository, RepositoryOptions, Schedule, ScheduleHost, TransferProgress};

/// Number of calls that read the repository at once. The others wait until their deadline.
const READERS_MAX: usize = 4;
/// A caller waits for the result, so it receives the error of a store early.
const CALL_RETRY_TIME: Duration = Duration::from_secs(2);
/// Number of collection names in the description of a backup or a job.
const NAMES_MAX: usize = 100;
const WARNINGS_MAX: usize = 20;

/// The jobs of one node.
pub struct BackupJobs {
    schedule: Schedule,
    history: JobHistory,
    readers: Semaphore,
    /// The history accepts only one running job, so one slot suffices.
    queued: Mutex<Option<QueuedJob>>,
    has_queued: Notify,
}

struct QueuedJob {
    job: v1::BackupJob,
    work: JobWork,
    progress: Arc<TransferProgress>,
}

impl BackupJobs {
    /// Reads the earlier jobs from the node's data folder. An interrupted job counts as failed.
    pub fn open(schedule: Schedule, data_dir: &Path) -> BackupJobs {
        BackupJobs {
            schedule,
            history: JobHistory::open(data_dir),
            readers: Semaphore::new(READERS_MAX),
            queued: Mutex::default(),
            has_queued: Notify::new(),
        }
    }

    /// Returns the running and the recent jobs, newest first. Their field `node` is not set.
    pub fn jobs(&self) -> Vec<v1::BackupJob> {
        self.history.jobs()
    }

    /// Returns the settings of the repository, and a page of its backups.
    ///
    /// # Errors
    /// If the limit is too high, or the repository cannot be read.
    pub async fn list(&self, request: v1::ListBackupsRequest) -> Result<v1::ListBackupsResponse, ApiError> {
        let _permit = self.readers.acquire().await;
        let repository = self.open_for_call().await?;
        listing::list(&self.schedule, &repository, request).await.map_err(api_error)
    }

    /// Queues a job, or returns its plan.
    ///
    /// # Errors
    /// If the request is invalid, the repository cannot be read, or another job runs.
    pub async fn start(
        &self,
        host: &dyn ScheduleHost,
        request: shard::StartJobRequest,
    ) -> Result<v1::StartBackupJobResponse, ApiError> {
        let (work, is_dry_run) = JobWork::from_wire(request.work)?;
        let _permit = self.readers.acquire().await;
        let repository = self.open_for_call().await?;
        let server = host.connect().map_err(api_error)?;
        work.check(&server, &repository).await.map_err(api_error)?;
        if is_dry_run {
            let plan = work.plan(&server, &repository).await.map_err(api_error)?;
            return Ok(v1::StartBackupJobResponse { plan: Some(plan), job: None });
        }
        let job = work.new_job(request.caller);
        // No await between these steps: a cancelled call must not leave a running job without its work.
        let progress = self.history.begin(job.clone())?;
        *self.queued.lock() = Some(QueuedJob { job: job.clone(), work, progress });
        self.has_queued.notify_one();
        self.history.save().await;
        Ok(v1::StartBackupJobResponse { plan: None, job: Some(job) })
    }

    /// Executes the queued jobs until the future is dropped.
    pub async fn run(&self, host: &dyn ScheduleHost) {
        loop {
            self.has_queued.notified().await;
            let Some(QueuedJob { mut job, work, progress }) = self.queued.lock().take() else { continue };
            tracing::info!(job = job.id, kind = ?job.kind(), caller = job.caller, "started a backup job");
            let execution = async {
                let repository =
                    Repository::open(&self.schedule.to, self.schedule.repository_options()?).await?;
                work.execute(&host.connect()?, &repository, &progress, &mut job).await
            };
            // A panic in a library must not block all later jobs.
            let result = AssertUnwindSafe(execution).catch_unwind().await;
            match result.unwrap_or_else(|_| Err(anyhow::anyhow!("internal error, see the log of the node"))) {
                Ok(()) => {
                    job.set_state(v1::backup_job::State::Succeeded);
                    tracing::info!(job = job.id, backup = job.backup, "the backup job has succeeded");
                }
                Err(error) => {
                    job.set_state(v1::backup_job::State::Failed);
                    job.error = format!("{error:#}");
                    tracing::error!(job = job.id, error = job.error, "the backup job has failed");
                }
            }
            self.history.finish(job);
            self.history.save().await;
        }
    }

    async fn open_for_call(&self) -> Result<Repository, ApiError> {
        let options = self.schedule.repository_options().map_err(api_error)?;
        let options = RepositoryOptions { retry_time: CALL_RETRY_TIME, ..options };
        let opened = Repository::open(&self.schedule.to, options).await;
        Ok(opened.map_err(|error| Violation::new("backup.to", format!("{error:#}")))?)
    }
}

/// Errors of the store are not `UNAVAILABLE`: the server works, and it has retried the request already.
fn api_error(error: anyhow::Error) -> ApiError {
    if let Some(error) = error.downcast_ref::<ApiError>() {
        return error.clone();
    }
    if let Some(violation) = error.downcast_ref::<Violation>() {
        return violation.clone().into();
    }
    if let Some(NameInUse(name)) = error.downcast_ref() {
        let reason = format!("`{name}` already exists: restore it under another name, or delete it first");
        return Violation::new("name", reason).into();
    }
    call_error("backup", &error)
}
