//! The plain files of a sealed segment: written sequentially with a running checksum, then mapped.

use std::path::{Path, PathBuf};

use bytemuck::AnyBitPattern;
use flotilla_env::SegmentFile;
use flotilla_env::fs::{self, File};
use flotilla_env::objects::{FileSource, ObjectFile};
use flotilla_env::transfer::{self, RunningChecksum};
use serde::{Deserialize, Serialize};

use crate::Fault;
use crate::io_context::IoContext;

const BUFFER: usize = 1 << 20;

/// A file as recorded in the segment's header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileEntry {
    /// Path inside the segment's folder.
    pub name: String,
    /// Length in bytes.
    pub len: u64,
    /// CRC-32 of the whole file.
    pub crc: u32,
}

/// A file being written.
pub(super) struct FileWriter {
    file: File,
    name: String,
    buffer: Vec<u8>,
    written: RunningChecksum,
}

impl FileWriter {
    pub fn create(dir: &Path, name: &str) -> Result<FileWriter, Fault> {
        let path = dir.join(name);
        let file = fs::create(&path).at_path(&path)?;
        let buffer = Vec::with_capacity(BUFFER);
        Ok(FileWriter { file, name: name.to_owned(), buffer, written: RunningChecksum::default() })
    }

    /// Appends bytes.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        if self.buffer.len() + bytes.len() > BUFFER {
            self.flush()?;
        }
        if bytes.len() >= BUFFER {
            return self.write_through(bytes);
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Number of bytes appended so far.
    pub fn bytes(&self) -> u64 {
        self.written.len + self.buffer.len() as u64
    }

    fn flush(&mut self) -> Result<(), Fault> {
        let mut buffer = std::mem::take(&mut self.buffer);
        self.write_through(&buffer)?;
        buffer.clear();
        self.buffer = buffer;
        Ok(())
    }

    fn write_through(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        assert!(self.buffer.is_empty(), "no bytes may overtake the buffered ones");
        self.file.write_at(bytes, self.written.len).at_path(self.file.path())?;
        self.written.update(bytes);
        Ok(())
    }

    /// Syncs the file. Its name is durable only after the folder is synced.
    pub fn finish(mut self) -> Result<FileEntry, Fault> {
        self.flush()?;
        self.file.sync_all().at_path(self.file.path())?;
        Ok(FileEntry { name: self.name, len: self.written.len, crc: self.written.crc() })
    }
}

impl FileEntry {
    /// Returns the entry of an existing file; reads all of it.
    pub fn of(dir: &Path, name: &str) -> Result<FileEntry, Fault> {
        let path = dir.join(name);
        let (len, crc) = transfer::checksum(&path).at_path(&path)?;
        Ok(FileEntry { name: name.to_owned(), len, crc })
    }

    /// Fills `bytes` from `offset` on, also from the object store. Does not verify them.
    pub fn read_piece(&self, dir: &Path, offset: u64, bytes: &mut [u8]) -> Result<(), Fault> {
        let path = self.path(dir);
        transfer::read_piece(&path, offset, bytes).at_path(&path)
    }

    /// Adds the next piece of a copy to `checksum`. After the last one, verifies the checksum, resets it for
    /// the next file, and returns true.
    pub fn verify_piece(
        &self,
        dir: &Path,
        checksum: &mut RunningChecksum,
        piece: &[u8],
    ) -> Result<bool, Fault> {
        checksum.update(piece);
        assert!(checksum.len <= self.len, "a copy passes each byte of a file once");
        if checksum.len < self.len {
            return Ok(false);
        }
        self.verify_crc(&self.path(dir), std::mem::take(checksum).crc()).map(|()| true)
    }

    /// Whether the file contains values of a vector.
    pub fn is_part(&self) -> bool {
        self.name.starts_with("vectors.")
    }

    /// Returns the file's path.
    pub fn path(&self, dir: &Path) -> PathBuf {
        dir.join(&self.name)
    }

    /// Fails if the file's length is wrong; does not read its content.
    pub fn check_len(&self, dir: &Path) -> Result<(), Fault> {
        let path = self.path(dir);
        let len = FileSource::open(&path).and_then(|file| file.bytes()).at_path(&path)?;
        self.verify_len(&path, len)
    }

    fn verify_len(&self, path: &Path, len: u64) -> Result<(), Fault> {
        if len == self.len {
            return Ok(());
        }
        Err(Fault::damaged(path, len.min(self.len), format!("{len} bytes long instead of {}", self.len)))
    }

    /// Fails if the file's length or checksum is wrong; reads all of it.
    pub fn verify(&self, dir: &Path) -> Result<(), Fault> {
        let mut budget = u64::MAX;
        self.verify_next(dir, &mut RunningChecksum::default(), &mut budget).map(drop)
    }

    /// Continues a verification after the bytes in `checksum`, and subtracts the bytes that it reads from
    /// `budget`. Returns false if the budget ends before the file. Of a remote file, it verifies only the
    /// stub.
    pub fn verify_next(
        &self,
        dir: &Path,
        checksum: &mut RunningChecksum,
        budget: &mut u64,
    ) -> Result<bool, Fault> {
        let path = self.path(dir);
        let FileSource::Local(file) = FileSource::open(&path).at_path(&path)? else {
            return ObjectFile::verify_stub(&path).map(|()| true);
        };
        if !checksum.read(&file, budget).at_path(&path)? {
            return Ok(false);
        }
        self.verify_len(&path, checksum.len)?;
        self.verify_crc(&path, checksum.crc()).map(|()| true)
    }

    /// Fails if the checksum is wrong.
    pub fn verify_crc(&self, path: &Path, crc: u32) -> Result<(), Fault> {
        if crc == self.crc {
            return Ok(());
        }
        Err(Fault::damaged(path, 0, format!("the checksum is {crc:08x} instead of {:08x}", self.crc)))
    }

    /// Opens the file. Checks its length, but not its content.
    pub fn open(&self, dir: &Path) -> Result<SegmentFile, Fault> {
        let path = self.path(dir);
        let file = SegmentFile::open(&path).at_path(&path)?;
        self.verify_len(&path, file.len() as u64)?;
        Ok(file)
    }

    /// Opens the file and verifies every byte.
    pub fn open_checked(&self, dir: &Path) -> Result<SegmentFile, Fault> {
        let file = self.open(dir)?;
        self.verify_crc(&self.path(dir), crc32fast::hash(&file))?;
        Ok(file)
    }
}

/// Casts the bytes to numbers in place. Maps are page-aligned, so this fails only if the length is not a
/// multiple of the number's size.
pub(super) fn cast<T: AnyBitPattern>(bytes: &[u8]) -> Option<&[T]> {
    if bytes.is_empty() { Some(&[]) } else { bytemuck::try_cast_slice(bytes).ok() }
}
