//! The steps that all copies of files share: Raft snapshots, shared segments, backups, restores, branches and
//! offloading. Their callers define the messages, and select the files.
//!
//! ```text
//! sender:    pieces ──> Throttle ──> read_piece
//! receiver:  IncomingFile ──> RunningChecksum ──> sync_tree ──> install
//! ```
//!
//! **Invariant.** A copy gets its final name only after its files are verified and durable.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::objects::FileSource;
use crate::{clock, fs};

/// The part of one file in a range of concatenated files.
#[derive(Debug)]
pub struct Piece {
    /// The index of the file.
    pub file: usize,
    /// The start in the file, in bytes.
    pub offset: u64,
    /// The position in a buffer that contains the range.
    pub bytes: Range<usize>,
}

/// Splits a range of the concatenation of files with these lengths. The range may exceed the files. An empty
/// file belongs to all ranges that touch it.
pub fn pieces(lengths: impl Iterator<Item = u64>, range: Range<u64>) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut file_start = 0_u64;
    for (file, len) in lengths.enumerate() {
        let file_end = file_start.saturating_add(len);
        let start = file_start.max(range.start);
        let end = file_end.min(range.end);
        if start < end || start == end && len == 0 {
            let bytes = (start - range.start) as usize..(end - range.start) as usize;
            pieces.push(Piece { file, offset: start - file_start, bytes });
        }
        file_start = file_end;
    }
    pieces
}

/// Fills `bytes` from the file at `path`, or from the object store if the disk has only its stub.
pub fn read_piece(path: &Path, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
    FileSource::open(path)?.read_exact_at(bytes, offset)
}

/// The checksum of the start of a file.
#[derive(Debug, Default)]
pub struct RunningChecksum {
    hasher: crc32fast::Hasher,
    /// Number of bytes that the checksum covers.
    pub len: u64,
}

impl RunningChecksum {
    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.len += bytes.len() as u64;
    }

    /// Adds the next bytes of the file, and subtracts them from `budget`. Returns whether it has reached the
    /// end of the file.
    pub fn read(&mut self, file: &fs::File, budget: &mut u64) -> io::Result<bool> {
        let mut buffer = vec![0; 1 << 18];
        while *budget > 0 {
            let len = (buffer.len() as u64).min(*budget) as usize;
            let count = file.read_at(&mut buffer[..len], self.len)?;
            if count == 0 {
                return Ok(true);
            }
            self.update(&buffer[..count]);
            *budget -= count as u64;
        }
        Ok(false)
    }

    /// Returns the CRC-32 of the bytes so far.
    pub fn crc(&self) -> u32 {
        self.hasher.clone().finalize()
    }
}

/// Returns the length and the CRC-32 of a file.
pub fn checksum(path: &Path) -> io::Result<(u64, u32)> {
    let mut checksum = RunningChecksum::default();
    let mut budget = u64::MAX;
    checksum.read(&fs::open(path)?, &mut budget)?;
    Ok((checksum.len, checksum.crc()))
}

/// A file that arrives in pieces. A failed sync removes it: reads could still return the lost bytes, so a
/// resumed transfer would accept them.
#[derive(Debug)]
pub struct IncomingFile(fs::File);

impl IncomingFile {
    /// Creates the file, or continues with its content.
    pub fn open(path: &Path) -> io::Result<IncomingFile> {
        if !fs::exists(path)? {
            fs::create(path)?;
        }
        // The handle of a new file would sync within its writes.
        fs::open_write(path).map(IncomingFile)
    }

    /// Returns the number of received bytes. A piece that starts later would leave a gap.
    pub fn received(&self) -> io::Result<u64> {
        self.0.len()
    }

    /// Writes a piece, and syncs at each multiple of [`fs::SYNC_STEP_BYTES`].
    pub fn write(&self, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let step_end = (offset + 1).next_multiple_of(fs::SYNC_STEP_BYTES as u64);
            let (part, rest) = bytes.split_at(bytes.len().min((step_end - offset) as usize));
            self.0.write_at(part, offset)?;
            offset += part.len() as u64;
            bytes = rest;
            if offset == step_end {
                self.0.sync_data().inspect_err(|_| drop(fs::remove_file(self.0.path())))?;
            }
        }
        Ok(())
    }

    /// Syncs the file. Its name is durable only after its folder is synced.
    pub fn finish(self) -> io::Result<()> {
        self.0.sync_all().inspect_err(|_| drop(fs::remove_file(self.0.path())))
    }
}

