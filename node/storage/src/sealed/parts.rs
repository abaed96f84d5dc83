//! The files with the values of one vector, and the two ways to read more of them than fits in memory.
//!
//! **Scattered rows.** An index with small codes reads few full vectors per search. [`VectorParts`] copies
//! them with read calls, so they do not become resident, and requests all that are not cached from the disk
//! before it waits for the first one.
//!
//! **All rows in order.** Builds and exact scans read through the maps. They announce the next rows, and
//! release the finished ones.
//!
//! Both ways also work for remote parts. Each access to their rows loads them, so a reader without an
//! announcement is slow, but correct.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use flotilla_env::objects;
use flotilla_env::segment_file::{RangeRead, SegmentFile, read_ranges};
use flotilla_index::Rows;
use flotilla_index::rows::{PartLoader, RowChecksums, RowPartTable, RowReader};

use super::file::{FileEntry, cast};
use crate::Fault;
use crate::column::slot_checksum;
use crate::shape::VectorShape;
use crate::vector_cache::{VectorCache, VectorFile};

/// Size from which passes over an indexed vector release its pages, even if it does not stay on disk, in
/// bytes.
const LARGE_BYTES: u64 = 512 << 20;

/// The mapped parts of one vector.
#[derive(Debug)]
pub(super) struct VectorParts {
    rows: RowPartTable,
    parts: Vec<MappedPart>,
    row_bytes: usize,
    bytes: u64,
    /// See [`LARGE_BYTES`]. Without an index, each search reads all rows, so they stay mapped.
    is_large: bool,
    is_remote: bool,
    /// See [`VectorParts::keep_on_disk`]. Contains the entry in the vector cache, if the process has one.
    on_disk: OnceLock<Option<VectorFile>>,
}

#[derive(Debug)]
pub(super) struct MappedPart {
    /// The file's name, length and checksum.
    pub entry: FileEntry,
    pub path: PathBuf,
    file: SegmentFile,
}

impl MappedPart {
    pub fn is_remote(&self) -> bool {
        self.file.remote().is_some()
    }
}

#[derive(Debug)]
struct RemotePart(SegmentFile);

impl PartLoader for RemotePart {
    fn load(&self, bytes: Range<usize>) {
        self.0.load_or_stop(bytes);
    }
}

/// The tables of a vector that its verification needs.
#[derive(Debug)]
struct SlotChecksums {
    sums: SegmentFile,
    norms: Option<SegmentFile>,
    /// `None` if each slot has one row.
    ends: Option<SegmentFile>,
    /// The file of each part.
    paths: Vec<PathBuf>,
}

fn word_at(table: &SegmentFile, slot: usize) -> Option<u32> {
    table.as_chunks().0.get(slot).copied().map(u32::from_le_bytes)
}

impl RowChecksums for SlotChecksums {
    fn slot_of(&self, row: usize) -> (usize, Range<usize>) {
        let Some(ends) = self.ends.as_ref().and_then(|ends| cast::<u32>(ends)) else {
            return (row, row..row + 1);
        };
        let slot = ends.partition_point(|end| *end as usize <= row);
        let start = ends[..slot].last().map_or(0, |end| *end as usize);
        // Even with a damaged table, the range contains the row.
        (slot, start.min(row)..ends.get(slot).map_or(0, |end| *end as usize).max(row + 1))
    }

    fn verify(&self, slot: usize, part: usize, values: &[f32]) {
        let norm = self.norms.as_ref().and_then(|norms| word_at(norms, slot)).map_or(1.0, f32::from_bits);
        if word_at(&self.sums, slot) != Some(slot_checksum(values, norm)) {
            flotilla_meter::stop(damaged_vector(&self.paths[part], slot));
        }
    }
}

pub(super) fn damaged_vector(path: &Path, slot: usize) -> Fault {
    Fault::damaged(path, 0, format!("the checksum of vector {slot} does not match"))
}

impl VectorParts {
    /// Lets all reads verify the rows with these tables, which must fit them.
    pub fn set_checksums(
        &mut self,
        sums: SegmentFile,
        norms: Option<SegmentFile>,
        ends: Option<SegmentFile>,
    ) {
        let ends = ends.filter(|ends| ends.len() / size_of::<u32>() != self.rows.rows().len());
        let paths = self.parts.iter().map(|part| part.path.clone()).collect();
        self.rows.set_checksums(Box::new(SlotChecksums { sums, norms, ends, paths }));
    }

    /// Maps the files. Reads none of their content, and keeps no descriptors.
    pub fn open(dir: &Path, entries: &[FileEntry], shape: &VectorShape) -> Result<VectorParts, Fault> {
        let row_bytes = shape.words() * size_of::<f32>();
        let mut parts = Vec::with_capacity(entries.len());
        for entry in entries {
            let path = entry.path(dir);
            if !entry.len.is_multiple_of(row_bytes as u64) {
                let reason = format!("its length is not a multiple of {row_bytes} bytes");
                return Err(Fault::damaged(path, 0, reason));
            }
            parts.push(MappedPart { entry: entry.clone(), path, file: entry.open(dir)? });
        }
        let mut rows = RowPartTable::new(parts.iter().map(|part| part.file.bytes()), shape.words())
            .map_err(|error| Fault::damaged(dir, 0, error.to_string()))?;
        let bytes = entries.iter().map(|entry| entry.len).sum();
        let is_large = bytes >= LARGE_BYTES && shape.has_index();
        for (number, part) in parts.iter().enumerate().filter(|(_, part)| part.is_remote()) {
            rows.set_loader(number, Arc::new(RemotePart(part.file.clone())));
        }
        let is_remote = parts.iter().any(MappedPart::is_remote);
        Ok(VectorParts { rows, parts, row_bytes, bytes, is_large, is_remote, on_disk: OnceLock::new() })
    }

