//! Writes a sealed segment from others: from frozen segments (a seal), or from sealed ones (a compaction).
//!
//! **Which rows are kept.** The new segment contains every row that is live at the log index `floor`, which is durable once the
//! manifest contains the segment. Rows deleted later are kept with their deletion marks, because a replay from `floor` expects
//! them. Rows keep their order, source by source. All versions are at or below `floor`, so each key occurs at most once.
//!
//! **Memory.** Values are streamed through buffers. Vectors of sealed sources are read from their files instead of their maps, so
//! that a merge does not load them all into memory. Only a few integers per row stay in memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_env::fs;
use flotilla_env::mmap::Mmap;
use flotilla_index::{Progress, RowLists, Rows, inverted};
use flotilla_proto::ids::LogIndex;
use flotilla_proto::schema::{FieldType, VectorForm};

use super::expiry_times::EXPIRIES;
use super::file::{FileEntry, FileWriter, cast};
use super::header::{
    ColumnHeader, SegmentHeader, ends_name, inverted_name, norms_name, rows_name, sums_name, vectors_name,
};
use super::{BaseSegment, SealedSegment, keys};
use crate::column::slot_checksum;
use crate::growing::ChunkList;
use crate::shape::{Shapes, VectorShape};
use crate::{Compression, Fault, payload_index, vectors};

/// Number of rows between two checks for cancellation.
const CANCEL_CHECK_ROWS: u32 = 1_024;

/// A segment that provides rows.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Frozen(ChunkList),
    Sealed(Arc<SealedSegment>),
}

impl Source {
    fn rows(&self) -> u32 {
        match self {
            Source::Frozen(chunks) => chunks.rows(),
            Source::Sealed(sealed) => sealed.rows(),
        }
    }

    /// The log index at which the row was deleted; 0 if it is live.
    fn mark(&self, row: u32) -> LogIndex {
        let mark = match self {
            Source::Frozen(chunks) => {
                chunks.place(row).and_then(|(chunk, local)| chunk.deleted_at().get(local as usize))
            }
            Source::Sealed(sealed) => sealed.deleted_at().get(row as usize),
        };
        mark.map_or(0, |mark| mark.load(Ordering::Relaxed))
    }

    fn key(&self, row: u32) -> Result<&[u8], Fault> {
        match self {
            Source::Frozen(chunks) => Ok(chunks.place(row).map_or(&[], |(chunk, local)| chunk.key(local))),
            Source::Sealed(sealed) => sealed.key_bytes(row),
        }
    }

    fn version(&self, row: u32) -> LogIndex {
        match self {
            Source::Frozen(chunks) => chunks.place(row).map_or(0, |(chunk, local)| chunk.version(local)),
            Source::Sealed(sealed) => sealed.version(row),
        }
    }

    /// When the row expires; 0 if it never does.
    fn expires_at_ms(&self, row: u32) -> u64 {
        let expires_at = match self {
            Source::Frozen(chunks) => chunks.place(row).and_then(|(chunk, local)| chunk.expires_at_ms(local)),
            Source::Sealed(sealed) => sealed.expires_at_ms(row),
        };
        expires_at.unwrap_or(0)
    }

    fn payload(&self, row: u32) -> Result<Bytes, Fault> {
        match self {
            Source::Frozen(chunks) => {
                let stored = chunks.place(row).map_or(&[][..], |(chunk, local)| chunk.payload(local));
                Ok(Bytes::copy_from_slice(stored))
            }
            Source::Sealed(sealed) => sealed.stored_payload(row),
        }
    }
}

/// A sealed segment that is ready to be written.
#[derive(Debug)]
pub(crate) struct Draft {
    sources: Vec<Source>,
    /// The kept rows of each source, ascending.
    kept: Vec<Vec<u32>>,
    /// Position of each source's first row in the new segment.
    starts: Vec<u32>,
    rows: u32,
}

/// Parameters for writing a draft.
pub(crate) struct DraftOptions<'a> {
    /// Folder of the new segment.
    pub dir: &'a Path,
    /// Number of the new segment.
    pub number: u64,
    /// The collection's vectors.
    pub shapes: &'a Shapes,
    /// The fields to index.
    pub fields: &'a BTreeMap<String, FieldType>,
    /// Compression of the payloads.
    pub compression: Compression,
    /// Cancels the work.
    pub progress: &'a Progress,
}

impl Draft {
    /// Selects the rows that are live at `floor`.
    pub fn new(sources: Vec<Source>, floor: LogIndex) -> Draft {
        let (mut kept, mut starts, mut rows) = (Vec::new(), Vec::new(), 0_u32);
        for source in &sources {
            let is_live = |row: &u32| match source.mark(*row) {
                0 => true,
                deleted => deleted > floor,
            };
            let kept_rows: Vec<u32> = (0..source.rows()).filter(is_live).collect();
            starts.push(rows);
            rows = rows.saturating_add(u32::try_from(kept_rows.len()).unwrap_or(u32::MAX));
            kept.push(kept_rows);
        }
        Draft { sources, kept, starts, rows }
    }

