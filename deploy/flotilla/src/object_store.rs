//! Connects a node with the object store for its segments.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_backup::{EncryptionKey, StoreCa};
use flotilla_node::env::objects::ObjectStore;
use flotilla_node::objects::{Options, StoreOpener};

use crate::config::Config;

#[derive(Debug)]
struct BucketOpener {
    ca_file: Option<PathBuf>,
}

impl StoreOpener for BucketOpener {
    fn open(&self, url: &str) -> Result<Arc<dyn ObjectStore>, String> {
        let ca = self.ca_file.as_deref().map(StoreCa::read).transpose().context("backup.ca_file");
        let store = ca.and_then(|ca| flotilla_backup::open_segment_store(url, ca.unwrap_or_default()));
        store.map_err(|error| format!("{error:#}"))
    }
}

/// Reads the master keys. A node without a store needs them too, if the cluster has had one.
pub(crate) fn options(config: &Config) -> anyhow::Result<Options> {
    let storage = &config.storage;
    let keys = storage.objects_key_file.as_deref().map(EncryptionKey::read_all).transpose();
    let keys = keys.context("storage.objects_key_file")?.unwrap_or_default();
    Ok(Options {
        url: storage.objects.as_ref().map(|url| url.trim_end_matches('/').to_owned()),
        opener: Some(Arc::new(BucketOpener { ca_file: config.backup.ca_file.clone() })),
        master_keys: keys.iter().map(EncryptionKey::to_object_key).collect(),
        cache_bytes: storage.cache_bytes,
        interval: Duration::from_secs(storage.upload_seconds),
        ..Options::default()
    })
}
