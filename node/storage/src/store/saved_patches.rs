//! Makes [patches](crate::patches) durable with each manifest, and moves them to new segments with their
//! rows.
//!
//! A manifest lists the patches up to its log index, and the replay repeats the later ones. The files are
//! written before the manifest, but the segments use them only after it. So a failure leaves nothing but
//! unlisted files.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_model::ids::LogIndex;

use super::{State, Store};
use crate::Fault;
use crate::patches::{Patch, PatchFile, PatchFileWriter, PatchLog, encode};
use crate::sealed::{Draft, Folded, FolderPath, PatchEntry, SavedPatches, SealedSegment, SegmentPatches};

/// The result of a fold, before the manifest contains it.
pub(super) struct Fold {
    pub segment: Arc<SealedSegment>,
    pub folded: Arc<Folded>,
    /// The state that it has started from.
    pub base: SavedPatches,
    /// The files of the history that `history` includes.
    pub included: Vec<Arc<PatchFile>>,
    pub history: Vec<Arc<PatchFile>>,
}

impl Fold {
    /// Changes the files of its segment. Returns the number of patches that leave the log.
    pub fn apply_to(&self, saved: &mut SavedPatches) -> usize {
        saved.folded = Some(self.folded.clone());
        saved.pending.drain(..self.base.pending.len());
        saved.count -= self.base.count;
        saved.history.retain(|file| self.included.iter().all(|other| !Arc::ptr_eq(file, other)));
        saved.history.extend(self.history.iter().cloned());
        self.base.count
    }
}

/// The files of the segments with patches, for the next manifest.
#[derive(Default)]
pub(super) struct NextPatches {
    segments: Vec<NextFiles>,
}

struct NextFiles {
    segment: Arc<SealedSegment>,
    saved: SavedPatches,
    /// The number of patches that a fold removes from the log.
    folded_count: usize,
    /// New files of a fold that the history no longer needs.
    unneeded: Vec<Arc<PatchFile>>,
}

impl NextPatches {
    pub fn entries(&self) -> BTreeMap<u64, PatchEntry> {
        self.segments.iter().filter_map(|next| Some((next.segment.number(), next.saved.entry()?))).collect()
    }

    /// Passes the files to their segments, after the manifest is durable. Returns the files that it lacks.
    pub fn install(self, state: &mut State) -> Vec<Arc<PatchFile>> {
        let mut removed = Vec::new();
        for NextFiles { segment, saved, folded_count, unneeded } in self.segments {
            removed.extend(unneeded);
            state.history_start = state.history_start.max(saved.pruned_until);
            let mut patches = segment.patches();
            if folded_count > 0 {
                let mut log = PatchLog::default();
                patches.log.patches(folded_count..patches.log.len()).for_each(|patch| _ = log.push(&patch));
                patches.log = log;
            }
            let old = std::mem::replace(&mut patches.saved, saved);
            removed.extend(unlisted(&old, &patches.saved));
            state.retired_groups.extend(unused_folders(&old, &patches.saved));
        }
        removed
    }

    /// Removes the new files, which no manifest will contain.
    pub fn discard(self) {
        for NextFiles { segment, saved, unneeded, .. } in self.segments {
            let present = segment.patches().saved.clone();
            remove_files([unlisted(&saved, &present), unneeded].concat());
        }
    }
}

/// Returns the files of `old` that `new` lacks.
fn unlisted(old: &SavedPatches, new: &SavedPatches) -> Vec<Arc<PatchFile>> {
    old.files().filter(|file| new.files().all(|other| !Arc::ptr_eq(file, other))).cloned().collect()
}

/// Returns the folders of `old` that `new` lacks.
pub(super) fn unused_folders(old: &SavedPatches, new: &SavedPatches) -> Vec<Arc<FolderPath>> {
    let [old, new] =
        [old, new].map(|saved| Vec::from_iter(saved.folded.iter().flat_map(|folded| folded.paths())));
    old.into_iter().filter(|path| new.iter().all(|other| !Arc::ptr_eq(path, other))).cloned().collect()
}

pub(super) fn remove_files(files: Vec<Arc<PatchFile>>) {
    for path in files.into_iter().map(|file| file.path.clone()) {
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(%error, file = %path.display(), "cannot remove patches; the next start removes them");
        }
    }
}

