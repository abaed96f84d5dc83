//! Copies within the store.
//!
//! If the repository is in the bucket of `storage.objects`, and neither is encrypted, the store copies each
//! object that contains exactly one blob. The copies keep their chunks and the checksums of their blocks.

use anyhow::Context as _;
use flotilla_proto::v1;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;

use crate::create::StoredObjects;
use crate::manifest::{Chunk, CopiedChunk, chunks_of, place_of};
use crate::repository::DATA;
use crate::store_client::StoreClient;
use crate::{Manifest, Repository, location};

/// Iterates over the blobs with an object, each with the place of its partition.
fn blobs_with_objects(manifest: &mut Manifest) -> impl Iterator<Item = (String, &mut v1::Blob)> {
    manifest.cut.collections.iter_mut().flat_map(|v1::CutCollection { id, partitions, .. }| {
        partitions.iter_mut().flat_map(|partition| {
            let place = place_of(id, partition.id);
            let blobs = partition.content.iter_mut().flat_map(|content| &mut content.blobs);
            blobs.filter(|blob| blob.object.is_some()).map(move |blob| (place.clone(), blob))
        })
    })
}

impl StoredObjects<'_> {
    /// Keeps the object of a blob only if the store can copy it, and the repository lacks the blob.
    pub fn select_objects(&self, manifest: &mut Manifest) {
        for (place, blob) in blobs_with_objects(manifest) {
            let object = blob.object.take().filter(|object| self.repository.source_of(object).is_some());
            if !chunks_of(self.repository, DATA, &place, blob).iter().all(|chunk| self.contains(chunk)) {
                blob.object = object;
            }
        }
    }

    /// Copies the selected objects. After a failure, removes the remaining ones from the manifest, because
    /// the caches of the nodes may have them.
    pub async fn copy_objects(&mut self, manifest: &mut Manifest) -> anyhow::Result<()> {
        let mut sent = Vec::new();
        for (place, blob) in blobs_with_objects(manifest) {
            // A blob has other chunks if the nodes send it.
            let object = blob.object.take();
            sent.extend(chunks_of(self.repository, DATA, &place, blob));
            blob.object = object;
        }
        self.forget_unreadable(sent).await?;
        self.select_objects(manifest);
        self.forget_unreadable(manifest.chunks(self.repository)).await?;
        let mut has_failed = false;
        for (place, blob) in blobs_with_objects(manifest).collect::<Vec<_>>() {
            if !has_failed && let Err(error) = self.copy_blob(&place, blob).await {
                tracing::warn!("the nodes send the data instead: {error:#}");
                has_failed = true;
            }
            blob.object.take_if(|_| has_failed);
        }
        Ok(())
    }

    async fn copy_blob(&mut self, place: &str, blob: &v1::Blob) -> anyhow::Result<()> {
        let repository = self.repository;
        let source = blob.object.as_ref().and_then(|object| repository.source_of(object));
        let source = source.context("the object is in another bucket")?;
        let sends_all = self.sends_all;
        let mut chunks = chunks_of(repository, DATA, place, blob);
        chunks.retain(|chunk| !self.contains(chunk));
        let copies =
            futures::stream::iter(chunks).map(|chunk| repository.copy_chunk(&source, chunk, sends_all));
        let copied: Vec<Chunk> = copies.buffer_unordered(repository.parallelism).try_collect().await?;
        copied.iter().for_each(|chunk| self.insert(chunk));
        Ok(())
    }
}

impl Repository {
    /// Returns the path of the object's store in the bucket of this repository, if a copy is possible.
    fn source_of(&self, object: &v1::BlobObject) -> Option<Path> {
        location::path_in_same_bucket(self.url(), &object.store).filter(|_| !self.envelope.is_encrypted())
    }

    /// With `may_replace`, verifies the source first, because other backups can depend on an existing copy.
    async fn copy_chunk(&self, source: &Path, chunk: Chunk, may_replace: bool) -> anyhow::Result<Chunk> {
        let CopiedChunk { layout, number } = chunk.copy.as_ref().context("the object is invalid")?;
        let name = layout.id.chunk_name(*number);
        let objects =
            StoreClient { prefix: source.clone(), url: source.as_ref().into(), ..self.objects.clone() };
        let from = objects.path(&name);
        if may_replace {
            Repository { objects, ..self.clone() }.read_chunk(&Chunk { name, ..chunk.clone() }).await?;
        }
        self.objects.copy(&from, &chunk.name, chunk.stored_len(self)).await?;
        Ok(chunk)
    }
}
