//! The object store for the segments of a node. It has the URLs, credentials and retries of a repository.

use std::ops::Range;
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
    let options = RepositoryOptions {
        ca,
        retry_time: RETRY_TIME,
        may_create: true,
        removes_empty_folders: true,
        ..Default::default()
    };
    let (store, prefix) = location::open(url, &options)?;
    Ok(Arc::new(StoreClient { store, prefix, url: url.into(), retry_time: RETRY_TIME }))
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
