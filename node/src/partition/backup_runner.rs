//! The part of the process that uses the backup repository. It is a client of the cluster, so it is
//! implemented above this crate.

use flotilla_proto::api_error::ApiError;
use flotilla_proto::{shard, v1};

/// Runs the automatic backups and the backup jobs of a node.
#[tonic::async_trait]
pub trait BackupRunner: Send + Sync {
    /// Returns the state of the automatic backups, or `None` unless this node writes them.
    fn summary(&self) -> Option<v1::BackupSummary>;

    /// Returns the running and the recent jobs of this node, from memory.
    fn jobs(&self) -> Vec<v1::BackupJob>;

    /// Reads a page of backups from the repository.
    async fn list(&self, request: v1::ListBackupsRequest) -> Result<v1::ListBackupsResponse, ApiError>;

    /// Starts a job, or returns its plan.
    async fn start_job(
        &self,
        request: shard::StartJobRequest,
    ) -> Result<v1::StartBackupJobResponse, ApiError>;
}
