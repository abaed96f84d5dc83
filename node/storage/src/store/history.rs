//! Keeps the [past segments](crate::past) of a store, and removes them when the history ends.
//!
//! Each replica has its own start of the history. If it cannot keep dead rows, it raises the start instead of
//! failing: no write waits for the history.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use flotilla_env::clock;
use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;
use roaring::RoaringBitmap;

use super::background::SegmentChange;
use super::{DurableMachine, State, Store, segment_dir};
use crate::Fault;
use crate::io_context::remove_folder;
use crate::manifest::Manifest;
use crate::past::{HistoryEntry, NextHistory, PastChange, PastSegment};
use crate::patches::PatchFile;
use crate::payload_index::VerifyMode;
use crate::sealed::{Draft, DraftOptions, SealedSegment, Source};
use crate::shape::Shapes;

/// Number of past segments above which the smaller half is packed into one.
const PAST_SEGMENTS_MAX: usize = 16;
/// Maximum size of the rows of one packing, in bytes.
const PACKED_BYTES_MAX: u64 = 1 << 30;

/// The size of a store's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistorySize {
    /// Size of the past segments and of the former values of patched rows on the disk, in bytes.
    pub disk_bytes: u64,
    /// Memory of their deletion marks and patches, in bytes.
    pub memory_bytes: u64,
    /// The time at which the oldest part became history, in milliseconds since 1970, and the log index from
    /// which on it is not needed. `None` if the history needs no space.
    pub oldest: Option<(u64, LogIndex)>,
}

impl Store {
    /// Lets the store keep a history, if its collection has one.
    pub fn allow_history(&self) {
        self.state.lock().allows_history = true;
    }

    /// Returns the oldest log index that [`Store::past_view`] accepts.
    pub fn history_start(&self) -> LogIndex {
        self.state.lock().history_start
    }

    /// Measures the history.
    pub fn history_size(&self) -> HistorySize {
        let state = self.state.lock();
        let segments = state.past.iter().map(|past| (past.entry.retired_ms, past.entry.last_mark));
        let drops = state.drops.iter().map(|drop| (drop.time_ms, drop.index));
        let files = state.patch_history();
        // The files of a claimed segment stay until its merge has ended.
        let removable = files.iter().filter(|(number, _)| !state.busy.contains(number));
        let segments = segments.chain(removable.map(|(_, file)| (file.entry.time_ms, file.entry.last)));
        let file_bytes = files.iter().map(|(_, file)| file.entry.len);
        let patch_bytes = state.past.iter().map(|past| past.segment.patches().log.bytes() as u64);
        HistorySize {
            disk_bytes: state.past.iter().map(|past| past.disk_bytes()).chain(file_bytes).sum(),
            memory_bytes: state
                .past
                .iter()
                .map(|past| u64::from(past.segment.rows()) * 12)
                .chain(patch_bytes)
                .sum(),
            oldest: segments.chain(drops).min(),
        }
    }

    /// Raises the start of the history, until the next restart at least. Writes no file.
    pub fn raise_history_start(&self, start: LogIndex) {
        let mut state = self.state.lock();
        state.history_start = state.history_start.max(start);
    }

    /// Ends the history that needs a damaged file of a past segment or of former values. Returns false for
    /// any other file.
    pub fn abandon_past_file(&self, path: &Path) -> bool {
        let mut state = self.state.lock();
        let past = state.past.iter().find(|past| path.starts_with(past.segment.dir()));
        let file = state.patch_history().into_iter().find(|(_, file)| file.path == path);
        let last_mark = past.map(|past| past.entry.last_mark).or(file.map(|(_, file)| file.entry.last));
        let Some(last_mark) = last_mark else { return false };
        state.history_start = state.history_start.max(last_mark);
        true
    }

    /// Raises the start of the history durably, and removes the past segments before it.
    ///
    /// # Errors
    /// Same as [`Store::seal`].
    pub fn forget(&self, start: LogIndex) -> Result<(), Fault> {
        self.raise_history_start(start);
        self.create_manifest()?;
        self.commit_change(SegmentChange::default())?;
        self.remove_retired();
        Ok(())
    }

    /// Ends the part of the history that can contain data which is dead at `index`.
    ///
    /// # Errors
    /// Same as [`Store::seal`].
    pub fn erase_history(&self, index: LogIndex) -> Result<(), Fault> {
        let mut state = self.state.lock();
        state.erased_until = state.erased_until.max(index);
        let start = state.erased_history_start(index);
        drop(state);
        start.map_or(Ok(()), |start| self.forget(start))
    }

