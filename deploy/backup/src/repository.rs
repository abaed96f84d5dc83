//! A repository: the objects of one cluster's backups.
//!
//! ```text
//! FORMAT                          format version, and a hash that identifies the key; the only object without an envelope
//! backups/<id>                    manifest of a backup
//! data/<hash>                     up to 8 MiB of a blob; all backups share these objects
//! markers/<time>-<cut>-<parent>   manifest of the changes from the cut <parent> to <cut>
//! pages/<cut>/<hash>              the changes of a marker
//! locks/<kind>-<id>               see `lock`
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_env::task;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

use crate::envelope::{EncryptionKey, Envelope};
use crate::location;
use crate::transfer::Throttle;

const FORMAT: &str = "FORMAT";
const FORMAT_PREFIX: &str = "flotilla backups ";
const FORMAT_VERSION: u32 = 1;
/// Maximum size of an object, in bytes. Only the manifest of a very large backup approaches it.
pub(crate) const OBJECT_BYTES_MAX: u64 = 1 << 30;
/// Number of reads of an object with a wrong checksum. The damage can also occur in transit.
const READS_MAX: usize = 3;

/// Settings for the access to a repository.
#[derive(Clone, Debug)]
pub struct RepositoryOptions {
    /// Encrypts all objects. It must be the same for the whole life of the repository. Default: none.
    pub key: Option<EncryptionKey>,
    /// Limit for the data of backups and restores, in bytes per second. Markers are exempt. Default 0: no limit.
    pub bytes_per_second: u64,
    /// Number of objects in transit at once. Each takes up to 24 MiB of memory. Default 4.
    pub parallelism: usize,
    /// Time for which a failed request is retried. Default 30 s.
    pub retry_time: Duration,
    /// Whether to create the repository if it does not exist. Default false.
    pub may_create: bool,
}

impl Default for RepositoryOptions {
    fn default() -> RepositoryOptions {
        let retry_time = Duration::from_secs(30);
        RepositoryOptions { key: None, bytes_per_second: 0, parallelism: 4, retry_time, may_create: false }
    }
}

/// An object in a listing.
#[derive(Clone, Debug)]
pub(crate) struct ListedObject {
    /// Relative to the repository.
    pub name: String,
    pub bytes: u64,
    /// By the clock of the store, in milliseconds since 1970.
    pub modified_ms: i64,
}

/// An open repository. Clones share the connections and the rate limit.
#[derive(Clone, Debug)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    url: Arc<str>,
    pub(crate) envelope: Envelope,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) parallelism: usize,
}

impl Repository {
    /// Opens the repository at `file:///FOLDER`, `s3://BUCKET/PATH`, `gs://BUCKET/PATH` or `az://CONTAINER/PATH`.
    ///
    /// # Errors
    /// If the store is not reachable, contains no repository or one of a newer version, or if the key does not match.
    pub async fn open(url: &str, options: RepositoryOptions) -> anyhow::Result<Repository> {
        let (store, prefix) = location::open(url, options.may_create, options.retry_time)?;
        Repository::in_store(store, prefix, url, options).await
    }

    /// Like [`Repository::open`], below `prefix` in any store. `url` is the name in errors.
    pub async fn in_store(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        url: &str,
        options: RepositoryOptions,
    ) -> anyhow::Result<Repository> {
        let repository = Repository {
            store,
            prefix,
            url: url.trim_end_matches('/').into(),
            envelope: Envelope::new(options.key)?,
            throttle: Arc::new(Throttle::new(options.bytes_per_second)),
            parallelism: options.parallelism.max(1),
        };
        repository.check_format(options.may_create).await?;
        Ok(repository)
    }

