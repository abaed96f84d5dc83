//! The write index and the version of each row of a sealed segment: see [`SegmentView`](crate::SegmentView).
//!
//! Both are equal for most rows, so the second file is optional. A [staged](crate::store) segment is written
//! before its rows become visible. Its rows count as written by the command that commits it, which only the
//! manifest records.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::mmap::Mmap;
use flotilla_index::distance::prefetch::prefetch;
use flotilla_model::ids::LogIndex;

use super::header::SegmentHeader;
use crate::Fault;

/// The name dates from version 0.1.0, in which the write index was the version.
pub(super) const WRITE_INDEXES: &str = "versions";
pub(super) const VERSIONS: &str = "record_versions";

#[derive(Debug)]
pub(crate) struct RowVersions {
    write_indexes: Mmap,
    versions: Option<Mmap>,
    /// The log index at which the staged segment was committed; 0 for other segments.
    committed_at: AtomicU64,
}

impl RowVersions {
    /// Opens the files and verifies every byte.
    pub(super) fn open(dir: &Path, header: &SegmentHeader) -> Result<RowVersions, Fault> {
        let has_versions = header.files.iter().any(|file| file.name == VERSIONS);
        Ok(RowVersions {
            write_indexes: map_numbers(dir, header, WRITE_INDEXES)?,
            versions: has_versions.then(|| map_numbers(dir, header, VERSIONS)).transpose()?,
            committed_at: AtomicU64::new(0),
        })
    }

    pub fn write_index(&self, row: u32) -> LogIndex {
        number(&self.write_indexes, row).max(self.committed_at())
    }

    /// A commit increases the version by as much as the write index.
    pub fn version(&self, row: u32) -> u64 {
        let written_at = number(&self.write_indexes, row);
        let version = self.versions.as_ref().map_or(written_at, |versions| number(versions, row));
        version.saturating_add(self.committed_at().saturating_sub(written_at))
    }

    pub fn committed_at(&self) -> LogIndex {
        self.committed_at.load(Ordering::Relaxed)
    }

    /// Must precede the first view that contains the segment.
    pub fn commit(&self, index: LogIndex) {
        self.committed_at.store(index, Ordering::Relaxed);
    }

    pub(super) fn prefetch(&self, row: u32) {
        prefetch(self.write_indexes.get(row as usize * 8..).unwrap_or_default(), 1);
    }
}

fn map_numbers(dir: &Path, header: &SegmentHeader, name: &str) -> Result<Mmap, Fault> {
    let map = header.file(dir, name)?.map_checked(dir)?;
    if map.len() != header.rows as usize * 8 {
        let reason = format!("{} bytes long, but {} rows need 8 bytes each", map.len(), header.rows);
        return Err(Fault::damaged(dir.join(name), 0, reason));
    }
    Ok(map)
}

/// Returns 0 after the last row.
fn number(map: &Mmap, row: u32) -> u64 {
    map.as_chunks::<8>().0.get(row as usize).map_or(0, |word| u64::from_le_bytes(*word))
}
