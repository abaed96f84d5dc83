//! Creates backups.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use anyhow::Context as _;
use flotilla_model::limits::CUT_FINGERPRINTS_MAX;
use flotilla_proto::v1;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::connection::{ATTEMPTS_MAX, Bases, HeldCut, is_transient};
use crate::lock::{Lock, LockKind};
use crate::manifest::{Chunk, name_of};
use crate::ownership::admit;
use crate::repository::BadObject;
use crate::{BackupSummary, Connection, Manifest, Repository, TransferProgress};

/// Size of one read of files, in bytes. Nodes check blocks of this size.
const READ_BYTES: u64 = 1 << 20;
/// Number of concurrent checks of reused objects. Each reads one byte.
const CHECKS_MAX: usize = 32;

/// Settings of one backup.
#[derive(Clone, Debug, Default)]
pub struct CreateOptions {
    /// Names or aliases of the collections. Empty: all.
    pub collections: Vec<String>,
    /// Whether to send the objects that the repository has, too. This replaces damaged ones.
    pub sends_all: bool,
    /// See [`Manifest::is_requested`].
    pub is_requested: bool,
    /// Whether a restored cluster may continue the backups of its original.
    pub takes_over: bool,
}

impl CreateOptions {
    pub(crate) fn cut_request(&self) -> v1::CutRequest {
        v1::CutRequest {
            collections: self.collections.clone(),
            with_server_files: true,
            allows_omissions: self.collections.is_empty(),
            omitted_before: Vec::new(),
            page_after: Some(String::new()),
            fingerprints: BTreeMap::new(),
        }
    }
}

/// Creates a backup. It contains every write that was acknowledged before the call. Starts again if a node
/// restarts.
///
/// A backup of all collections also succeeds if some are not available: check [`BackupSummary::omitted`].
///
/// # Errors
/// If a collection does not exist, the repository belongs to another cluster, or the server or the store
/// fails. The repository then has no new backup, but keeps the objects for the next attempt.
pub async fn create(
    server: &Connection,
    repository: &Repository,
    options: &CreateOptions,
    progress: &TransferProgress,
) -> anyhow::Result<BackupSummary> {
    let mut attempts = 0;
    loop {
        let cut = HeldCut::take(server, options.cut_request()).await?;
        let result = write_backup(&cut, repository, options, progress).await;
        cut.release().await;
        attempts += 1;
        match result {
            Err(error) if is_transient(&error) && attempts < ATTEMPTS_MAX => {
                tracing::warn!("taking a new cut: {error:#}")
            }
            result => return result,
        }
    }
}

pub(crate) async fn write_backup(
    cut: &HeldCut,
    repository: &Repository,
    options: &CreateOptions,
    progress: &TransferProgress,
) -> anyhow::Result<BackupSummary> {
    let predecessors = admit(&cut.server, repository, &cut.cut.cluster, options.takes_over).await?;
    let lock = Lock::take(repository, LockKind::Shared).await?;
    lock.hold(async {
        let mut manifest = Manifest {
            is_partial: !options.collections.is_empty(),
            is_requested: options.is_requested,
            predecessors,
            ..cut.describe(None).await?
        };
        let mut stored = StoredObjects::list(repository, options).await?;
        stored.copy_objects(&mut manifest).await?;
        manifest.sent_bytes = upload(cut, repository, stored.missing(cut, &manifest), Some(progress)).await?;
        add_further_pages(cut, &mut stored, &mut manifest, progress).await?;
        manifest.carry_over_from_backups(repository).await?;
        manifest.duration_ms = cut.taken_at.elapsed().as_millis() as u64;
        let summary = manifest.summary();
        lock.check()?;
        repository.write_manifest(&format!("backups/{}", summary.id), &manifest).await?;
        Ok(summary)
    })
    .await
}

