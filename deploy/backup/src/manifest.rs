//! Manifests of backups and markers, and the objects that they need. A manifest is a protobuf message,
//! compressed with zstd, so that later versions can add fields.

use std::collections::BTreeMap;
use std::io::Read as _;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use flotilla_env::objects::{BLOCK_BYTES, ObjectId, ObjectLayout};
use flotilla_model::key_set::KeySet;
use flotilla_proto::convert::schema_from_wire;
use flotilla_proto::server_files::key_files;
use flotilla_proto::v1;
use flotilla_storage::backup::ContentDigest;
use futures::{Stream, StreamExt as _};
use prost::Message as _;

use crate::repository::{COPIES, DATA};
use crate::store_client::OBJECT_BYTES_MAX;
use crate::{Omissions, Repository};

/// Maximum size of the part of a blob in one object, in bytes. It is part of the format.
const CHUNK_BYTES: u64 = 8 << 20;

/// Describes a backup or a marker.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Manifest {
    /// The collections, with the content of each partition.
    #[prost(message, required, tag = "1")]
    pub cut: v1::ConsistentCut,
    /// Whether the caller selected the collections. Otherwise the manifest contains all of them.
    #[prost(bool, tag = "2")]
    pub is_partial: bool,
    /// Size of the objects that the repository did not have yet, in bytes.
    #[prost(uint64, tag = "3")]
    pub sent_bytes: u64,
    /// Time from the cut to the last upload, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub duration_ms: u64,
    /// For a marker: the id of the cut that its changes refer to. 0 for a backup.
    #[prost(uint64, tag = "5")]
    pub parent: u64,
    /// For a backup: the clusters whose backups this cluster continues, each with the time of its last state
    /// before this cluster began, in milliseconds since 1970.
    #[prost(btree_map = "string, uint64", tag = "6")]
    pub predecessors: BTreeMap<String, u64>,
    /// Whether a user has requested the backup. The retention of a schedule then keeps it.
    #[prost(bool, tag = "7")]
    pub is_requested: bool,
}

/// The main facts of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSummary {
    /// Such as `20261221T100000.123Z-5f3a`. The order of ids is that of the times.
    pub id: String,
    /// Id of the cut.
    pub cut: u64,
    /// Time of the cut, in milliseconds since 1970.
    pub time_ms: u64,
    /// Id of the cluster.
    pub cluster: String,
    /// See [`Manifest::predecessors`].
    pub predecessors: BTreeMap<String, u64>,
    /// Names of the collections.
    pub collections: Vec<String>,
    /// See [`Manifest::is_partial`].
    pub is_partial: bool,
    /// See [`Manifest::is_requested`].
    pub is_requested: bool,
    /// The collections that were not available. `collections` contains those with an earlier state.
    pub omitted: Omissions,
    /// Whether the backup contains the hashes of the API keys.
    pub has_api_keys: bool,
    /// Number of records in all collections.
    pub records: u64,
    /// Size of all data, in bytes. Other backups may share it.
    pub bytes: u64,
    /// See [`Manifest::sent_bytes`].
    pub sent_bytes: u64,
    /// See [`Manifest::duration_ms`].
    pub duration_ms: u64,
}

/// The part of a blob in one object.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub name: String,
    /// Index of the blob in its partition.
    pub blob: usize,
    /// Whether the blob is a page of changes, and not files.
    pub is_page: bool,
    pub offset: u64,
    pub bytes: u64,
    /// Set if the object is a copy, and has no envelope.
    pub copy: Option<CopiedChunk>,
}

/// One chunk of an object of `storage.objects`.
#[derive(Clone, Debug)]
pub(crate) struct CopiedChunk {
    pub layout: ObjectLayout,
    pub number: u32,
}

/// Returns `None` if the blob has no object, or an invalid one.
fn layout_of(blob: &v1::Blob) -> Option<ObjectLayout> {
    let v1::BlobObject { partition, log_index, random, block_bytes, .. } = *blob.object.as_ref()?;
    let blocks = (1..=BLOCK_BYTES).contains(&block_bytes).then(|| blob.bytes.div_ceil(block_bytes.into()))?;
    let id = ObjectId { partition, log_index, random };
    // Sums of block numbers must not overflow.
    Some(ObjectLayout { id, blocks: i32::try_from(blocks).ok()? as u32, block_bytes, key: None })
}

impl Chunk {
    /// Returns the size of the object, in bytes.
    pub fn stored_len(&self, repository: &Repository) -> u64 {
        match &self.copy {
            Some(CopiedChunk { layout, number }) => layout.stored_bytes(*number),
            None => repository.envelope.stored_len(self.bytes),
        }
    }
}

/// Returns the text that separates the objects of a partition from all others.
pub(crate) fn place_of(collection_id: &str, partition: u64) -> String {
    format!("{collection_id} {partition}")
}

