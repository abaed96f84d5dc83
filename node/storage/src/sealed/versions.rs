//! The write index, the version and the origin of each row of a sealed segment: see
//! [`SegmentView`](crate::SegmentView).
//!
//! All are equal for most rows, so the last two files are optional. A [staged](crate::store) segment is
//! written before its rows become visible. Its rows count as written by the command that commits it, which
//! only the manifest records.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_index::distance::prefetch::prefetch;
use flotilla_model::ids::LogIndex;

use super::header::SegmentHeader;
use super::row_numbers::RowNumbers;
use crate::Fault;

/// The name dates from version 0.1.0, in which the write index was the version.
pub(super) const WRITE_INDEXES: &str = "versions";
pub(super) const VERSIONS: &str = "record_versions";
pub(super) const ORIGINS: &str = "origins";

#[derive(Debug)]
pub(crate) struct RowVersions {
    write_indexes: RowNumbers,
    versions: Option<RowNumbers>,
    origins: Option<RowNumbers>,
    /// The log index at which the staged segment was committed; 0 for other segments.
    committed_at: AtomicU64,
    /// The lowest and the highest origin in the files.
    bounds: OnceLock<(LogIndex, LogIndex)>,
    last_write: OnceLock<LogIndex>,
}

impl RowVersions {
    /// Opens the files and verifies every byte.
    pub(super) fn open(dir: &Path, header: &SegmentHeader) -> Result<RowVersions, Fault> {
        Ok(RowVersions {
            write_indexes: RowNumbers::open(dir, header, WRITE_INDEXES)?,
            versions: RowNumbers::open_optional(dir, header, VERSIONS)?,
            origins: RowNumbers::open_optional(dir, header, ORIGINS)?,
            committed_at: AtomicU64::new(0),
            last_write: OnceLock::new(),
            bounds: OnceLock::new(),
        })
    }

    pub fn write_index(&self, row: u32) -> LogIndex {
        self.write_indexes.get(row).max(self.committed_at())
    }

    pub fn origin_index(&self, row: u32) -> LogIndex {
        self.origins.as_ref().map_or_else(|| self.write_index(row), |origins| origins.get(row))
    }

    /// Whether the files contain a patched version of some row.
    pub fn has_origins(&self) -> bool {
        self.origins.is_some()
    }

    /// Returns the highest write index in the files.
    pub fn last_write(&self) -> LogIndex {
        *self.last_write.get_or_init(|| self.write_indexes.iter().max().unwrap_or(0))
    }

    /// Returns the range of the origins.
    pub fn origin_indexes(&self) -> RangeInclusive<LogIndex> {
        let (first, last) = *self.bounds.get_or_init(|| {
            let indexes = self.origins.as_ref().unwrap_or(&self.write_indexes).iter();
            indexes.fold((LogIndex::MAX, 0), |(first, last), index| (first.min(index), last.max(index)))
        });
        first.max(self.committed_at())..=last.max(self.committed_at())
    }

    /// A commit increases the version by as much as the write index.
    pub fn version(&self, row: u32) -> u64 {
        let written_at = self.write_indexes.get(row);
        let version = self.versions.as_ref().map_or(written_at, |versions| versions.get(row));
        version.saturating_add(self.committed_at().saturating_sub(written_at))
    }

    pub fn committed_at(&self) -> LogIndex {
        self.committed_at.load(Ordering::Relaxed)
    }

    /// Must precede the first view that contains the segment.
    pub fn commit(&self, index: LogIndex) {
        let previous = self.committed_at.swap(index, Ordering::Relaxed);
        assert_eq!(previous, 0, "a staged segment is committed once");
    }

    pub(super) fn prefetch(&self, row: u32) {
        prefetch(self.write_indexes.0.get(row as usize * 8..).unwrap_or_default(), 1);
    }
}
