//! Files and folders. On macOS, each sync of the standard library is an `F_FULLFSYNC`, which reaches the
//! medium.

use std::fs::{File, Metadata, TryLockError};
use std::io;
pub use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use crate::file_info::{DiskSpace, FileInfo};

/// Whether an open or mapped file can prevent its removal, its replacement, and a rename of its folders.
pub const PROTECTS_OPEN_FILES: bool = false;
/// Whether [`punch_hole`] can work.
pub const CAN_PUNCH_HOLES: bool = cfg!(target_os = "linux");
/// Whether [`read_cached`] can work.
pub const CAN_READ_CACHED: bool = cfg!(target_os = "linux");
/// The unit of `st_blocks`, on every file system.
const BLOCK_BYTES: u64 = 512;

/// Returns the attributes of an open file.
pub fn info(file: &File) -> io::Result<FileInfo> {
    file.metadata().map(convert)
}

/// Returns the attributes of a file or folder. Follows symbolic links.
pub fn info_at(path: &Path) -> io::Result<FileInfo> {
    path.metadata().map(convert)
}

fn convert(metadata: Metadata) -> FileInfo {
    FileInfo {
        id: (metadata.dev(), metadata.ino()),
        links: metadata.nlink(),
        allocated_bytes: metadata.blocks() * BLOCK_BYTES,
        is_dir: metadata.is_dir(),
        created: metadata.created().ok(),
    }
}

/// Returns the size of the file system that contains a folder.
pub fn disk_space(folder: &Path) -> io::Result<DiskSpace> {
    let space = rustix::fs::statvfs(folder)?;
    Ok(DiskSpace {
        free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
        total_bytes: space.f_blocks.saturating_mul(space.f_frsize),
    })
}

/// Makes the names in a folder durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Renames a file or folder atomically, and replaces an existing file.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)
}

/// Removes a folder with its content. Does not follow symbolic links.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    std::fs::remove_dir_all(path)
}

/// Locks a file until it is closed. Returns false if another handle has the lock. Others can still read it.
pub fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Reserves the disk space for the first `len` bytes, if the file system can. May extend the file.
pub fn reserve(file: &File, len: u64) -> io::Result<()> {
    // On macOS, the call also truncates a longer file.
    if cfg!(target_os = "macos") && file.metadata()?.len() >= len {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::empty(), 0, len) {
        Err(error) if ![Errno::OPNOTSUPP, Errno::NOTSUP].contains(&error) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the offset after which the file was never written; `None` if it is unknown.
pub fn data_end(file: &File) -> io::Result<Option<u64>> {
    // The recovery of the log depends on the result, which is only tested on Linux.
    if !cfg!(target_os = "linux") {
        return Ok(None);
    }
    let mut end = 0;
    loop {
        end = match seek(file, SeekFrom::Data(end)).and_then(|start| seek(file, SeekFrom::Hole(start))) {
            Ok(hole) if hole > end => hole,
            Err(Errno::NXIO) => return Ok(Some(end)),
            Ok(_) | Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
    }
}

/// Frees the space of a range, also in a mapped file. The range then contains zeros.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn punch_hole(file: &File, offset: u64, len: u64) -> io::Result<()> {
    cfg_select! {
        target_os = "linux" => {
            Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len)?)
        }
        _ => Err(io::Error::new(io::ErrorKind::Unsupported, "freeing parts of a mapped file requires Linux")),
    }
}

/// Reads only from the page cache. Returns fewer bytes or an error instead of waiting for the disk.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn read_cached(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    cfg_select! {
        target_os = "linux" => {
            let buffers = &mut [io::IoSliceMut::new(bytes)];
            Ok(rustix::io::preadv2(file, buffers, offset, rustix::io::ReadWriteFlags::NOWAIT)?)
        }
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Opens a file for scattered reads, without read-ahead.
pub fn open_for_random_reads(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random)?;
    Ok(file)
}

/// Whether the file system counts links exactly, and keeps the lock of a closed file while it is mapped.
pub fn keeps_locks_of_maps(file: &File) -> bool {
    const EXT4: i128 = 0xef53;
    const XFS: i128 = 0x5846_5342;
    cfg!(target_os = "linux")
        && rustix::fs::fstatfs(file).is_ok_and(|system| matches!(i128::from(system.f_type), EXT4 | XFS))
}