/// Adds the collections that did not fit into the `first` cut. Each page has a cut of its own.
/// Closed collections without a change stay closed, and get the content of the previous backup.
async fn add_further_pages(
    first: &HeldCut,
    stored: &mut StoredObjects<'_>,
    manifest: &mut Manifest,
    progress: &TransferProgress,
) -> anyhow::Result<()> {
    if manifest.cut.next_page_after.is_empty() {
        return Ok(());
    }
    first.release().await;
    let mut earlier = stored.complete_collections(&manifest.cut.cluster).await?;
    while !manifest.cut.next_page_after.is_empty() {
        let page_after = std::mem::take(&mut manifest.cut.next_page_after);
        let following = earlier.range::<str, _>((Bound::Excluded(page_after.as_str()), Bound::Unbounded));
        let partitions = following.flat_map(|(_, collection)| &collection.partitions);
        let request = v1::CutRequest {
            fingerprints: partitions.take(CUT_FINGERPRINTS_MAX).map(|p| (p.id, p.fingerprint)).collect(),
            page_after: Some(page_after),
            allows_omissions: true,
            ..Default::default()
        };
        let cut = HeldCut::take(&first.server, request).await?;
        let mut page = cut.describe(None).await?;
        stored.copy_objects(&mut page).await?;
        manifest.sent_bytes +=
            upload(&cut, stored.repository, stored.missing(&cut, &page), Some(progress)).await?;
        cut.release().await;
        let start = manifest.cut.collections.len();
        manifest.cut.collections.extend(page.cut.collections);
        for unchanged in page.cut.unchanged {
            let mut collection =
                earlier.remove(name_of(&unchanged)).context("an unchanged collection is unknown")?;
            // The fingerprints cover the other parts of the schema.
            if let Some((schema, present)) = collection.schema.as_mut().zip(unchanged.schema) {
                schema.aliases = present.aliases;
                schema.tenancy = present.tenancy;
            }
            manifest.cut.collections.push(collection);
        }
        manifest.cut.collections[start..].sort_by(|a, b| name_of(a).cmp(name_of(b)));
        manifest.cut.omitted.extend(page.cut.omitted);
        manifest.cut.next_page_after = page.cut.next_page_after;
    }
    // An alias can move between two cuts. The later one counts.
    let mut aliases = BTreeSet::new();
    for schema in manifest.cut.collections.iter_mut().rev().flat_map(|collection| &mut collection.schema) {
        schema.aliases.retain(|alias| aliases.insert(alias.clone()));
    }
    Ok(())
}

/// The objects that a backup need not send.
pub(crate) struct StoredObjects<'a> {
    pub repository: &'a Repository,
    /// See [`CreateOptions::sends_all`].
    pub sends_all: bool,
    sizes: BTreeMap<String, u64>,
    /// The objects that [`StoredObjects::forget_unreadable`] has checked.
    checked: BTreeSet<String>,
}

