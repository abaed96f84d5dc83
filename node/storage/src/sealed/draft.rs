//! Writes a sealed segment from others: from frozen segments (a seal), or from sealed ones (a compaction).
//!
//! **Which rows are kept.** The new segment contains every row that is live at the log index `floor`, which
//! is durable once the manifest contains the segment. Rows deleted later are kept with their deletion marks,
//! because a replay from `floor` expects them. Rows keep their order, source by source. All write indexes are
//! at or below `floor`, so each key occurs at most once.
//!
//! **Patches.** The files contain each row as it was at `floor`. The store passes the patches on separately:
//! the later ones for the present, and the earlier ones for the history.
//!
//! **Memory.** Values are streamed through buffers, and most vectors are [linked](super::column_writer)
//! instead of copied. Only a few integers per row stay in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_index::Clusters;
use flotilla_model::ids::LogIndex;

use super::column_writer::ColumnWriter;
use super::draft_options::DraftOptions;
use super::expiry_times::EXPIRIES;
use super::file::{FileEntry, FileWriter};
use super::header::{ColumnHeader, SegmentHeader};
use super::versions::{ORIGINS, VERSIONS, WRITE_INDEXES};
use super::{SealedSegment, Source, keys};
use crate::column::VectorColumn;
use crate::io_context::{IoContext, remove_folder};
use crate::patches::{Patch, PatchCallback};
use crate::shape::VectorShape;
use crate::{Fault, SegmentView, payload_index};

/// Number of rows between two checks for cancellation.
pub(super) const CANCEL_CHECK_ROWS: u32 = 1_024;

/// A sealed segment that is ready to be written.
#[derive(Debug, Default)]
pub(crate) struct Draft {
    floor: LogIndex,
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
        let mut draft = Draft::empty(floor);
        for source in sources {
            let kept_rows: Vec<u32> = (0..source.rows()).filter(|row| source.is_kept(*row, floor)).collect();
            // Sealed sources are exempt, because their write indexes come from files.
            debug_assert!(
                matches!(source, Source::Sealed(_))
                    || kept_rows.iter().all(|row| source.origin_index(*row) <= floor),
                "a frozen row is newer than the log index {floor} of its state"
            );
            draft.push(source, kept_rows);
        }
        draft
    }

    /// Creates a draft without rows, for their versions at `floor`.
    pub fn empty(floor: LogIndex) -> Draft {
        Draft { floor, ..Draft::default() }
    }

    pub fn floor(&self) -> LogIndex {
        self.floor
    }

    /// Visits the patches of the kept rows, each with its row in the new segment. See
    /// [`SegmentPatches::for_each`](super::SegmentPatches::for_each).
    pub fn for_each_patch(
        &self,
        range: (LogIndex, LogIndex),
        visit: &mut PatchCallback<'_>,
    ) -> Result<(), Fault> {
        // The draft of an adoption can contain a source many times.
        let mut parts: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (part, source) in self.sources.iter().enumerate() {
            parts.entry(source.address()).or_default().push(part);
        }
        for parts in parts.into_values().collect::<BTreeSet<_>>() {
            let source = &self.sources[parts[0]];
            let mut new_rows = Vec::new();
            source.patches().for_each(source.rows(), range, &mut |patch, time_ms| {
                if new_rows.is_empty() {
                    new_rows = vec![u32::MAX; source.rows() as usize];
                    let pairs =
                        parts.iter().flat_map(|part| self.kept[*part].iter().zip(self.starts[*part]..));
                    pairs.for_each(|(row, new_row)| new_rows[*row as usize] = new_row);
                }
                match new_rows.get(patch.row as usize) {
                    None | Some(&u32::MAX) => Ok(()),
                    Some(&row) => visit(Patch { row, ..patch }, time_ms),
                }
            })?;
        }
        Ok(())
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
        let mut views = Vec::new();
        for source in &self.sources {
            let patches = source.patches();
            views.push((source.bind(self.floor, options.shapes, &patches)?, patches.is_patched()));
        }
        let rows = || self.row_sources().map(|(source, row)| (&*views[source].0, row));
        files.extend(write_row_numbers(options.dir, rows, true)?);
        assert!(
            files[2..].iter().all(|file| file.len == 8 * u64::from(self.rows)),
            "the files after those of the keys have one number per row"
        );
        let mut columns = Vec::new();
        for (ordinal, shape) in options.shapes.iter().enumerate() {
            columns.push(self.write_column(options, ordinal, shape, &mut files)?);
        }
        self.write_payloads(options, &views, &mut files)?;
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

    /// `views` contains the view of each source, and whether it has patches.
    fn write_payloads(
        &self,
        options: &DraftOptions<'_>,
        views: &[(Arc<dyn SegmentView>, bool)],
        files: &mut Vec<FileEntry>,
    ) -> Result<(), Fault> {
        let dir = super::payload_dir(options.dir);
        fs::create_dir_all(&dir).at_path(&dir)?;
        let mut payloads = self.row_sources().zip(0_u32..).map(|((source, row), new_row)| {
            if new_row.is_multiple_of(CANCEL_CHECK_ROWS) {
                options.check_cancelled()?;
            }
            match &views[source] {
                (view, true) => Ok(view.stored_without_values(row)?.payload),
                (_, false) => self.sources[source].payload(row),
            }
        });
        let DraftOptions { fields, compression, .. } = *options;
        let is_patched = views.iter().any(|(_, is_patched)| *is_patched);
        let sources = if is_patched { Vec::new() } else { self.complete_payload_folders(options) };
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

/// Writes the write indexes of the rows, and those of their other numbers that these do not imply.
pub(super) fn write_row_numbers<'a, Rows: Iterator<Item = (&'a dyn SegmentView, u32)>>(
    dir: &Path,
    rows: impl Fn() -> Rows,
    with_origins: bool,
) -> Result<Vec<FileEntry>, Fault> {
    let write_indexes = || rows().map(|(view, row)| view.write_index(row));
    let versions = || rows().map(|(view, row)| view.version(row));
    let origins = || rows().map(|(view, row)| view.origin_index(row));
    let expiries = || rows().map(|(view, row)| view.expires_at_ms(row).ok().flatten().unwrap_or(0));
    let mut files = vec![write_numbers(dir, WRITE_INDEXES, write_indexes())?];
    if versions().ne(write_indexes()) {
        files.push(write_numbers(dir, VERSIONS, versions())?);
    }
    if with_origins && origins().ne(write_indexes()) {
        files.push(write_numbers(dir, ORIGINS, origins())?);
    }
    if expiries().any(|time| time != 0) {
        files.push(write_numbers(dir, EXPIRIES, expiries())?);
    }
    Ok(files)
}

fn write_numbers(dir: &Path, name: &str, numbers: impl Iterator<Item = u64>) -> Result<FileEntry, Fault> {
    let mut file = FileWriter::create(dir, name)?;
    for number in numbers {
        file.write(&number.to_le_bytes())?;
    }
    file.finish()
}
