//! Folds the [patches](crate::patches) in the log of a sealed segment into a field group.
//!
//! A fold writes the changed fields of all rows, so it waits until a share of them is patched. Each replica
//! folds for itself. A fold needs no claim, because the log must also stay short during a long merge.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_index::Progress;

use super::background::SegmentChange;
use super::saved_patches::{Fold, append_patches, remove_files, unused_folders};
use super::{Options, State, Store};
use crate::Fault;
use crate::io_context::remove_folder;
use crate::patches::{PatchFile, PatchFileWriter, PatchLog, encode};
use crate::sealed::{
    Draft, DraftOptions, FolderPath, GroupFolder, SavedPatches, SealedSegment, SegmentPatches,
};

/// A segment is folded when it has a patch for this fraction of its rows: 1/2. If queries read the patched
/// values, it is 1/16, and at rest 1/256.
const ROWS_DIVISOR: usize = 2;
const QUERIED_ROWS_DIVISOR: usize = 16;
const REST_ROWS_DIVISOR: usize = 256;
/// A fold at rest waits for this time, and about as long as it will take.
const REST_PAUSE_MIN: Duration = Duration::from_secs(2);
const ROW_DURATION: Duration = Duration::from_micros(3);
/// Each manifest can add a file. A segment with this many is folded.
const PENDING_FILES_MAX: usize = 32;
/// All logs together may have this multiple of [`Options::seal_bytes`] before the largest one is folded.
const MEMORY_SEALS: usize = 4;
/// They may also have this fraction of the memory limit: 1/16.
const MEMORY_DIVISOR: u64 = 16;
/// Few large patches are worth a manifest and a fold from this size on, in bytes.
pub(super) const LARGE_LOG_BYTES: usize = 4 << 20;
/// While writes continue, their overwritten values must also reach this size for each row of the segment.
const OVERWRITTEN_ROW_BYTES: usize = 64;
/// A new segment folds the patches that have arrived during its build in at most this number of rounds.
const CATCH_UP_ROUNDS_MAX: usize = 4;
/// Writers wait at this multiple, of at least [`STALL_BYTES_MIN`].
pub(super) const STALL_SEALS: usize = 16;
pub(super) const STALL_BYTES_MIN: usize = 4 << 20;
/// While queries read patched values, a seal is due after this fraction of [`Options::seal_rows`]: 1/10.
const EARLY_SEAL_DIVISOR: usize = 10;
/// A new history file includes the previous ones below this size, unless they are 4 times as large as it.
const SMALL_FILE_BYTES: u64 = 4 << 20;
const INCLUDED_BYTES_FACTOR: u64 = 4;

/// Whether the log of a segment with these rows contains so many overwritten values that they must leave it.
fn is_bloated(log: &PatchLog, rows: u32) -> bool {
    log.overwritten_bytes() >= LARGE_LOG_BYTES.max(rows as usize * OVERWRITTEN_ROW_BYTES)
}

/// Returns the time without writes after which a fold of the segment is due; `None` if it never is.
fn pause_before_fold(segment: &SealedSegment, options: &Options) -> Option<Duration> {
    let rows = segment.rows() as usize;
    let SegmentPatches { log, saved } = &*segment.patches();
    let divisor = if log.is_queried() { QUERIED_ROWS_DIVISOR } else { ROWS_DIVISOR };
    // Searches index the patched texts and vectors in memory.
    let is_large = log.is_queried()
        && saved.pending.iter().map(|file| file.entry.len).sum::<u64>() >= options.seal_bytes as u64 / 2;
    let has_many = saved.count * divisor >= rows || saved.pending.len() >= PENDING_FILES_MAX;
    if has_many || is_large || is_bloated(log, segment.rows()) {
        return Some(Duration::ZERO);
    }
    let is_due_at_rest = saved.count * REST_ROWS_DIVISOR >= rows || log.bytes() >= LARGE_LOG_BYTES;
    is_due_at_rest.then(|| REST_PAUSE_MIN + ROW_DURATION * segment.rows())
}

impl Store {
    /// Returns the time without writes after which [`Store::fold_patches`] has work; `None` if it has none.
    pub fn pause_before_fold(&self) -> Option<Duration> {
        self.state.lock().next_fold(&self.options).map(|(pause, _)| pause)
    }

