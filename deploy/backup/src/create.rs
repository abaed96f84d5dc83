//! Creates backups, and the markers that follow them.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_client::ErrorKind;
use flotilla_proto::v1;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::connection::{ATTEMPTS_MAX, HeldCut, is_transient};
use crate::lock::{Lock, LockKind};
use crate::manifest::Chunk;
use crate::timeline::MarkerName;
use crate::{BackupSummary, Connection, Manifest, Repository, TransferProgress};

/// Size of one read of files, in bytes. Nodes check blocks of this size.
const READ_BYTES: u64 = 1 << 20;

/// Settings of one backup.
#[derive(Clone, Debug, Default)]
pub struct CreateOptions {
    /// Names or aliases of the collections. Empty: all.
    pub collections: Vec<String>,
    /// Whether to send the objects that the repository has, too. This replaces damaged ones.
    pub sends_all: bool,
}

/// Creates a backup. It contains every write that was acknowledged before the call. Starts again if a node restarts.
///
/// # Errors
/// If a collection does not exist, or the server or the store fails. The repository then has no new backup, but keeps the objects
/// for the next attempt.
pub async fn create(
    server: &Connection,
    repository: &Repository,
    options: &CreateOptions,
    progress: &TransferProgress,
) -> anyhow::Result<BackupSummary> {
    let mut attempts = 0;
    loop {
        let request = v1::CutRequest { collections: options.collections.clone(), with_server_files: true };
        let cut = HeldCut::take(server, request).await?;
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

async fn write_backup(
    cut: &HeldCut,
    repository: &Repository,
    options: &CreateOptions,
    progress: &TransferProgress,
) -> anyhow::Result<BackupSummary> {
    let lock = Lock::take(repository, LockKind::Shared).await?;
    lock.hold(async {
        let mut manifest =
            Manifest { is_partial: !options.collections.is_empty(), ..cut.describe(|_| None).await? };
        let listed = if options.sends_all { Vec::new() } else { repository.objects.list("data").await? };
        let sizes: BTreeMap<String, u64> =
            listed.into_iter().map(|object| (object.name, object.bytes)).collect();
        let mut missing = uploads(cut, repository, &manifest, |_| None);
        missing.retain(|(_, chunk)| {
            sizes.get(&chunk.name) != Some(&repository.envelope.stored_len(chunk.bytes))
        });
        manifest.sent_bytes = upload(cut, repository, missing, Some(progress)).await?;
        manifest.duration_ms = cut.taken_at.elapsed().as_millis() as u64;
        let summary = manifest.summary();
        lock.check()?;
        repository.write_manifest(&format!("backups/{}", summary.id), &manifest).await?;
        Ok(summary)
    })
    .await
}

/// Returns each object of a manifest, with the request for its partition.
fn uploads(
    cut: &HeldCut,
    repository: &Repository,
    manifest: &Manifest,
    base_of: impl Fn(&v1::CutPartition) -> Option<u64>,
) -> Vec<(v1::DescribeCutRequest, Chunk)> {
    let mut uploads = Vec::new();
    for stored in manifest.partitions() {
        let request = cut.request(stored.partition, base_of(stored.partition));
        uploads.extend(stored.chunks(repository, |_| true).into_iter().map(|chunk| (request, chunk)));
    }
    uploads
}

/// Copies objects from the nodes to the repository, and returns their size. Only uploads with a progress are throttled.
async fn upload(
    cut: &HeldCut,
    repository: &Repository,
    uploads: Vec<(v1::DescribeCutRequest, Chunk)>,
    progress: Option<&TransferProgress>,
) -> anyhow::Result<u64> {
    let bytes = uploads.iter().map(|(_, chunk)| chunk.bytes).sum();
    progress.inspect(|progress| progress.expect_more(bytes));
    let copy = |(content, chunk): (v1::DescribeCutRequest, Chunk)| async move {
        if progress.is_some() {
            repository.throttle.wait(chunk.bytes).await;
        }
        repository.write(&chunk.name, read_chunk(cut, content, &chunk).await?.into()).await?;
        progress.inspect(|progress| progress.advance(chunk.bytes));
        Ok(())
    };
    cut.while_held(
        futures::stream::iter(uploads).map(copy).buffer_unordered(repository.parallelism).try_collect::<()>(),
    )
    .await?;
    Ok(bytes)
}

/// Reads files in small pieces, because searches wait while a server's thread copies a message. A node encodes a page as a whole.
async fn read_chunk(
    cut: &HeldCut,
    content: v1::DescribeCutRequest,
    chunk: &Chunk,
) -> anyhow::Result<Vec<u8>> {
    let step = if chunk.is_page { chunk.bytes } else { READ_BYTES };
    let (mut data, end) = (Vec::with_capacity(chunk.bytes as usize), chunk.offset + chunk.bytes);
    for offset in (chunk.offset..end).step_by(step as usize) {
        let request = v1::ReadCutRequest {
            content: Some(content),
            blob: chunk.blob as u32,
            offset,
            bytes: step.min(end - offset) as u32,
        };
        data.extend_from_slice(&cut.server.long.read_cut(request).await?.data);
    }
    Ok(data)
}

/// A sequence of cuts over all collections. Each marker contains the changes since the previous cut. A marker can be restored as
/// soon as the repository has a backup of an earlier cut of the chain.
#[derive(Debug)]
pub struct MarkerChain {
    repository: Repository,
    last: Arc<HeldCut>,
}

impl MarkerChain {
    /// Takes the first cut. Call [`MarkerChain::backup`] next.
    pub async fn start(server: &Connection, repository: &Repository) -> anyhow::Result<MarkerChain> {
        let first =
            HeldCut::take(server, v1::CutRequest { collections: Vec::new(), with_server_files: true })
                .await?;
        // The nodes need the digests of a base.
        first.describe(|_| None).await?;
        Ok(MarkerChain { repository: repository.clone(), last: Arc::new(first) })
    }

    /// Returns the work that writes a backup of the last cut. The chain can advance meanwhile.
    pub fn backup(&self) -> impl Future<Output = anyhow::Result<BackupSummary>> + Send + use<> {
        let (cut, repository) = (self.last.clone(), self.repository.clone());
        async move {
            write_backup(&cut, &repository, &CreateOptions::default(), &TransferProgress::default()).await
        }
    }

    /// Takes a cut, and writes a marker for it. Returns its time in milliseconds since 1970, or `None` if the chain cannot continue,
    /// because a node has restarted or a partition has another leader.
    ///
    /// # Errors
    /// If no cut is possible, or the store fails. The next marker then also contains these changes.
    pub async fn advance(&mut self) -> anyhow::Result<Option<u64>> {
        let mut next = HeldCut::take(
            &self.last.server,
            v1::CutRequest { collections: Vec::new(), with_server_files: true },
        )
        .await?;
        // A restore selects the marker by its time, so a clock that steps back must not change the order.
        next.cut.time_ms = next.cut.time_ms.max(self.last.cut.time_ms + 1);
        match self.write_marker(&next).await {
            Ok(()) => {
                self.last = Arc::new(next);
                Ok(Some(self.last.cut.time_ms))
            }
            Err(error) if is_transient(&error) => {
                tracing::info!("the next markers need a new backup: {error:#}");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    async fn write_marker(&self, next: &HeldCut) -> anyhow::Result<()> {
        let (before, after) = (nodes_of_used(&self.last.cut), &next.cut.collections);
        let has_moved =
            |p: &&v1::CutPartition| before.get(&p.id).is_some_and(|node| *node != p.node || p.log_index == 0);
        if let Some(moved) = after.iter().flat_map(|collection| &collection.partitions).find(has_moved) {
            let reason = format!("partition {} has another leader", moved.id);
            return Err(flotilla_client::Error::new(ErrorKind::Retry, reason).into());
        }
        let parent = self.last.cut.id;
        let base_of =
            |partition: &v1::CutPartition| Some(if before.contains_key(&partition.id) { parent } else { 0 });
        let mut manifest = Manifest { parent, ..self.last.while_held(next.describe(base_of)).await? };
        manifest.sent_bytes =
            upload(next, &self.repository, uploads(next, &self.repository, &manifest, base_of), None).await?;
        let name = MarkerName { time_ms: next.cut.time_ms, cut: next.cut.id, parent };
        self.repository.write_manifest(&name.object(), &manifest).await
    }
}

/// Returns the node of each partition with a pinned state.
fn nodes_of_used(cut: &v1::ConsistentCut) -> BTreeMap<u64, u64> {
    let partitions = cut.collections.iter().flat_map(|collection| &collection.partitions);
    partitions
        .filter(|partition| partition.log_index != 0)
        .map(|partition| (partition.id, partition.node))
        .collect()
}
