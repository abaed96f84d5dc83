//! The storage of snapshots. The program provides it, because a router depends neither on the client nor on
//! the format of backups.

use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use flotilla_proto::api_error::ApiError;
use flotilla_router::PublicApi;
use futures::stream::BoxStream;

/// The content of a file, in parts.
pub type FileContent = BoxStream<'static, std::io::Result<Bytes>>;

/// Describes the file of a snapshot.
#[derive(Clone, Debug)]
pub struct StoredSnapshot {
    /// The name of the file.
    pub name: String,
    /// The time of the creation.
    pub time: SystemTime,
    /// The size of the file.
    pub bytes: u64,
    /// SHA-256 of the file, hexadecimal.
    pub checksum: Option<String>,
}

/// Stores snapshots. `collection` is a stored name, or empty for the snapshots of all collections.
///
/// The API checks the rights of the caller, and never cancels a change. The store checks names and contents.
#[tonic::async_trait]
pub trait SnapshotStore: std::fmt::Debug + Send + Sync {
    /// Returns the absolute path of the folder with the files. It has a subfolder for each collection.
    fn folder(&self) -> &Path;

    /// Creates a snapshot with all acknowledged writes.
    async fn create(&self, api: &PublicApi, collection: &str) -> Result<StoredSnapshot, ApiError>;

    /// Returns the snapshots, oldest first.
    async fn list(&self, collection: &str) -> Result<Vec<StoredSnapshot>, ApiError>;

    /// Returns the size in bytes and the content, or [`ApiError::NotFound`].
    async fn read(&self, collection: &str, name: &str) -> Result<(u64, FileContent), ApiError>;

    /// Deletes a snapshot, or returns [`ApiError::NotFound`].
    async fn delete(&self, collection: &str, name: &str) -> Result<(), ApiError>;

    /// Creates or replaces a collection. Changes nothing if the content is invalid or has another checksum.
    async fn recover(
        &self,
        api: &PublicApi,
        collection: &str,
        content: FileContent,
        checksum: Option<&str>,
    ) -> Result<(), ApiError>;
}