    /// Folds the durable patches of one segment, if that is due after `pause` without writes.
    ///
    /// # Errors
    /// Same as [`Store::compact`].
    pub fn fold_patches(&self, pause: Duration, progress: &Progress) -> Result<bool, Fault> {
        let _fold_guard = self.folding.lock();
        let state = self.state.lock();
        let due = state.next_fold(&self.options).filter(|(pause_min, _)| *pause_min <= pause);
        let Some((_, segment)) = due else { return Ok(false) };
        let SegmentPatches { log, saved } = segment.patches().clone();
        let durable = state.durable;
        drop(state);
        let log = log.until(durable);
        assert_eq!(log.len(), saved.count, "the manifest contains the patches up to its log index");
        self.change_folders(&segment, progress, |options, take_number| {
            self.commit_fold(self.write_fold(
                &segment,
                SegmentPatches { log, saved },
                options,
                take_number,
            )?)
        })?;
        segment.drop_caches();
        drop(segment);
        self.remove_retired();
        Ok(true)
    }

    /// Calls `write` with a function that returns the numbers of new folders in a segment. Removes them
    /// unless it returns true.
    pub(super) fn change_folders(
        &self,
        segment: &SealedSegment,
        progress: &Progress,
        write: impl FnOnce(&DraftOptions<'_>, &dyn Fn() -> u64) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        let state = self.state.lock();
        let shapes = &Arc::clone(&state.durable_shapes);
        let spec = state.spec.clone();
        drop(state);
        let Options { compression, part_bytes_min, .. } = self.options;
        let options = DraftOptions {
            dir: segment.dir(),
            number: segment.number(),
            shapes,
            fields: &spec.fields,
            compression,
            part_bytes_min,
            progress,
        };
        let numbers = RefCell::new(Vec::new());
        let result = write(&options, &|| {
            let number = self.state.lock().take_number();
            numbers.borrow_mut().push(number);
            number
        });
        // After other errors, the manifest on disk may already contain the folders.
        if !matches!(result, Ok(true) | Err(Fault::Io { is_full: false, .. })) {
            numbers
                .take()
                .into_iter()
                .try_for_each(|number| remove_folder(&GroupFolder::path(segment.dir(), number)))?;
        }
        result.map(drop)
    }

    fn write_fold(
        &self,
        segment: &Arc<SealedSegment>,
        patches: SegmentPatches,
        options: &DraftOptions<'_>,
        take_number: &dyn Fn() -> u64,
    ) -> Result<Fold, Fault> {
        let folded =
            Arc::new(segment.fold(patches.saved.folded.clone(), &patches.log, options, take_number)?);
        let [included, history] = self.write_history(segment, &patches)?;
        Ok(Fold { segment: segment.clone(), folded, base: patches.saved, included, history })
    }

    /// Gives a new segment the patches that its sources have folded since the floor of its draft, if they are
    /// too large for its log. The commit adds the rest.
    pub(super) fn fold_later_patches(
        &self,
        segment: &Arc<SealedSegment>,
        draft: &mut Draft,
        progress: &Progress,
    ) -> Result<(), Fault> {
        let bytes_max = self.options.seal_bytes;
        for _ in 0..CATCH_UP_ROUNDS_MAX {
            let after = draft.floor().max(draft.patched_until);
            if draft.folded_bytes_after(after) <= bytes_max as u64 {
                break;
            }
            let until = self.durable_index();
            let mut batch = Vec::new();
            let mut bytes = 0;
            draft.for_each_patch((after, until), &mut |patch, _| {
                let encoded = encode(&patch);
                bytes += encoded.len();
                batch.push((patch.after.write_index, encoded));
                if bytes < bytes_max {
                    return Ok(());
                }
                bytes = 0;
                self.fold_unlisted(segment, std::mem::take(&mut batch), progress)
            })?;
            self.fold_unlisted(segment, batch, progress)?;
            draft.patched_until = until;
        }
        Ok(())
    }

    /// Folds the log and these encoded patches of a segment that no manifest and no view contains.
    fn fold_unlisted(
        &self,
        segment: &Arc<SealedSegment>,
        batch: Vec<(u64, Vec<u8>)>,
        progress: &Progress,
    ) -> Result<(), Fault> {
        append_patches(segment, batch);
        let patches = segment.patches().clone();
        if patches.log.is_empty() {
            return Ok(());
        }
        self.change_folders(segment, progress, |options, take_number| {
            let fold = self.write_fold(segment, patches, options, take_number)?;
            let mut saved = fold.base.clone();
            fold.apply_to(&mut saved);
            let unused = unused_folders(&fold.base, &saved);
            *segment.patches() = SegmentPatches { log: PatchLog::default(), saved };
            remove_files(fold.included);
            unused.iter().try_for_each(|path| remove_folder(&path.0)).map(|()| true)
        })
    }

    /// Writes the patches of a log as history. Returns the small earlier files that it has included, and the
    /// new ones.
    fn write_history(
        &self,
        segment: &SealedSegment,
        SegmentPatches { log, saved }: &SegmentPatches,
    ) -> Result<[Vec<Arc<PatchFile>>; 2], Fault> {
        let mut bytes: u64 = saved.pending.iter().map(|file| file.entry.len).sum();
        let mut included = Vec::new();
        for file in saved.history.iter().rev() {
            let len = file.entry.len;
            if len > SMALL_FILE_BYTES.min(bytes * INCLUDED_BYTES_FACTOR)
                || file.patches(segment.rows()).is_err()
            {
                break;
            }
            bytes += len;
            included.insert(0, file.clone());
        }
        let take_number = || self.state.lock().take_number();
        let mut writer = PatchFileWriter::new(segment.dir(), &take_number);
        let history = SavedPatches { history: included.clone(), ..SavedPatches::default() };
        let patches = SegmentPatches { log: log.clone(), saved: history };
        patches
            .for_each(segment.rows(), (0, u64::MAX), &mut |patch, time_ms| writer.push(&patch, time_ms))?;
        Ok([included, writer.finish()?])
    }

    /// Returns false if a merge has replaced the segment meanwhile.
    pub(super) fn commit_fold(&self, fold: Fold) -> Result<bool, Fault> {
        let mut commit = self.commit.lock();
        let present =
            self.state.lock().sealed.iter().find(|other| other.has_same_files(&fold.segment)).cloned();
        let Some(present) = present else {
            remove_files(fold.history);
            return Ok(false);
        };
        // The published view must bind the segment again.
        let removed = vec![present.number()];
        let change =
            SegmentChange { removed, added: vec![(present, None)], fold: Some(fold), ..Default::default() };
        let next = commit.clone();
        self.commit_and_swap(&mut commit, next, change).map(|()| true)
    }

    /// Removes the folders that later folds have replaced, unless a view uses them.
    pub(super) fn remove_retired_groups(&self) {
        let mut state = self.state.lock();
        let unused = state.retired_groups.extract_if(.., |folder| Arc::strong_count(folder) == 1);
        let unused: Vec<Arc<FolderPath>> = unused.collect();
        drop(state);
        for dir in unused.into_iter().map(|folder| folder.0.clone()) {
            if let Err(fault) = remove_folder(&dir) {
                tracing::warn!(%fault, "cannot remove folded patches; the next start removes them");
            }
        }
    }
}

impl State {
    /// Returns the memory of the logs of the present segments, in bytes.
    pub(super) fn patch_bytes(&self) -> usize {
        let sealed = self.sealed.iter().map(|segment| segment.patches().log.bytes());
        sealed.chain(self.in_memory().map(|rows| rows.patches().bytes())).sum()
    }

