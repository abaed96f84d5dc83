//! Verifies a backup without a server.

use std::path::Path;

use anyhow::ensure;
use flotilla_env::task;
use flotilla_proto::v1::blob::Kind;
use flotilla_proto::v1::{self};
use flotilla_storage::backup::{ChangePage, ContentDigest};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::manifest::{StoredPartition, name_of, totals, totals_text};
use crate::restore::download::{LocalPartition, read_pages};
use crate::{Manifest, Repository, Timeline, TransferProgress};

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Number of the objects with data.
    pub objects: u64,
    /// Number of the markers that follow the backup.
    pub markers: u64,
    /// One message for each missing or damaged object, and for each partition with a wrong digest.
    pub problems: Vec<String>,
}

/// Reads and checks all objects of a backup and of the markers that follow it. With a `scratch` folder, also
/// opens each partition of the backup there, and compares its content digest.
///
/// # Errors
/// If the manifest of the backup cannot be read. Other damage is part of the result.
pub async fn verify(
    repository: &Repository,
    timeline: &Timeline,
    id: &str,
    scratch: Option<&Path>,
    progress: &TransferProgress,
) -> anyhow::Result<Verified> {
    let manifest = timeline.backup(id)?.manifest(repository).await?;
    progress.expect_more(manifest.summary().bytes * if scratch.is_some() { 2 } else { 1 });
    let mut verified = Verified::default();
    check_objects(repository, &manifest, progress, &mut verified).await;
    if let Some(scratch) = scratch.filter(|_| verified.problems.is_empty()) {
        for stored in manifest.partitions() {
            if let Err(error) = check_digest(repository, stored, scratch, progress).await {
                let name = name_of(stored.collection);
                verified.problems.push(format!("partition {} of `{name}`: {error:#}", stored.partition.id));
            }
        }
    }
    let index = timeline.backups.iter().position(|backup| backup.id == id).unwrap_or_default();
    for marker in timeline.markers_of(index).collect::<Vec<_>>() {
        verified.markers += 1;
        match repository.read_manifest(&marker.object()).await {
            Ok(manifest) => check_objects(repository, &manifest, progress, &mut verified).await,
            Err(error) => verified.problems.push(format!("{error:#}")),
        }
    }
    Ok(verified)
}

/// A store that fails for all objects would otherwise be retried for hours.
const PROBLEMS_MAX: usize = 20;

async fn check_objects(
    repository: &Repository,
    manifest: &Manifest,
    progress: &TransferProgress,
    verified: &mut Verified,
) {
    let reads = futures::stream::iter(manifest.chunks(repository)).map(|chunk| async move {
        repository.read_chunk(&chunk).await.map(|_| progress.advance(chunk.bytes))
    });
    let mut results = reads.buffer_unordered(repository.parallelism);
    while verified.problems.len() < PROBLEMS_MAX
        && let Some(result) = results.next().await
    {
        verified.objects += 1;
        verified.problems.extend(result.err().map(|error| format!("{error:#}")));
    }
}

async fn check_digest(
    repository: &Repository,
    stored: StoredPartition<'_>,
    scratch: &Path,
    progress: &TransferProgress,
) -> anyhow::Result<()> {
    let local = LocalPartition::download(repository, stored, scratch, progress).await?;
    let view = local.view.clone();
    let mut records = view.live();
    let mut digest = task::spawn_background(move || ContentDigest::of(&view)).await??;
    let mut pages = read_pages(repository, stored, Kind::WrittenRows, progress);
    while let Some(page) = pages.try_next().await? {
        let page = ChangePage::decode(&page)?;
        records += page.written.len() as u64;
        page.written.iter().for_each(|row| digest.add(row));
        for patch in &page.patched {
            let [old, new] = patch.apply(&local.view)?;
            digest.replace(&old, &new);
        }
    }
    let schema = stored.collection.schema.as_ref();
    let content = v1::PartitionContent { records, digests: digest.to_wire(), ..Default::default() };
    let found = totals(schema, [&content])?;
    let expected = totals(schema, &stored.partition.content)?;
    ensure!(found == expected, "contains {}, expected {}", totals_text(&found), totals_text(&expected));
    Ok(())
}
