//! Blocking file functions with errors that contain the path.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_platform::file::{self as system, FileExt as _};

/// An open file.
///
/// Clones share the position in the file. It is unspecified after a read at an offset.
#[derive(Clone, Debug)]
pub struct File {
    file: Arc<fs::File>,
    path: PathBuf,
}

/// Opens a file for reading.
pub fn open(path: &Path) -> io::Result<File> {
    File::with(fs::OpenOptions::new().read(true), path)
}

/// Creates or truncates a file for writing.
pub fn create(path: &Path) -> io::Result<File> {
    File::with(fs::OpenOptions::new().write(true).create(true).truncate(true), path)
}

/// Opens or creates a file for appending.
pub fn append(path: &Path) -> io::Result<File> {
    File::with(fs::OpenOptions::new().append(true).create(true), path)
}

impl File {
    fn with(options: &fs::OpenOptions, path: &Path) -> io::Result<File> {
        let file = options.open(path).map_err(|error| with_path(path, error))?;
        Ok(File { file: Arc::new(file), path: path.to_owned() })
    }

    /// Returns the file size in bytes.
    pub fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata().map_err(|error| with_path(&self.path, error))?.len())
    }

    /// Fills `bytes` from `offset`. Returns `UnexpectedEof` if the file is too short.
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset).map_err(|error| with_path(&self.path, error))
    }

    /// Reads some bytes from `offset`. Returns 0 at the end of the file.
    pub fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(bytes, offset).map_err(|error| with_path(&self.path, error))
    }

    /// Syncs data and metadata to disk (`fsync`).
    pub fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all().map_err(|error| with_path(&self.path, error))
    }
}

impl Read for File {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.file.read(bytes)
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(|error| with_path(&self.path, error))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Returns the extension of a path in lower case, or an empty text.
pub fn extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase()
}

/// Returns whether the path exists. Other errors than "not found" are returned.
pub fn exists(path: &Path) -> io::Result<bool> {
    path.try_exists().map_err(|error| with_path(path, error))
}

/// Returns whether the path leads to a pipe or a device. Many of them can be read only once.
pub fn is_stream(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Returns whether both paths lead to the same existing file.
pub fn is_same(path: &Path, other: &Path) -> bool {
    fs::canonicalize(path).is_ok_and(|path| fs::canonicalize(other).is_ok_and(|other| path == other))
}

/// Returns whether a file, which need not exist, is in a folder or one of its subfolders.
pub fn is_within(path: &Path, folder: &Path) -> bool {
    let parent = std::path::absolute(path).ok().and_then(|path| fs::canonicalize(path.parent()?).ok());
    parent.zip(fs::canonicalize(folder).ok()).is_some_and(|(parent, folder)| parent.starts_with(folder))
}

/// Replaces a file atomically. After a crash, it contains either the old or the new content. Writes
/// `<path>.new`, syncs it, renames it and syncs the folder.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut staged = path.to_owned();
    staged.as_mut_os_string().push(".new");
    let mut file = create(&staged)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    rename(&staged, path)
}

/// Renames a file, replaces an existing target and syncs the folder.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    system::rename(from, to).map_err(|error| with_path(from, error))?;
    let folder = to.parent().filter(|folder| !folder.is_empty()).unwrap_or(Path::new("."));
    system::sync_dir(folder).map_err(|error| with_path(folder, error))
}

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_contain_the_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let missing = open(&path).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        assert!(missing.to_string().contains("/f: "), "{missing}");
        append(&path).unwrap().write_all(b"one ").unwrap();
        append(&path).unwrap().write_all(b"two").unwrap();
        let file = open(&path).unwrap();
        assert_eq!(file.size().unwrap(), 7);
        let short = file.read_exact_at(&mut [0; 4], 5).unwrap_err();
        assert_eq!(short.kind(), io::ErrorKind::UnexpectedEof);
        assert!(short.to_string().contains("/f: "), "{short}");
    }

    #[test]
    fn atomic_write_replaces_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        write_atomic(&path, b"older").unwrap();
        write_atomic(&path, b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
