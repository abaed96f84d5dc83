//! A collection that nodes build from files and pages. The pages depend only on the input, so a repeated
//! restore produces the same ones, and skips those that the nodes have.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use flotilla_client::ErrorKind;
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::v1::blob::Kind;
use flotilla_proto::v1::stage_request::Step;
use flotilla_proto::v1::{self};
use flotilla_storage::backup::{ChangePage, KeptKeys, PAGE_BYTES};
use futures::TryStreamExt as _;
use futures::future::try_join_all;

use super::download::{file_pieces, file_spans};
use crate::manifest::{StoredPartition, owned_keys, totals, totals_text};
use crate::{Connection, Repository, TransferProgress};

/// Memory for the unsent pages of a collection, and the smallest limit of one page, in bytes.
const BUFFER_BYTES: usize = 16 << 20;
const PAGE_BYTES_MIN: usize = 64 << 10;
/// The size of the first step that writes files. Fast steps double it, and slow ones halve it.
const FIRST_STEP_BYTES: usize = 256 << 10;
const SLOW_STEP: Duration = Duration::from_secs(4);
/// A step waits this long for a busy server. A full disk advises a longer delay, and needs an operator.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(300);
const OVERLOAD_DELAY_MAX: Duration = Duration::from_secs(1);

/// The collection that a restore creates.
#[derive(Clone, Debug)]
pub(crate) struct RestoreTarget {
    /// The same for each attempt of a restore.
    pub id: uuid::Uuid,
    /// The collection in the backup or marker.
    pub source: v1::CutCollection,
    pub schema: v1::CollectionSchema,
    pub spec: CollectionSpec,
    /// The node of each partition.
    pub nodes: Vec<u64>,
    /// The number of records and their content digest, if it is known.
    pub expected: (u64, Option<String>),
}

#[derive(Default)]
struct PartitionProgress {
    /// The response to the first step.
    begun: v1::StageResponse,
    /// Number of the last complete page.
    sequence: u64,
    page: ChangePage,
    page_bytes: usize,
}

impl PartitionProgress {
    /// Returns the number of the next page, or `None` if the node has that page.
    fn next_sequence(&mut self) -> Option<u64> {
        self.sequence += 1;
        Some(self.sequence).filter(|sequence| *sequence > self.begun.sequence)
    }
}

pub(super) struct StagedCollection<'a> {
    server: &'a Connection,
    pub target: &'a RestoreTarget,
    partitions: Vec<PartitionProgress>,
}

impl<'a> StagedCollection<'a> {
    pub async fn begin(server: &'a Connection, target: &'a RestoreTarget) -> anyhow::Result<Self> {
        let mut staged = StagedCollection { server, target, partitions: Vec::new() };
        let begun = staged.step_all(Step::Begin(target.schema.clone())).await?;
        staged.partitions =
            begun.into_iter().map(|begun| PartitionProgress { begun, ..Default::default() }).collect();
        Ok(staged)
    }

    async fn step(&self, ordinal: usize, step: Step) -> anyhow::Result<v1::StageResponse> {
        let node = self.target.nodes[ordinal];
        let collection_id = self.target.id.to_string();
        let request = v1::StageRequest { node, collection_id, ordinal: ordinal as u32, step: Some(step) };
        let mut turn = None;
        let mut started = Instant::now();
        loop {
            let result = self.server.long.stage_restore(request.clone()).await;
            match result.as_ref().map_err(flotilla_client::Error::kind) {
                Err(ErrorKind::Wait(delay))
                    if *delay <= OVERLOAD_DELAY_MAX && started.elapsed() < OVERLOAD_TIMEOUT =>
                {
                    if turn.is_none() {
                        turn = Some(self.server.refused_steps.lock().await);
                        started = Instant::now();
                    }
                    tokio::time::sleep(*delay).await
                }
                _ => return Ok(result?),
            }
        }
    }

    async fn step_all(&self, step: Step) -> anyhow::Result<Vec<v1::StageResponse>> {
        try_join_all((0..self.target.nodes.len()).map(|ordinal| self.step(ordinal, step.clone()))).await
    }

    /// Sends the files of a stored partition with the same keys as the partition `ordinal`.
    pub async fn copy_files(
        &self,
        ordinal: usize,
        repository: &Repository,
        stored: StoredPartition<'_>,
        progress: &TransferProgress,
    ) -> anyhow::Result<()> {
        let begun = &self.partitions.get(ordinal).context("the backup has too many partitions")?.begun;
        let lengths: BTreeMap<&str, u64> =
            begun.files.iter().map(|file| (file.path.as_str(), file.bytes)).collect();
        let (present, missing): (Vec<_>, Vec<_>) =
            stored.chunks(repository, |blob| blob.kind() == Kind::Files).into_iter().partition(|chunk| {
                begun.has_all_files
                    || file_spans(stored, chunk).iter().all(|(path, piece)| {
                        lengths.get(path) >= Some(&(piece.offset + piece.bytes.len() as u64))
                    })
            });
        progress.skip(present.iter().map(|chunk| chunk.bytes).sum());
        let mut chunks = repository.read_chunks(missing);
        let mut step_bytes = FIRST_STEP_BYTES;
        while let Some((mut chunk, mut data)) = chunks.try_next().await? {
            loop {
                let part = data.split_to(step_bytes.min(data.len()));
                chunk.bytes = part.len() as u64;
                let pieces = file_pieces(stored, &chunk, &part);
                let started = Instant::now();
                self.step(ordinal, Step::Write(v1::StagedFiles { pieces })).await?;
                if started.elapsed() > SLOW_STEP {
                    step_bytes = PAGE_BYTES_MIN.max(step_bytes / 2);
                } else if started.elapsed() < SLOW_STEP / 4 {
                    step_bytes = step_bytes.max(2 * part.len());
                }
                progress.advance(chunk.bytes);
                chunk.offset += chunk.bytes;
                if data.is_empty() {
                    break;
                }
            }
        }
        Ok(())
    }

