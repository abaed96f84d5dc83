//! The API keys that the meta group replicates. Each call looks its key up in the router's newest placement
//! map, so a revocation takes effect as soon as that map arrives.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use flotilla_model::placement::PlacementMap;
use flotilla_model::stored_key::{CLUSTER_KEYS_MAX, KEY_ENTRY_PREFIX, KEY_ORIGIN_ENTRY, StoredKey};
use flotilla_proto::api_error::ApiError;
use parking_lot::RwLock;

use crate::credentials::{KeyFile, KeyRow, Keys, NewKey};
use crate::secret::hex;
use crate::{Secret, derived_token};

type MapSource = dyn Fn() -> Option<Arc<PlacementMap>> + Send + Sync;

/// The keys of the cluster. Empty until [`ClusterKeys::follow`]. Clones share their state.
#[derive(Clone, Default)]
pub struct ClusterKeys {
    source: Arc<OnceLock<Box<MapSource>>>,
    /// Parsed keys, by the content of their entries. A changed entry is therefore never stale.
    cache: Arc<RwLock<HashMap<Vec<u8>, Arc<Keys>>>>,
}

impl ClusterKeys {
    /// Sets the function that returns the newest placement map. Ignores further calls.
    pub fn follow(&self, source: impl Fn() -> Option<Arc<PlacementMap>> + Send + Sync + 'static) {
        self.source.get_or_init(|| Box::new(source));
    }

    /// Returns the keys in which to look up `id`: the entry of the cluster overrides `file`, unless that
    /// revokes the key.
    pub(crate) fn select(&self, id: &str, file: Arc<Keys>) -> Result<Arc<Keys>, ApiError> {
        // A key with a public key is a restored copy, and the cluster may have revoked the original.
        let is_file_key = file.entry(id).is_some_and(|entry| entry.public_key.is_none() || entry.is_revoked);
        let Some(source) = self.source.get().filter(|_| !is_file_key) else { return Ok(file) };
        let map = source().ok_or_else(|| {
            ApiError::Unavailable("the router has not received the API keys of the cluster yet".to_owned())
        })?;
        let Some(entry) = map.entries.get(&StoredKey::entry_name(id)) else {
            // The cluster removes only revoked keys, so its own ones are never valid through a copy.
            let origin = key_origin(&map);
            let is_removed = origin.is_some() && file.entry(id).is_some_and(|copy| copy.origin == origin);
            return Ok(if is_removed { Arc::default() } else { file });
        };
        if let Some(keys) = self.cache.read().get(&entry[..]) {
            return Ok(keys.clone());
        }
        let mut single = KeyFile::default();
        single.keys.extend(decode(entry));
        // An entry that this version cannot interpret is an unknown key.
        let keys = Arc::new(Keys::new(&single).unwrap_or_default());
        let mut cache = self.cache.write();
        if cache.len() >= CLUSTER_KEYS_MAX {
            cache.clear();
        }
        cache.insert(entry.to_vec(), keys.clone());
        Ok(keys)
    }
}

impl std::fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKeys(..)")
    }
}

/// A key that the cluster has yet to store.
#[derive(Debug)]
pub struct GeneratedKey {
    /// Public part of the key.
    pub id: String,
    /// See [`StoredKey::definition`].
    pub definition: String,
    /// The whole key, for its owner.
    pub secret: Secret,
}

/// Creates a key that can sign [tokens](derived_token).
///
/// # Errors
/// The properties are invalid.
pub fn generate(key: NewKey, creator: &str) -> Result<GeneratedKey, String> {
    let (mut row, secret) = key.generate()?;
    row.public_key = Some(hex(&derived_token::public_key(&secret)?));
    row.creator = Some(creator.to_owned());
    let definition = serde_json::to_string(&row).map_err(|error| error.to_string())?;
    Ok(GeneratedKey { id: row.id, definition, secret })
}

/// Returns the keys of a tenant, or all keys, oldest first.
pub fn rows(map: &PlacementMap, tenant: Option<&str>) -> Vec<KeyRow> {
    let entries = map.entries_with_prefix(KEY_ENTRY_PREFIX).map(|(_, entry)| entry);
    let selected =
        entries.filter(|entry| tenant.is_none() || StoredKey::decode(entry).map(|key| key.tenant) == tenant);
    let mut rows: Vec<KeyRow> = selected.filter_map(|entry| decode(entry)).collect();
    rows.sort_by_key(|row| row.created);
    rows
}

/// Returns the content of a key file with the keys of the cluster, or `None` if it has none.
pub fn to_key_file(map: &PlacementMap) -> Option<String> {
    let mut file = KeyFile::default();
    file.keys = rows(map, None);
    file.keys.iter_mut().for_each(|row| row.origin = key_origin(map));
    serde_json::to_string(&file).ok().filter(|_| !file.keys.is_empty())
}

fn key_origin(map: &PlacementMap) -> Option<String> {
    Some(String::from_utf8_lossy(map.entries.get(KEY_ORIGIN_ENTRY)?).into_owned())
}

fn decode(entry: &[u8]) -> Option<KeyRow> {
    let key = StoredKey::decode(entry)?;
    let mut row: KeyRow = serde_json::from_str(key.definition).ok()?;
    row.revoked = key.is_revoked;
    Some(row)
}
