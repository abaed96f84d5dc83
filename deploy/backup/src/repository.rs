//! A repository: the objects of the backups of one cluster and its successors.
//!
//! ```text
//! FORMAT                          format version, and a hash that identifies the key; the only object
//!                                 without an envelope
//! backups/<id>                    manifest of a backup
//! data/<hash>                     up to 8 MiB of a blob; all backups share these objects
//! copies/<hash>                   up to 16 MiB of a blob that the store has copied: see `copies`
//! markers/<time>-<cut>-<parent>   manifest of the changes from the cut <parent> to <cut>
//! pages/<cut>/<hash>              the changes of a marker
//! locks/<kind>-<id>               see `lock`
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use flotilla_env::task;
use flotilla_env::transfer::Throttle;
use object_store::ObjectStore;
use object_store::path::Path;
use smart_default::SmartDefault;

use crate::envelope::{EncryptionKey, Envelope};
use crate::location;
use crate::store_ca::StoreCa;
use crate::store_client::{ListedObject, StoreClient};

pub(crate) const FORMAT: &str = "FORMAT";
/// The folder of the objects that all backups share.
pub(crate) const DATA: &str = "data";
/// The folder of the copies. Versions that cannot read them never delete them, because they do not list it.
pub(crate) const COPIES: &str = "copies";
const FORMAT_PREFIX: &str = "flotilla backups ";
const FORMAT_VERSION: u32 = 1;
/// Number of reads of an object with a wrong checksum. The damage can also occur in transit.
const READS_MAX: usize = 3;

/// Settings for the access to a repository.
#[derive(Clone, Debug, SmartDefault)]
pub struct RepositoryOptions {
    /// Encrypts all objects. It must be the same for the whole life of the repository. Default: none.
    pub key: Option<EncryptionKey>,
    /// A private CA of the store. Default: none.
    pub ca: StoreCa,
    /// Limit for the data of backups and restores, in bytes per second. Markers are exempt. Default 0: no
    /// limit.
    pub bytes_per_second: u64,
    /// Number of objects in transit at once. Each takes up to 24 MiB of memory. Default 4.
    #[default(4)]
    pub parallelism: usize,
    /// Time for which a failed request is retried. Default 30 s.
    #[default(Duration::from_secs(30))]
    pub retry_time: Duration,
    /// Whether to create the repository if it does not exist. Default false.
    pub may_create: bool,
}

/// An open repository. Clones share the connections and the rate limit.
#[derive(Clone, Debug)]
pub struct Repository {
    pub(crate) objects: StoreClient,
    pub(crate) envelope: Envelope,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) parallelism: usize,
}

impl Repository {
    /// Opens the repository in a folder, or at `file:///FOLDER`, `s3://BUCKET/PATH`, `gs://BUCKET/PATH` or
    /// `az://CONTAINER/PATH`.
    ///
    /// # Errors
    /// If the store is not reachable, contains no repository or one of a newer version, or if the key does
    /// not match.
    pub async fn open(url: &str, options: RepositoryOptions) -> anyhow::Result<Repository> {
        let (store, prefix) = location::open(url, &options)?;
        Repository::open_at(store, prefix, url, location::folder_of(url).map(Into::into), options).await
    }

    /// Like [`Repository::open`], below `prefix` in any store. `url` is the name in errors.
    pub async fn in_store(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        url: &str,
        options: RepositoryOptions,
    ) -> anyhow::Result<Repository> {
        Repository::open_at(store, prefix, url, None, options).await
    }

    async fn open_at(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        url: &str,
        folder: Option<std::path::PathBuf>,
        options: RepositoryOptions,
    ) -> anyhow::Result<Repository> {
        let url = url.trim_end_matches('/').into();
        let repository = Repository {
            objects: StoreClient { store, prefix, url, folder, retry_time: options.retry_time },
            envelope: Envelope::new(options.key)?,
            throttle: Arc::default(),
            parallelism: options.parallelism.max(1),
        };
        repository.throttle.set(options.bytes_per_second);
        repository.check_format(options.may_create).await?;
        Ok(repository)
    }

