//! The two kinds of jobs, with their checks and their execution.

use flotilla_env::{clock, random};
use flotilla_model::Violation;
use flotilla_model::schema::check_max;
use flotilla_model::tenant::check_name_or_pattern;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard::start_job_request::Work;
use flotilla_proto::v1;
use flotilla_proto::v1::backup_job::Kind;

use super::plan::{omission_warnings, plan_backup, plan_restore, restore_warnings};
use super::{NAMES_MAX, WARNINGS_MAX};
use crate::marker_chain::cluster_of;
use crate::ownership::admit;
use crate::{
    Connection, CreateOptions, Repository, RestoreOptions, RestorePoint, Timeline, TransferProgress, create,
    restore, wait_for_replicas,
};

/// Number of collections that a request can select by name.
const SELECTED_MAX: usize = 1_000;

pub(super) enum JobWork {
    Backup(CreateOptions),
    Restore { backup: String, options: RestoreOptions },
}

impl JobWork {
    /// Also returns whether the caller requests only the plan.
    pub fn from_wire(work: Option<Work>) -> Result<(JobWork, bool), Violation> {
        match work.ok_or_else(|| Violation::new("work", "is missing"))? {
            Work::Create(v1::CreateBackupRequest { collections, dry_run }) => {
                check_max("collections", "names", SELECTED_MAX, collections.len())?;
                Ok((
                    JobWork::Backup(CreateOptions { collections, is_requested: true, ..Default::default() }),
                    dry_run,
                ))
            }
            Work::Restore(v1::RestoreBackupRequest { backup, collections, name, dry_run }) => {
                check_max("collections", "names", SELECTED_MAX, collections.len())?;
                let name = Some(name).filter(|name| !name.is_empty());
                if let Some(name) = &name {
                    check_name_or_pattern("name", name)?;
                }
                if backup.is_empty() {
                    return Err(Violation::new("backup", "is required: the id of a backup in the list"));
                }
                let options = RestoreOptions { collections, name, ..Default::default() };
                Ok((JobWork::Restore { backup, options }, dry_run))
            }
        }
    }

    /// Finds the errors of the request, so that they fail the call and not the job.
    pub async fn check(&self, server: &Connection, repository: &Repository) -> anyhow::Result<()> {
        let JobWork::Backup(options) = self else { return self.plan(server, repository).await.map(drop) };
        let map = server.short.describe_only(options.collections.clone()).await?;
        if let Some(name) = options.collections.iter().find(|name| map.resolve(name).is_none()) {
            return Err(ApiError::NotFound("collection", name.clone()).into());
        }
        if let Some(cluster) = cluster_of(server, &Timeline::read(repository).await?).await? {
            admit(server, repository, &cluster, options.takes_over).await?;
        }
        Ok(())
    }

    pub async fn plan(&self, server: &Connection, repository: &Repository) -> anyhow::Result<v1::BackupPlan> {
        match self {
            JobWork::Backup(options) => plan_backup(server, repository, options).await,
            JobWork::Restore { backup, options } => {
                plan_restore(server, &repository.backup(backup).await?, options).await
            }
        }
    }

    pub fn new_job(&self, caller: String) -> v1::BackupJob {
        let id = format!("{:016x}", random::u64());
        let mut job = v1::BackupJob { id, caller, started_ms: clock::unix_millis(), ..Default::default() };
        let names = match self {
            JobWork::Backup(options) => &options.collections[..],
            JobWork::Restore { backup, options } => {
                job.set_kind(Kind::Restore);
                job.backup.clone_from(backup);
                if options.name.is_some() { options.name.as_slice() } else { &options.collections }
            }
        };
        job.collections = names.iter().take(NAMES_MAX).cloned().collect();
        job
    }

    /// Copies the data, and adds the result to `job`.
    pub async fn execute(
        &self,
        server: &Connection,
        repository: &Repository,
        progress: &TransferProgress,
        job: &mut v1::BackupJob,
    ) -> anyhow::Result<()> {
        match self {
            JobWork::Backup(options) => {
                let summary = create(server, repository, options, progress).await?;
                job.backup = summary.id;
                job.records = summary.records;
                job.warnings = omission_warnings(&summary.omitted);
            }
            JobWork::Restore { backup, options } => {
                let manifest = repository.backup(backup).await?;
                let point = RestorePoint::without_markers(backup, manifest.cut.time_ms);
                let results = restore(server, repository, &point, options, progress).await?;
                let created = results.iter().filter(|restored| !restored.has_existed);
                job.records = created.map(|restored| restored.records).sum();
                job.warnings = restore_warnings(&manifest, options, &results);
                if let Err(error) = wait_for_replicas(server, &results, |_, _| {}).await {
                    job.warnings.truncate(WARNINGS_MAX - 1);
                    job.warnings.push(format!("{error:#}"));
                }
            }
        }
        Ok(())
    }
}
