//! Stores the snapshots of the Qdrant API as archives of backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_backup::{Archive, ArchiveFolder, Connection};
use flotilla_client::Client;
use flotilla_proto::api_error::ApiError;
use flotilla_qdrant::{FileContent, SnapshotStore, StoredSnapshot};
use flotilla_router::{PublicApi, SnapshotCatalogue, SnapshotContents};
use futures::future::BoxFuture;

/// Time after which a node that does not respond counts as lost.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Logs failed changes, because their callers need not wait for them.
#[derive(Debug)]
pub(crate) struct SnapshotFolder(ArchiveFolder);

impl SnapshotFolder {
    /// Leaves twice the reserve of a node free, so that a node on the same disk still accepts writes.
    pub(crate) fn new(path: PathBuf, node_reserve_bytes: u64) -> SnapshotFolder {
        let path = std::path::absolute(&path).unwrap_or(path);
        SnapshotFolder(ArchiveFolder::new(path, node_reserve_bytes.saturating_mul(2)))
    }
}

#[tonic::async_trait]
impl SnapshotStore for SnapshotFolder {
    fn folder(&self) -> &Path {
        self.0.path()
    }

    async fn create(&self, api: &PublicApi, collection: &str) -> Result<StoredSnapshot, ApiError> {
        let result = self.0.create(&connect(api), collection).await.map(snapshot);
        result.inspect_err(|error| tracing::warn!(%error, collection, "cannot create a snapshot"))
    }

    async fn list(&self, collection: &str) -> Result<Vec<StoredSnapshot>, ApiError> {
        Ok(self.0.list(collection).await?.into_iter().map(snapshot).collect())
    }

    async fn read(&self, collection: &str, name: &str) -> Result<(u64, FileContent), ApiError> {
        self.0.read(collection, name).await
    }

    async fn delete(&self, collection: &str, name: &str) -> Result<(), ApiError> {
        self.0.delete(collection, name).await
    }

    async fn recover(
        &self,
        api: &PublicApi,
        collection: &str,
        content: FileContent,
        checksum: Option<&str>,
    ) -> Result<(), ApiError> {
        let result = self.0.restore(&connect(api), collection, content, checksum).await;
        result.inspect_err(|error| tracing::warn!(%error, collection, "cannot recover a snapshot"))
    }
}

impl SnapshotCatalogue for SnapshotFolder {
    fn contents(&self) -> BoxFuture<'_, Result<SnapshotContents, ApiError>> {
        Box::pin(self.0.contents())
    }
}

fn connect(api: &PublicApi) -> Connection {
    Connection::new(Client::from_channel(api.channel()), TIMEOUT)
}

fn snapshot(Archive { name, time, bytes, checksum }: Archive) -> StoredSnapshot {
    StoredSnapshot { name, time, bytes, checksum }
}