/// Appends the patches of a draft's rows in a range of write indexes to the log of its segment.
pub(super) fn copy_patches(
    segment: &SealedSegment,
    draft: &Draft,
    range: (LogIndex, LogIndex),
) -> Result<(), Fault> {
    let mut copied = Vec::new();
    draft.for_each_patch(range, &mut |patch, _| {
        copied.push((patch.after.write_index, encode(&patch)));
        Ok(())
    })?;
    append_patches(segment, copied);
    Ok(())
}

/// Appends encoded patches to the log of a segment, in the order of their write indexes.
pub(super) fn append_patches(segment: &SealedSegment, mut copied: Vec<(LogIndex, Vec<u8>)>) {
    copied.sort_by_key(|(write_index, _)| *write_index);
    let mut patches = segment.patches();
    for patch in copied.iter().filter_map(|(_, bytes)| postcard::from_bytes::<Patch>(bytes).ok()) {
        patches.log.push(&patch);
    }
}

impl Store {
    /// Writes the patches up to `applied` that have no file yet, and omits the history up to `start`.
    pub(super) fn save_patches<'a>(
        &self,
        segments: impl Iterator<Item = &'a Arc<SealedSegment>>,
        (start, applied): (LogIndex, LogIndex),
        fold: Option<&Fold>,
    ) -> Result<NextPatches, Fault> {
        let mut next = NextPatches::default();
        for segment in segments.filter(|segment| segment.patches().is_patched()) {
            let fold = fold.filter(|fold| fold.segment.has_same_files(segment));
            match self.save_patches_of(segment, (start, applied), fold) {
                Ok(files) => next.segments.push(files),
                Err(fault) => {
                    next.discard();
                    return Err(fault);
                }
            }
        }
        Ok(next)
    }

    fn save_patches_of(
        &self,
        segment: &Arc<SealedSegment>,
        (start, applied): (LogIndex, LogIndex),
        fold: Option<&Fold>,
    ) -> Result<NextFiles, Fault> {
        let SegmentPatches { log, mut saved } = segment.patches().clone();
        let count = log.count_until(applied);
        assert!(saved.count <= count, "a saved patch is not newer than the manifest");
        let take_number = || self.state.lock().take_number();
        let mut writer = PatchFileWriter::new(segment.dir(), &take_number);
        log.patches(saved.count..count).try_for_each(|patch| writer.push(&patch, None))?;
        saved.pending.extend(writer.finish()?);
        saved.count = count;
        let folded_count = fold.map_or(0, |fold| fold.apply_to(&mut saved));
        // A merge reverts the patches after its start, whether the history needs them or not.
        if !self.state.lock().busy.contains(&segment.number()) {
            let pruned = saved.history.extract_if(.., |file| file.entry.last <= start);
            saved.pruned_until = pruned.map(|file| file.entry.last).fold(saved.pruned_until, u64::max);
        }
        let mut unneeded = fold.map_or(Vec::new(), |fold| fold.history.clone());
        unneeded.retain(|file| saved.history.iter().all(|other| !Arc::ptr_eq(file, other)));
        Ok(NextFiles { segment: segment.clone(), saved, folded_count, unneeded })
    }

    /// Gives a new segment the patches of its rows that only the history needs. If it cannot, the history
    /// starts after them.
    pub(super) fn copy_patch_history(&self, segment: &SealedSegment, draft: &Draft) {
        let state = self.state.lock();
        let start = state.history_start.max(state.erased_until);
        let is_kept = state.keeps_history() && !state.is_seal_blocked;
        let until = draft.floor().min(state.last_applied);
        drop(state);
        let take_number = || self.state.lock().take_number();
        let mut writer = PatchFileWriter::new(segment.dir(), &take_number);
        let mut lost_until = 0;
        let copied = draft.for_each_patch((start, draft.floor()), &mut |patch, time_ms| {
            lost_until = lost_until.max(patch.after.write_index);
            if is_kept { writer.push(&patch, time_ms) } else { Ok(()) }
        });
        match copied.and_then(|()| writer.finish()) {
            Ok(files) if is_kept => segment.patches().saved.history = files,
            Ok(_) => self.raise_history_start(lost_until),
            // The start of the history has passed a file of a source meanwhile.
            Err(Fault::Cancelled) if self.state.lock().history_start > start => {
                self.copy_patch_history(segment, draft);
            }
            Err(fault) => {
                tracing::warn!(%fault, "cannot keep former values: the history now starts after them");
                self.raise_history_start(until);
            }
        }
    }
}