    /// Whether the new patches waste memory or slow queries down, so that they should become durable, and
    /// then be folded.
    pub(super) fn needs_early_fold(&self, options: &Options) -> bool {
        if self.new_patch_bytes >= LARGE_LOG_BYTES
            && (is_bloated(&self.growing.patches(), self.growing.rows())
                || self.sealed.iter().any(|segment| is_bloated(&segment.patches().log, segment.rows())))
        {
            return true;
        }
        if self.new_patches <= options.seal_rows / EARLY_SEAL_DIVISOR {
            return false;
        }
        let rows: usize = self.sealed.iter().map(|segment| segment.rows() as usize).sum();
        self.new_patches * QUERIED_ROWS_DIVISOR >= rows
            && self.sealed.iter().any(|segment| segment.patches().log.is_queried())
    }

    /// Returns the segment that is due first, and the time without writes that its fold requires.
    fn next_fold(&self, options: &Options) -> Option<(Duration, Arc<SealedSegment>)> {
        let is_store_down = self.conditions.remote.is_some_and(|remote| remote.is_store_down);
        let foldable = self
            .sealed
            .iter()
            .filter(|segment| segment.patches().saved.count > 0 && !(is_store_down && segment.has_stubs()));
        let bytes = self.patch_bytes();
        let share = self.conditions.memory_bytes.map_or(u64::MAX, |limit| limit / MEMORY_DIVISOR);
        if bytes / MEMORY_SEALS >= options.seal_bytes || bytes as u64 >= share.max(LARGE_LOG_BYTES as u64) {
            let largest = foldable.max_by_key(|segment| segment.patches().log.bytes());
            return largest.map(|segment| (Duration::ZERO, segment.clone()));
        }
        let due =
            foldable.filter_map(|segment| Some((pause_before_fold(segment, options)?, segment.clone())));
        due.min_by_key(|(pause, _)| *pause)
    }
}
