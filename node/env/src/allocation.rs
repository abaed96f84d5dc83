//! The disk space of one entry of a folder.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;

/// The unit of `st_blocks`, on every file system.
const BLOCK_BYTES: u64 = 512;

/// The result of [`allocation`](crate::fs::allocation).
#[derive(Clone, Copy, Debug)]
pub struct Allocation {
    /// Size of the allocated blocks, which can be above or below the length.
    pub bytes: u64,
    /// Whether the entry is a folder.
    pub is_dir: bool,
    /// Device and inode, if other paths can lead to the same entry: for folders and files with hard links.
    pub shared_id: Option<(u64, u64)>,
}

impl Allocation {
    pub(crate) fn of(metadata: &Metadata) -> Allocation {
        Allocation {
            bytes: metadata.blocks() * BLOCK_BYTES,
            is_dir: metadata.is_dir(),
            shared_id: (metadata.is_dir() || metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino())),
        }
    }
}
