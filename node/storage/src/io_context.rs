//! Converts I/O errors to faults that name the affected file.

use std::path::Path;

use flotilla_env::{Fault, removal};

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
    removal::remove_folder(dir).at_path(dir)
}
