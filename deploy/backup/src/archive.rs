//! Backups as single files. An archive is a tar file of a repository with one backup and without a key. So
//! after `tar x`, all commands for repositories work.
//!
//! ```text
//! <archive>                     all collections
//! <collection>/<archive>        one collection
//! ~<collection>-<number>/       its folder, if Windows reserves the name or another differs only in case
//! .../<archive>.checksum        its SHA-256, hexadecimal
//! .unfinished/<time>-<random>/  the files of a running operation
//! ```
//!
//! An archive gets its name when it is complete and durable. Several processes can share a folder.

mod contents;
mod pack;
mod scratch;
mod tar;
mod unpack;

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::ensure;
use bytes::Bytes;
use flotilla_env::names::is_portable;
use flotilla_env::{fs, task, transfer};
use flotilla_model::Violation;
use flotilla_model::schema::{check_max, check_name};
use flotilla_proto::api_error::ApiError;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::{Mutex, Semaphore};

use self::scratch::ScratchSpace;
use crate::connection::call_error;
use crate::restore::NameInUse;
use crate::restore::replace::replace;
use crate::{Connection, wait_for_replicas};

const SUFFIX: &str = ".snapshot";
const CHECKSUM_EXTENSION: &str = "snapshot.checksum";
/// Number of archives of one collection.
const ARCHIVES_MAX: usize = 1_000;
/// Number of archives that are written or unpacked at once. Each takes about 32 MiB of memory.
const RUNNING_MAX: usize = 4;
const READ_BYTES: u64 = 256 << 10;

/// A stored archive.
#[derive(Clone, Debug)]
pub struct Archive {
    /// The name of the file.
    pub name: String,
    /// The time at which the file was written.
    pub time: SystemTime,
    /// The size of the file.
    pub bytes: u64,
    /// SHA-256, hexadecimal. `None` if an operator has copied the file without its checksum.
    pub checksum: Option<String>,
}

/// A folder with archives. An empty `collection` selects the archives that contain all collections.
#[derive(Debug)]
pub struct ArchiveFolder {
    path: PathBuf,
    reserve_bytes: u64,
    running: Semaphore,
    /// Two restores of one collection would delete each other's result.
    restoring: Mutex<()>,
    /// The name of a new folder depends on the existing ones.
    publishing: Mutex<()>,
}

impl ArchiveFolder {
    /// The first archive creates the folder. `reserve_bytes` of the disk stay free, but at most 10 % of it.
    pub fn new(path: PathBuf, reserve_bytes: u64) -> ArchiveFolder {
        ArchiveFolder {
            path,
            reserve_bytes,
            running: Semaphore::new(RUNNING_MAX),
            restoring: Mutex::new(()),
            publishing: Mutex::new(()),
        }
    }

    /// Returns the path that was passed to [`ArchiveFolder::new`].
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates an archive with every write that was acknowledged before the call.
    pub async fn create(&self, server: &Connection, collection: &str) -> Result<Archive, ApiError> {
        let _permit = self.running.acquire().await;
        check_max("snapshots", "files", ARCHIVES_MAX, self.list(collection).await?.len() + 1)?;
        let scratch = ScratchSpace::create(&self.path, self.reserve_bytes).await.map_err(api_error)?;
        let creation = async {
            let packed = pack::pack(server, collection, &scratch).await?;
            let start = if collection.is_empty() { "full" } else { collection };
            let prefix = if is_portable(start) { "" } else { "_" };
            let _guard = self.publishing.lock().await;
            let folder = self.folder_of(collection)?;
            // The name of a file has at most 255 bytes.
            let name = format!("{prefix}{start:.200}-{}{SUFFIX}", packed.backup);
            let publication = task::spawn_cpu(move || {
                let path = folder.join(&name);
                fs::make_dir(&folder)?;
                fs::write_atomic(&path.with_extension(CHECKSUM_EXTENSION), packed.checksum.as_bytes())?;
                transfer::install(&packed.path, &path)?;
                describe(&folder, name)
            });
            anyhow::Ok(publication.await??)
        };
        let result = creation.await;
        scratch.remove().await;
        result.map_err(api_error)
    }

    /// Returns the archives, oldest first.
    pub async fn list(&self, collection: &str) -> Result<Vec<Archive>, ApiError> {
        let folder = self.folder_of(collection)?;
        let listing = run_file_calls(collection, move || {
            let mut archives = Vec::new();
            for name in if folder.is_dir() { fs::read_dir(&folder)? } else { Vec::new() } {
                if is_archive_name(&name) {
                    match describe(&folder, name) {
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        result => archives.push(result?),
                    }
                }
            }
            archives.sort_by_key(|archive| archive.time);
            Ok(archives)
        });
        listing.await
    }

    /// Returns the size and the content of an archive. A later deletion does not affect the content.
    pub async fn read(
        &self,
        collection: &str,
        name: &str,
    ) -> Result<(u64, BoxStream<'static, io::Result<Bytes>>), ApiError> {
        let path = self.path_of(collection, name)?;
        let opening = run_file_calls(name, move || Ok((metadata(&path)?.len(), std::fs::File::open(path)?)));
        let (bytes, file) = opening.await?;
        let parts = futures::stream::try_unfold(file, |file| async move {
            let read = task::spawn_cpu(move || {
                let mut part = Vec::with_capacity(READ_BYTES as usize);
                (&file).take(READ_BYTES).read_to_end(&mut part)?;
                io::Result::Ok((!part.is_empty()).then(|| (Bytes::from(part), file)))
            });
            read.await.map_err(io::Error::other)?
        });
        Ok((bytes, parts.boxed()))
    }

