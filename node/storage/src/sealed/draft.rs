//! Writes a sealed segment from others: from frozen segments (a seal), or from sealed ones (a compaction).
//!
//! **Which rows are kept.** The new segment contains every row that is live at the log index `floor`, which
//! is durable once the manifest contains the segment. Rows deleted later are kept with their deletion marks,
//! because a replay from `floor` expects them. Rows keep their order, source by source. All write indexes are
//! at or below `floor`, so each key occurs at most once.
//!
//! **Memory.** Values are streamed through buffers, and most vectors are [linked](super::column_writer)
//! instead of copied. Only a few integers per row stay in memory.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_env::fs;
use flotilla_index::Clusters;
use flotilla_model::ids::LogIndex;

use super::column_writer::ColumnWriter;
use super::draft_options::DraftOptions;
use super::expiry_times::EXPIRIES;
use super::file::{FileEntry, FileWriter};
use super::header::{ColumnHeader, SegmentHeader};
use super::versions::{VERSIONS, WRITE_INDEXES};
use super::{SealedSegment, keys};
use crate::column::VectorColumn;
use crate::growing::ChunkList;
use crate::io_context::{IoContext, remove_folder};
use crate::shape::{Shapes, VectorShape};
use crate::{Fault, SegmentView, payload_index};

/// Number of rows between two checks for cancellation.
pub(super) const CANCEL_CHECK_ROWS: u32 = 1_024;

/// A segment that provides rows.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Frozen(ChunkList),
    Sealed(Arc<SealedSegment>),
}

impl Source {
    pub fn rows(&self) -> u32 {
        match self {
            Source::Frozen(chunks) => chunks.rows(),
            Source::Sealed(sealed) => sealed.rows(),
        }
    }

    /// The log index at which the row was deleted; 0 if it is live. A row that does not exist counts as
    /// deleted.
    pub fn mark(&self, row: u32) -> LogIndex {
        let mark = match self {
            Source::Frozen(chunks) => {
                chunks.place(row).and_then(|(chunk, local)| chunk.deleted_at().get(local as usize))
            }
            Source::Sealed(sealed) => sealed.deleted_at().get(row as usize),
        };
        mark.map_or(1, |mark| mark.load(Ordering::Relaxed))
    }

    /// The log index of the last deletion; 0 if there is none.
    pub fn last_mark(&self) -> LogIndex {
        match self {
            Source::Frozen(chunks) => chunks.marks().max().unwrap_or(0),
            Source::Sealed(sealed) => sealed.last_mark(),
        }
    }

    /// Returns the range of the write indexes.
    pub fn write_indexes(&self) -> RangeInclusive<LogIndex> {
        match self {
            Source::Frozen(_) => self.write_index(0)..=self.write_index(self.rows().saturating_sub(1)),
            Source::Sealed(sealed) => sealed.versions().write_indexes(sealed.rows()),
        }
    }

    /// Returns a view of the rows that are not deleted at or before `at`.
    pub fn bind(&self, at: LogIndex, shapes: &Shapes) -> Arc<dyn SegmentView> {
        match self {
            Source::Frozen(chunks) => {
                let live = chunks.marks().filter(|mark| !(1..=at).contains(mark)).count();
                Arc::new(chunks.clone().bind(at, live as u32, shapes.clone()))
            }
            Source::Sealed(sealed) => Arc::new(sealed.clone().bind(at, sealed.kept_at(at))),
        }
    }

    /// Whether the row is not deleted at or before `floor`.
    pub fn is_kept(&self, row: u32, floor: LogIndex) -> bool {
        !(1..=floor).contains(&self.mark(row))
    }

    /// Whether a row that is live at `floor` was written after `index`.
    pub fn keeps_rows_after(&self, index: LogIndex, floor: LogIndex) -> bool {
        (0..self.rows()).any(|row| self.write_index(row) > index && self.is_kept(row, floor))
    }

