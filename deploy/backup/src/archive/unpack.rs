//! Unpacks an untrusted archive. Its checksums only detect accidents, so this module also limits all names
//! and sizes. The nodes check the files and the records.

use std::io::{self, Read as _};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::{Buf, Bytes};
use flotilla_env::names::is_portable;
use flotilla_env::{fs, task};
use flotilla_model::limits::{MESSAGE_BYTES_MAX, PARTITIONS_MAX};
use flotilla_model::schema::{check_max, check_name};
use flotilla_proto::v1::blob::Kind;
use futures::stream::{BoxStream, Fuse};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use prost::Message as _;
use ring::digest;

use super::scratch::ScratchSpace;
use super::tar;
use crate::envelope::hex;
use crate::repository::FORMAT;
use crate::{Manifest, Repository};

/// Size of an object, and of the manifest after decompression, in bytes.
const ENTRY_BYTES_MAX: usize = 16 << 20;
/// Enough for 4 TiB.
const ENTRIES_MAX: usize = 1 << 19;
/// Number of tags, lengths and values in a manifest. An empty message has 2 bytes, but hundreds in memory.
const MANIFEST_VALUES_MAX: usize = 1 << 20;
const FOREIGN_FILE: &str = "the file is not a snapshot of Flotilla: it does not contain a collection config \
    in its format. Qdrant's own snapshot files are not supported: copy the collection from a running Qdrant, \
    see `Coming from Qdrant` in the documentation";
const USE_COMMAND: &str = "unpack the file with `tar`, and use `flotilla restore`";

pub(super) struct UnpackedArchive {
    pub checksum: String,
    /// The size of all objects.
    bytes: u64,
}

pub(super) async fn unpack(
    content: BoxStream<'static, io::Result<Bytes>>,
    scratch: &ScratchSpace,
) -> anyhow::Result<UnpackedArchive> {
    let digest = digest::Context::new(&digest::SHA256);
    let mut reader = ArchiveReader { parts: content.fuse(), rest: Bytes::new(), digest };
    let mut block = reader.read(tar::BLOCK_BYTES).await?;
    ensure!(matches!(tar::parse_header(&block), Some((FORMAT, _))), FOREIGN_FILE);
    let mut entries = 0;
    let mut bytes = 0;
    while let Some((name, len)) = tar::parse_header(&block) {
        entries += 1;
        bytes += len as u64;
        ensure!(is_object_name(name), "the file contains the unexpected entry {name:?}");
        check_max("file", "entries", ENTRIES_MAX, entries)?;
        check_max(name, "bytes", ENTRY_BYTES_MAX, len)?;
        let stored = reader.read(len).await?;
        let path = scratch.path.join(name);
        let scratch = scratch.clone();
        let write = task::spawn_background(move || {
            scratch.check_room(len)?;
            path.parent().into_iter().try_for_each(fs::create_dir_all)?;
            anyhow::Ok(std::fs::write(path, stored)?)
        });
        write.await??;
        reader.read(tar::padding(len).len()).await?;
        block = reader.read(tar::BLOCK_BYTES).await?;
    }
    // This read also detects further bytes.
    block.extend(reader.read(tar::END.len()).await?);
    ensure!(block == tar::END, "the file is truncated or damaged after its entry {entries}");
    Ok(UnpackedArchive { checksum: hex(reader.digest.finish().as_ref()), bytes })
}

fn is_object_name(name: &str) -> bool {
    match name.split_once('/') {
        Some(("backups" | "data", file)) => check_name("name", file).is_ok() && is_portable(file),
        _ => name == FORMAT,
    }
}

impl UnpackedArchive {
    /// Returns the repository and its only manifest, which has one collection.
    pub async fn open(&self, scratch: &ScratchSpace) -> anyhow::Result<(Repository, Manifest)> {
        let store = Arc::new(LocalFileSystem::new_with_prefix(&scratch.path)?);
        let repository = Repository::in_store(store, "".into(), "archive", Default::default()).await?;
        let ids = repository.backup_ids().await?;
        let [id] = &ids[..] else { bail!("the file must contain one backup, got {}", ids.len()) };
        let compressed = repository.read(&format!("backups/{id}")).await?;
        let bytes = self.bytes;
        Ok((repository, task::spawn_cpu(move || decode_manifest(&compressed, bytes)).await??))
    }
}

