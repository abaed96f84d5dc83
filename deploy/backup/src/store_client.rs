//! Requests to an object store, with timeouts and retries.
//!
//! `object_store` retries most errors itself. This layer adds attempts for responses that stall or break, and
//! timeouts that grow with the size of an object.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt as _};

use crate::redaction::without_secrets;

pub(crate) const ATTEMPTS: u32 = 3;
const TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// A transfer that is slower counts as stalled.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Maximum size of an object, in bytes. Only the manifest of a very large backup approaches it.
pub(crate) const OBJECT_BYTES_MAX: u64 = 1 << 30;

/// The codes with which S3 and Azure refuse to read an object in an archive.
const ARCHIVED: [&str; 2] = ["InvalidObjectState", "BlobArchived"];
const PENDING_COPY_PAUSE: Duration = Duration::from_millis(500);

/// An object in a listing.
#[derive(Clone, Debug)]
pub(crate) struct ListedObject {
    /// Relative to the repository.
    pub name: String,
    pub bytes: u64,
    /// By the clock of the store, in milliseconds since 1970.
    pub modified_ms: i64,
}

/// The objects below a path in a store.
#[derive(Clone, Debug)]
pub(crate) struct StoreClient {
    pub store: Arc<dyn ObjectStore>,
    pub prefix: Path,
    /// Without a final slash.
    pub url: Arc<str>,
    /// `None` for a bucket.
    pub folder: Option<std::path::PathBuf>,
    /// Time for all attempts of a small request.
    pub retry_time: Duration,
}

fn failure(reason: String) -> Error {
    Error::Generic { store: "store", source: reason.into() }
}

