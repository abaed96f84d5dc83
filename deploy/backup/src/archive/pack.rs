//! Writes an archive directly from a cut, one object at a time.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use flotilla_env::{fs, task};
use flotilla_proto::v1;
use object_store::memory::InMemory;
use ring::digest;

use super::scratch::ScratchSpace;
use super::tar;
use crate::connection::HeldCut;
use crate::create::{StoredObjects, read_chunk, uploads};
use crate::envelope::hex;
use crate::repository::FORMAT;
use crate::{Connection, Manifest, Repository, RepositoryOptions};

/// A complete and durable archive in a temporary folder.
pub(super) struct PackedArchive {
    pub path: PathBuf,
    /// The id of its backup.
    pub backup: String,
    pub checksum: String,
}

/// An empty `collection` selects all. The archive contains neither settings of the server nor API keys.
pub(super) async fn pack(
    server: &Connection,
    collection: &str,
    scratch: &ScratchSpace,
) -> anyhow::Result<PackedArchive> {
    let is_partial = !collection.is_empty();
    let collections = Vec::from_iter(is_partial.then(|| collection.to_owned()));
    let cut = HeldCut::take(server, v1::CutRequest { collections, ..Default::default() }).await?;
    let mut manifest = Manifest { is_partial, ..cut.describe(None).await? };
    let backup = manifest.summary().id;
    // This repository encodes the two small objects, and provides the names of the others.
    let options = RepositoryOptions { may_create: true, ..Default::default() };
    let repository = Repository::in_store(Arc::new(InMemory::new()), "".into(), "archive", options).await?;
    StoredObjects::list(&repository, &Default::default()).await?.select_objects(&mut manifest);
    let manifest_name = format!("backups/{backup}");
    repository.write_manifest(&manifest_name, &manifest).await?;

    let path = scratch.path.join("archive");
    let digest = digest::Context::new(&digest::SHA256);
    let mut writer = ArchiveWriter { file: fs::create(&path)?, digest, scratch: scratch.clone() };
    for name in [FORMAT.to_owned(), manifest_name] {
        let stored = repository.objects.get(&name).await?.context("an object is missing")?;
        writer = task::spawn_cpu(move || writer.append(&name, &stored)).await??;
    }
    for (request, chunk) in uploads(&cut, &repository, &manifest, None) {
        let data = cut.while_held(read_chunk(&cut, request, &chunk)).await?;
        let envelope = repository.envelope.clone();
        writer =
            task::spawn_background(move || writer.append(&chunk.name, &envelope.seal(&chunk.name, &data)?))
                .await??;
    }
    Ok(PackedArchive { path, backup, checksum: task::spawn_cpu(move || writer.finish()).await?? })
}

struct ArchiveWriter {
    file: fs::File,
    digest: digest::Context,
    scratch: ScratchSpace,
}

impl ArchiveWriter {
    fn append(mut self, name: &str, stored: &[u8]) -> anyhow::Result<ArchiveWriter> {
        self.scratch.check_room(stored.len())?;
        self.write(&tar::header(name, stored.len()))?;
        self.write(stored)?;
        self.write(tar::padding(stored.len()))?;
        Ok(self)
    }

    /// Returns the checksum.
    fn finish(mut self) -> std::io::Result<String> {
        self.write(&tar::END)?;
        self.file.sync_all()?;
        Ok(hex(self.digest.finish().as_ref()))
    }

    fn write(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.digest.update(bytes);
        self.file.write_all(bytes)
    }
}
