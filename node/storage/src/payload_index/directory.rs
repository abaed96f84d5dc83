//! Implements tantivy's `Directory` on `flotilla_env`: files are written once and mapped for reading.
//!
//! While a folder is **built**, it is not durable and nothing refers to it; [`BlockChecksums::seal`] syncs
//! all of it at the end. A **sealed** folder is read-only, and each block's checksum is verified before its
//! bytes are returned. There are no lock files or file watchers, because a folder has only one writer and is
//! written only once.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use flotilla_env::{SegmentFile, fs};
use tantivy::directory::error::{DeleteError, LockError, OpenReadError, OpenWriteError};
use tantivy::directory::{
    AntiCallToken, DirectoryLock, FileHandle, Lock, OwnedBytes, TerminatingWrite, WatchCallback, WatchHandle,
    WritePtr,
};
use tantivy::{Directory, HasLen, TantivyError};

use super::super::Fault;
use super::VerifyMode;
use super::block_checksums::{BlockChecksums, BlockVerifier};

/// Size of the buffer of a file that is written. With 8 KiB, the system calls took 12 % of the CPU time of a
/// node under writes.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// A folder with tantivy files.
#[derive(Clone, Debug)]
pub(super) struct TantivyFolder {
    dir: PathBuf,
    /// The checksums of a sealed folder, and when they are verified; `None` while the folder is built.
    checksums: Option<(Arc<BlockChecksums>, VerifyMode)>,
    /// The error if the disk was full during the build: tantivy reduces some errors to text.
    disk_full: Arc<OnceLock<String>>,
}

impl TantivyFolder {
    /// Creates a folder that is being built.
    pub(super) fn building(dir: &Path) -> TantivyFolder {
        TantivyFolder { dir: dir.to_owned(), checksums: None, disk_full: Arc::default() }
    }

    /// Opens a sealed folder.
    pub(super) fn sealed(dir: &Path, checksums: BlockChecksums, verify_mode: VerifyMode) -> TantivyFolder {
        TantivyFolder { checksums: Some((Arc::new(checksums), verify_mode)), ..TantivyFolder::building(dir) }
    }

    /// Converts an error during the build to a [`Fault`].
    pub(super) fn fault(&self, error: TantivyError) -> Fault {
        match self.disk_full.get() {
            Some(reason) => Fault::Io { file: self.dir.clone(), reason: reason.clone(), is_full: true },
            None => super::fault(&self.dir, error),
        }
    }

    pub(super) fn map(&self, path: &Path) -> Result<VerifiedFile, OpenReadError> {
        let full_path = self.dir.join(path);
        let file = VerifiedFile::unverified(&full_path).map_err(|error| open_error(error, path))?;
        let Some((checksums, verify_mode)) = &self.checksums else { return Ok(file) };
        let guard = checksums.guard(&full_path, file.len()).map_err(|error| open_error(error, path))?;
        if file.remote.is_some() {
            // The cache verifies its blocks. These checksums would also cover bytes that are not loaded.
            return Ok(file);
        }
        if *verify_mode == VerifyMode::OnOpen {
            guard.verify(&file.bytes, &(0..file.len())).map_err(|error| open_error(error, path))?;
        }
        Ok(VerifiedFile { guard: Some(guard), ..file })
    }

    fn refuse_if_sealed(&self) -> io::Result<()> {
        match self.checksums {
            None => Ok(()),
            Some(_) => Err(io::Error::new(io::ErrorKind::PermissionDenied, "the folder is sealed")),
        }
    }
}

fn open_error(error: io::Error, path: &Path) -> OpenReadError {
    match error.kind() {
        io::ErrorKind::NotFound => OpenReadError::FileDoesNotExist(path.to_owned()),
        _ => OpenReadError::wrap_io_error(error, path.to_owned()),
    }
}

/// A mapped file, with checksums if its folder is sealed.
#[derive(Debug)]
pub(super) struct VerifiedFile {
    bytes: OwnedBytes,
    guard: Option<BlockVerifier>,
    /// The same file, if it is in the object store.
    pub(super) remote: Option<SegmentFile>,
}

impl VerifiedFile {
    pub(super) fn in_memory(bytes: Vec<u8>) -> VerifiedFile {
        VerifiedFile { bytes: OwnedBytes::new(bytes), guard: None, remote: None }
    }

    /// Maps a file without checksums.
    pub(super) fn unverified(path: &Path) -> io::Result<VerifiedFile> {
        let file = SegmentFile::open(path)?;
        let remote = file.remote().is_some().then(|| file.clone());
        Ok(VerifiedFile { bytes: OwnedBytes::new(file), guard: None, remote })
    }

