//! Finds the damaged files of a segment, and classifies them by their repair.
//!
//! | file | repair |
//! |---|---|
//! | a graph | remove it, and build it again |
//! | header, Bloom filter, inverted index, payload index | write the segment again from its rows |
//! | keys, versions, expiry times, vectors, payloads | none on this node |

use std::sync::atomic::Ordering;

use flotilla_env::fs;

use super::{PAYLOAD_DIR, SealedSegment, SegmentHeader, keys};
use crate::Fault;
use crate::payload_index::PAYLOADS_FILE;

/// The damaged files of a segment that contain no data of their own.
#[derive(Debug, Default)]
pub(crate) struct SegmentDamage {
    /// The fault of the first damaged graph.
    pub graph: Option<Fault>,
    /// The faults of the files that a rewrite of the segment replaces.
    pub derived: Vec<Fault>,
}

/// Whether a new segment can be written without reading this file.
fn is_derived(name: &str) -> bool {
    match name.split_once('/') {
        Some((folder, file)) => folder == PAYLOAD_DIR && file != PAYLOADS_FILE,
        None => name == keys::BLOOM || name.starts_with("inverted."),
    }
}

impl SealedSegment {
    /// Verifies every byte of every file.
    pub fn verify(&self) -> Result<(), Fault> {
        let SegmentDamage { graph, derived } = self.find_damage()?;
        derived.into_iter().chain(graph).next().map_or(Ok(()), Err)
    }

    /// Verifies every byte of every file, and returns the damage that this node can repair.
    ///
    /// # Errors
    /// If a file with the data of rows is damaged or cannot be read.
    pub fn find_damage(&self) -> Result<SegmentDamage, Fault> {
        let dir = &self.files.dir;
        let mut derived = Vec::from_iter(SegmentHeader::read(dir).err());
        for entry in &self.files.header.files {
            match entry.verify(dir) {
                Err(fault) if is_derived(&entry.name) => derived.push(fault),
                Err(Fault::Io { file, .. }) if matches!(fs::exists(&file), Ok(false)) => {
                    return Err(Fault::damaged(file, 0, "the file is missing"));
                }
                result => result?,
            }
        }
        Ok(SegmentDamage { graph: self.verify_graphs().err(), derived })
    }

    /// Verifies every byte of the graphs.
    pub fn verify_graphs(&self) -> Result<(), Fault> {
        let dir = &self.files.dir;
        self.graphs.iter().flatten().try_for_each(|(entry, _)| entry.file.verify(dir))
    }

    /// Whether the background must write the segment again from its rows, without the use of its indexes.
    pub fn needs_rewrite(&self) -> bool {
        self.files.needs_rewrite.load(Ordering::Relaxed)
    }

    /// See [`SealedSegment::needs_rewrite`].
    pub fn request_rewrite(&self) {
        self.files.needs_rewrite.store(true, Ordering::Relaxed);
    }
}
