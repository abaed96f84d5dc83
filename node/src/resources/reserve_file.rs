//! The file `RESERVE` in the data folder: allocated disk space without content.
//!
//! Deleting records needs space before it frees any: for the log, for a manifest, and for the live rows of a
//! segment. Rejecting writes does not keep that space free if another program fills the disk. So a node with
//! little free space allocates it, and releases it when such work is blocked.

use std::io;
use std::path::{Path, PathBuf};

use flotilla_env::fs;

const NAME: &str = "RESERVE";
/// The size is a multiple of this, so that small writes do not change it.
const STEP_BYTES: u64 = 1 << 20;

/// The reserve file of a data folder.
#[derive(Clone, Debug)]
pub struct ReserveFile {
    path: PathBuf,
    bytes: u64,
}

impl ReserveFile {
    /// Removes the file of an earlier process, because a start on a full disk needs its space.
    pub fn released(folder: &Path) -> io::Result<ReserveFile> {
        let path = folder.join(NAME);
        if fs::exists(&path)? {
            fs::remove_file(&path)?;
        }
        Ok(ReserveFile { path, bytes: 0 })
    }

    /// Returns the allocated size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Allocates or releases space. A size of 0 removes the file.
    pub fn resize(&mut self, bytes: u64) -> io::Result<()> {
        let bytes = bytes.next_multiple_of(STEP_BYTES);
        if bytes == self.bytes {
            return Ok(());
        }
        let exists = fs::exists(&self.path)?;
        if bytes > 0 {
            let file = if exists { fs::open_write(&self.path)? } else { fs::create(&self.path)? };
            if bytes < self.bytes {
                file.set_len(bytes)?;
            } else if let Err(error) = file.preallocate(bytes) {
                // Some file systems keep the part that they have allocated.
                file.set_len(self.bytes)?;
                return Err(error);
            }
        } else if exists {
            fs::remove_file(&self.path)?;
        }
        self.bytes = bytes;
        Ok(())
    }
}