impl StoreClient {
    pub fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(Into::into)).collect()
    }

    /// Limits the time of a step that transfers this many bytes.
    pub async fn timed<T>(
        &self,
        bytes: u64,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let limit =
            (self.retry_time / ATTEMPTS).max(TIMEOUT_MIN) + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let result = tokio::time::timeout(limit, step).await;
        result.unwrap_or_else(|_| Err(failure(format!("no response within {} s", limit.as_secs()))))
    }

    pub async fn retried<T, F>(&self, action: &str, name: &str, attempt: impl Fn() -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut attempts = 1;
        let error = loop {
            match attempt().await {
                Ok(value) => return Ok(value),
                Err(Error::Generic { .. }) if attempts < ATTEMPTS => attempts += 1,
                Err(error) => break error,
            }
        };
        Err(self.describe(action, name, &error))
    }

    /// Returns the message for a failed request, without secrets.
    pub fn describe(&self, action: &str, name: &str, error: &Error) -> anyhow::Error {
        // The text already contains most of the causes.
        let text = error.to_string();
        let cause = anyhow::Chain::new(error).last().map(ToString::to_string);
        let cause =
            cause.filter(|cause| !text.contains(cause)).map(|cause| format!(": {cause}")).unwrap_or_default();
        let mut reason = without_secrets(&(text + &cause));
        if reason.contains("UnknownIssuer") {
            reason += "; for a private CA, set --ca-file or backup.ca_file";
        } else if ARCHIVED.iter().any(|code| reason.contains(code)) {
            reason += "; the store has archived the object: retrieve it there, and exclude this path from that rule";
        }
        anyhow!("cannot {action} {}/{name}: {reason}", self.url)
    }

    /// Returns the folder that contains an object, or `None` in a bucket.
    pub fn parent_folder(&self, name: &str) -> Option<std::path::PathBuf> {
        Some(self.folder.as_ref()?.join(name).parent()?.to_owned())
    }

    pub async fn put(&self, name: &str, data: Bytes) -> anyhow::Result<()> {
        if let Some(folder) = self.parent_folder(name) {
            // The library would create a folder that all users can read.
            let created = tokio::task::spawn_blocking(move || flotilla_env::fs::make_dir(&folder)).await?;
            created.map_err(|error| anyhow!("cannot write {}/{name}: {error}", self.url))?;
        }
        let path = self.path(name);
        self.retried("write", name, || {
            self.timed(data.len() as u64, self.store.put(&path, data.clone().into()))
        })
        .await
        .map(drop)
    }

    /// Copies an object of this size within the store. `from` is relative to the bucket.
    pub async fn copy(&self, from: &Path, name: &str, bytes: u64) -> anyhow::Result<()> {
        let path = self.path(name);
        self.retried("copy to", name, || async {
            let size = self.timed(0, self.store.head(from)).await?.size;
            if size != bytes {
                return Err(failure(format!("{from} has {size} bytes instead of {bytes}")));
            }
            self.timed(bytes, async {
                self.store.copy(from, &path).await?;
                // Azure can accept a copy that is still pending. Until its end, the object is empty.
                while !self.reads_last_byte(&path, bytes).await? {
                    tokio::time::sleep(PENDING_COPY_PAUSE).await;
                }
                Ok(())
            })
            .await
        })
        .await
    }

    /// Whether a restore can read an object of this size. Listings also contain archived and incomplete ones.
    pub async fn is_readable(&self, name: &str, bytes: u64) -> anyhow::Result<bool> {
        let path = self.path(name);
        self.retried("read", name, || self.timed(0, self.reads_last_byte(&path, bytes))).await
    }

    async fn reads_last_byte(&self, path: &Path, bytes: u64) -> Result<bool, Error> {
        match self.store.get_range(path, bytes - 1..bytes).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => {
                let text = error.to_string();
                let is_unreadable = ARCHIVED.iter().chain(&["InvalidRange"]).any(|code| text.contains(code));
                if is_unreadable { Ok(false) } else { Err(error) }
            }
        }
    }

    /// Returns `None` if the object does not exist.
    pub async fn get(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        let path = self.path(name);
        self.retried("read", name, || async {
            match self.timed(0, self.store.get(&path)).await {
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error),
                Ok(object) if object.meta.size > OBJECT_BYTES_MAX => Err(failure(format!(
                    "the object has {} bytes, the limit is {OBJECT_BYTES_MAX}",
                    object.meta.size
                ))),
                Ok(object) => self.timed(object.meta.size, object.bytes()).await.map(Some),
            }
        })
        .await
    }

    /// Returns the objects below a folder, sorted by name.
    pub async fn list(&self, folder: &str) -> anyhow::Result<Vec<ListedObject>> {
        self.list_after(folder, None).await
    }

    /// Returns the objects below a folder whose name is greater than `after`, sorted by name. `after` must
    /// lie within that folder and must not name a subfolder: SeaweedFS otherwise omits objects without an
    /// error.
    pub async fn list_after(&self, folder: &str, after: Option<&str>) -> anyhow::Result<Vec<ListedObject>> {
        let path = self.path(folder);
        let skipped = self.prefix.parts().count();
        self.retried("list", folder, || async {
            let mut listing = match after {
                Some(after) => self.store.list_with_offset(Some(&path), &self.path(after)),
                None => self.store.list(Some(&path)),
            };
            let mut objects = Vec::new();
            while let Some(object) = self.timed(0, listing.try_next()).await? {
                let parts: Vec<String> =
                    object.location.parts().skip(skipped).map(|part| part.as_ref().to_owned()).collect();
                let modified_ms = object.last_modified.timestamp_millis();
                objects.push(ListedObject { name: parts.join("/"), bytes: object.size, modified_ms });
            }
            // Some servers ignore the offset.
            objects.retain(|object| after.is_none_or(|after| object.name.as_str() > after));
            objects.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(objects)
        })
        .await
    }

    /// Deletes objects. Missing ones are not an error.
    pub async fn remove(&self, names: Vec<String>) -> anyhow::Result<()> {
        self.retried("delete", names.first().map_or("", String::as_str), || async {
            let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
            let mut results = self.store.delete_stream(futures::stream::iter(paths).boxed());
            loop {
                match self.timed(0, results.try_next()).await {
                    Ok(None) => return Ok(()),
                    Ok(Some(_)) | Err(Error::NotFound { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        })
        .await
    }
}
