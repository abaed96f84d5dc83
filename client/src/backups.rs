//! The calls behind backups and restores: see `flotilla.v1.Backups`. The client retries them, except for the
//! start of a job. The crate `flotilla-backup` combines the steps with an object store.

use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::v1;
use flotilla_proto::v1::backups_client::BackupsClient;

use crate::{Client, ReadPreference, Result};

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident = $method:ident: $request:ident -> $response:ident;)*) => {
        impl Client {
            $($(#[$doc])*
            pub async fn $name(&self, message: v1::$request) -> Result<v1::$response> {
                self.call_with_retries(message, ReadPreference::Master, |channel, request| async move {
                    BackupsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).$method(request).await
                })
                .await
            })*
        }
    };
}

calls! {
    /// Returns the server's repository and a page of its backups.
    list_backups = list: ListBackupsRequest -> ListBackupsResponse;
    /// Returns the running and the recent backups and restores that callers have started on the server.
    backup_jobs = jobs: BackupJobsRequest -> BackupJobsResponse;
    /// Takes a consistent cut over collections. The nodes keep it for 60 s.
    take_cut = cut: CutRequest -> ConsistentCut;
    /// Keeps a cut on a node for another 60 s, or releases it.
    keep_cut = keep: KeepCutRequest -> KeepCutResponse;
    /// Lists the blobs of a partition in a cut.
    describe_cut = describe: DescribeCutRequest -> PartitionContent;
    /// Returns a part of a blob.
    read_cut = read: ReadCutRequest -> ReadCutResponse;
    /// Applies a step of a restore on a node.
    stage_restore = stage: StageRequest -> StageResponse;
    /// Creates a collection from staged partitions.
    commit_restore = commit: CommitRestoreRequest -> CommitRestoreResponse;
}

impl Client {
    /// Plans or starts a backup into the server's repository. [`Client::backup_jobs`] returns the result.
    pub async fn create_backup(
        &self,
        message: v1::CreateBackupRequest,
    ) -> Result<v1::StartBackupJobResponse> {
        self.call_once(message, |channel, request| async move {
            BackupsClient::new(channel).create(request).await
        })
        .await
    }

    /// Plans or starts a restore from the server's repository. [`Client::backup_jobs`] returns the result.
    pub async fn restore_backup(
        &self,
        message: v1::RestoreBackupRequest,
    ) -> Result<v1::StartBackupJobResponse> {
        self.call_once(message, |channel, request| async move {
            BackupsClient::new(channel).restore(request).await
        })
        .await
    }
}