fn decode_manifest(compressed: &[u8], archive_bytes: u64) -> anyhow::Result<Manifest> {
    let mut encoded = Vec::new();
    let read = zstd::Decoder::new(compressed)?.take(ENTRY_BYTES_MAX as u64 + 1).read_to_end(&mut encoded);
    read.map_err(|error| anyhow!("the manifest is damaged: {error}"))?;
    let mut input = LimitedInput { rest: &encoded, reads_left: MANIFEST_VALUES_MAX };
    let decoded = Manifest::decode(&mut input);
    ensure!(
        encoded.len() <= ENTRY_BYTES_MAX && input.reads_left > 0,
        "the manifest exceeds {ENTRY_BYTES_MAX} bytes or {MANIFEST_VALUES_MAX} values: {USE_COMMAND}"
    );
    let manifest = decoded.context("the manifest is damaged")?;
    let [collection] = &manifest.cut.collections[..] else {
        bail!("the file must contain one collection, got {}: {USE_COMMAND}", manifest.cut.collections.len())
    };
    check_max("manifest", "partitions", PARTITIONS_MAX as usize, collection.partitions.len())?;
    let mut remaining_bytes = archive_bytes;
    let mut records = 0_u64;
    for content in collection.partitions.iter().flat_map(|partition| &partition.content) {
        records = records.checked_add(content.records).context("the manifest lists too many records")?;
        for blob in &content.blobs {
            remaining_bytes = remaining_bytes
                .checked_sub(blob.bytes)
                .context("the manifest lists more data than the file contains")?;
            ensure!(blob.object.is_none(), "the manifest refers to an object outside of the file");
            // A restore decodes a page as a whole.
            if blob.kind() != Kind::Files {
                check_max("manifest", "bytes in a page", MESSAGE_BYTES_MAX, blob.bytes as usize)?;
            }
        }
    }
    Ok(manifest)
}

/// An encoded message that contains only zeros after a number of reads, so that its decoding fails.
struct LimitedInput<'a> {
    rest: &'a [u8],
    reads_left: usize,
}

impl Buf for LimitedInput<'_> {
    fn remaining(&self) -> usize {
        self.rest.len()
    }

    fn chunk(&self) -> &[u8] {
        // Zero is not a valid tag.
        if self.reads_left == 0 { &tar::END[..self.rest.len().min(tar::END.len())] } else { self.rest }
    }

    fn advance(&mut self, bytes: usize) {
        self.reads_left = self.reads_left.saturating_sub(1);
        self.rest.advance(bytes);
    }
}

struct ArchiveReader {
    parts: Fuse<BoxStream<'static, io::Result<Bytes>>>,
    /// The unread bytes of the last part.
    rest: Bytes,
    digest: digest::Context,
}

impl ArchiveReader {
    /// Returns fewer bytes only at the end of the archive.
    async fn read(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            if self.rest.is_empty() {
                let Some(part) = self.parts.try_next().await? else { break };
                self.digest.update(&part);
                self.rest = part;
            }
            bytes.extend_from_slice(&self.rest.split_to(self.rest.len().min(len - bytes.len())));
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::v1;

    use super::*;

    fn manifest(blob: v1::Blob) -> Vec<u8> {
        let content = Some(v1::PartitionContent { blobs: vec![blob], ..Default::default() });
        let partitions = vec![v1::CutPartition { content, ..Default::default() }];
        let mut manifest = Manifest::default();
        manifest.cut.collections.push(v1::CutCollection { partitions, ..Default::default() });
        manifest.encode_to_vec()
    }

    #[test]
    fn small_manifests_cannot_cause_large_allocations() {
        let page = v1::Blob { kind: Kind::WrittenRows.into(), bytes: 1 << 29, ..Default::default() };
        let files = vec![v1::BlobFile::default(); MANIFEST_VALUES_MAX];
        for (encoded, expected) in [
            (vec![0; ENTRY_BYTES_MAX + 1], "the manifest exceeds"),
            (manifest(v1::Blob { files, ..Default::default() }), "the manifest exceeds"),
            (manifest(v1::Blob { bytes: u64::MAX, ..Default::default() }), "more data than the file"),
            (manifest(page), "bytes in a page"),
            (
                manifest(v1::Blob { object: Some(Default::default()), ..Default::default() }),
                "outside of the file",
            ),
            (Vec::new(), "one collection, got 0"),
        ] {
            let error = decode_manifest(&zstd::encode_all(&encoded[..], 1).unwrap(), 1 << 30).unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }
}