    async fn check_format(&self, may_create: bool) -> anyhow::Result<()> {
        let key = if self.envelope.is_encrypted() { self.envelope.hash(b"key") } else { "none".to_owned() };
        let url = self.url();
        let expected = format!("{FORMAT_PREFIX}{FORMAT_VERSION}\nkey {key}\n");
        let mut found = Bytes::new();
        for _ in 0..READS_MAX {
            match self.objects.get(FORMAT).await? {
                Some(stored) if stored == expected => return Ok(()),
                Some(stored) => found = stored,
                None => {
                    let is_empty = self.backup_ids().await?.is_empty();
                    ensure!(is_empty, "{url}/{FORMAT} is missing, but the repository has backups");
                    ensure!(may_create, "{url} contains no backups");
                    return self.objects.put(FORMAT, expected.into()).await;
                }
            }
        }
        let found = String::from_utf8_lossy(&found);
        let parts = found.strip_prefix(FORMAT_PREFIX).and_then(|rest| rest.trim_end().split_once("\nkey "));
        match parts.map(|(version, key)| (version.parse::<u32>(), key)) {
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
        &self.objects.url
    }

    pub(crate) async fn write(&self, name: &str, content: Bytes) -> anyhow::Result<()> {
        let envelope = self.envelope.clone();
        let sealed_name = name.to_owned();
        let sealed = task::spawn_background(move || envelope.seal(&sealed_name, &content)).await??;
        self.objects.put(name, sealed.into()).await?;
        // On Windows, the library syncs only the file, and not its new name.
        if let Some(folder) = self.objects.parent_folder(name) {
            task::spawn_cpu(move || flotilla_env::fs::sync_dir(&folder)).await??;
        }
        Ok(())
    }

    /// Returns the checked content of an object.
    ///
    /// # Errors
    /// [`BadObject`], or an error of the store.
    pub(crate) async fn read(&self, name: &str) -> anyhow::Result<Bytes> {
        let envelope = self.envelope.clone();
        let sealed_name = name.to_owned();
        self.read_with(name, move |stored| envelope.open(&sealed_name, stored.into())).await
    }

    /// Like [`Repository::read`], with a function that checks the stored form and returns the content.
    pub(crate) async fn read_with(
        &self,
        name: &str,
        open: impl Fn(Bytes) -> anyhow::Result<Vec<u8>> + Clone + Send + 'static,
    ) -> anyhow::Result<Bytes> {
        let mut reads = 0;
        loop {
            let stored = self.objects.get(name).await?.ok_or_else(|| self.bad_object(name, "missing"))?;
            let open = open.clone();
            reads += 1;
            match task::spawn_background(move || open(stored)).await? {
                Ok(content) => return Ok(content.into()),
                Err(reason) if reads == READS_MAX => {
                    bail!(self.bad_object(name, &format!("damaged: {reason}")))
                }
                Err(_) => {}
            }
        }
    }

    /// Returns the objects with the data of backups, and any other files in their folders.
    pub(crate) async fn list_chunks(&self) -> anyhow::Result<Vec<ListedObject>> {
        Ok([self.objects.list(DATA).await?, self.objects.list(COPIES).await?].concat())
    }

    pub(crate) fn bad_object(&self, name: &str, state: &str) -> BadObject {
        BadObject(format!("{}/{name} is {state}", self.url()))
    }

    /// Returns the ids of all backups, oldest first. Ignores other files.
    pub(crate) async fn backup_ids(&self) -> anyhow::Result<Vec<String>> {
        let listed = self.objects.list("backups").await?;
        let names = listed.iter().filter_map(|object| object.name.strip_prefix("backups/"));
        let ids =
            names.filter(|id| id.len() == 25 && id.get(8..9) == Some("T") && id.get(19..21) == Some("Z-"));
        Ok(ids.map(str::to_owned).collect())
    }
}

/// The store responds, but an object is missing or damaged.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct BadObject(String);