    /// Returns the only source segment, if there is one and all its rows are kept.
    pub fn complete_source(&self) -> Option<&Arc<SealedSegment>> {
        match self.sources.as_slice() {
            [Source::Sealed(sealed)] if sealed.rows() == self.rows => Some(sealed),
            _ => None,
        }
    }

    /// Returns the first source segment with its kept rows, if it is sealed. These rows are the first ones of the new segment.
    pub fn first_segment(&self) -> Option<BaseSegment<'_>> {
        match (self.sources.first()?, self.kept.first()?) {
            (Source::Sealed(segment), kept) => Some(BaseSegment { segment, kept }),
            (Source::Frozen(_), _) => None,
        }
    }

    /// Number of rows kept.
    pub fn rows(&self) -> u32 {
        self.rows
    }

    /// Iterates over the current deletion marks of the kept rows: (row of the new segment, log index).
    pub fn marks(&self) -> impl Iterator<Item = (u32, LogIndex)> + '_ {
        self.row_sources().zip(0..).filter_map(|((source, row), new_row)| {
            match self.sources[source].mark(row) {
                0 => None,
                mark => Some((new_row, mark)),
            }
        })
    }

    /// Iterates over the new rows as (source, row in the source).
    fn row_sources(&self) -> impl Iterator<Item = (usize, u32)> + '_ {
        self.kept.iter().enumerate().flat_map(|(source, rows)| rows.iter().map(move |row| (source, *row)))
    }

    fn row_source(&self, new_row: u32) -> Option<(&Source, u32)> {
        let source = self.starts.partition_point(|start| *start <= new_row).checked_sub(1)?;
        let row = self.kept.get(source)?.get((new_row - self.starts[source]) as usize)?;
        Some((&self.sources[source], *row))
    }

    fn key(&self, new_row: u32) -> Result<&[u8], Fault> {
        self.row_source(new_row).map_or(Ok(&[]), |(source, row)| source.key(row))
    }

    /// Writes the folder durably. Removes an existing folder of the same name first.
    pub fn write(&self, options: &DraftOptions<'_>) -> Result<(), Fault> {
        let io = |error: std::io::Error| Fault::io(options.dir, &error);
        if fs::exists(options.dir).map_err(io)? {
            fs::remove_dir_all(options.dir).map_err(io)?;
        }
        fs::create_dir_all(options.dir).map_err(io)?;
        let mut files = Vec::from(keys::write(options.dir, self.rows, &|row| self.key(row))?);
        check_cancelled(options.progress)?;
        files.push(self.write_versions(options.dir)?);
        files.extend(self.write_expiries(options.dir)?);
        let mut columns = Vec::new();
        for (ordinal, shape) in options.shapes.iter().enumerate() {
            columns.push(self.write_column(options, ordinal, shape, &mut files)?);
        }
        self.write_payloads(options, &mut files)?;
        let header = SegmentHeader {
            number: options.number,
            rows: self.rows,
            shapes: options.shapes.to_vec(),
            columns,
            fields: options.fields.clone(),
            files,
        };
        header.write(options.dir)?;
        fs::sync_dir(options.dir).map_err(io)?;
        options.dir.parent().map_or(Ok(()), |parent| fs::sync_dir(parent).map_err(io))
    }

    fn write_versions(&self, dir: &Path) -> Result<FileEntry, Fault> {
        let mut file = FileWriter::create(dir, super::header::VERSIONS)?;
        for (source, row) in self.row_sources() {
            file.write(&self.sources[source].version(row).to_le_bytes())?;
        }
        file.finish()
    }

    /// Writes no file if no row expires.
    fn write_expiries(&self, dir: &Path) -> Result<Option<FileEntry>, Fault> {
        let times = || self.row_sources().map(|(source, row)| self.sources[source].expires_at_ms(row));
        if times().all(|time| time == 0) {
            return Ok(None);
        }
        let mut file = FileWriter::create(dir, EXPIRIES)?;
        for time in times() {
            file.write(&time.to_le_bytes())?;
        }
        file.finish().map(Some)
    }

    fn write_column(
        &self,
        options: &DraftOptions<'_>,
        ordinal: usize,
        shape: &VectorShape,
        files: &mut Vec<FileEntry>,
    ) -> Result<ColumnHeader, Fault> {
        let mut file = FileWriter::create(options.dir, &vectors_name(ordinal, shape))?;
        let (mut map, mut norms, mut sums) = (Vec::new(), Vec::new(), Vec::new());
        let (mut ends, mut words) = (Vec::new(), 0);
        for ((source, kept), start) in self.sources.iter().zip(&self.kept).zip(&self.starts) {
            let mut reader = ValueReader::of(source, ordinal, shape)?;
            for (row, new_row) in kept.iter().zip(*start..) {
                if new_row.is_multiple_of(CANCEL_CHECK_ROWS) {
                    check_cancelled(options.progress)?;
                }
                if let Some((values, norm)) = reader.read(*row)? {
                    file.write(bytemuck::cast_slice(values))?;
                    map.push(new_row);
                    norms.push(norm);
                    sums.push(slot_checksum(values, norm));
                    words += values.len();
                    if vectors::is_list(&shape.spec) {
                        ends.push(u32::try_from(words / shape.words()).unwrap_or(u32::MAX));
                    }
                }
            }
            reader.finish()?;
        }
        files.push(file.finish()?);
        files.push(write_file(options.dir, &sums_name(ordinal), bytemuck::cast_slice(&sums))?);
        let count = u32::try_from(map.len()).unwrap_or(u32::MAX);
        let (has_map, has_norms) = (count < self.rows, norms.iter().any(|norm| *norm != 1.0));
        if has_map {
            files.push(write_file(options.dir, &rows_name(ordinal), bytemuck::cast_slice(&map))?);
        }
        if has_norms {
            files.push(write_file(options.dir, &norms_name(ordinal), bytemuck::cast_slice(&norms))?);
        }
        if vectors::is_list(&shape.spec) {
            files.push(write_file(options.dir, &ends_name(ordinal), bytemuck::cast_slice(&ends))?);
        }
        if shape.spec.form == VectorForm::Sparse {
            files.push(write_inverted(options, ordinal, shape, &ends)?);
        }
        Ok(ColumnHeader { count, has_map, has_norms })
    }

    /// Returns the payload indexes of the source segments, if all sources are sealed and intact, and all their rows are kept.
    fn complete_payload_folders(&self) -> Vec<PathBuf> {
        let complete_folder = |(source, kept): (&Source, &Vec<u32>)| match source {
            Source::Sealed(sealed) if sealed.rows() as usize == kept.len() && !sealed.needs_rewrite() => {
                Some(super::payload_dir(sealed.dir()))
            }
            _ => None,
        };
        self.sources.iter().zip(&self.kept).map(complete_folder).collect::<Option<_>>().unwrap_or_default()
    }

    fn write_payloads(&self, options: &DraftOptions<'_>, files: &mut Vec<FileEntry>) -> Result<(), Fault> {
        let dir = super::payload_dir(options.dir);
        fs::create_dir_all(&dir).map_err(|error| Fault::io(&dir, &error))?;
        let mut payloads = self.row_sources().zip(0_u32..).map(|((source, row), new_row)| {
            if new_row.is_multiple_of(CANCEL_CHECK_ROWS) {
                check_cancelled(options.progress)?;
            }
            self.sources[source].payload(row)
        });
        payload_index::write(
            &dir,
            options.fields,
            options.compression,
            &self.complete_payload_folders(),
            &mut payloads,
        )?;
        for name in fs::read_dir(&dir).map_err(|error| Fault::io(&dir, &error))? {
            files.push(FileEntry::of(options.dir, &format!("{}/{name}", super::PAYLOAD_DIR))?);
        }
        Ok(())
    }
}

