//! The parts of a server's configuration that backups contain.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use flotilla_model::placement::PlacementMap;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::server_files::{API_KEYS_FILE, CLUSTER_KEYS_FILE, ROUTER_SETTINGS_FILE, SETTINGS_FILE};
use flotilla_security::cluster_keys;

/// The settings and the hashes of the API keys. Neither contains secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerFiles {
    /// The configured keys, as lines with environment variables.
    pub settings: String,
    /// The file with the hashes of the API keys.
    pub api_keys_file: Option<PathBuf>,
    /// On a shard node: the folder with the files that the routers have sent. Their keys replace those of the
    /// node, which only protect its metrics.
    pub routers_folder: Option<PathBuf>,
}

impl ServerFiles {
    /// Returns the content of each file by its name in a backup.
    pub(crate) fn read(&self, map: &PlacementMap) -> Result<BTreeMap<String, String>, ApiError> {
        let mut files = BTreeMap::new();
        files.insert(SETTINGS_FILE.to_owned(), self.settings.clone());
        files.extend(cluster_keys::to_key_file(map).map(|keys| (CLUSTER_KEYS_FILE.to_owned(), keys)));
        if let Some(path) = &self.api_keys_file {
            // Nodes and routers often share a configuration, but only the routers need the file.
            let keys = read_file(path, self.routers_folder.is_some())?;
            files.insert(API_KEYS_FILE.to_owned(), keys);
        }
        if let Some(folder) = &self.routers_folder {
            for name in [API_KEYS_FILE, ROUTER_SETTINGS_FILE] {
                let content = read_file(&folder.join(name), true)?;
                if !content.is_empty() {
                    files.insert(name.to_owned(), content);
                }
            }
        }
        files.retain(|_, content| !content.is_empty());
        Ok(files)
    }
}

/// Returns an empty text for a missing file that `is_optional`.
fn read_file(path: &Path, is_optional: bool) -> Result<String, ApiError> {
    match std::fs::read_to_string(path) {
        Err(error) if is_optional && error.kind() == ErrorKind::NotFound => Ok(String::new()),
        result => {
            result.map_err(|error| ApiError::Internal(format!("cannot read {}: {error}", path.display())))
        }
    }
}
