//! Shares the files of a segment with Raft snapshots, branches and the history.

use std::path::Path;

use flotilla_env::fs;

use super::remote::link_file;
use super::stored_digest::digest_path;
use super::{HEADER, SealedSegment, payload_dir};
use crate::Fault;
use crate::io_context::IoContext;

impl SealedSegment {
    /// Creates hard links to all files in the folder `target`, except those of patches.
    pub fn link_into(&self, target: &Path) -> Result<(), Fault> {
        let dir = &self.files.dir;
        fs::create_dir_all(&payload_dir(target)).at_path(target)?;
        for entry in self.entries() {
            link_file(&entry.path(dir), &entry.path(target), self.stub(entry).is_some())?;
        }
        link_file(&dir.join(HEADER), &target.join(HEADER), false)?;
        if self.has_stubs() && fs::exists(&digest_path(dir)).at_path(dir)? {
            link_file(&digest_path(dir), &digest_path(target), false)?;
        }
        for folder in [&payload_dir(target), target] {
            fs::sync_dir(folder).at_path(folder)?;
        }
        Ok(())
    }

    /// Whether another folder has links to the same files.
    pub fn is_linked(&self) -> bool {
        fs::link_count(&self.dir().join(HEADER)).is_ok_and(|count| count > 1)
    }

    /// Marks a segment that contains the rows of several states.
    pub fn allow_repeated_keys(&mut self) {
        self.has_repeated_keys = true;
    }

    /// See [`SealedSegment::allow_repeated_keys`].
    pub fn has_repeated_keys(&self) -> bool {
        self.has_repeated_keys
    }

    /// Whether the segment was written without the values of the vector with this ordinal.
    pub fn has_dropped(&self, ordinal: usize) -> bool {
        self.files.header.shapes.get(ordinal).is_some_and(|shape| shape.is_dropped)
    }
}