    /// Whether one of the parts is in the object store.
    pub fn is_remote(&self) -> bool {
        self.is_remote
    }

    /// Prepares the files for searches that read few scattered rows, until they are closed. Does nothing if
    /// they are not mapped.
    pub fn keep_on_disk(&self) {
        if self.parts.iter().all(|part| part.file.is_in_memory()) {
            return;
        }
        self.on_disk.get_or_init(|| {
            for MappedPart { file, .. } in &self.parts {
                file.disable_read_ahead();
                file.release(0..file.len());
            }
            VectorCache::existing().map(|cache| cache.register_file(self.bytes))
        });
    }

    fn cache(&self) -> Option<&VectorFile> {
        self.on_disk.get()?.as_ref()
    }

    /// Whether the vectors stay on disk, but are nevertheless read in place. A remote row would stay pinned
    /// until the end of the search.
    pub fn is_resident(&self) -> bool {
        !self.is_remote && self.cache().is_some_and(VectorFile::may_be_resident)
    }

    /// Returns the rows of all parts.
    pub fn rows(&self) -> Rows<'_> {
        let needs_reader = self.is_large || self.on_disk.get().is_some();
        self.rows.rows().with_file(needs_reader.then_some(self as &dyn RowReader))
    }

    /// Size of all parts, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Iterates over the parts, each with its range of [`VectorParts::rows`].
    pub fn iter(&self) -> impl Iterator<Item = (&MappedPart, Range<usize>)> {
        self.parts.iter().enumerate().map(|(number, part)| (part, self.rows.part_rows(number)))
    }

    /// Returns the number of the part that contains a row, and the row's offset in it, in bytes.
    fn locate(&self, row: usize) -> Option<(usize, usize)> {
        let part = self.rows.part_of(row)?;
        Some((part, (row - self.rows.part_rows(part).start) * self.row_bytes))
    }

    /// Calls `each` with the file and the bytes of each piece of `rows`.
    fn for_each_piece(&self, mut rows: Range<usize>, each: fn(&SegmentFile, Range<usize>)) {
        while let Some((part, offset)) = self.locate(rows.start).filter(|_| !rows.is_empty()) {
            let end = rows.end.min(self.rows.part_rows(part).end);
            each(&self.parts[part].file, offset..offset + (end - rows.start) * self.row_bytes);
            rows.start = end;
        }
    }

    /// Copies and verifies rows with one wait for the disk; `None` if one of them does not exist.
    fn copy_rows(&self, rows: &[u32]) -> Option<Vec<Arc<[f32]>>> {
        let zeros = std::iter::repeat_n(0.0, self.row_bytes / size_of::<f32>());
        let mut vectors: Vec<Arc<[f32]>> = rows.iter().map(|_| zeros.clone().collect()).collect();
        let mut reads = Vec::with_capacity(rows.len());
        for (row, vector) in rows.iter().zip(&mut vectors) {
            let (part, offset) = self.locate(*row as usize)?;
            let buffer = bytemuck::cast_slice_mut(Arc::get_mut(vector)?);
            reads.push(RangeRead { file: &self.parts[part].file, offset, buffer });
        }
        self.request(rows);
        let read = objects::pinned(|| {
            reads.iter().for_each(|read| read.file.load_or_stop(read.offset..read.offset + self.row_bytes));
            read_ranges(reads)
        });
        if read.ok()? > 0 {
            self.cache().inspect(|cache| cache.record_miss());
        }
        let stored = self.rows();
        objects::pinned(|| rows.iter().zip(&vectors).for_each(|(row, copy)| stored.verify_read(*row, copy)));
        Some(vectors)
    }
}

impl RowReader for VectorParts {
    fn vectors<'a>(&self, rows: &[u32], read: &dyn Fn(u32) -> &'a [f32]) -> Option<Vec<Arc<[f32]>>> {
        let copy = |rows: &[u32]| {
            self.copy_rows(rows).unwrap_or_else(|| rows.iter().map(|row| read(*row).into()).collect())
        };
        Some(match self.on_disk.get()? {
            _ if self.is_resident() => return None,
            Some(cache) => cache.vectors(rows, copy),
            None => copy(rows),
        })
    }

    fn request(&self, rows: &[u32]) {
        for row in rows.iter().filter(|_| self.is_remote).map(|row| *row as usize) {
            self.for_each_piece(row..row + 1, |file, bytes| _ = file.request(bytes));
        }
    }

    fn record_short_scan(&self) {
        self.cache().inspect(|cache| cache.record_short_scan());
    }

    fn will_read(&self, rows: Range<usize>) {
        self.for_each_piece(rows, SegmentFile::prefetch);
    }

    fn release(&self, rows: Range<usize>) {
        if !self.is_resident() {
            self.for_each_piece(rows, SegmentFile::release);
        }
    }
}