    fn ordinal_of(&self, key: &[u8]) -> anyhow::Result<usize> {
        let key = Key::from_bytes(key).context("the backup contains an invalid key")?;
        Ok(self.target.schema.slots[self.target.spec.strategy.slot(&key)] as usize)
    }

    /// Distributes changes to the partitions that own their keys.
    pub async fn apply(&mut self, changes: ChangePage) -> anyhow::Result<()> {
        let bytes_max = (BUFFER_BYTES / self.partitions.len()).clamp(PAGE_BYTES_MIN, PAGE_BYTES);
        for key in changes.deleted {
            let ordinal = self.ordinal_of(&key)?;
            // A page applies its deletions first, then its rows, and then its patches.
            let PartitionProgress { page, page_bytes, .. } = &self.partitions[ordinal];
            if !page.written.is_empty() || !page.patched.is_empty() || *page_bytes >= bytes_max {
                self.send_page(ordinal).await?;
            }
            self.partitions[ordinal].page_bytes += key.len() + size_of_val(&key);
            self.partitions[ordinal].page.deleted.push(key);
        }
        for row in changes.written {
            let ordinal = self.ordinal_of(&row.key)?;
            let PartitionProgress { page, page_bytes, .. } = &self.partitions[ordinal];
            if !page.patched.is_empty() || *page_bytes >= bytes_max {
                self.send_page(ordinal).await?;
            }
            self.partitions[ordinal].page_bytes += row.size();
            self.partitions[ordinal].page.written.push(row);
        }
        for patch in changes.patched {
            let ordinal = self.ordinal_of(&patch.key)?;
            if self.partitions[ordinal].page_bytes >= bytes_max {
                self.send_page(ordinal).await?;
            }
            self.partitions[ordinal].page_bytes += patch.size();
            self.partitions[ordinal].page.patched.push(patch);
        }
        Ok(())
    }

    async fn send_page(&mut self, ordinal: usize) -> anyhow::Result<()> {
        let partition = &mut self.partitions[ordinal];
        if std::mem::take(&mut partition.page_bytes) == 0 {
            return Ok(());
        }
        let page = std::mem::take(&mut partition.page);
        if let Some(sequence) = partition.next_sequence() {
            self.step(ordinal, Step::Apply(v1::StagedChanges { sequence, page: page.encode()?.into() }))
                .await?;
        }
        Ok(())
    }

    /// Distributes kept keys to their partitions. All partitions with covered keys receive the end of a
    /// series.
    pub async fn keep(&mut self, kept: KeptKeys) -> anyhow::Result<()> {
        self.flush().await?;
        let mut pages = Vec::new();
        for owned in owned_keys(&self.target.schema)? {
            let covered = kept.covered.clone().filter(|covered| covered.overlaps(&owned));
            pages.push(KeptKeys { keys: Vec::new(), covered });
        }
        for key in kept.keys {
            pages[self.ordinal_of(&key)?].keys.push(key);
        }
        for (ordinal, page) in pages.iter().enumerate().filter(|(_, page)| **page != KeptKeys::default()) {
            if let Some(sequence) = self.partitions[ordinal].next_sequence() {
                let changes = v1::StagedChanges { sequence, page: page.encode()?.into() };
                self.step(ordinal, Step::KeptKeys(changes)).await?;
            }
        }
        Ok(())
    }

    /// Sends the unsent changes.
    pub async fn flush(&mut self) -> anyhow::Result<()> {
        for ordinal in 0..self.partitions.len() {
            self.send_page(ordinal).await?;
        }
        Ok(())
    }

    /// Makes the partitions durable, and checks that their records have the expected digest.
    pub async fn finish(mut self) -> anyhow::Result<StagedCollection<'a>> {
        self.flush().await?;
        let RestoreTarget { schema, expected, .. } = self.target;
        let check = async {
            let finished = self.step_all(Step::Finish(true)).await?;
            let found = totals(Some(schema), finished.iter().flat_map(|response| &response.content))?;
            ensure!(
                found == *expected || (found.0, None) == *expected,
                "the nodes received {}, but the backup has {}",
                totals_text(&found),
                totals_text(expected)
            );
            Ok(())
        };
        if let Err(error) = check.await {
            let kind = error.downcast_ref::<flotilla_client::Error>().map(flotilla_client::Error::kind);
            if kind.is_none_or(|kind| *kind == ErrorKind::FixRequest) {
                // The staged data is wrong, so the next attempt must not continue with it.
                self.step_all(Step::Discard(true)).await?;
            }
            return Err(error);
        }
        Ok(self)
    }

    /// Deletes the staged data. A node that does not respond deletes it later.
    pub async fn discard(server: &'a Connection, target: &'a RestoreTarget) {
        let staged = StagedCollection { server, target, partitions: Vec::new() };
        let _ = tokio::time::timeout(server.timeout, staged.step_all(Step::Discard(true))).await;
    }

    /// Creates the collection from the finished partitions, in the place of the one with the id `replaced`.
    /// Returns the aliases that were not created.
    pub async fn commit(&self, replaced: Option<uuid::Uuid>) -> anyhow::Result<Vec<String>> {
        let RestoreTarget { id, schema, nodes, .. } = self.target;
        let request = v1::CommitRestoreRequest {
            collection_id: id.to_string(),
            schema: Some(schema.clone()),
            nodes: nodes.clone(),
            replaced_id: replaced.map(|id| id.to_string()).unwrap_or_default(),
        };
        Ok(self.server.short.commit_restore(request).await?.skipped_aliases)
    }
}
