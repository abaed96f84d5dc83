//! Files and folders on Windows.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::windows::fs::{FileExt as _, OpenOptionsExt as _};
use std::os::windows::io::AsRawHandle as _;
use std::path::Path;
use std::ptr::null_mut;
use std::time::Duration;

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_DIR_NOT_EMPTY, ERROR_INVALID_FUNCTION, ERROR_LOCK_VIOLATION,
    ERROR_SHARING_VIOLATION,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_ADD_SUBDIRECTORY, FILE_ATTRIBUTE_DIRECTORY, FILE_FLAG_BACKUP_SEMANTICS,
    FILE_FLAG_RANDOM_ACCESS, GetDiskFreeSpaceExW, GetFileInformationByHandle, LockFile,
};

use super::call::{check, has_code, long_path};
use crate::file_info::{DiskSpace, FileInfo};

/// The exact rules depend on the version of Windows and on the file system.
pub const PROTECTS_OPEN_FILES: bool = true;
/// Windows cannot free parts of a mapped file.
pub const CAN_PUNCH_HOLES: bool = false;
/// Each read can wait for the disk.
pub const CAN_READ_CACHED: bool = false;
/// The longest pause for a file in use. All pauses together take twice as long.
const FILE_PAUSE_MAX: Duration = Duration::from_millis(4_096);
/// The same for a folder. Callers can continue after this failure.
const FOLDER_PAUSE_MAX: Duration = Duration::from_millis(256);

/// Reads and writes at an offset. Unlike on Unix, they move the position of the file.
pub trait FileExt {
    /// Returns the number of bytes read, which is 0 at the end of the file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Returns the number of bytes written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;

    /// Returns `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match self.read_at(&mut bytes[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => done += count,
            }
        }
        Ok(())
    }

    /// Repeats partial writes.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match self.write_at(&bytes[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => done += count,
            }
        }
        Ok(())
    }
}

impl FileExt for File {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.seek_read(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.seek_write(bytes, offset)
    }
}

/// The allocated size is the length, because Flotilla creates no sparse files here.
pub fn info(file: &File) -> io::Result<FileInfo> {
    let mut found = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open, and the structure is writable.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &mut found) })?;
    let index = u64::from(found.nFileIndexHigh) << 32 | u64::from(found.nFileIndexLow);
    Ok(FileInfo {
        id: (found.dwVolumeSerialNumber.into(), index),
        links: found.nNumberOfLinks.into(),
        allocated_bytes: u64::from(found.nFileSizeHigh) << 32 | u64::from(found.nFileSizeLow),
        is_dir: found.dwFileAttributes & FILE_ATTRIBUTE_DIRECTORY != 0,
        // A file that replaces another one can receive its creation time (file system tunneling).
        created: None,
    })
}

/// Opens the file for a moment.
pub fn info_at(path: &Path) -> io::Result<FileInfo> {
    info(&open_entry(path, 0)?)
}

/// Opens a file or a folder with these access rights.
fn open_entry(path: &Path, access: u32) -> io::Result<File> {
    File::options().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

/// Both figures respect the quota of the user.
pub fn disk_space(folder: &Path) -> io::Result<DiskSpace> {
    // The path of a network share must end with a separator.
    let name = long_path(&folder.join(""))?;
    let mut space = DiskSpace { free_bytes: 0, total_bytes: 0 };
    // SAFETY: the name ends with a zero, and the last result is optional.
    check(unsafe {
        GetDiskFreeSpaceExW(name.as_ptr(), &mut space.free_bytes, &mut space.total_bytes, null_mut())
    })?;
    Ok(space)
}

/// Flushes the folder, and with it the journal of NTFS.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    // A flush requires a right to write. Users have this one even in the root of a drive.
    match open_entry(path, FILE_ADD_SUBDIRECTORY)?.sync_all() {
        // Network shares cannot flush a folder.
        Err(error) if has_code(&error, &[ERROR_INVALID_FUNCTION]) => Ok(()),
        result => result,
    }
}

/// Waits for a file that is open for a short time, for example in a virus scanner. Returns `PermissionDenied`
/// at once for a folder that is in use.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() && !to.is_dir() {
        return retry_while_in_use(FILE_PAUSE_MAX, || std::fs::rename(from, to));
    }
    std::fs::rename(from, to).map_err(|error| {
        if is_in_use(&error) { io::Error::new(ErrorKind::PermissionDenied, error) } else { error }
    })
}

/// Waits for entries that are open for a short time.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    retry_while_in_use(FOLDER_PAUSE_MAX, || std::fs::remove_dir_all(path))
}

fn is_in_use(error: &io::Error) -> bool {
    has_code(error, &[ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION, ERROR_DIR_NOT_EMPTY])
}

fn retry_while_in_use(pause_max: Duration, call: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let mut pause = Duration::from_millis(1);
    loop {
        match call() {
            Err(error) if is_in_use(&error) && pause <= pause_max => std::thread::sleep(pause),
            result => return result,
        }
        pause *= 2;
    }
}

/// Locks one byte far beyond the content, because others cannot read a locked range.
pub fn try_lock(file: &File) -> io::Result<bool> {
    // SAFETY: the handle is open.
    match check(unsafe { LockFile(file.as_raw_handle(), 1 << 30, 0, 1, 0) }) {
        Err(error) if has_code(&error, &[ERROR_LOCK_VIOLATION]) => Ok(false),
        result => result.map(|()| true),
    }
}

/// NTFS allocates the space when a file is extended.
pub fn reserve(file: &File, len: u64) -> io::Result<()> {
    if file.metadata()?.len() < len { file.set_len(len) } else { Ok(()) }
}

/// Returns `None`.
pub fn data_end(_: &File) -> io::Result<Option<u64>> {
    Ok(None)
}

/// Returns `Unsupported`.
pub fn punch_hole(_: &File, _offset: u64, _len: u64) -> io::Result<()> {
    Err(io::Error::new(ErrorKind::Unsupported, "freeing parts of a mapped file requires Linux"))
}

/// Returns `Unsupported`.
pub fn read_cached(_: &File, _: &mut [u8], _offset: u64) -> io::Result<usize> {
    Err(ErrorKind::Unsupported.into())
}

/// Opens a file without read-ahead.
pub fn open_for_random_reads(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(FILE_FLAG_RANDOM_ACCESS).open(path)
}

/// Returns false.
pub fn keeps_locks_of_maps(_: &File) -> bool {
    false
}
