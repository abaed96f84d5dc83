//! Reads the blobs of a stored partition: as pieces of files, as pages of changes, or into a local folder.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use flotilla_env::task;
use flotilla_env::transfer::{self, Piece, TemporaryFolder};
use flotilla_proto::convert::schema_from_wire;
use flotilla_proto::v1::blob::Kind;
use flotilla_proto::v1::{self};
use flotilla_storage::backup::{ChangePage, PAGE_BYTES, StagedFolder};
use flotilla_storage::{Fault, View};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::manifest::{Chunk, StoredPartition};
use crate::{Repository, TransferProgress};

/// Returns the parts of files in a chunk, each with the path of its file.
pub(crate) fn file_spans<'a>(stored: StoredPartition<'a>, chunk: &Chunk) -> Vec<(&'a str, Piece)> {
    let Some(blob) = stored.blobs().get(chunk.blob) else { return Vec::new() };
    let lengths = blob.files.iter().map(|file| file.bytes);
    let pieces = transfer::pieces(lengths, chunk.offset..chunk.offset + chunk.bytes);
    pieces.into_iter().map(|piece| (blob.files[piece.file].path.as_str(), piece)).collect()
}

pub(crate) fn file_pieces(stored: StoredPartition<'_>, chunk: &Chunk, data: &Bytes) -> Vec<v1::FilePiece> {
    let pieces = file_spans(stored, chunk).into_iter().map(|(path, piece)| v1::FilePiece {
        path: path.to_owned(),
        offset: piece.offset,
        data: data.slice(piece.bytes),
    });
    pieces.collect()
}

/// Returns the encoded pages of this kind, in their order.
pub(crate) fn read_pages<'a>(
    repository: &'a Repository,
    stored: StoredPartition<'a>,
    kind: Kind,
    progress: &'a TransferProgress,
) -> BoxStream<'a, anyhow::Result<Vec<u8>>> {
    let mut encoded = Vec::new();
    repository
        .read_chunks(stored.chunks(repository, |blob| blob.kind() == kind))
        .try_filter_map(move |(chunk, data)| {
            progress.advance(chunk.bytes);
            encoded.extend_from_slice(&data);
            let is_complete =
                stored.blobs().get(chunk.blob).is_some_and(|blob| blob.bytes == chunk.offset + chunk.bytes);
            std::future::ready(Ok(is_complete.then(|| std::mem::take(&mut encoded))))
        })
        .boxed()
}

/// The sealed segments of a stored partition, in a temporary folder.
pub(crate) struct LocalPartition {
    pub view: View,
    /// The next row to read: segment ordinal and row.
    next: (usize, u32),
    _folder: TemporaryFolder,
}

impl LocalPartition {
    pub async fn download(
        repository: &Repository,
        stored: StoredPartition<'_>,
        scratch: &Path,
        progress: &TransferProgress,
    ) -> anyhow::Result<LocalPartition> {
        let (spec, _) =
            schema_from_wire(stored.collection.schema.as_ref().context("a collection has no schema")?)?;
        let dir = scratch.join(format!("{:016x}", flotilla_env::random::u64()));
        let mut folder = StagedFolder::open(&dir, Arc::new(spec), Default::default())?;
        let dir = TemporaryFolder(dir);
        let mut chunks = repository.read_chunks(stored.chunks(repository, |blob| blob.kind() == Kind::Files));
        while let Some((chunk, data)) = chunks.try_next().await? {
            let pieces = file_pieces(stored, &chunk, &data);
            folder = task::spawn_background(move || {
                let written =
                    pieces.iter().try_for_each(|piece| folder.write(&piece.path, piece.offset, &piece.data));
                written.map(|()| folder)
            })
            .await??;
            progress.advance(chunk.bytes);
        }
        let view = task::spawn_background(move || folder.view()).await??;
        Ok(LocalPartition { view, next: (0, 0), _folder: dir })
    }

    /// Returns the next records, or `None` after the last one.
    pub async fn next_page(&mut self) -> anyhow::Result<Option<ChangePage>> {
        let view = self.view.clone();
        let (mut ordinal, mut row) = self.next;
        let read = task::spawn_background(move || {
            let mut page = ChangePage::default();
            let mut bytes = 0;
            while let Some(segment) = view.segment(ordinal).filter(|_| bytes < PAGE_BYTES) {
                if segment.is_live(row) {
                    let stored = view.copy(segment, row)?;
                    bytes += stored.size();
                    page.written.push(stored);
                }
                (ordinal, row) = if row + 1 < segment.rows() { (ordinal, row + 1) } else { (ordinal + 1, 0) };
            }
            Ok::<_, Fault>((page, (ordinal, row)))
        });
        let page;
        (page, self.next) = read.await??;
        Ok(Some(page).filter(|page| !page.written.is_empty()))
    }
}
