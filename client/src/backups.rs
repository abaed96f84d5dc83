//! The calls behind backups and restores: see `flotilla.v1.Backups`. The client retries them, except for the
//! start of a job. The crate `flotilla-backup` combines the steps with an object store.

use flotilla_proto::v1;

use crate::services::{self, rpc};
use crate::{Client, Result};

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident = $call:ident($method:ident): $request:ident -> $response:ident;)*) => {
        impl Client {
            $($(#[$doc])*
            pub async fn $name(&self, message: v1::$request) -> Result<v1::$response> {
                self.$call(message, rpc!(services::backups, $method)).await
            })*
        }
    };
}

calls! {
    /// Returns the server's repository and a page of its backups.
    list_backups = call(list): ListBackupsRequest -> ListBackupsResponse;
    /// Returns the running and the recent backups and restores that callers have started on the server.
    backup_jobs = call(jobs): BackupJobsRequest -> BackupJobsResponse;
    /// Takes a consistent cut over collections. The nodes keep it for 60 s.
    take_cut = call(cut): CutRequest -> ConsistentCut;
    /// Keeps a cut on a node for another 60 s, or releases it.
    keep_cut = call(keep): KeepCutRequest -> KeepCutResponse;
    /// Lists the blobs of a partition in a cut.
    describe_cut = call(describe): DescribeCutRequest -> PartitionContent;
    /// Returns a part of a blob.
    read_cut = call(read): ReadCutRequest -> ReadCutResponse;
    /// Applies a step of a restore on a node.
    stage_restore = call(stage): StageRequest -> StageResponse;
    /// Creates a collection from staged partitions.
    commit_restore = call(commit): CommitRestoreRequest -> CommitRestoreResponse;
    /// Plans or starts a backup into the server's repository. [`Client::backup_jobs`] returns the result.
    create_backup = call_once(create): CreateBackupRequest -> StartBackupJobResponse;
    /// Plans or starts a restore from the server's repository. [`Client::backup_jobs`] returns the result.
    restore_backup = call_once(restore): RestoreBackupRequest -> StartBackupJobResponse;
}