fn check_cancelled(progress: &Progress) -> Result<(), Fault> {
    if progress.is_cancelled() { Err(Fault::Cancelled) } else { Ok(()) }
}

fn write_file(dir: &Path, name: &str, bytes: &[u8]) -> Result<FileEntry, Fault> {
    let mut file = FileWriter::create(dir, name)?;
    file.write(bytes)?;
    file.finish()
}

/// Writes the inverted index for the lists in the file that was just written.
fn write_inverted(
    options: &DraftOptions<'_>,
    ordinal: usize,
    shape: &VectorShape,
    ends: &[u32],
) -> Result<FileEntry, Fault> {
    let path = options.dir.join(vectors_name(ordinal, shape));
    let map = Mmap::open(&path).map_err(|error| Fault::io(&path, &error))?;
    let rows = cast(&map).and_then(|values| Rows::new(values, shape.words()).ok());
    let Some(lists) = rows.and_then(|rows| RowLists::new(rows, ends).ok()) else {
        return Err(Fault::damaged(path, 0, "the file does not contain the lists that were written"));
    };
    let mut file = FileWriter::create(options.dir, &inverted_name(ordinal))?;
    inverted::write(lists, inverted::POSTINGS_PER_PASS, &mut |bytes| {
        check_cancelled(options.progress)?;
        file.write(bytes)
    })?;
    file.finish()
}

