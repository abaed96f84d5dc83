//! The points at which tests replace disks, tasks and clocks. The program sets none of them.
//!
//! The replacements are in `tests/env` and `tests/sim`. They are not behind a Cargo feature, because the
//! tests would then compile all crates of the node a second time.

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_platform::FileInfo;
use flotilla_platform::file::FileExt;

use crate::file_op::FileOp;
pub use crate::open_mode::OpenMode;
use crate::steady_clock::SteadyClock;

/// If set, computations and blocking loops run as tasks of the calling runtime, and use its time.
pub static VIRTUAL_TIME: OnceLock<VirtualTime> = OnceLock::new();
/// Returns the disk that receives all calls for a path, instead of the operating system.
pub static FIND_DISK: OnceLock<FindDisk> = OnceLock::new();
/// Runs before a file call. Its error replaces the call.
pub static BEFORE_FILE_CALL: OnceLock<fn(FileOp, &Path) -> io::Result<()>> = OnceLock::new();

type FindDisk = fn(&Path) -> Option<Arc<dyn VirtualDisk>>;

/// These functions apply to the simulated host that calls them.
#[derive(Clone, Copy, Debug)]
pub struct VirtualTime {
    /// Offset of the host's wall clock, in milliseconds.
    pub clock_skew_ms: fn() -> i64,
    /// The time of day of the host's process.
    pub steady_clock: fn() -> &'static SteadyClock,
    /// Duration of the host's next computation.
    pub computation_time: fn() -> Duration,
    /// Duration of the next sync of the host's log.
    pub sync_time: fn() -> Duration,
}

/// Each method has the contract of the function with the same name in [`crate::fs`].
#[allow(missing_docs)]
pub trait VirtualDisk {
    fn open(self: Arc<Self>, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VirtualFile>>;
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>>;
    fn exists(&self, path: &Path) -> bool;
    fn is_dir(&self, path: &Path) -> io::Result<bool>;
    fn info(&self, path: &Path) -> io::Result<FileInfo>;
    fn link_count(&self, path: &Path) -> io::Result<u64>;
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    fn free_bytes(&self) -> u64;
    fn total_bytes(&self) -> u64;
    fn protects_open_files(&self) -> bool;
}

/// An open file of a [`VirtualDisk`], with the contracts of [`crate::fs::File`].
#[allow(missing_docs, clippy::len_without_is_empty)]
pub trait VirtualFile: FileExt + io::Read + io::Write + io::Seek + Debug + Send + Sync {
    fn len(&self) -> io::Result<u64>;
    fn content(&self) -> io::Result<Vec<u8>>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;
    fn sync_all(&self) -> io::Result<()>;
    /// Locks the file exclusively. Returns false if it is already locked.
    fn lock(&self) -> bool;
    fn unlock(&self);
}

/// Returns the virtual disk that contains this path.
pub fn disk_of(path: &Path) -> Option<Arc<dyn VirtualDisk>> {
    FIND_DISK.get()?(path)
}
