//! The [patches](crate::patches) of a sealed segment, in memory and in its folder.

use std::path::Path;
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_model::ids::LogIndex;
use flotilla_model::stored::message;
use parking_lot::MutexGuard;

use super::expiry_times::ExpiryTimes;
use super::folded::{Folded, FoldedEntry};
use super::view::SealedView;
use super::{LayerFolder, SealedSegment};
use crate::growing::with_patches;
use crate::io_context::IoContext;
use crate::patches::{Patch, PatchCallback, PatchFile, PatchFileEntry, PatchLog};
use crate::shape::Shapes;
use crate::{Fault, SegmentView};

/// The patches of a segment in the manifest.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PatchEntry {
    pub folded: Option<FoldedEntry>,
    pub pending: Vec<PatchFileEntry>,
    pub history: Vec<PatchFileEntry>,
}
message!(PatchEntry { folded = 1, pending = 2, history = 3 });

impl PatchEntry {
    /// Whether a file or folder of the segment contains patches, but not for this manifest.
    pub fn excludes(&self, name: &str) -> bool {
        let files = self.pending.iter().chain(&self.history).map(PatchFileEntry::name);
        let mut listed = files.chain(self.folded.iter().flat_map(FoldedEntry::folder_names));
        (name.starts_with("patches.") || name.starts_with("fields.")) && listed.all(|listed| listed != name)
    }

    /// Returns the entry for a branch. Its log indexes are unrelated to those of the folded patches.
    pub fn for_branch(mut self) -> PatchEntry {
        self.folded.iter_mut().for_each(|folded| folded.first = 1);
        self
    }
}

/// The patches that the manifest contains.
#[derive(Clone, Debug, Default)]
pub(crate) struct SavedPatches {
    pub folded: Option<Arc<Folded>>,
    /// The files with the first `count` patches of the log. Only a restart reads them.
    pub pending: Vec<Arc<PatchFile>>,
    pub count: usize,
    /// The files with the patches before those of the log, the oldest first.
    pub history: Vec<Arc<PatchFile>>,
    /// The patches up to this write index can be missing in `history`.
    pub pruned_until: LogIndex,
}

impl SavedPatches {
    /// Returns `None` if there are no files.
    pub fn entry(&self) -> Option<PatchEntry> {
        let [pending, history] =
            [&self.pending, &self.history].map(|files| files.iter().map(|file| file.entry).collect());
        let entry = PatchEntry { folded: self.folded.as_deref().map(Folded::entry), pending, history };
        (entry != PatchEntry::default()).then_some(entry)
    }

    pub fn files(&self) -> impl Iterator<Item = &Arc<PatchFile>> {
        self.pending.iter().chain(&self.history)
    }

    /// Size of the files that the present state needs, in bytes.
    pub fn bytes(&self) -> u64 {
        let pending: u64 = self.pending.iter().map(|file| file.entry.len).sum();
        pending + self.folded.as_deref().map_or(0, Folded::bytes)
    }

    /// Creates durable hard links to all files in the folder of another segment.
    pub fn link_into(&self, target: &Path) -> Result<(), Fault> {
        self.folded.iter().try_for_each(|folded| folded.link_into(target))?;
        for file in self.files() {
            fs::hard_link(&file.path, &target.join(file.entry.name())).at_path(target)?;
        }
        if self.entry().is_some() { fs::sync_dir(target).at_path(target) } else { Ok(()) }
    }
}

/// All patches of a segment. A copy is a consistent state.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentPatches {
    pub log: PatchLog,
    pub saved: SavedPatches,
}

impl SegmentPatches {
    /// Whether any version of a row differs from the files of the segment.
    pub fn is_patched(&self) -> bool {
        !self.log.is_empty() || self.saved.folded.is_some() || !self.saved.history.is_empty()
    }

    /// Returns the log index from which on the folder contains an overwritten value; the maximum if it
    /// contains none.
    pub fn first_overwrite(&self) -> LogIndex {
        let files = self.saved.files().map(|file| file.entry.first);
        let logged = self.log.patches(0..self.log.len().min(1)).map(|patch| patch.overwrite_index());
        let folded = self.saved.folded.as_ref().map(|folded| folded.first);
        files.chain(logged).chain(folded).min().unwrap_or(LogIndex::MAX)
    }

    /// Returns the files that can contain patches after a write index.
    fn history_after(&self, at: LogIndex) -> Result<impl DoubleEndedIterator<Item = &Arc<PatchFile>>, Fault> {
        if at < self.saved.pruned_until {
            // The caller has raced with the end of the history, and can start again.
            return Err(Fault::Cancelled);
        }
        Ok(self.saved.history.iter().filter(move |file| file.entry.last > at))
    }

    /// Visits the writes after `after` up to `until`, those of each row in their order.
    /// The segment has `rows` rows.
    pub fn for_each(
        &self,
        rows: u32,
        (after, until): (LogIndex, LogIndex),
        visit: &mut PatchCallback<'_>,
    ) -> Result<(), Fault> {
        let is_wanted = |patch: &Patch<'_>| {
            patch.before.is_some() && patch.after.write_index > after && patch.after.write_index <= until
        };
        for file in self.history_after(after)?.filter(|file| file.entry.first <= until) {
            let mut patches = file.patches(rows)?.into_iter().filter(is_wanted);
            patches.try_for_each(|patch| visit(patch, Some(file.entry.time_ms)))?;
        }
        self.log.patches_after(after).filter(is_wanted).try_for_each(|patch| visit(patch, None))
    }

    /// Returns the log that shows the state at `at`. Its memory grows with the rows that were patched since.
    pub fn log_at(&self, rows: u32, at: LogIndex) -> Result<PatchLog, Fault> {
        let mut log = self.log.clone();
        if log.count_until(at) < log.len() {
            log.revert(self.log.patches_after(at).rev());
        }
        for file in self.history_after(at)?.rev() {
            log.revert(file.patches(rows)?.into_iter().rev().filter(|patch| patch.after.write_index > at));
        }
        Ok(log)
    }
}

