//! The ways to open a file, on real and simulated disks.

use std::fs::OpenOptions;

/// Mode for opening a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Existing file, read only.
    Read,
    /// Existing file, read and write.
    Existing,
    /// Creates the file, or truncates it to length 0.
    Create,
    /// Creates the file; an error if it exists.
    CreateNew,
    /// Creates the file if it is missing. Writes append to the end.
    Append,
}

impl OpenMode {
    pub(super) fn options(self) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true);
        match self {
            OpenMode::Read => &mut options,
            OpenMode::Existing => options.write(true),
            OpenMode::Create => options.write(true).create(true).truncate(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
            OpenMode::Append => options.append(true).create(true),
        };
        options
    }
}