/// Reads the vectors of a source's rows, in ascending order.
enum ValueReader<'a> {
    /// The source does not contain this vector.
    Absent,
    Frozen(&'a ChunkList, usize, &'a VectorShape),
    Sealed(FileReader<'a>),
}

/// Reads a sealed column sequentially from its file, in blocks. It reads each byte once and verifies the file's checksum at the
/// end: otherwise the copy would get a new, valid checksum for damaged data.
struct FileReader<'a> {
    sealed: &'a SealedSegment,
    ordinal: usize,
    entry: &'a FileEntry,
    file: fs::File,
    path: PathBuf,
    crc: crc32fast::Hasher,
    /// The words in memory, and the position of the first one in the file.
    block: Vec<f32>,
    first: usize,
}

const BLOCK_BYTES: usize = 1 << 20;

impl<'a> ValueReader<'a> {
    fn of(source: &'a Source, ordinal: usize, shape: &'a VectorShape) -> Result<ValueReader<'a>, Fault> {
        match source {
            _ if shape.is_dropped => Ok(ValueReader::Absent),
            Source::Frozen(chunks) => Ok(ValueReader::Frozen(chunks, ordinal, shape)),
            Source::Sealed(sealed) if sealed.column(ordinal).is_none_or(|column| column.rows.is_empty()) => {
                Ok(ValueReader::Absent)
            }
            Source::Sealed(sealed) => {
                let entry = sealed.files.header.file(sealed.dir(), &vectors_name(ordinal, shape))?;
                let path = entry.path(sealed.dir());
                let file = fs::open(&path).map_err(|error| Fault::io(&path, &error))?;
                let (crc, block) = (crc32fast::Hasher::new(), Vec::new());
                let reader = FileReader { sealed, ordinal, entry, file, path, crc, block, first: 0 };
                Ok(ValueReader::Sealed(reader))
            }
        }
    }

    /// Verifies the checksum of the source's file, if the rows were read from one.
    fn finish(self) -> Result<(), Fault> {
        match self {
            ValueReader::Absent | ValueReader::Frozen(..) => Ok(()),
            ValueReader::Sealed(reader) => reader.finish(),
        }
    }

    fn read(&mut self, row: u32) -> Result<Option<(&[f32], f32)>, Fault> {
        match self {
            ValueReader::Absent => Ok(None),
            ValueReader::Frozen(chunks, ordinal, shape) => {
                Ok(chunks.place(row).and_then(|(chunk, local)| {
                    let column = chunk.column(*ordinal, shape)?;
                    let slot = column.slot(local)?;
                    Some((column.words(slot), column.norm(slot)))
                }))
            }
            ValueReader::Sealed(reader) => reader.read(row),
        }
    }
}

impl FileReader<'_> {
    fn read(&mut self, row: u32) -> Result<Option<(&[f32], f32)>, Fault> {
        let Some(column) = self.sealed.column(self.ordinal) else { return Ok(None) };
        let Some(slot) = column.slot(row) else { return Ok(None) };
        let dims = column.rows.dims();
        let (start, end) = match column.ends {
            Some(ends) => RowLists::from_checked(column.rows, ends).bounds(slot),
            None => (slot, slot + 1),
        };
        let (start, end) = (start as usize * dims, end as usize * dims);
        while end > self.read_to() {
            // Earlier rows are no longer needed, because rows are read in ascending order.
            let consumed = start.saturating_sub(self.first).min(self.block.len());
            self.block.drain(..consumed);
            self.first += consumed;
            if self.read_block()? == 0 {
                return Err(Fault::damaged(
                    &self.path,
                    self.read_to() as u64 * 4,
                    "the file ends before its last row",
                ));
            }
        }
        let words = self.block.get(start - self.first..end - self.first);
        Ok(words.map(|words| (words, column.norm(slot))))
    }

    /// Returns the number of words read so far.
    fn read_to(&self) -> usize {
        self.first + self.block.len()
    }

    /// Reads the next block and returns its number of words.
    fn read_block(&mut self) -> Result<usize, Fault> {
        let (offset, buffered) = (self.read_to() as u64 * 4, self.block.len());
        let remaining = self.entry.len.saturating_sub(offset) / 4;
        let words = usize::try_from(remaining).unwrap_or(usize::MAX).min(BLOCK_BYTES / 4);
        self.block.resize(buffered + words, 0.0);
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut self.block[buffered..]);
        self.file.read_exact_at(bytes, offset).map_err(|error| Fault::io(&self.path, &error))?;
        self.crc.update(bytes);
        Ok(words)
    }

    /// Reads the rest of the file and verifies its checksum.
    fn finish(mut self) -> Result<(), Fault> {
        loop {
            self.first = self.read_to();
            self.block.clear();
            if self.read_block()? == 0 {
                return self.entry.verify_crc(&self.path, self.crc.finalize());
            }
        }
    }
}
