//! The recent jobs of a node. A file keeps them, so that a restart does not hide an interrupted job.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::{clock, fs, task};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use flotilla_proto::v1::backup_job::State;
use parking_lot::Mutex;
use prost::Message as _;

use crate::TransferProgress;

const FILE: &str = "BACKUP_JOBS";
const JOBS_MAX: usize = 20;
const INTERRUPTED: &str = "the node stopped during the job; start the job again to continue it";

#[derive(Clone)]
pub(super) struct JobHistory {
    /// The lock orders the writes, so that the file ends with the newest state.
    file: Arc<Mutex<PathBuf>>,
    state: Arc<Mutex<HistoryState>>,
}

struct HistoryState {
    running: Option<(v1::BackupJob, Arc<TransferProgress>)>,
    /// Newest first.
    finished: Vec<v1::BackupJob>,
}

impl JobHistory {
    /// A missing or damaged file is an empty history: no data depends on it.
    pub fn open(data_dir: &Path) -> JobHistory {
        let file = data_dir.join(FILE);
        let bytes = fs::read(&file).unwrap_or_default();
        let mut finished = v1::BackupJobsResponse::decode(&bytes[..]).unwrap_or_default().jobs;
        for job in finished.iter_mut().filter(|job| job.state() == State::Running) {
            job.set_state(State::Failed);
            job.finished_ms = job.started_ms;
            job.error = INTERRUPTED.to_owned();
        }
        let state = HistoryState { running: None, finished };
        JobHistory { file: Arc::new(Mutex::new(file)), state: Arc::new(Mutex::new(state)) }
    }

    pub fn jobs(&self) -> Vec<v1::BackupJob> {
        let state = self.state.lock();
        let running = state.running.iter().map(|(job, progress)| with_progress(job.clone(), progress));
        running.chain(state.finished.iter().cloned()).collect()
    }

    /// Adds a running job, and returns the counter for its progress. Fails if another job runs.
    pub fn begin(&self, job: v1::BackupJob) -> Result<Arc<TransferProgress>, ApiError> {
        let mut state = self.state.lock();
        if let Some((running, _)) = &state.running {
            return Err(ApiError::AlreadyExists("running job", running.id.clone()));
        }
        let progress = Arc::<TransferProgress>::default();
        state.finished.truncate(JOBS_MAX - 1);
        state.running = Some((job, progress.clone()));
        Ok(progress)
    }

    /// Replaces the running job with its result.
    pub fn finish(&self, mut job: v1::BackupJob) {
        job.finished_ms = clock::unix_millis();
        let mut state = self.state.lock();
        if let Some((_, progress)) = state.running.take() {
            state.finished.insert(0, with_progress(job, &progress));
        }
    }

    /// Only logs a failure, because a backup must also work on a full disk.
    pub async fn save(&self) {
        let history = self.clone();
        let written = task::spawn_cpu(move || {
            let file = history.file.lock();
            let content = v1::BackupJobsResponse { jobs: history.jobs(), ..Default::default() };
            fs::write_atomic(&file, &content.encode_to_vec())
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "cannot store the history of the backup jobs");
        }
    }
}

fn with_progress(job: v1::BackupJob, progress: &TransferProgress) -> v1::BackupJob {
    let (done_bytes, total_bytes) = progress.bytes();
    v1::BackupJob { done_bytes, total_bytes, ..job }
}