/// Returns the objects of a blob. The caller sets [`Chunk::blob`].
pub(crate) fn chunks_of(repository: &Repository, folder: &str, place: &str, blob: &v1::Blob) -> Vec<Chunk> {
    let layout = layout_of(blob);
    let step =
        layout.as_ref().map_or(CHUNK_BYTES, |layout| layout.bytes_of(layout.chunk_blocks(0).end).max(1));
    let is_page = blob.kind() != v1::blob::Kind::Files;
    let mut chunks = Vec::new();
    for (number, offset) in (0..).zip((0..blob.bytes).step_by(step as usize)) {
        let name = if let Some(layout) = &layout {
            format!("{COPIES}/{}", repository.envelope.hash(layout.id.chunk_name(number).as_bytes()))
        } else {
            let text = [format!("{place} {offset} ").as_bytes(), &blob.fingerprint].concat();
            format!("{folder}/{}", repository.envelope.hash(&text))
        };
        let copy = layout.clone().map(|layout| CopiedChunk { layout, number });
        chunks.push(Chunk { name, blob: 0, is_page, offset, bytes: step.min(blob.bytes - offset), copy });
    }
    chunks
}

/// A partition in a manifest.
#[derive(Clone, Copy)]
pub(crate) struct StoredPartition<'a> {
    pub manifest: &'a Manifest,
    pub collection: &'a v1::CutCollection,
    pub partition: &'a v1::CutPartition,
}

impl<'a> StoredPartition<'a> {
    pub fn blobs(self) -> &'a [v1::Blob] {
        self.partition.content.as_ref().map_or(&[], |content| &content.blobs)
    }

    /// Returns the objects of the selected blobs, in their order.
    pub fn chunks(self, repository: &Repository, is_selected: impl Fn(&v1::Blob) -> bool) -> Vec<Chunk> {
        let is_marker = self.manifest.parent != 0;
        let folder = if is_marker { format!("pages/{:016x}", self.manifest.cut.id) } else { DATA.to_owned() };
        let place = place_of(&self.collection.id, self.partition.id);
        let mut chunks = Vec::new();
        for (index, blob) in self.blobs().iter().enumerate().filter(|(_, blob)| is_selected(blob)) {
            let of_blob = chunks_of(repository, &folder, &place, blob).into_iter();
            chunks.extend(of_blob.map(|chunk| Chunk { blob: index, ..chunk }));
        }
        chunks
    }
}

impl Manifest {
    pub(crate) fn partitions_of<'a>(&'a self, collection: &'a v1::CutCollection) -> Vec<StoredPartition<'a>> {
        collection
            .partitions
            .iter()
            .map(|partition| StoredPartition { manifest: self, collection, partition })
            .collect()
    }

    pub(crate) fn partitions(&self) -> Vec<StoredPartition<'_>> {
        self.cut.collections.iter().flat_map(|collection| self.partitions_of(collection)).collect()
    }

    /// Returns all objects that the manifest needs.
    pub(crate) fn chunks(&self, repository: &Repository) -> Vec<Chunk> {
        self.partitions().into_iter().flat_map(|partition| partition.chunks(repository, |_| true)).collect()
    }

    /// Returns the main facts.
    pub fn summary(&self) -> BackupSummary {
        let contents = self.cut.collections.iter().flat_map(|c| &c.partitions).flat_map(|p| &p.content);
        BackupSummary {
            id: format!("{}-{:04x}", id_prefix(self.cut.time_ms), self.cut.id as u16),
            cut: self.cut.id,
            cluster: self.cut.cluster.clone(),
            predecessors: self.predecessors.clone(),
            time_ms: self.cut.time_ms,
            collections: self.cut.collections.iter().map(name_of).map(str::to_owned).collect(),
            is_partial: self.is_partial,
            is_requested: self.is_requested,
            omitted: Omissions::of(&self.cut),
            has_api_keys: !key_files(&self.cut.server_files).is_empty(),
            records: contents.clone().map(|content| content.records).sum(),
            bytes: contents.flat_map(|content| &content.blobs).map(|blob| blob.bytes).sum(),
            sent_bytes: self.sent_bytes,
            duration_ms: self.duration_ms,
        }
    }
}

/// Returns the part of a backup's id that contains this time. Later times have greater texts.
pub(crate) fn id_prefix(time_ms: u64) -> String {
    let since_1970 = time::Duration::milliseconds(i64::try_from(time_ms).unwrap_or(i64::MAX));
    let time = time::OffsetDateTime::UNIX_EPOCH.saturating_add(since_1970);
    let (year, month, day) = time.to_calendar_date();
    let month = u8::from(month);
    let (hour, minute, second, milli) = time.to_hms_milli();
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}.{milli:03}Z")
}

