//! Finds the damaged files of a segment, and classifies them by their repair.
//!
//! | file | repair |
//! |---|---|
//! | a graph | remove it, and build it again |
//! | header, Bloom filter, inverted index, payload index | write the segment again from its rows |
//! | patches that are not folded, indexes of folded ones | the same |
//! | keys, versions, expiry times, vectors, payloads, folded values | none on this node |

use std::path::Path;
use std::sync::atomic::Ordering;

use flotilla_env::fs;
use flotilla_env::transfer::RunningChecksum;
use flotilla_index::AnyIndex;

use super::file::FileEntry;
use super::versions::{ORIGINS, VERSIONS, WRITE_INDEXES};
use super::{EXPIRIES, Folded, PAYLOAD_DIR, SealedSegment, SegmentHeader, is_graph_file, keys};
use crate::Fault;
use crate::payload_index::PAYLOADS_FILE;

const ROW_TABLES: [&str; 5] = [keys::KEYS, WRITE_INDEXES, VERSIONS, ORIGINS, EXPIRIES];

/// The damaged files of a segment that contain no data of their own.
#[derive(Debug, Default)]
pub(crate) struct SegmentDamage {
    /// The fault of the first damaged graph.
    pub graph: Option<Fault>,
    /// The faults of the files that a rewrite of the segment replaces.
    pub derived: Vec<Fault>,
}

/// The positions at which the next check of a segment continues.
#[derive(Debug, Default)]
pub(super) struct CheckProgress {
    indexes: FileCursor,
    data: FileCursor,
}

/// A position in a list of files that is checked again and again.
#[derive(Debug, Default)]
pub(super) struct FileCursor {
    file: usize,
    checksum: RunningChecksum,
}

impl FileCursor {
    /// Verifies the next `budget` bytes, but no file twice. Returns the files that are damaged or cannot be
    /// read.
    fn advance<'a>(
        &mut self,
        dir: &Path,
        files: &[&'a FileEntry],
        mut budget: u64,
    ) -> Vec<(&'a FileEntry, Fault)> {
        let mut faults = Vec::new();
        for _ in 0..files.len() {
            let entry = files[self.file];
            match entry.verify_next(dir, &mut self.checksum, &mut budget) {
                Ok(false) => break,
                Ok(true) => {}
                Err(fault) => faults.push((entry, fault)),
            }
            *self = FileCursor { file: (self.file + 1) % files.len(), checksum: RunningChecksum::default() };
        }
        faults
    }
}

/// Whether a new segment can be written without reading this file.
fn is_derived(name: &str) -> bool {
    match name.split_once('/') {
        Some((folder, file)) => folder == PAYLOAD_DIR && file != PAYLOADS_FILE,
        None => name == keys::BLOOM || name.starts_with("inverted."),
    }
}

impl SealedSegment {
    /// Verifies the keys, versions and expiry times again. A copy must not give damage a valid checksum.
    pub(super) fn verify_row_tables(&self, folded: Option<&Folded>) -> Result<(), Fault> {
        let groups = folded.iter().flat_map(|folded| &folded.folders);
        for (dir, files) in
            groups.map(|group| (&*group.path.0, group.files())).chain([(self.dir(), self.files())])
        {
            let mut tables = files.iter().filter(|file| ROW_TABLES.contains(&file.name.as_str()));
            tables.try_for_each(|file| file.verify(dir))?;
        }
        Ok(())
    }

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
        self.check(&mut CheckProgress::default(), u64::MAX)
    }

    /// Like [`SealedSegment::find_damage`], but reads at most `bytes_max` bytes of indexes and as many of
    /// data. The next call continues there. Indexes have their own budget, so that their check does not wait
    /// for that of the vectors.
    pub fn find_damage_in_next(&self, bytes_max: u64) -> Result<SegmentDamage, Fault> {
        self.check(&mut self.checked.lock(), bytes_max)
    }

    fn check(&self, progress: &mut CheckProgress, bytes_max: u64) -> Result<SegmentDamage, Fault> {
        let dir = &self.files.dir;
        let mut damage =
            SegmentDamage { graph: None, derived: Vec::from_iter(SegmentHeader::read(dir).err()) };
        let (derived, data): (Vec<_>, Vec<_>) =
            self.files().iter().partition(|entry| is_derived(&entry.name));
        if let Some((_, fault)) = progress.data.advance(dir, &data, bytes_max).into_iter().next() {
            return Err(match fault {
                Fault::Io { file, .. } if matches!(fs::exists(&file), Ok(false)) => {
                    Fault::damaged(file, 0, "the file is missing")
                }
                fault => fault,
            });
        }
        let graphs = self.graphs.iter().flatten().map(|(entry, _)| &entry.file);
        let indexes: Vec<&FileEntry> = graphs.chain(derived).collect();
        for (entry, fault) in progress.indexes.advance(dir, &indexes, bytes_max) {
            if is_graph_file(&entry.name) {
                damage.graph.get_or_insert(fault);
            } else {
                damage.derived.push(fault);
            }
        }
        let saved = self.patches().saved.clone();
        // The log in memory has the same patches.
        damage.derived.extend(saved.pending.iter().filter_map(|file| file.patches(self.rows()).err()));
        for folder in saved.folded.iter().flat_map(|folded| &folded.folders) {
            damage.derived.extend(SegmentHeader::read(&folder.path.0).err());
            let files: Vec<&FileEntry> = folder.files().iter().collect();
            let mut cursor = folder.checked.lock();
            if bytes_max == u64::MAX {
                *cursor = FileCursor::default();
            }
            for (entry, fault) in cursor.advance(&folder.path.0, &files, bytes_max) {
                if !is_derived(&entry.name) {
                    return Err(fault);
                }
                damage.derived.push(fault);
            }
        }
        for layer in saved.folded.iter().flat_map(|folded| &folded.layers) {
            let segment = &layer.segment;
            let found = if bytes_max == u64::MAX {
                segment.find_damage()
            } else {
                segment.find_damage_in_next(bytes_max)
            };
            let SegmentDamage { graph, derived } = found?;
            damage.derived.extend(derived.into_iter().chain(graph).chain(layer.description_fault()));
        }
        Ok(damage)
    }

    /// Returns the fault of an index in which a search has found damage.
    pub fn damage_found_by_search(&self) -> Option<Fault> {
        self.graphs.iter().flatten().find_map(|(entry, index)| {
            let AnyIndex::Clusters(clusters) = index else { return None };
            let offset = clusters.damage()? as u64;
            Some(Fault::damaged(entry.file.path(&self.files.dir), offset, "a search has read a damaged page"))
        })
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