impl SealedSegment {
    /// Locks the patches. They change only under the lock of the store's state, unless the segment is new.
    pub fn patches(&self) -> MutexGuard<'_, SegmentPatches> {
        self.patches.lock()
    }

    pub fn folded(&self) -> Option<Arc<Folded>> {
        self.patches().saved.folded.clone()
    }

    /// Returns the layers of all vectors.
    pub fn layers(&self) -> Vec<Arc<LayerFolder>> {
        self.folded().map_or_default(|folded| folded.layers.clone())
    }

    /// Opens the files of a manifest. Omits the history up to a file that does not open.
    pub fn open_patches(&self, entry: &PatchEntry) -> Result<(), Fault> {
        let mut log = PatchLog::default();
        let folded = entry.folded.as_ref().map(|folded| Folded::open(self, folded)).transpose()?;
        let mut saved = SavedPatches { folded: folded.map(Arc::new), ..SavedPatches::default() };
        for pending in &entry.pending {
            let file = PatchFile::open(self.dir(), *pending)?;
            file.patches(self.rows())?.iter().for_each(|patch| _ = log.push(patch));
            saved.pending.push(file);
        }
        saved.count = log.len();
        for history in &entry.history {
            match PatchFile::open(self.dir(), *history) {
                Ok(file) => saved.history.push(file),
                Err(fault) => {
                    tracing::warn!(%fault, "cannot open former values: the history now starts after them");
                    saved.pruned_until = saved.pruned_until.max(history.last);
                }
            }
        }
        *self.patches() = SegmentPatches { log, saved };
        Ok(())
    }

    /// Binds the segment to a view at `at` that sees `live` rows. `at` must not precede the durable index.
    pub fn bind(self: Arc<Self>, at: LogIndex, live: u32, shapes: &Shapes) -> Arc<dyn SegmentView> {
        let patches = self.patches();
        let folded = patches.saved.folded.clone();
        let log = (!patches.log.is_empty()).then(|| patches.log.until(at));
        drop(patches);
        let view = Arc::new(self.bind_folded(at, live, folded));
        match log {
            Some(log) => with_patches(view, log, at, shapes),
            None => view,
        }
    }

    /// Like [`SealedSegment::bind`], without the patches of the log.
    pub fn bind_folded(self: Arc<Self>, at: LogIndex, live: u32, folded: Option<Arc<Folded>>) -> SealedView {
        SealedView::new(self, folded, at, live)
    }

    /// Like [`SealedSegment::bind`], without any patches: the rows as the segment was written.
    pub fn bind_stored(self: Arc<Self>, at: LogIndex, live: u32) -> SealedView {
        self.bind_folded(at, live, None)
    }

    /// Returns the write index and the version of a row, after all commands so far.
    pub fn last_write_of(&self, row: u32) -> (LogIndex, u64) {
        let patches = self.patches();
        if let Some(state) = patches.log.state(row) {
            return (state.write_index, state.version);
        }
        let versions = patches.saved.folded.as_ref().map_or(self.versions(), |folded| &folded.versions);
        (versions.write_index(row), versions.version(row))
    }

    pub(super) fn expiry_times<'a>(&'a self, folded: Option<&'a Folded>) -> Option<&'a ExpiryTimes> {
        folded.map_or(&self.files.expiring, |folded| &folded.expiring).as_ref()
    }

    /// Returns when the row expires; `None` if it never does.
    pub fn expires_at_ms(&self, row: u32) -> Option<u64> {
        let patches = self.patches();
        match patches.log.state(row) {
            Some(state) => state.expires_at_ms,
            None => self.expiry_times(patches.saved.folded.as_deref())?.of(row),
        }
    }

    /// Returns a lower bound for the expiry times of the live rows; `None` if none expires.
    pub fn next_expiry(&self) -> Option<u64> {
        let patches = self.patches();
        let stored = self.expiry_times(patches.saved.folded.as_deref()).and_then(ExpiryTimes::next_expiry);
        let patched = patches.log.expiring().find(|(_, row)| self.is_unmarked(*row));
        stored.into_iter().chain(patched.map(|(time, _)| time)).min()
    }

    /// Returns the live rows that expire at or before `until`.
    pub fn expired_rows(&self, until: u64) -> Vec<u32> {
        let SegmentPatches { log, saved } = self.patches().clone();
        let is_counted = |row| self.is_unmarked(row) && log.state(row).is_none();
        let stored =
            self.expiry_times(saved.folded.as_deref()).map(|times| times.expired_rows(until, is_counted));
        let patched = log.expiring().take_while(|(time, _)| *time <= until).map(|(_, row)| row);
        stored.into_iter().flatten().chain(patched.filter(|row| self.is_unmarked(*row))).collect()
    }
}