impl<'a> StoredObjects<'a> {
    pub async fn list(
        repository: &'a Repository,
        options: &CreateOptions,
    ) -> anyhow::Result<StoredObjects<'a>> {
        let listed = if options.sends_all { Vec::new() } else { repository.list_chunks().await? };
        let sizes = listed.into_iter().map(|object| (object.name, object.bytes)).collect();
        Ok(StoredObjects { repository, sends_all: options.sends_all, sizes, checked: BTreeSet::new() })
    }

    /// Returns the objects of a manifest that the repository needs.
    pub fn missing(&self, cut: &HeldCut, manifest: &Manifest) -> Vec<(v1::DescribeCutRequest, Chunk)> {
        let mut missing = uploads(cut, self.repository, manifest, None);
        missing.retain(|(_, chunk)| !self.contains(chunk));
        missing
    }

    /// Lets the backup send those of the objects again that a restore could not read.
    pub async fn forget_unreadable(&mut self, mut chunks: Vec<Chunk>) -> anyhow::Result<()> {
        let repository = self.repository;
        if repository.objects.folder.is_some() {
            return Ok(());
        }
        chunks.retain(|chunk| self.contains(chunk) && self.checked.insert(chunk.name.clone()));
        let checks = futures::stream::iter(chunks).map(|chunk| async move {
            let is_readable =
                repository.objects.is_readable(&chunk.name, chunk.stored_len(repository)).await?;
            anyhow::Ok((!is_readable).then_some(chunk.name))
        });
        let unreadable: Vec<_> = checks.buffer_unordered(CHECKS_MAX).try_collect().await?;
        for name in unreadable.iter().flatten() {
            self.sizes.remove(name);
        }
        Ok(())
    }

    pub fn contains(&self, chunk: &Chunk) -> bool {
        self.sizes.get(&chunk.name) == Some(&chunk.stored_len(self.repository))
    }

    pub fn insert(&mut self, chunk: &Chunk) {
        self.sizes.insert(chunk.name.clone(), chunk.stored_len(self.repository));
    }

    /// Returns the collections of the latest backup of the whole cluster by name, unless objects are missing.
    async fn complete_collections(
        &mut self,
        cluster: &str,
    ) -> anyhow::Result<BTreeMap<String, v1::CutCollection>> {
        for id in self.repository.backup_ids().await?.iter().rev() {
            let mut manifest = match self.repository.read_manifest(&format!("backups/{id}")).await {
                Ok(manifest) if manifest.cut.cluster == cluster && !manifest.is_partial => manifest,
                Err(error) if !error.is::<BadObject>() => return Err(error),
                _ => continue,
            };
            self.forget_unreadable(manifest.chunks(self.repository)).await?;
            let mut collections = std::mem::take(&mut manifest.cut.collections);
            collections.retain(|collection| {
                let partitions = manifest.partitions_of(collection).into_iter();
                partitions
                    .flat_map(|p| p.chunks(self.repository, |_| true))
                    .all(|chunk| self.contains(&chunk))
            });
            return Ok(collections.into_iter().map(|c| (name_of(&c).to_owned(), c)).collect());
        }
        Ok(BTreeMap::new())
    }
}

/// Returns each object of a manifest, with the request for its partition.
pub(crate) fn uploads(
    cut: &HeldCut,
    repository: &Repository,
    manifest: &Manifest,
    bases: Option<&Bases>,
) -> Vec<(v1::DescribeCutRequest, Chunk)> {
    let mut uploads = Vec::new();
    for stored in manifest.partitions() {
        let request = cut.request(stored.partition, bases);
        uploads.extend(stored.chunks(repository, |_| true).into_iter().map(|chunk| (request.clone(), chunk)));
    }
    uploads
}

/// Copies objects from the nodes to the repository, and returns their size. Only uploads with a progress are
/// throttled.
pub(crate) async fn upload(
    cut: &HeldCut,
    repository: &Repository,
    uploads: Vec<(v1::DescribeCutRequest, Chunk)>,
    progress: Option<&TransferProgress>,
) -> anyhow::Result<u64> {
    let bytes = uploads.iter().map(|(_, chunk)| chunk.bytes).sum();
    progress.inspect(|progress| progress.expect_more(bytes));
    let copies = futures::stream::iter(uploads).map(|(content, chunk)| async move {
        if progress.is_some() {
            repository.throttle.take_in_advance(chunk.bytes).await;
        }
        assert!(chunk.copy.is_none(), "only the store writes copies");
        repository.write(&chunk.name, read_chunk(cut, content, &chunk).await?.into()).await?;
        progress.inspect(|progress| progress.advance(chunk.bytes));
        Ok(())
    });
    cut.while_held(copies.buffer_unordered(repository.parallelism).try_collect::<()>()).await?;
    Ok(bytes)
}

/// Reads files in small pieces, because searches wait while a server's thread copies a message. A node
/// encodes a page as a whole.
pub(crate) async fn read_chunk(
    cut: &HeldCut,
    content: v1::DescribeCutRequest,
    chunk: &Chunk,
) -> anyhow::Result<Vec<u8>> {
    let step = if chunk.is_page { chunk.bytes } else { READ_BYTES };
    let mut data = Vec::with_capacity(chunk.bytes as usize);
    let end = chunk.offset + chunk.bytes;
    for offset in (chunk.offset..end).step_by(step as usize) {
        let request = v1::ReadCutRequest {
            content: Some(content.clone()),
            blob: chunk.blob as u32,
            offset,
            bytes: step.min(end - offset) as u32,
        };
        data.extend_from_slice(&cut.server.long.read_cut(request).await?.data);
    }
    Ok(data)
}
