//! Files and folders that only their owner and the administrators can use.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use tempfile::TempDir;

/// Opens a file, and creates a private one if it is missing.
pub fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    restrict(options.create(true)).open(path)
}

/// Makes a new file private, if these options create one in a folder from [`create_dir_all`].
pub fn restrict(options: &mut OpenOptions) -> &mut OpenOptions {
    options.mode(0o600)
}

/// Creates a private folder and its parents. An existing folder keeps its permissions.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates a private folder with a random name.
pub fn temp_dir_in(parent: &Path, prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(prefix).permissions(Permissions::from_mode(0o700)).tempdir_in(parent)
}

/// Whether a folder from [`temp_dir_in`] belongs to the user of this process.
pub fn is_own(folder: &Path) -> io::Result<bool> {
    Ok(folder.symlink_metadata()?.uid() == rustix::process::geteuid().as_raw())
}

/// Gives a new file the permissions of the one that it will replace.
pub fn copy_permissions(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::set_permissions(to, Permissions::from_mode(from.metadata()?.mode() & 0o777))
}
