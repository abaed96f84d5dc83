//! Copies small ranges of a mapped file without page faults.
//!
//! A page fault maps at least 64 KiB of cached pages, so scattered reads through a map soon make the whole
//! file resident. A read call maps nothing, but it needs a file descriptor. The process keeps a limited
//! number of them, and opens other files for each read.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_platform::file::{CAN_READ_CACHED, FileExt as _, info, open_for_random_reads, read_cached};

/// Maximum number of descriptors that all readers keep open together: a quarter of the usual soft limit.
const KEPT_FILES_MAX: usize = 256;

static KEPT_FILES: AtomicUsize = AtomicUsize::new(0);

/// Reads a sealed file on a real disk, without read-ahead. The caller keeps a map of the file, and uses it if
/// a read fails.
#[derive(Debug)]
pub struct UnmappedReader {
    path: PathBuf,
    /// Another file can get the same path while the map exists, for example from a Raft snapshot.
    identity: (u64, u64),
    kept: OnceLock<KeptFile>,
}

/// A descriptor that counts towards [`KEPT_FILES_MAX`].
#[derive(Debug)]
struct KeptFile(File);

impl Drop for KeptFile {
    fn drop(&mut self) {
        KEPT_FILES.fetch_sub(1, Ordering::Relaxed);
    }
}

impl UnmappedReader {
    /// Creates a reader for this file. Keeps no descriptor yet.
    pub fn new(path: &Path, file: &File) -> io::Result<UnmappedReader> {
        Ok(UnmappedReader { path: path.to_owned(), identity: info(file)?.id, kept: OnceLock::new() })
    }

    /// Fills `bytes` from `offset` on.
    ///
    /// # Errors
    /// Also if the file was moved or removed, or if the process has no free descriptor.
    pub fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.with_file(|file| file.read_exact_at(bytes, offset))
    }

    /// Like [`UnmappedReader::read`], but does not wait for the disk. Returns false if `bytes` is incomplete.
    pub fn read_cached(&self, bytes: &mut [u8], offset: u64) -> bool {
        CAN_READ_CACHED
            && self.with_file(|file| read_cached(file, bytes, offset)).is_ok_and(|len| len == bytes.len())
    }

    fn with_file<T>(&self, read: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        if let Some(KeptFile(file)) = self.kept.get() {
            return read(file);
        }
        let file = open_for_random_reads(&self.path)?;
        if info(&file)?.id != self.identity {
            return Err(io::ErrorKind::NotFound.into());
        }
        let result = read(&file);
        let has_room = KEPT_FILES.fetch_add(1, Ordering::Relaxed) < KEPT_FILES_MAX;
        let kept = KeptFile(file);
        if has_room {
            self.kept.get_or_init(|| kept);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs;
    use crate::segment_file::tests::DESCRIPTORS;

    #[test]
    fn readers_keep_a_limited_number_of_descriptors() {
        let _guard = DESCRIPTORS.lock();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sealed");
        fs::write_atomic(&path, b"twelve bytes").unwrap();
        let readers: Vec<_> = (0..2 * KEPT_FILES_MAX)
            .map(|_| UnmappedReader::new(&path, &File::open(&path).unwrap()).unwrap())
            .collect();
        for reader in &readers {
            let mut bytes = [0; 5];
            reader.read(&mut bytes, 7).unwrap();
            assert_eq!(&bytes, b"bytes");
            assert!(!reader.read_cached(&mut bytes, 8), "the range exceeds the file");
        }
        assert_eq!(readers.iter().filter(|reader| reader.kept.get().is_some()).count(), KEPT_FILES_MAX);
        drop(readers);
        assert_eq!(KEPT_FILES.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn other_file_at_the_same_path_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sealed");
        fs::write_atomic(&path, b"old").unwrap();
        let _kept_inode = File::open(&path).unwrap();
        let reader = UnmappedReader::new(&path, &File::open(&path).unwrap()).unwrap();
        fs::remove_file(&path).unwrap();
        fs::write_atomic(&path, b"new").unwrap();
        assert!(reader.read(&mut [0; 3], 0).is_err());
    }
}
