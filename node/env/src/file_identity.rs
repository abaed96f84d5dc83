//! Distinguishes a file from its copies.

use std::time::Duration;

/// The attributes that the file system assigns to a new file. A copy has other ones. A rename, a new owner, a
/// new mount and a snapshot of the whole volume keep them.
#[derive(Clone, Copy, Debug)]
pub struct FileIdentity {
    /// The inode number. File systems reuse the numbers of deleted files.
    pub inode: u64,
    /// The creation time since the Unix epoch; `None` if the system does not report it.
    pub created: Option<Duration>,
}

impl FileIdentity {
    /// Whether both belong to one file. Compares the creation times only if both have one.
    pub fn is_same_file(self, other: FileIdentity) -> bool {
        self.inode == other.inode && self.created.zip(other.created).is_none_or(|(own, other)| own == other)
    }
}