    /// Deletes an archive with its checksum.
    pub async fn delete(&self, collection: &str, name: &str) -> Result<(), ApiError> {
        let path = self.path_of(collection, name)?;
        let deletion = run_file_calls(name, move || {
            metadata(&path)?;
            fs::remove_file(&path)?;
            let checksum = path.with_extension(CHECKSUM_EXTENSION);
            if checksum.exists() { fs::remove_file(&checksum) } else { Ok(()) }
        });
        deletion.await
    }

    /// Creates or replaces `collection` from an untrusted archive with one collection. An existing collection
    /// stays until the nodes have checked all data. Dropping the future leaves temporary files for 24 hours.
    pub async fn restore(
        &self,
        server: &Connection,
        collection: &str,
        content: BoxStream<'static, io::Result<Bytes>>,
        checksum: Option<&str>,
    ) -> Result<(), ApiError> {
        let permit = self.running.acquire().await;
        let scratch = ScratchSpace::create(&self.path, self.reserve_bytes).await.map_err(api_error)?;
        let restore = async {
            let unpacked = unpack::unpack(content, &scratch).await?;
            let expected = checksum.unwrap_or(&unpacked.checksum);
            ensure!(
                expected.eq_ignore_ascii_case(&unpacked.checksum),
                "checksum mismatch: expected {expected}, got {}",
                unpacked.checksum
            );
            let _guard = self.restoring.lock().await;
            let (repository, manifest) = unpacked.open(&scratch).await?;
            replace(server, &repository, manifest, collection).await
        };
        let result = restore.await;
        scratch.remove().await;
        drop(permit);
        let restored = [result.map_err(api_error)?];
        let replicated = wait_for_replicas(server, &restored, |_, _| {}).await;
        replicated.map_err(|error| ApiError::Unavailable(format!("{error:#}")))
    }

    /// A valid name has no slash and no leading dot, so the path stays in the folder.
    fn folder_of(&self, collection: &str) -> Result<PathBuf, Violation> {
        if collection.is_empty() {
            return Ok(self.path.clone());
        }
        check_name("collection", collection)?;
        // macOS and Windows ignore the case, so `Docs` would see the archives of `docs`.
        let escaped = format!("~{collection:.200}-{:08x}", crc32fast::hash(collection.as_bytes()));
        let existing = fs::read_dir(&self.path).unwrap_or_default();
        let is_taken = existing.iter().any(|name| *name == escaped || name.eq_ignore_ascii_case(collection));
        let is_plain = existing.iter().any(|name| name == collection) || is_portable(collection) && !is_taken;
        Ok(self.path.join(if is_plain { collection } else { &escaped }))
    }

    fn path_of(&self, collection: &str, name: &str) -> Result<PathBuf, ApiError> {
        let folder = self.folder_of(collection).ok().filter(|_| is_archive_name(name));
        Ok(folder.ok_or_else(|| ApiError::NotFound("snapshot", format!("{name:.255}")))?.join(name))
    }
}

fn is_archive_name(name: &str) -> bool {
    name.ends_with(SUFFIX) && check_name("name", name).is_ok()
}

/// The folder of a collection can have the name of an archive. It counts as missing.
fn metadata(path: &Path) -> io::Result<std::fs::Metadata> {
    Some(std::fs::metadata(path)?).filter(|found| found.is_file()).ok_or(io::ErrorKind::NotFound.into())
}

fn describe(folder: &Path, name: String) -> io::Result<Archive> {
    let path = folder.join(&name);
    let metadata = metadata(&path)?;
    let checksum = std::fs::read_to_string(path.with_extension(CHECKSUM_EXTENSION)).ok();
    Ok(Archive { name, time: metadata.modified()?, bytes: metadata.len(), checksum })
}

/// `name` is the archive in the error for a missing file.
async fn run_file_calls<T: Send + 'static>(
    name: &str,
    calls: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let result = task::spawn_cpu(calls).await.unwrap_or_else(|lost| Err(io::Error::other(lost)));
    result.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ApiError::NotFound("snapshot", name.to_owned()),
        _ => api_error(error.into()),
    })
}

/// All errors without a known type describe the content of an archive.
fn api_error(error: anyhow::Error) -> ApiError {
    if let Some(error) = error.downcast_ref::<ApiError>() {
        return error.clone();
    }
    if let Some(NameInUse(name)) = error.downcast_ref() {
        return Violation::new("name", format!("`{name}` is an alias: use the name of its collection"))
            .into();
    }
    if error.is::<io::Error>() {
        return ApiError::Internal(format!("cannot read or write a snapshot: {error:#}"));
    }
    call_error("snapshot", &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_of_collections_differ_on_all_systems() {
        let dir = tempfile::tempdir().unwrap();
        let archives = ArchiveFolder::new(dir.path().to_owned(), 0);
        let collections = ["Docs", "docs", "DOCS", "docs.", "con", "aux.logs"];
        let create = |collection| {
            let folder = archives.folder_of(collection).unwrap();
            fs::create_dir_all(&folder).unwrap();
            folder.file_name().unwrap().to_str().unwrap().to_lowercase()
        };
        let names = collections.map(create);
        assert_eq!(collections.map(create), names);
        assert_eq!(names[0], "docs");
        assert!(names.iter().all(|name| is_portable(name)), "{names:?}");
        assert_eq!(std::collections::BTreeSet::from(names).len(), collections.len());
    }
}