    /// Returns the row with this key and write index, also if it is deleted.
    pub fn find(&self, key: &[u8], write_index: LogIndex) -> Result<Option<u32>, Fault> {
        let is_wanted = |row: &u32| self.write_index(*row) == write_index;
        match self {
            Source::Frozen(chunks) => Ok(chunks.rows_of(key).find(is_wanted)),
            Source::Sealed(sealed) => Ok(sealed.files.keys.find(key)?.filter(is_wanted)),
        }
    }

    pub fn key(&self, row: u32) -> Result<&[u8], Fault> {
        match self {
            Source::Frozen(chunks) => Ok(chunks.place(row).map_or(&[], |(chunk, local)| chunk.key(local))),
            Source::Sealed(sealed) => sealed.key_bytes(row),
        }
    }

    fn version(&self, row: u32) -> u64 {
        match self {
            Source::Frozen(chunks) => chunks.place(row).map_or(0, |(chunk, local)| chunk.version(local)),
            Source::Sealed(sealed) => sealed.versions().version(row),
        }
    }

    pub fn write_index(&self, row: u32) -> LogIndex {
        match self {
            Source::Frozen(chunks) => chunks.place(row).map_or(0, |(chunk, local)| chunk.write_index(local)),
            Source::Sealed(sealed) => sealed.versions().write_index(row),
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
#[derive(Debug, Default)]
pub(crate) struct Draft {
    sources: Vec<Source>,
    /// The kept rows of each source, ascending.
    kept: Vec<Vec<u32>>,
    /// Position of each source's first row in the new segment.
    starts: Vec<u32>,
    rows: u32,
}

impl Draft {
    /// Selects the rows that are live at `floor`.
    pub fn new(sources: Vec<Source>, floor: LogIndex) -> Draft {
        let mut draft = Draft::default();
        for source in sources {
            let kept_rows: Vec<u32> = (0..source.rows()).filter(|row| source.is_kept(*row, floor)).collect();
            // Sealed sources are exempt, because their write indexes come from files.
            debug_assert!(
                matches!(source, Source::Sealed(_))
                    || kept_rows.iter().all(|row| source.write_index(*row) <= floor),
                "a frozen row is newer than the log index {floor} of its state"
            );
            draft.push(source, kept_rows);
        }
        draft
    }

    /// Appends these rows of a source.
    pub fn push(&mut self, source: Source, rows: Vec<u32>) {
        self.starts.push(self.rows);
        self.rows = self.rows.saturating_add(u32::try_from(rows.len()).unwrap_or(u32::MAX));
        self.sources.push(source);
        self.kept.push(rows);
    }

    /// Returns the only source segment, if there is one and all its rows are kept.
    pub fn complete_source(&self) -> Option<&Arc<SealedSegment>> {
        match self.sources.as_slice() {
            [Source::Sealed(sealed)] if sealed.rows() == self.rows => Some(sealed),
            _ => None,
        }
    }

    /// Returns the clusters of the source with the most kept rows, and the position of each of their vectors
    /// in the `merged` column; `u32::MAX` for a removed one.
    pub(super) fn largest_clusters(
        &self,
        ordinal: usize,
        merged: &VectorColumn<'_>,
    ) -> Option<(&Clusters, Vec<u32>)> {
        let largest = (0..self.sources.len()).max_by_key(|source| self.kept[*source].len())?;
        let Source::Sealed(sealed) = &self.sources[largest] else { return None };
        let clusters = sealed.clusters(ordinal)?;
        let column = sealed.column(ordinal)?;
        let mut positions = vec![u32::MAX; column.rows.len()];
        for (new_row, &row) in (self.starts[largest]..).zip(&self.kept[largest]) {
            for (from, to) in column.value_rows(row..row + 1).zip(merged.value_rows(new_row..new_row + 1)) {
                positions[from] = to as u32;
            }
        }
        Some((clusters, positions))
    }

    /// Returns all sources, also those without kept rows.
    pub fn sources(&self) -> &[Source] {
        &self.sources
    }

    /// Iterates over the sources, each with its kept rows.
    pub fn parts(&self) -> impl Iterator<Item = (&Source, &Vec<u32>)> {
        self.sources.iter().zip(&self.kept)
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
        remove_folder(options.dir)?;
        fs::create_dir_all(options.dir).at_path(options.dir)?;
        let mut files = Vec::from(keys::write(options.dir, self.rows, &|row| self.key(row))?);
        options.check_cancelled()?;
        files.push(write_numbers(options.dir, WRITE_INDEXES, self.numbers(Source::write_index))?);
        if self.numbers(Source::version).ne(self.numbers(Source::write_index)) {
            files.push(write_numbers(options.dir, VERSIONS, self.numbers(Source::version))?);
        }
        if self.numbers(Source::expires_at_ms).any(|time| time != 0) {
            files.push(write_numbers(options.dir, EXPIRIES, self.numbers(Source::expires_at_ms))?);
        }
        assert!(
            files[2..].iter().all(|file| file.len == 8 * u64::from(self.rows)),
            "the files after those of the keys have one number per row"
        );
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
        // All other files are synced. The two syncs below make their names and that of the folder durable.
        header.write(options.dir)?;
        fs::sync_dir(options.dir).at_path(options.dir)?;
        options.dir.parent().map_or(Ok(()), |parent| fs::sync_dir(parent).at_path(options.dir))
    }

    /// Iterates over a number of each new row.
    fn numbers(&self, number: fn(&Source, u32) -> u64) -> impl Iterator<Item = u64> + '_ {
        self.row_sources().map(move |(source, row)| number(&self.sources[source], row))
    }

    fn write_column(
        &self,
        options: &DraftOptions<'_>,
        ordinal: usize,
        shape: &VectorShape,
        files: &mut Vec<FileEntry>,
    ) -> Result<ColumnHeader, Fault> {
        let mut writer = ColumnWriter::new(options, ordinal, shape);
        for ((source, kept), start) in self.sources.iter().zip(&self.kept).zip(&self.starts) {
            match source {
                _ if shape.is_dropped => {}
                Source::Frozen(chunks) => writer.add_frozen(chunks, kept, *start)?,
                Source::Sealed(sealed) => writer.add_sealed(sealed, kept, *start)?,
            }
        }
        writer.finish(self.rows, files)
    }

    /// Returns the payload indexes of the source segments, if all sources are sealed and intact, index the
    /// same fields as the new segment, and keep all their rows.
    fn complete_payload_folders(&self, options: &DraftOptions<'_>) -> Vec<PathBuf> {
        let folders = self.sources.iter().zip(&self.kept).map(|(source, kept)| match source {
            Source::Sealed(sealed) if sealed.rows() as usize == kept.len() && !sealed.needs_rewrite() => {
                (sealed.fields() == options.fields).then(|| super::payload_dir(sealed.dir()))
            }
            _ => None,
        });
        folders.collect::<Option<_>>().unwrap_or_default()
    }

    fn write_payloads(&self, options: &DraftOptions<'_>, files: &mut Vec<FileEntry>) -> Result<(), Fault> {
        let dir = super::payload_dir(options.dir);
        fs::create_dir_all(&dir).at_path(&dir)?;
        let mut payloads = self.row_sources().zip(0_u32..).map(|((source, row), new_row)| {
            if new_row.is_multiple_of(CANCEL_CHECK_ROWS) {
                options.check_cancelled()?;
            }
            self.sources[source].payload(row)
        });
        let DraftOptions { fields, compression, .. } = *options;
        let sources = self.complete_payload_folders(options);
        if !payload_index::merge_complete(&dir, fields, compression, &sources, &|| options.check_cancelled())?
        {
            payload_index::write(&dir, fields, compression, &mut payloads)?;
        }
        for name in fs::read_dir(&dir).at_path(&dir)? {
            files.push(FileEntry::of(options.dir, &format!("{}/{name}", super::PAYLOAD_DIR))?);
        }
        Ok(())
    }
}

fn write_numbers(dir: &Path, name: &str, numbers: impl Iterator<Item = u64>) -> Result<FileEntry, Fault> {
    let mut file = FileWriter::create(dir, name)?;
    for number in numbers {
        file.write(&number.to_le_bytes())?;
    }
    file.finish()
}