    /// Keeps the rows of `sources` that are dead at `floor`, unless a `successor` has them too.
    pub(super) fn keep_dead_rows(
        &self,
        sources: &[Source],
        successors: &[Arc<SealedSegment>],
        floor: LogIndex,
        shapes: &Shapes,
    ) -> PastChange {
        let state = self.state.lock();
        let start = state.history_start;
        let erased_until = state.erased_until;
        let is_kept = state.keeps_history() && !state.is_seal_blocked;
        let shapes = state.with_kept_vectors(shapes, start);
        drop(state);
        let mut change = PastChange::default();
        let mut copied = Draft::empty(LogIndex::MAX);
        let mut lost_until = 0;
        let has_successor = |source: &Source, row: u32| {
            let found = |next: &Arc<SealedSegment>| {
                Source::Sealed(next.clone()).find(source.key(row)?, source.origin_index(row))
            };
            successors.iter().any(|next| matches!(found(next), Ok(Some(_))))
        };
        for source in sources.iter().filter(|source| source.last_mark() > start) {
            let rows = (0..source.rows()).filter(|row| {
                let mark = source.mark(*row);
                // A row that dies after `floor` moves to the new segment. No readable state contains a row
                // that was dead at the start, or that died in the log entry that wrote it.
                mark <= floor && mark > start.max(source.origin_index(*row)) && !has_successor(source, *row)
            });
            let rows: Vec<u32> = rows.collect();
            let Some(last_mark) = rows.iter().map(|row| source.mark(*row)).max() else { continue };
            lost_until = lost_until.max(last_mark);
            match source {
                _ if !is_kept => change.start = lost_until,
                // The files can stay as they are only if they contain no erased row and no erased value.
                Source::Sealed(segment)
                    if segment.kept_at(erased_until) == segment.rows()
                        && source.patches().first_overwrite() > erased_until =>
                {
                    let rows = RoaringBitmap::from_iter(rows);
                    change.add(PastSegment::create(segment.clone(), rows, clock::unix_millis()), last_mark);
                }
                // The rows are in memory, or in files with erased ones.
                _ => copied.push(source.clone(), rows),
            }
        }
        if copied.rows() > 0 {
            change.add(self.pack(&copied, &shapes, clock::unix_millis(), &Progress::new()), lost_until);
        }
        change
    }

    fn pack(
        &self,
        draft: &Draft,
        shapes: &Shapes,
        retired_ms: u64,
        progress: &Progress,
    ) -> Result<PastSegment, Fault> {
        let number = self.state.lock().take_number();
        let dir = &segment_dir(&self.dir, number);
        let options = DraftOptions {
            dir,
            number,
            shapes,
            fields: &BTreeMap::new(),
            compression: self.options.compression,
            part_bytes_min: self.options.part_bytes_min,
            progress,
        };
        let packed = draft.write(&options).and_then(|()| {
            let mut segment = SealedSegment::open(dir, shapes, &[], VerifyMode::OnFirstRead)?;
            segment.allow_repeated_keys();
            draft.marks().for_each(|(row, mark)| _ = segment.mark(row, mark));
            self.copy_patch_history(&segment, draft);
            PastSegment::create(Arc::new(segment), (0..draft.rows()).collect(), retired_ms)
        });
        // The next start removes a folder that stays.
        packed.inspect_err(|_| drop(remove_folder(dir)))
    }

    /// Packs the past segments with few needed rows, or the small ones if there are many. Returns false if
    /// there are none.
    ///
    /// # Errors
    /// Same as [`Store::compact`].
    pub fn pack_history(&self, progress: &Progress) -> Result<bool, Fault> {
        let state = self.state.lock();
        let sources = select_for_packing(&state.past);
        let start = state.history_start;
        let shapes = Arc::clone(&state.durable_shapes);
        drop(state);
        let mut draft = Draft::empty(LogIndex::MAX);
        for past in &sources {
            let rows = past.rows.iter().filter(|row| past.segment.mark_of(*row) > start);
            draft.push(Source::Sealed(past.segment.clone()), rows.collect());
        }
        if draft.rows() == 0
            || sources.iter().map(|past| needed_bytes(past)).sum::<u64>() > self.free_bytes()? / 2
        {
            return Ok(false);
        }
        let removed: Vec<u64> = sources.iter().map(|past| past.entry.number).collect();
        let retired_ms = sources.iter().map(|past| past.entry.retired_ms).max().unwrap_or(0);
        let last_mark = sources.iter().map(|past| past.entry.last_mark).max().unwrap_or(0);
        let mut past = PastChange { removed, ..PastChange::default() };
        match self.pack(&draft, &shapes, retired_ms, progress) {
            Err(Fault::Cancelled) => return Err(Fault::Cancelled),
            packed => past.add(packed, last_mark),
        }
        drop((draft, sources));
        self.commit_change(SegmentChange { past, ..SegmentChange::default() })?;
        self.remove_retired();
        Ok(true)
    }
}

fn needed_bytes(past: &PastSegment) -> u64 {
    past.disk_bytes() / u64::from(past.segment.rows().max(1)) * past.rows.len()
}

fn select_for_packing(segments: &[Arc<PastSegment>]) -> Vec<Arc<PastSegment>> {
    // A download would cost more than the space in the object store.
    let mut local: Vec<_> =
        segments.iter().filter(|past| past.segment.remote_bytes() == 0).cloned().collect();
    local.sort_by_key(|past| needed_bytes(past));
    let small = if local.len() > PAST_SEGMENTS_MAX { local.len() / 2 } else { 0 };
    let mut bytes = 0;
    let mut selected = Vec::new();
    for (position, past) in local.into_iter().enumerate() {
        if (position < small || past.is_sparse()) && bytes < PACKED_BYTES_MAX {
            bytes += needed_bytes(&past);
            selected.push(past);
        }
    }
    // Packing one dense segment would change nothing.
    if matches!(&selected[..], [past] if !past.is_sparse()) { Vec::new() } else { selected }
}

