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
use std::sync::{Arc, OnceLock};

use flotilla_env::fs;
use flotilla_index::{Bitset, Clusters};
use flotilla_model::ids::LogIndex;

use super::column_writer::ColumnWriter;
use super::draft_options::DraftOptions;
use super::expiry_times::EXPIRIES;
use super::file::{FileEntry, FileWriter};
use super::header::{ColumnHeader, SegmentHeader};
use super::remote::link_file;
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
    /// The new segment has received the patches up to this log index, if it exceeds the floor.
    pub patched_until: LogIndex,
    /// After the write: the rows of each source with a patched vector, by ordinal.
    patched_vectors: OnceLock<Vec<BTreeMap<usize, Bitset>>>,
}

/// A source as it was at the floor.
struct BoundSource {
    view: Arc<dyn SegmentView>,
    /// Whether the payload of a row can differ from the files.
    has_patched_payloads: bool,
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

    /// Returns the size of the files with folded patches after a write index, in bytes.
    pub fn folded_bytes_after(&self, at: LogIndex) -> u64 {
        let sources: BTreeMap<_, _> = self.sources.iter().map(|source| (source.address(), source)).collect();
        let files = sources.into_values().flat_map(|source| source.patches().saved.history);
        files.filter(|file| file.entry.last > at).map(|file| file.entry.len).sum()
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

    /// Returns the rows of a source in which patches have changed a vector; `None` if there are none.
    pub(super) fn patched_rows(&self, source: usize, ordinal: usize) -> Option<&Bitset> {
        self.patched_vectors.get()?.get(source)?.get(&ordinal)
    }

    /// Returns the clusters of the source with the most kept rows, and the position of each of their vectors
    /// in the `merged` column; `u32::MAX` for a removed or patched one.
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
        let patched = self.patched_rows(largest, ordinal);
        let rows = (self.starts[largest]..).zip(&self.kept[largest]);
        for (new_row, &row) in rows.filter(|(_, row)| patched.is_none_or(|rows| !rows.contains(**row))) {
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
        let views = self.bind_sources(options)?;
        let rows = || self.row_sources().map(|(source, row)| (&*views[source].view, row));
        files.extend(write_row_numbers(options.dir, rows, true)?);
        assert!(
            files[2..].iter().all(|file| file.len == 8 * u64::from(self.rows)),
            "the files after those of the keys have one number per row"
        );
        let mut columns = Vec::new();
        for (ordinal, shape) in options.shapes.iter().enumerate() {
            columns.push(self.write_column(options, &views, (ordinal, shape), &mut files)?);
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

    /// Also finds the patched vectors.
    fn bind_sources(&self, options: &DraftOptions<'_>) -> Result<Vec<BoundSource>, Fault> {
        let mut bound = Vec::new();
        let mut patched_vectors = Vec::new();
        for source in &self.sources {
            let patches = source.patches();
            let log = patches.log_at(source.rows(), self.floor)?;
            let folded = patches.saved.folded.as_deref();
            if let Source::Sealed(sealed) = source {
                sealed.verify_row_tables(folded)?;
            }
            let layers = folded.iter().flat_map(|folded| &folded.layers);
            let layered = layers.flat_map(|layer| layer.rows.iter().map(|row| (layer.ordinal, *row)));
            let logged =
                log.vectors().flat_map(|ordinal| log.rows_of_vector(ordinal).map(move |row| (ordinal, row)));
            let mut vectors = BTreeMap::new();
            for (ordinal, row) in layered.chain(logged) {
                vectors
                    .entry(ordinal.into())
                    .or_insert_with(|| Bitset::new(source.rows() as usize))
                    .insert(row);
            }
            patched_vectors.push(vectors);
            let has_fields = log.names().next().is_some() || folded.is_some_and(|folded| folded.has_fields());
            let view = source.bind_log(self.floor, options.shapes, &patches, log);
            // A stored payload contains the expiry time of its row.
            let has_patched_payloads = match source {
                Source::Sealed(sealed) if patches.is_patched() && !has_fields => {
                    (0..sealed.rows()).any(|row| {
                        view.expires_at_ms(row).ok()
                            != Some(sealed.expiry_times(None).and_then(|times| times.of(row)))
                    })
                }
                _ => patches.is_patched(),
            };
            bound.push(BoundSource { view, has_patched_payloads });
        }
        let is_first = self.patched_vectors.set(patched_vectors).is_ok();
        assert!(is_first, "a draft is written once");
        Ok(bound)
    }

    fn write_column(
        &self,
        options: &DraftOptions<'_>,
        views: &[BoundSource],
        (ordinal, shape): (usize, &VectorShape),
        files: &mut Vec<FileEntry>,
    ) -> Result<ColumnHeader, Fault> {
        let mut writer = ColumnWriter::new(options, ordinal, shape);
        let none = Bitset::new(0);
        for (position, source) in self.sources.iter().enumerate().filter(|_| !shape.is_dropped) {
            let patched = self.patched_rows(position, ordinal).unwrap_or(&none);
            writer.add(
                source,
                (&self.kept[position], self.starts[position]),
                &*views[position].view,
                patched,
            )?;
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

    fn write_payloads(
        &self,
        options: &DraftOptions<'_>,
        views: &[BoundSource],
        files: &mut Vec<FileEntry>,
    ) -> Result<(), Fault> {
        let dir = super::payload_dir(options.dir);
        fs::create_dir_all(&dir).at_path(&dir)?;
        let mut payloads = self.row_sources().zip(0_u32..).map(|((source, row), new_row)| {
            if new_row.is_multiple_of(CANCEL_CHECK_ROWS) {
                options.check_cancelled()?;
            }
            let BoundSource { view, has_patched_payloads } = &views[source];
            if *has_patched_payloads {
                Ok(view.stored_without_values(row)?.payload)
            } else {
                self.sources[source].payload(row)
            }
        });
        let DraftOptions { fields, compression, .. } = *options;
        let is_patched = views.iter().any(|source| source.has_patched_payloads);
        let sources = if is_patched { Vec::new() } else { self.complete_payload_folders(options) };
        let has_new_vectors =
            (0..options.shapes.len()).any(|ordinal| self.patched_rows(0, ordinal).is_some());
        let unchanged = self.complete_source().filter(|source| {
            has_new_vectors && !sources.is_empty() && !source.has_stubs() && !source.has_outdated_words()
        });
        if let Some(source) = unchanged {
            for entry in source.files().iter().filter(|entry| entry.name.starts_with(super::PAYLOAD_DIR)) {
                link_file(&entry.path(source.dir()), &entry.path(options.dir), false)?;
                files.push(entry.clone());
            }
            return fs::sync_dir(&dir).at_path(&dir);
        }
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