/// Makes a received folder durable: first [finishes](IncomingFile::finish) all files, then syncs their names.
pub fn sync_tree(root: &Path) -> io::Result<()> {
    let fs::FolderTree { files, folders } = fs::read_tree(root)?;
    files.iter().try_for_each(|file| IncomingFile(fs::open_write(&root.join(file))?).finish())?;
    folders.iter().try_for_each(|folder| fs::sync_dir(&root.join(folder)))
}

/// Renames a durable file or folder, and makes its new name durable.
pub fn install(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    to.parent().map_or(Ok(()), fs::sync_dir)
}

/// Deletes a folder when it is dropped. The folder need not exist.
#[derive(Debug)]
pub struct TemporaryFolder(pub PathBuf);

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_if_exists(&self.0) {
            tracing::warn!(%error, "cannot delete a temporary folder");
        }
    }
}

/// Spaces transfers, so that their mean rate stays below a limit. The default has no limit.
#[derive(Debug, Default)]
pub struct Throttle {
    bytes_per_second: AtomicU64,
    /// End of the time that the accepted bytes need at this rate.
    until: Mutex<Option<clock::Instant>>,
}

impl Throttle {
    /// Sets the limit; 0: none.
    pub fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits for the time of all earlier transfers, so that one of this size may start.
    pub async fn take(&self, bytes: usize) {
        if let Some(period) = self.reserve(bytes as u64) {
            tokio::time::sleep_until(period.start.to_tokio()).await;
        }
    }

    /// Also waits for the time of this transfer, so that even a single large one obeys the limit.
    pub async fn take_in_advance(&self, bytes: u64) {
        if let Some(period) = self.reserve(bytes) {
            tokio::time::sleep_until(period.end.to_tokio()).await;
        }
    }

    fn reserve(&self, bytes: u64) -> Option<Range<clock::Instant>> {
        let rate = Some(self.bytes_per_second.load(Ordering::Relaxed)).filter(|rate| *rate > 0)?;
        let mut until = self.until.lock();
        let now = clock::now();
        let start = until.unwrap_or(now).max(now);
        Some(start..*until.insert(start + Duration::from_secs_f64(bytes as f64 / rate as f64)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_env::fault_injection::{Failure, inject};

    #[test]
    fn pieces_cover_the_range_and_include_empty_files() {
        let split = |range| {
            let pieces = pieces([3, 0, 4].into_iter(), range).into_iter();
            Vec::from_iter(pieces.map(|piece| (piece.file, piece.offset, piece.bytes)))
        };
        assert_eq!(split(1..5), [(0, 1, 0..2), (1, 0, 2..2), (2, 0, 2..4)]);
        assert_eq!(split(0..3), [(0, 0, 0..3), (1, 0, 3..3)]);
        assert_eq!(split(5..99), [(2, 2, 0..2)]);
    }

    #[test]
    fn incoming_file_resumes_unless_a_sync_has_failed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let content: Vec<u8> = (0..fs::SYNC_STEP_BYTES + 9).map(|offset| (offset % 251) as u8).collect();
        IncomingFile::open(&path).unwrap().write(0, &content[..5]).unwrap();
        let file = IncomingFile::open(&path).unwrap();
        file.write(file.received().unwrap(), &content[5..]).unwrap();
        file.finish().unwrap();
        assert_eq!(checksum(&path).unwrap(), (content.len() as u64, crc32fast::hash(&content)));

        let _fault = inject(path.display().to_string(), fs::FileOp::Sync, Failure::Io, None);
        assert!(sync_tree(dir.path()).is_err() && !path.exists());
        assert!(IncomingFile::open(&path).unwrap().write(0, &content).is_err());
        assert!(!path.exists());
    }
}
