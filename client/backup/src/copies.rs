//! Copies within the store.
//!
//! If the repository is in the bucket of `storage.objects`, and neither is encrypted, the store copies each
//! object that contains exactly one blob. The copies keep their chunks and the checksums of their blocks.

use anyhow::Context as _;
use flotilla_env::objects::{BLOCK_BYTES, ObjectId, ObjectLayout};
use flotilla_proto::v1;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;

use crate::create::StoredObjects;
use crate::manifest::{Chunk, DATA, chunks_of, place_of};
use crate::{Manifest, Repository, location};

/// The folder of the copies. Versions that cannot read them never delete them, because they do not list it.
pub(crate) const COPIES: &str = "copies";

/// One chunk of an object of `storage.objects`.
#[derive(Clone, Debug)]
pub(crate) struct CopiedChunk {
    pub layout: ObjectLayout,
    pub number: u32,
}

/// Returns `None` if the blob has no object, or an invalid one.
pub(crate) fn layout_of(blob: &v1::Blob) -> Option<ObjectLayout> {
    let v1::BlobObject { partition, log_index, random, block_bytes, .. } = *blob.object.as_ref()?;
    let blocks = (1..=BLOCK_BYTES).contains(&block_bytes).then(|| blob.bytes.div_ceil(block_bytes.into()))?;
    let id = ObjectId { partition, log_index, random };
    // Sums of block numbers must not overflow.
    Some(ObjectLayout { id, blocks: i32::try_from(blocks).ok()? as u32, block_bytes, key: None })
}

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
    /// Removes the objects from a manifest that the store cannot copy, or whose blobs the repository has.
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
    pub async fn copy_objects(&mut self, manifest: &mut Manifest) {
        self.select_objects(manifest);
        let mut has_failed = false;
        for (place, blob) in blobs_with_objects(manifest).collect::<Vec<_>>() {
            if !has_failed && let Err(error) = self.copy_blob(&place, blob).await {
                tracing::warn!("the nodes send the data instead: {error:#}");
                has_failed = true;
            }
            blob.object.take_if(|_| has_failed);
        }
    }

    async fn copy_blob(&mut self, place: &str, blob: &v1::Blob) -> anyhow::Result<()> {
        let repository = self.repository;
        let source = blob.object.as_ref().and_then(|object| repository.source_of(object));
        let source = source.context("the object is in another bucket")?;
        let mut chunks = chunks_of(repository, DATA, place, blob);
        chunks.retain(|chunk| !self.contains(chunk));
        let copies = futures::stream::iter(chunks).map(|chunk| repository.copy_chunk(&source, chunk));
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

    async fn copy_chunk(&self, source: &Path, chunk: Chunk) -> anyhow::Result<Chunk> {
        let CopiedChunk { layout, number } = chunk.copy.as_ref().context("the object is invalid")?;
        let name = layout.id.chunk_name(*number);
        let from = source.parts().chain(name.split('/').map(Into::into)).collect();
        self.objects.copy(&from, &chunk.name, chunk.bytes).await?;
        Ok(chunk)
    }
}
