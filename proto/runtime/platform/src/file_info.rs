//! The attributes of files and disks for which the standard library has no portable form.

use std::time::SystemTime;

/// The attributes of a file or a folder.
#[derive(Clone, Copy, Debug)]
pub struct FileInfo {
    /// The numbers of the device and of the inode. All hard links of a file have the same ones.
    pub id: (u64, u64),
    /// The number of hard links.
    pub links: u64,
    /// The size of the allocated blocks, which can be above or below the length.
    pub allocated_bytes: u64,
    /// Whether it is a folder.
    pub is_dir: bool,
    /// `None` unless the system reports a creation time that a rename keeps.
    pub created: Option<SystemTime>,
}

/// The size of a file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// The space that this process can still use.
    pub free_bytes: u64,
    /// Includes the used space.
    pub total_bytes: u64,
}