impl State {
    /// Returns the files with the former values of patched rows, each with the number of its segment.
    fn patch_history(&self) -> Vec<(u64, Arc<PatchFile>)> {
        let mut files = Vec::new();
        for segment in self.sealed.iter().chain(self.past.iter().map(|past| &past.segment)) {
            files.extend(segment.patches().saved.history.iter().map(|file| (segment.number(), file.clone())));
        }
        files
    }

    pub(super) fn keeps_history(&self) -> bool {
        self.allows_history && !self.spec.history().is_zero()
    }

    /// Returns the shapes for new segments: without the drops that the history from `start` on precedes.
    pub(super) fn with_kept_vectors(&self, shapes: &Shapes, start: LogIndex) -> Shapes {
        let mut kept = shapes.to_vec();
        for drop in self.drops.iter().filter(|drop| drop.index > start) {
            kept.iter_mut().skip(drop.ordinal).take(1).for_each(|shape| shape.is_dropped = false);
        }
        kept.into()
    }

    /// Returns the start that the manifest still needs for an erasure up to `index`; `None` if it has it.
    pub(super) fn erased_history_start(&self, index: LogIndex) -> Option<LogIndex> {
        let segments = self.past.iter().filter(|past| {
            past.entry.first_mark <= index
                || super::reclaim::has_dead_data(&past.segment, index, &self.shapes)
        });
        let drops = self.drops.iter().map(|drop| drop.index);
        // A replay of the log also rebuilds the history that the manifest lacks.
        let is_readable =
            self.history_start < index || self.keeps_history() && self.durable_history_start < index;
        let own = is_readable.then_some(index);
        segments.map(|past| past.entry.last_mark).chain(drops).chain(own).max()
    }

    pub(super) fn next_history(&self, change: &SegmentChange) -> NextHistory {
        let mut start = self.history_start.max(change.past.start);
        for drop in &self.drops {
            // The leader can have a shorter history.
            let lacks_values = change.added.iter().any(|(segment, _)| segment.has_dropped(drop.ordinal));
            if lacks_values || !self.keeps_history() {
                start = start.max(drop.index);
            }
        }
        let remaining = self.past.iter().filter(|past| !change.past.removed.contains(&past.entry.number));
        let mut segments: Vec<_> = remaining.chain(&change.past.added).cloned().collect();
        // A packing that an erasure has overtaken must not return the erased rows.
        let is_lost =
            |past: &&Arc<PastSegment>| !self.keeps_history() || past.entry.first_mark <= self.erased_until;
        let checked = if self.keeps_history() { &change.past.added } else { &segments };
        start = checked.iter().filter(is_lost).map(|past| past.entry.last_mark).fold(start, u64::max);
        // A state at the last deletion of a segment already contains none of its rows.
        segments.retain(|past| past.entry.last_mark > start);
        assert!(self.keeps_history() || segments.is_empty(), "without a history, no dead row stays");
        assert!(
            segments.iter().map(|past| past.entry.number).collect::<BTreeSet<_>>().len() == segments.len(),
            "each row is in one past segment"
        );
        NextHistory { start, segments }
    }

    /// Returns the history for a manifest without the marks of the segments; `None` if none is kept.
    pub(super) fn history_entry(&self, next: &NextHistory, applied: LogIndex) -> Option<HistoryEntry> {
        self.keeps_history().then(|| HistoryEntry {
            start: next.start,
            segments: next.segments.iter().map(|past| past.entry.clone()).collect(),
            drops: self
                .drops
                .iter()
                .filter(|drop| drop.index > next.start && drop.index <= applied)
                .copied()
                .collect(),
            ..HistoryEntry::default()
        })
    }
}

impl Manifest {
    /// Adds the inline rows of a state, and the log indexes of the deletions that the history needs.
    pub(super) fn add_rows<'a>(
        &mut self,
        state: &DurableMachine,
        segments: impl Iterator<Item = &'a Arc<SealedSegment>>,
    ) {
        let start = self.history.as_ref().map_or(LogIndex::MAX, |history| history.start);
        let rows = state
            .inline_rows
            .iter()
            .zip(&*state.inline_marks)
            .filter(|(_, mark)| **mark == 0 || **mark > start);
        let inline_marks;
        (self.rows, inline_marks) = rows.map(|(row, mark)| (row.clone(), *mark)).unzip();
        let Some(history) = &mut self.history else { return };
        history.inline_marks = inline_marks;
        for segment in segments {
            let deleted = (segment.last_mark() > start).then(|| segment.deleted_rows_at(state.applied));
            history.marks.push(
                deleted.into_iter().flatten().map(|row| segment.mark_of(row).saturating_sub(start)).collect(),
            );
        }
    }
}