    /// Returns these bytes. Verifies the checksums of their blocks on the first read.
    #[inline]
    pub(super) fn read(&self, range: std::ops::Range<usize>) -> io::Result<&[u8]> {
        let read = self.bytes.get(range.clone()).ok_or_else(|| {
            let reason = format!("cannot read bytes {range:?}: the file has {} bytes", self.bytes.len());
            io::Error::new(io::ErrorKind::UnexpectedEof, reason)
        })?;
        if let Some(guard) = &self.guard {
            guard.verify(&self.bytes, &range)?;
        } else if let Some(file) = &self.remote {
            file.load(range).map_err(io::Error::other)?;
        }
        Ok(read)
    }

    /// Returns the bytes from `from` on without verification. Callers must not trust them.
    pub(super) fn peek(&self, from: usize) -> &[u8] {
        self.bytes.get(from..).unwrap_or_default()
    }
}

impl HasLen for VerifiedFile {
    fn len(&self) -> usize {
        self.bytes.len()
    }
}

impl FileHandle for VerifiedFile {
    fn read_bytes(&self, range: std::ops::Range<usize>) -> io::Result<OwnedBytes> {
        self.read(range.clone())?;
        Ok(self.bytes.slice(range))
    }
}

/// A file being written; synced later with the rest of the folder.
struct TantivyFile {
    file: fs::File,
    disk_full: Arc<OnceLock<String>>,
}

/// Stores the error if the disk is full.
fn note_disk_full<T>(disk_full: &OnceLock<String>, result: io::Result<T>) -> io::Result<T> {
    result.inspect_err(|error| {
        if fs::is_full(error) {
            // Only the first error is stored.
            let _ = disk_full.set(error.to_string());
        }
    })
}

impl Write for TantivyFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        note_disk_full(&self.disk_full, self.file.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        note_disk_full(&self.disk_full, self.file.flush())
    }
}

impl TerminatingWrite for TantivyFile {
    fn terminate_ref(&mut self, _: AntiCallToken) -> io::Result<()> {
        self.flush()
    }
}

impl Directory for TantivyFolder {
    fn get_file_handle(&self, path: &Path) -> Result<Arc<dyn FileHandle>, OpenReadError> {
        Ok(Arc::new(self.map(path)?))
    }

    fn delete(&self, path: &Path) -> Result<(), DeleteError> {
        self.refuse_if_sealed().and_then(|()| fs::remove_file(&self.dir.join(path))).map_err(|error| {
            match error.kind() {
                io::ErrorKind::NotFound => DeleteError::FileDoesNotExist(path.to_owned()),
                _ => DeleteError::IoError { io_error: Arc::new(error), filepath: path.to_owned() },
            }
        })
    }

    fn exists(&self, path: &Path) -> Result<bool, OpenReadError> {
        match &self.checksums {
            Some((checksums, _)) => Ok(path.to_str().is_some_and(|name| checksums.contains(name))),
            None => fs::exists(&self.dir.join(path))
                .map_err(|error| OpenReadError::wrap_io_error(error, path.to_owned())),
        }
    }

    fn open_write(&self, path: &Path) -> Result<WritePtr, OpenWriteError> {
        let opened = self.refuse_if_sealed().and_then(|()| fs::create_new(&self.dir.join(path)));
        match note_disk_full(&self.disk_full, opened) {
            Ok(file) => {
                let file = TantivyFile { file, disk_full: self.disk_full.clone() };
                Ok(BufWriter::with_capacity(WRITE_BUFFER_BYTES, Box::new(file)))
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(OpenWriteError::FileAlreadyExists(path.to_owned()))
            }
            Err(error) => Err(OpenWriteError::wrap_io_error(error, path.to_owned())),
        }
    }

    fn atomic_read(&self, path: &Path) -> Result<Vec<u8>, OpenReadError> {
        let mapped = self.map(path)?;
        mapped.read(0..mapped.len()).map(<[u8]>::to_vec).map_err(|error| open_error(error, path))
    }

    /// Not atomic, because a folder is not read before it is sealed.
    fn atomic_write(&self, path: &Path, data: &[u8]) -> io::Result<()> {
        self.refuse_if_sealed()?;
        note_disk_full(
            &self.disk_full,
            fs::create(&self.dir.join(path)).and_then(|mut file| file.write_all(data)),
        )
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }

    fn acquire_lock(&self, _: &Lock) -> Result<DirectoryLock, LockError> {
        Ok(DirectoryLock::from(Box::new(())))
    }

    fn watch(&self, _: WatchCallback) -> tantivy::Result<WatchHandle> {
        Ok(WatchHandle::empty())
    }
}
