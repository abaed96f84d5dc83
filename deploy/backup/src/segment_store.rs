//! The object store for the segments of a node. It has the URLs, credentials and retries of a repository.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::objects::{ObjectError, ObjectResult, ObjectStore};
use futures::FutureExt as _;
use object_store::{Error, GetOptions};

use crate::store_client::StoreClient;
use crate::{RepositoryOptions, StoreCa, location};

/// A search waits for its reads, so they fail much sooner than those of a backup.
const RETRY_TIME: Duration = Duration::from_secs(6);
/// A read must be this many times as fast as the slowest transfer of a backup.
const STALL_DIVISOR: u64 = 16;
/// The timeout of a listing equals that of a transfer of this size: about one minute, for all of its pages.
const LISTING_BYTES: u64 = 4 << 20;

/// Opens the store of a URL, and creates it if it is a folder. Makes no request.
///
/// # Errors
/// If the URL or a variable of its provider is invalid.
pub fn open_segment_store(url: &str, ca: StoreCa) -> anyhow::Result<Arc<dyn ObjectStore>> {
    let options = RepositoryOptions { ca, retry_time: RETRY_TIME, may_create: true, ..Default::default() };
    let (store, prefix) = location::open(url, &options)?;
    let folder = location::folder_of(url).map(PathBuf::from);
    let client = StoreClient { store, prefix, url: url.into(), folder, retry_time: RETRY_TIME };
    Ok(match client.folder.clone() {
        Some(root) => Arc::new(FolderStore { client, root }),
        None => Arc::new(client),
    })
}

/// A crash during a write leaves a file `NAME#1`, which the library neither lists nor deletes. This store
/// treats such files as parts of the object `NAME`.
#[derive(Debug)]
struct FolderStore {
    client: StoreClient,
    root: PathBuf,
}

/// Returns the paths in a folder by the name of their object.
fn read_folder(folder: &Path) -> io::Result<BTreeMap<String, Vec<PathBuf>>> {
    let mut objects: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for entry in unless_missing(std::fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().split('#').take(1).collect();
        objects.entry(name).or_default().push(entry.path());
    }
    Ok(objects)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Also removes the folders that become empty, so that listings omit them.
fn remove_objects(root: &Path, names: &[String]) -> io::Result<()> {
    let mut folders: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (folder, name) in names.iter().map(|name| name.rsplit_once('/').unwrap_or(("", name))) {
        folders.entry(folder).or_default().push(name);
    }
    for (folder, names) in folders {
        let folder = root.join(folder);
        let objects = read_folder(&folder)?;
        for path in names.into_iter().filter_map(|name| objects.get(name)).flatten() {
            unless_missing(std::fs::remove_file(path))?;
        }
        // This fails at the first folder with other files.
        let _ = folder.ancestors().take_while(|folder| *folder != root).try_for_each(std::fs::remove_dir);
    }
    Ok(())
}

impl FolderStore {
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> ObjectResult<'_, T> {
        let root = self.root.clone();
        Box::pin(async move {
            let result = tokio::task::spawn_blocking(move || work(&root))
                .await
                .unwrap_or_else(|lost| Err(lost.into()));
            result.map_err(|error| ObjectError::Unavailable(format!("{}: {error}", self.root.display())))
        })
    }
}

impl ObjectStore for FolderStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> ObjectResult<'a, ()> {
        ObjectStore::put(&self.client, name, content)
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> ObjectResult<'a, Bytes> {
        ObjectStore::get(&self.client, name, range)
    }

    fn list<'a>(&'a self, folder: &'a str) -> ObjectResult<'a, Vec<String>> {
        let folder = folder.to_owned();
        self.run(move |root| Ok(read_folder(&root.join(folder))?.into_keys().collect()))
    }

    fn delete(&self, names: Vec<String>) -> ObjectResult<'_, ()> {
        self.run(move |root| remove_objects(root, &names))
    }
}

fn unavailable(error: anyhow::Error) -> ObjectError {
    ObjectError::Unavailable(error.to_string())
}

impl ObjectStore for StoreClient {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> ObjectResult<'a, ()> {
        StoreClient::put(self, name, content).map(|result| result.map_err(unavailable)).boxed()
    }

    /// Makes one attempt, because the cache repeats failed reads.
    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> ObjectResult<'a, Bytes> {
        Box::pin(async move {
            let bytes = range.end - range.start;
            let options = GetOptions { range: Some(range.into()), ..GetOptions::default() };
            let read = async { self.store.get_opts(&self.path(name), options).await?.bytes().await };
            self.timed(bytes / STALL_DIVISOR, read).await.map_err(|error| match error {
                Error::NotFound { .. } => ObjectError::Missing(name.to_owned()),
                Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => ObjectError::Denied(
                    format!("check the credentials: {}", self.describe("read", name, &error)),
                ),
                // Neither the stores nor the library have a type for a range that starts after the end.
                _ if is_beyond_the_end(&error) => ObjectError::Damaged(name.to_owned()),
                _ => unavailable(self.describe("read", name, &error)),
            })
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> ObjectResult<'a, Vec<String>> {
        Box::pin(async move {
            let path = self.path(folder);
            let list = || self.timed(LISTING_BYTES, self.store.list_with_delimiter(Some(&path)));
            let listing = self.retried("list", folder, list).await.map_err(unavailable)?;
            let paths =
                listing.objects.into_iter().map(|object| object.location).chain(listing.common_prefixes);
            Ok(paths.filter_map(|path| path.filename().map(str::to_owned)).collect())
        })
    }

    fn delete(&self, names: Vec<String>) -> ObjectResult<'_, ()> {
        self.remove(names).map(|result| result.map_err(unavailable)).boxed()
    }
}

fn is_beyond_the_end(error: &Error) -> bool {
    let text = error.to_string();
    ["416 Range Not Satisfiable", "but object was only"].iter().any(|part| text.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_of_interrupted_writes_are_listed_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_segment_store(dir.path().to_str().unwrap(), StoreCa::default()).unwrap();
        store.put("partitions/1/a", Bytes::new()).await.unwrap();
        for name in ["a#1", "b#2"] {
            std::fs::write(dir.path().join("partitions/1").join(name), "record").unwrap();
        }
        assert_eq!(store.list("partitions/1").await.unwrap(), ["a", "b"]);
        store.delete(["partitions/1/a", "partitions/1/b", "other"].map(str::to_owned).into()).await.unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
