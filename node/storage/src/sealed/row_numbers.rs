//! A file with one 64-bit number for each row of a sealed segment.

use std::path::Path;

use flotilla_env::SegmentFile;

use super::header::SegmentHeader;
use crate::Fault;

#[derive(Debug)]
pub(super) struct RowNumbers(pub SegmentFile);

impl RowNumbers {
    /// Opens the file and verifies every byte.
    pub fn open(dir: &Path, header: &SegmentHeader, name: &str) -> Result<RowNumbers, Fault> {
        let file = header.file(dir, name)?.open_checked(dir)?;
        if file.len() != header.rows as usize * 8 {
            let reason = format!("{} bytes long, but {} rows need 8 bytes each", file.len(), header.rows);
            return Err(Fault::damaged(dir.join(name), 0, reason));
        }
        Ok(RowNumbers(file))
    }

    /// Returns `None` if the header does not list the file.
    pub fn open_optional(dir: &Path, header: &SegmentHeader, name: &str) -> Result<Option<Self>, Fault> {
        let is_listed = header.files.iter().any(|file| file.name == name);
        is_listed.then(|| RowNumbers::open(dir, header, name)).transpose()
    }

    /// Returns 0 after the last row.
    pub fn get(&self, row: u32) -> u64 {
        self.0.as_chunks().0.get(row as usize).map_or(0, |word| u64::from_le_bytes(*word))
    }

    pub fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        self.0.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word))
    }
}