pub(crate) fn name_of(collection: &v1::CutCollection) -> &str {
    collection.schema.as_ref().and_then(|schema| schema.spec.as_ref()).map_or("", |spec| &spec.name)
}

/// A collection that was deleted and restored again has the same id, but other partitions.
pub(crate) fn is_same_collection(a: &v1::CutCollection, b: &v1::CutCollection) -> bool {
    a.id == b.id && a.partitions.iter().zip(&b.partitions).any(|(a, b)| a.id == b.id)
}

/// Returns the keys that each partition owns.
pub(crate) fn owned_keys(schema: &v1::CollectionSchema) -> anyhow::Result<Vec<KeySet>> {
    let (spec, owners) = schema_from_wire(schema)?;
    let mut slots = vec![Vec::new(); spec.partitions as usize];
    owners.iter().enumerate().for_each(|(slot, owner)| slots[usize::from(*owner)].push(slot));
    Ok(slots.into_iter().map(|slots| KeySet::of(&spec.strategy, slots)).collect())
}

/// Returns the number of records of a collection, and their content digest as 32 hexadecimal digits. The
/// first markers after a restart or a change of a leader can lack the digest.
pub fn collection_totals(collection: &v1::CutCollection) -> anyhow::Result<(u64, Option<String>)> {
    totals(collection.schema.as_ref(), collection.partitions.iter().flat_map(|partition| &partition.content))
}

/// Describes the result of [`totals`] for an error.
pub(crate) fn totals_text((records, digest): &(u64, Option<String>)) -> String {
    let digest = digest.as_ref().map(|digest| format!(" with the digest {digest}"));
    format!("{records} records{}", digest.unwrap_or_default())
}

pub(crate) fn totals<'a>(
    schema: Option<&v1::CollectionSchema>,
    contents: impl IntoIterator<Item = &'a v1::PartitionContent>,
) -> anyhow::Result<(u64, Option<String>)> {
    let (spec, _) = schema_from_wire(schema.context("a collection has no schema")?)?;
    let mut records = 0;
    let mut digest = ContentDigest::default();
    let mut is_known = true;
    for content in contents {
        records += content.records;
        is_known &= !content.lacks_digests;
        digest.merge(&ContentDigest::from_wire(&content.digests));
    }
    Ok((records, is_known.then(|| digest.total(&spec))))
}

impl Repository {
    pub(crate) async fn write_manifest(&self, name: &str, manifest: &Manifest) -> anyhow::Result<()> {
        self.write(name, zstd::encode_all(&manifest.encode_to_vec()[..], 0)?.into()).await
    }

    pub(crate) async fn read_manifest(&self, name: &str) -> anyhow::Result<Manifest> {
        let compressed = self.read(name).await?;
        let mut encoded = Vec::new();
        zstd::Decoder::new(&compressed[..])?.take(OBJECT_BYTES_MAX).read_to_end(&mut encoded)?;
        Ok(Manifest::decode(&encoded[..])
            .map_err(|error| self.bad_object(name, &format!("damaged: {error}")))?)
    }

    /// Returns the manifest of a backup.
    pub async fn backup(&self, id: &str) -> anyhow::Result<Manifest> {
        self.read_manifest(&self.backup_name(id).await?).await
    }

    /// Returns the name of an existing backup's manifest. So an id from a user never becomes a path
    /// unchecked.
    pub(crate) async fn backup_name(&self, id: &str) -> anyhow::Result<String> {
        let exists = self.backup_ids().await?.iter().any(|other| other == id);
        ensure!(exists, "{} has no backup `{id}`; see `flotilla backup list`", self.url());
        Ok(format!("backups/{id}"))
    }

    pub(crate) async fn read_chunk(&self, chunk: &Chunk) -> anyhow::Result<Bytes> {
        let Chunk { name, bytes, .. } = chunk;
        self.throttle.take_in_advance(*bytes).await;
        let data = if let Some(CopiedChunk { layout, number }) = chunk.copy.clone() {
            let open = move |stored: Bytes| {
                layout.open_plain_chunk(number, &stored).context("the checksum of a block does not match")
            };
            // Zeros fill the last block.
            self.read_with(name, open).await?.slice(..*bytes as usize)
        } else {
            self.read(name).await?
        };
        ensure!(data.len() as u64 == *bytes, "{}/{name} is damaged: it has the wrong size", self.url());
        Ok(data)
    }

    /// Reads objects in parallel, and returns them in their order.
    pub(crate) fn read_chunks(
        &self,
        chunks: Vec<Chunk>,
    ) -> impl Stream<Item = anyhow::Result<(Chunk, Bytes)>> + Send + Unpin {
        futures::stream::iter(chunks)
            .map(move |chunk| async move { self.read_chunk(&chunk).await.map(|data| (chunk, data)) })
            .buffered(self.parallelism)
            .boxed()
    }
}
