//! The parts of a server's configuration that backups contain.

use std::collections::BTreeMap;
use std::path::PathBuf;

use flotilla_proto::api_error::ApiError;

/// The settings and the hashes of the API keys. Neither contains secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerFiles {
    /// The configured keys, as lines with environment variables.
    pub settings: String,
    /// The file with the hashes of the API keys.
    pub api_keys_file: Option<PathBuf>,
}

impl ServerFiles {
    /// Returns the content of each file by its name in a backup.
    pub(crate) fn read(&self) -> Result<BTreeMap<String, String>, ApiError> {
        let mut files = BTreeMap::new();
        if !self.settings.is_empty() {
            files.insert("settings.env".to_owned(), self.settings.clone());
        }
        if let Some(path) = &self.api_keys_file {
            let unreadable =
                |error| ApiError::Internal(format!("cannot read security.api_keys_file: {error}"));
            files.insert("keys.json".to_owned(), std::fs::read_to_string(path).map_err(unreadable)?);
        }
        Ok(files)
    }
}
