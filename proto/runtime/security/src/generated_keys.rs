//! A folder with the first keys of an installation, which its servers create themselves. Several servers can
//! share it.

use std::fs::File;
use std::path::Path;

use flotilla_platform::private;

use crate::credentials::{GrantRow, KeyFile, NewKey, replace_file};
use crate::{FileError, Secret};

/// The key file with the hash of the administrator's key.
pub const API_KEYS_FILE: &str = "keys.json";
/// The administrator's key. No server reads it.
pub const ADMIN_KEY_FILE: &str = "admin.key";
/// The shared key of the members of a cluster.
pub const CLUSTER_KEY_FILE: &str = "cluster.key";
const CLUSTER_KEY_BYTES: usize = 32;

/// Creates [`API_KEYS_FILE`] and [`ADMIN_KEY_FILE`], unless the former exists.
///
/// # Errors
/// The folder is not writable.
pub fn create_api_key(folder: &Path) -> Result<(), FileError> {
    create_once(folder, API_KEYS_FILE, |path| {
        let mut keys = KeyFile::default();
        let grants = vec![GrantRow::parse("admin")?];
        let key = keys.create(NewKey { name: "admin".to_owned(), grants, ..NewKey::default() })?;
        // After a crash in between, the next start creates both files again.
        replace_file(&folder.join(ADMIN_KEY_FILE), key.expose()).map_err(|error| error.to_string())?;
        keys.save(path).map_err(|error| error.reason)
    })
}

/// Creates [`CLUSTER_KEY_FILE`], unless it exists.
///
/// # Errors
/// The folder is not writable.
pub fn create_cluster_key(folder: &Path) -> Result<(), FileError> {
    create_once(folder, CLUSTER_KEY_FILE, |path| {
        replace_file(path, Secret::random(CLUSTER_KEY_BYTES)?.expose()).map_err(|error| error.to_string())
    })
}

fn create_once(
    folder: &Path,
    name: &str,
    create: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<(), FileError> {
    let path = folder.join(name);
    let failure = |error| FileError::new(&path, error);
    private::create_dir_all(folder).map_err(failure)?;
    let lock = private::open(File::options().write(true), &folder.join("LOCK")).map_err(failure)?;
    lock.lock().map_err(failure)?;
    if path.try_exists().map_err(failure)? {
        return Ok(());
    }
    create(&path).map_err(|reason| FileError::new(&path, reason))?;
    flotilla_platform::file::sync_dir(folder).map_err(failure)
}
