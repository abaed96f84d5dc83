//! The files with the values of one vector, and the two ways to read more of them than fits in memory.
//!
//! **Scattered rows.** An index with small codes reads few full vectors per search. [`VectorParts`] copies
//! them with read calls, so they do not become resident, and requests all that are not cached from the disk
//! before it waits for the first one.
//!
//! **All rows in order.** Builds and exact scans read through the maps. They announce the next rows, and
//! release the finished ones.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotilla_env::mmap::{Advice, Mmap, UnmappedReader};
use flotilla_index::Rows;
use flotilla_index::rows::{RowPartTable, RowReader};

use super::file::FileEntry;
use crate::Fault;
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
    /// See [`VectorParts::keep_on_disk`].
    on_disk: OnceLock<DiskAccess>,
}

#[derive(Debug)]
pub(super) struct MappedPart {
    /// The file's name, length and checksum.
    pub entry: FileEntry,
    pub path: PathBuf,
    map: Arc<Mmap>,
}

#[derive(Debug)]
struct DiskAccess {
    /// By part; `None` if the part can only be read through its map.
    readers: Vec<Option<UnmappedReader>>,
    cache: Option<VectorFile>,
}

struct SharedMap(Arc<Mmap>);

impl AsRef<[u8]> for SharedMap {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl VectorParts {
    /// Maps the files. Reads none of their content, and keeps no descriptors.
    pub fn open(dir: &Path, entries: &[FileEntry], shape: &VectorShape) -> Result<VectorParts, Fault> {
        let row_bytes = shape.words() * size_of::<f32>();
        let mut parts = Vec::with_capacity(entries.len());
        for entry in entries {
            let path = entry.path(dir);
            if !entry.len.is_multiple_of(row_bytes as u64) {
                return Err(Fault::damaged(
                    path,
                    0,
                    format!("its length is not a multiple of {row_bytes} bytes"),
                ));
            }
            parts.push(MappedPart { entry: entry.clone(), path, map: Arc::new(entry.map(dir)?) });
        }
        let buffers = parts.iter().map(|part| Bytes::from_owner(SharedMap(Arc::clone(&part.map))));
        let rows = RowPartTable::new(buffers, shape.words())
            .map_err(|error| Fault::damaged(dir, 0, error.to_string()))?;
        let bytes = entries.iter().map(|entry| entry.len).sum();
        let is_large = bytes >= LARGE_BYTES && shape.has_index();
        Ok(VectorParts { rows, parts, row_bytes, bytes, is_large, on_disk: OnceLock::new() })
    }

    /// Prepares the files for searches that read few scattered rows, until they are closed. Does nothing if
    /// they are not mapped.
    pub fn keep_on_disk(&self) {
        if !self.parts.iter().any(|part| part.map.is_mapped()) {
            return;
        }
        self.on_disk.get_or_init(|| {
            for MappedPart { map, .. } in &self.parts {
                if let Err(error) = map.advise(Advice::Random) {
                    tracing::debug!(%error, "cannot turn off read-ahead of vectors; reads may load more than needed");
                }
                map.release(0, map.len());
            }
            DiskAccess {
                readers: self.parts.iter().map(|part| UnmappedReader::new(&part.path).ok()).collect(),
                cache: VectorCache::existing().map(|cache| cache.register_file(self.bytes)),
            }
        });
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

    /// Calls `each` with the map, the offset and the length of each piece of `rows`.
    fn for_each_piece(&self, mut rows: Range<usize>, each: fn(&Mmap, usize, usize)) {
        while let Some((part, offset)) = self.locate(rows.start).filter(|_| !rows.is_empty()) {
            let end = rows.end.min(self.rows.part_rows(part).end);
            each(&self.parts[part].map, offset, (end - rows.start) * self.row_bytes);
            rows.start = end;
        }
    }

    /// Copies a row with `read`, which returns whether it has succeeded.
    fn copy_row(
        &self,
        disk: &DiskAccess,
        row: u32,
        read: fn(&UnmappedReader, &mut [u8], u64) -> bool,
    ) -> Option<Arc<[f32]>> {
        let (part, offset) = self.locate(row as usize)?;
        let mut vector: Arc<[f32]> = std::iter::repeat_n(0.0, self.row_bytes / size_of::<f32>()).collect();
        let bytes = bytemuck::cast_slice_mut(Arc::get_mut(&mut vector)?);
        read(disk.readers[part].as_ref()?, bytes, offset as u64).then_some(vector)
    }

    fn copy_rows<'a>(
        &self,
        disk: &DiskAccess,
        rows: &[u32],
        in_place: &dyn Fn(u32) -> &'a [f32],
    ) -> Vec<Arc<[f32]>> {
        let mut cached = Vec::with_capacity(rows.len());
        for row in rows {
            let vector = self.copy_row(disk, *row, UnmappedReader::read_cached);
            if vector.is_none() {
                self.will_read(*row as usize..*row as usize + 1);
            }
            cached.push(vector);
        }
        // The disk now works on all missing rows, so one wait serves all of them.
        let vectors = rows.iter().zip(cached).map(|(row, vector)| {
            vector
                .or_else(|| self.copy_row(disk, *row, |file, bytes, offset| file.read(bytes, offset).is_ok()))
                .unwrap_or_else(|| in_place(*row).into())
        });
        vectors.collect()
    }
}

impl RowReader for VectorParts {
    fn vectors<'a>(&self, rows: &[u32], read: &dyn Fn(u32) -> &'a [f32]) -> Option<Vec<Arc<[f32]>>> {
        let disk = self.on_disk.get()?;
        Some(match &disk.cache {
            Some(cache) => cache.vectors(rows, |missing| self.copy_rows(disk, missing, read)),
            None => self.copy_rows(disk, rows, read),
        })
    }

    fn will_read(&self, rows: Range<usize>) {
        self.for_each_piece(rows, Mmap::prefetch);
    }

    fn release(&self, rows: Range<usize>) {
        self.for_each_piece(rows, Mmap::release);
    }
}