    async fn check_format(&self, may_create: bool) -> anyhow::Result<()> {
        let key = if self.envelope.is_encrypted() { self.envelope.hash(b"key") } else { "none".to_owned() };
        let (url, expected) = (&self.url, format!("{FORMAT_PREFIX}{FORMAT_VERSION}\nkey {key}\n"));
        let Some(found) = self.read_stored(FORMAT).await? else {
            ensure!(
                self.list("backups").await?.is_empty(),
                "{url}/{FORMAT} is missing, but the repository has backups"
            );
            ensure!(may_create, "{url} contains no backups");
            return self.write_stored(FORMAT, expected.into_bytes()).await;
        };
        let found = String::from_utf8_lossy(&found);
        let parts = found.strip_prefix(FORMAT_PREFIX).and_then(|rest| rest.trim_end().split_once("\nkey "));
        match parts.map(|(version, key)| (version.parse::<u32>(), key)) {
            _ if found == expected => Ok(()),
            Some((Ok(version), _)) if version > FORMAT_VERSION => {
                bail!(
                    "{url} was written by a newer version: its format is {version}, this version reads {FORMAT_VERSION}"
                )
            }
            Some((Ok(FORMAT_VERSION), "none")) if key != "none" => {
                bail!("{url} is not encrypted: omit the key, or use another path")
            }
            Some((Ok(FORMAT_VERSION), other)) if other.len() == 64 && key == "none" => {
                bail!("{url} is encrypted: set --key-file, or backup.key_file")
            }
            Some((Ok(FORMAT_VERSION), other)) if other.len() == 64 => {
                bail!("{url} is encrypted with another key")
            }
            _ => bail!("{url}/{FORMAT} is damaged"),
        }
    }

    /// Returns the URL without a final slash.
    pub fn url(&self) -> &str {
        &self.url
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(Into::into)).collect()
    }

    pub(crate) async fn write_stored(&self, name: &str, stored: Vec<u8>) -> anyhow::Result<()> {
        let written = self.store.put(&self.path(name), stored.into()).await;
        written.map(drop).map_err(|error| self.failure("write", name, &error))
    }

    async fn read_stored(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        let object = match self.store.get(&self.path(name)).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            result => result.map_err(|error| self.failure("read", name, &error))?,
        };
        ensure!(
            object.meta.size <= OBJECT_BYTES_MAX,
            "{}/{name} is damaged: it has {} bytes",
            self.url,
            object.meta.size
        );
        object.bytes().await.map(Some).map_err(|error| self.failure("read", name, &error))
    }

    /// The text of `error` already contains most of its causes, so the result has only the last one as well.
    fn failure(&self, action: &str, name: &str, error: &object_store::Error) -> anyhow::Error {
        let mut text = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        let cause = anyhow::Chain::new(error).last().map(ToString::to_string).unwrap_or_default();
        if !error.to_string().contains(&cause) {
            text = format!("{text}: {cause}");
        }
        anyhow!("cannot {action} {}/{name}: {text}", self.url)
    }

    pub(crate) async fn write(&self, name: &str, content: Bytes) -> anyhow::Result<()> {
        let (envelope, sealed_name) = (self.envelope.clone(), name.to_owned());
        self.write_stored(name, task::spawn_cpu(move || envelope.seal(&sealed_name, &content)).await??).await
    }

    /// Returns the checked content of an object.
    pub(crate) async fn read(&self, name: &str) -> anyhow::Result<Bytes> {
        let mut reads = 0;
        loop {
            let stored =
                self.read_stored(name).await?.with_context(|| format!("{}/{name} is missing", self.url))?;
            let (envelope, sealed_name) = (self.envelope.clone(), name.to_owned());
            reads += 1;
            match task::spawn_cpu(move || envelope.open(&sealed_name, stored.into())).await? {
                Ok(content) => return Ok(content.into()),
                Err(reason) if reads == READS_MAX => bail!("{}/{name} is damaged: {reason}", self.url),
                Err(_) => {}
            }
        }
    }

    /// Returns the objects below a folder, sorted by name.
    pub(crate) async fn list(&self, folder: &str) -> anyhow::Result<Vec<ListedObject>> {
        let skipped = self.prefix.parts().count();
        let listed = self.store.list(Some(&self.path(folder))).map_ok(|object| {
            let parts: Vec<String> =
                object.location.parts().skip(skipped).map(|part| part.as_ref().to_owned()).collect();
            ListedObject {
                name: parts.join("/"),
                bytes: object.size,
                modified_ms: object.last_modified.timestamp_millis(),
            }
        });
        let mut objects: Vec<ListedObject> =
            listed.try_collect().await.map_err(|error| self.failure("list", folder, &error))?;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    /// Deletes objects. Missing ones are not an error.
    pub(crate) async fn remove(&self, names: Vec<String>) -> anyhow::Result<()> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = self.store.delete_stream(futures::stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failure("delete objects in", "", &error)),
            }
        }
        Ok(())
    }
}
