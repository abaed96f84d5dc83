//! Lists the collections in all archives of a folder. Reads only the manifests.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::Path;

use anyhow::Context as _;
use flotilla_env::fs;
use flotilla_proto::api_error::ApiError;
use prost::Message as _;

use super::{ArchiveFolder, is_archive_name, run_file_calls, tar};
use crate::Manifest;
use crate::envelope::Envelope;
use crate::manifest::name_of;
use crate::store_client::OBJECT_BYTES_MAX;

/// The names of collections by their ids.
type Collections = BTreeMap<String, String>;

impl ArchiveFolder {
    /// Returns the collections of each archive, by the name of its file.
    pub async fn contents(&self) -> Result<BTreeMap<String, Collections>, ApiError> {
        let root = self.path.clone();
        let listing = run_file_calls("", move || {
            let mut contents = BTreeMap::new();
            let entries = if root.is_dir() { fs::read_dir(&root)? } else { Vec::new() };
            let folders = entries.into_iter().filter(|name| !name.starts_with('.')).chain([String::new()]);
            for folder in folders.filter(|name| root.join(name).is_dir()) {
                for name in fs::read_dir(&root.join(&folder))? {
                    let path = root.join(&folder).join(&name);
                    if is_archive_name(&name) && path.is_file() {
                        // A damaged or foreign file still has the records of the collection of its folder.
                        let collections = collections_in(&path)
                            .unwrap_or_else(|_| [(String::new(), folder.clone())].into());
                        contents.entry(name).or_insert_with(Collections::new).extend(collections);
                    }
                }
            }
            Ok(contents)
        });
        listing.await
    }
}

fn collections_in(path: &Path) -> anyhow::Result<Collections> {
    let mut file = io::BufReader::new(std::fs::File::open(path)?);
    let mut header = [0; tar::BLOCK_BYTES];
    loop {
        file.read_exact(&mut header)?;
        let (name, len) = tar::parse_header(&header).context("the archive has no manifest")?;
        if !name.starts_with("backups/") {
            file.seek_relative(i64::try_from(len + tar::padding(len).len())?)?;
            continue;
        }
        let mut stored = Vec::new();
        file.take(OBJECT_BYTES_MAX.min(len as u64)).read_to_end(&mut stored)?;
        let compressed = Envelope::new(None)?.open(name, stored)?;
        let mut encoded = Vec::new();
        zstd::Decoder::new(&compressed[..])?.take(OBJECT_BYTES_MAX).read_to_end(&mut encoded)?;
        let collections = Manifest::decode(&encoded[..])?.cut.collections;
        return Ok(collections.iter().map(|each| (each.id.clone(), name_of(each).to_owned())).collect());
    }
}
