//! Converts I/O errors to faults that name the affected file.

use std::path::Path;

use flotilla_env::{Fault, fs, removal};

pub(crate) trait IoContext<T> {
    /// Converts the error with [`Fault::io`].
    fn at_path(self, path: &Path) -> Result<T, Fault>;
}

impl<T> IoContext<T> for std::io::Result<T> {
    fn at_path(self, path: &Path) -> Result<T, Fault> {
        self.map_err(|error| Fault::io(path, &error))
    }
}

/// Removes a folder with its contents, if it exists.
pub(crate) fn remove_folder(dir: &Path) -> Result<(), Fault> {
    match removal::remove_folder(dir) {
        // On Windows, another program can keep a folder open. Without files, it is harmless.
        Err(_) if fs::read_tree(dir).is_ok_and(|tree| tree.files.is_empty()) => Ok(()),
        result => result.at_path(dir),
    }
}
