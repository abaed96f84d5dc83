//! Background work: writes segment folders, commits a manifest, then swaps segments.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_env::{fs, task};
use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;

use super::saved_patches::{Fold, NextPatches, copy_patches, remove_files};
use super::{DurableMachine, FrozenState, Options, RetiredSegment, Store, segment_dir};
use crate::Fault;
use crate::io_context::{IoContext, remove_folder};
use crate::manifest::{Manifest, SegmentEntry};
use crate::past::{NextHistory, PastChange};
use crate::payload_index::VerifyMode;
use crate::plan::{self, PlanLimits, SegmentState, Step};
use crate::sealed::{Draft, DraftOptions, IndexBuild, SealedSegment, Source};
use crate::shape::Shapes;
use crate::view::{ViewSegment, ViewState};

/// A merge keeps 1/40 of the disk free, but at most 64 MiB.
const RESERVE_DIVISOR: u64 = 40;
const RESERVE_BYTES_MAX: u64 = 64 << 20;

/// The reason for a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeKind {
    /// The segments need an index.
    FirstIndex,
    /// The segments are too many, or outdated.
    Regular,
    /// Runs at low priority.
    AtRest,
    /// Frees disk space, so it may use the reserve. The caller has checked the free space.
    Reclaim,
    /// Like `Reclaim`, but also removes the centroids that deleted vectors have formed.
    Erase,
}

#[derive(Default)]
pub(super) struct SegmentChange {
    /// Numbers of the removed segments: sealed or frozen ones.
    pub removed: Vec<u64>,
    /// The added segments, each with its draft; no draft if rows and deletion marks stay the same.
    pub added: Vec<(Arc<SealedSegment>, Option<Draft>)>,
    pub past: PastChange,
    pub fold: Option<Fold>,
}

impl SegmentChange {
    fn applied_to(&self, sealed: &[Arc<SealedSegment>]) -> Vec<Arc<SealedSegment>> {
        let remaining = sealed.iter().filter(|segment| !self.removed.contains(&segment.number()));
        remaining.chain(self.added.iter().map(|(segment, _)| segment)).cloned().collect()
    }
}

impl Store {
    /// Makes the oldest frozen state durable: writes its rows as a sealed segment and commits the manifest.
    /// Returns the log index up to which the log is no longer needed; `None` if nothing is frozen. Builds no
    /// graphs.
    ///
    /// If the disk is too full for that state, and many of its rows were deleted later, seals all frozen
    /// states together.
    ///
    /// # Errors
    /// An I/O error. No data is lost: the frozen state remains in memory and in the log. After a failed sync,
    /// the replica must stop.
    pub fn seal(&self) -> Result<Option<LogIndex>, Fault> {
        let _seal_guard = self.sealing.lock();
        let result = self.seal_frozen();
        self.state.lock().is_seal_blocked = matches!(result, Err(Fault::Io { is_full: true, .. }));
        result
    }

    fn seal_frozen(&self) -> Result<Option<LogIndex>, Fault> {
        debug_assert!(self.sealing.is_locked(), "only one seal runs at a time");
        let Some((next, removed, draft)) = self.next_seal()? else { return Ok(None) };
        let Some(&number) = removed.last() else { return Ok(None) };
        self.create_manifest()?;
        let state = self.state.lock();
        let shapes = state.with_kept_vectors(&next.shapes, state.history_start);
        drop(state);
        let sources = draft.sources().to_vec();
        let added = match draft.rows() {
            0 => Vec::new(),
            _ => {
                let sealed =
                    self.clean_up_if_failed(number, self.write(number, &draft, &shapes, &Progress::new()))?;
                self.copy_patch_history(&sealed, &draft);
                vec![(Arc::new(sealed), Some(draft))]
            }
        };
        let applied = next.applied;
        let past = self.keep_dead_rows(&sources, &[], applied, &next.shapes);
        let mut commit = self.commit.lock();
        let result =
            self.commit_and_swap(&mut commit, next, SegmentChange { removed, added, past, fold: None });
        self.clean_up_if_failed(number, result)?;
        drop(commit);
        self.remove_retired();
        Ok(Some(applied))
    }

    /// Writes the first manifest, if the disk was full when the store was created. It must precede the first
    /// segment.
    pub(super) fn create_manifest(&self) -> Result<(), Fault> {
        let _commit_guard = self.commit.lock();
        if !self.has_manifest.load(Ordering::Relaxed) {
            Manifest::first().write(&self.dir)?;
            self.has_manifest.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the state after the next seal, the numbers of the frozen states that it includes, and their
    /// rows.
    fn next_seal(&self) -> Result<Option<(DurableMachine, Vec<u64>, Draft)>, Fault> {
        let is_blocked = self.state.lock().is_seal_blocked;
        let free_bytes = if is_blocked { self.free_bytes()? } else { u64::MAX };
        let state = self.state.lock();
        let oldest_bytes = state.frozen.front().map_or(0, |frozen| frozen.rows.bytes());
        let live_bytes: usize = state.frozen.iter().map(|frozen| frozen.rows.live_bytes()).sum();
        let seals_all = oldest_bytes as u64 > free_bytes && live_bytes < oldest_bytes;
        let count = if seals_all { state.frozen.len() } else { 1 };
        let frozen: Vec<&FrozenState> = state.frozen.iter().take(count).collect();
        let Some(next) = frozen.last().map(|frozen| frozen.state.clone()) else { return Ok(None) };
        assert!(next.applied > state.durable, "the state at log index {} is already durable", next.applied);
        let numbers = frozen.iter().map(|frozen| frozen.number).collect();
        let sources = frozen.iter().map(|frozen| Source::Frozen(frozen.rows.chunks())).collect();
        drop(state);
        let draft = Draft::new(sources, next.applied);
        Ok(Some((next, numbers, draft)))
    }

    /// Builds missing graphs, in place or by merging several segments into one. Returns false if no graph is
    /// missing.
    ///
    /// # Errors
    /// Same as [`Store::seal`]; [`Fault::Cancelled`] if `progress` is cancelled.
    pub fn build_graph(&self, progress: &Progress) -> Result<bool, Fault> {
        let Some((mut claim, step)) = self.claim(&self.limits(), plan::index) else { return Ok(false) };
        if !matches!(step, Step::Index(_)) {
            return self.merge(claim, MergeKind::FirstIndex, progress);
        }
        self.download(&mut claim, progress)?;
        let segment = &claim.segments[0];
        let build = self.index_build(MergeKind::FirstIndex, progress);
        let _build_guard = self.graph_builds.begin(segment.build_bytes(build.scale));
        let graphs = segment.build_graphs(build)?;
        let indexed = Arc::new(segment.with_graphs(&graphs));
        let change = SegmentChange {
            removed: vec![segment.number()],
            added: vec![(indexed, None)],
            ..Default::default()
        };
        self.commit_change(change)?;
        Ok(true)
    }

    /// Merges segments into one with its graphs; returns false if no merge is due. Drops rows that are
    /// deleted at the durable index, and keeps deletions made while it runs.
    ///
    /// # Errors
    /// Same as [`Store::seal`]; [`Fault::Cancelled`] if `progress` is cancelled. The incomplete folder is
    /// then removed.
    pub fn compact(&self, progress: &Progress) -> Result<bool, Fault> {
        let limits = self.limits();
        let Some((claim, _)) = self.claim(&limits, plan::merge) else { return Ok(false) };
        self.state.lock().prefers_stale = !limits.prefers_stale;
        self.merge(claim, MergeKind::Regular, progress)
    }

    /// Merges the claimed segments.
    pub(super) fn merge(
        &self,
        mut claim: SegmentClaim<'_>,
        kind: MergeKind,
        progress: &Progress,
    ) -> Result<bool, Fault> {
        assert!(!claim.segments.is_empty(), "a merge has at least one source");
        if !matches!(kind, MergeKind::Reclaim | MergeKind::Erase) {
            self.has_space_for(&claim.segments)?;
        }
        // Rows that were deleted after the durable index stay, because a replay of the log expects them.
        let (floor, number, is_crowded) = {
            let mut state = self.state.lock();
            (state.durable, state.take_number(), state.sealed.len() > self.options.segments_max)
        };
        if claim.segments.iter().any(|segment| segment.has_stubs() && segment.kept_at(floor) > 0) {
            self.download(&mut claim, progress)?;
        }
        let mut draft = Draft::empty(floor);
        match &claim.segments[..] {
            [only] if matches!(kind, MergeKind::Regular | MergeKind::AtRest) && only.keeps_deleted_rows() => {
                draft.push(Source::Sealed(only.clone()), (0..only.rows()).collect())
            }
            segments => draft = Draft::new(segments.iter().cloned().map(Source::Sealed).collect(), floor),
        }
        let is_complete = draft.complete_source().is_some();
        let added = match draft.rows() {
            0 => Vec::new(),
            _ => {
                let write = || self.write_indexed(number, &draft, kind, progress);
                // While writes arrive, fewer graphs make searches much faster, so merges with graphs run at
                // normal priority. So do merges that index a new field. Others run at low priority until
                // there are too many segments.
                let spec = self.spec();
                let can_wait = match kind {
                    MergeKind::FirstIndex | MergeKind::Regular => {
                        !is_crowded
                            && claim.segments.iter().all(|segment| {
                                !segment.can_have_graphs() && !segment.lacks_index_of(&spec.fields)
                            })
                    }
                    MergeKind::AtRest => true,
                    MergeKind::Reclaim | MergeKind::Erase => false,
                };
                let merged = if can_wait { task::run_with_low_priority(write) } else { write() };
                let merged = Arc::new(self.clean_up_if_failed(number, merged)?);
                self.copy_patch_history(&merged, &draft);
                self.clean_up_if_failed(number, self.fold_later_patches(&merged, &mut draft, progress))?;
                vec![(merged, Some(draft))]
            }
        };
        let removed = claim.segments.iter().map(|segment| segment.number()).collect();
        let sources: Vec<Source> = claim.segments.iter().cloned().map(Source::Sealed).collect();
        let shapes = Arc::clone(&self.state.lock().durable_shapes);
        let past = if is_complete {
            PastChange::default()
        } else {
            self.keep_dead_rows(&sources, &[], floor, &shapes)
        };
        drop(sources);
        self.clean_up_if_failed(
            number,
            self.commit_change(SegmentChange { removed, added, past, fold: None }),
        )?;
        // The claim refers to the sources, and would keep their folders.
        drop(claim);
        self.remove_retired();
        Ok(true)
    }

    /// Fails if the merged segment would leave too little disk space for the log: a full disk stops all
    /// writes, not only the merge.
    pub(super) fn has_space_for(&self, segments: &[Arc<SealedSegment>]) -> Result<(), Fault> {
        let needed = self.merge_bytes(segments);
        let free = self.free_bytes()?;
        if needed <= free {
            return Ok(());
        }
        let reason = format!(
            "merging needs {needed} bytes, {free} bytes are free besides a reserve; enlarge the disk"
        );
        Err(Fault::Io { file: self.dir.clone(), reason, is_full: true })
    }

    /// Returns the approximate number of bytes that a merge of these segments writes.
    pub(super) fn merge_bytes(&self, segments: &[Arc<SealedSegment>]) -> u64 {
        let state = self.state.lock();
        let floor = state.durable;
        let shapes = Arc::clone(&state.durable_shapes);
        drop(state);
        let written = segments.iter().map(|segment| {
            let linked = segment.linked_bytes(floor, &shapes, self.options.part_bytes_min);
            live_share(segment, segment.disk_bytes().saturating_sub(linked)) + segment.remote_bytes()
        });
        written.sum()
    }

    /// Returns the free disk space that a merge may use, in bytes.
    pub(super) fn free_bytes(&self) -> Result<u64, Fault> {
        let free = fs::free_bytes(&self.dir).at_path(&self.dir)?;
        let total = fs::total_bytes(&self.dir).at_path(&self.dir)?;
        Ok(free.saturating_sub(RESERVE_BYTES_MAX.min(total / RESERVE_DIVISOR)))
    }

    /// Returns `result`. If the work was cancelled or the disk was full, first removes the incomplete folder
    /// of this segment. After any other error the folder stays, because the manifest on disk may already
    /// contain it.
    pub(super) fn clean_up_if_failed<T>(&self, number: u64, result: Result<T, Fault>) -> Result<T, Fault> {
        if let Err(Fault::Cancelled | Fault::Io { is_full: true, .. }) = &result
            && let Err(fault) = remove_folder(&segment_dir(&self.dir, number))
        {
            tracing::warn!(%fault, "cannot remove an incomplete segment; the next start removes it");
        }
        result
    }

    /// Removes a segment's graphs. Returns false if the background is working on the segment, or has merged
    /// it.
    pub(super) fn drop_graphs(&self, number: u64) -> Result<bool, Fault> {
        let Some(claim) = self.claim_one(number) else { return Ok(false) };
        let added = claim.segments.iter().map(|segment| (Arc::new(segment.without_graphs()), None)).collect();
        self.commit_change(SegmentChange { removed: vec![number], added, ..Default::default() })
            .map(|()| true)
    }

    /// Writes the manifest again, with the same content.
    pub(super) fn rewrite_manifest(&self) -> Result<(), Fault> {
        self.commit_change(SegmentChange::default())
    }

    /// Claims one segment; `None` if it is claimed already or no longer exists.
    pub(super) fn claim_one(&self, number: u64) -> Option<SegmentClaim<'_>> {
        let mut state = self.state.lock();
        let segment = state.sealed.iter().find(|segment| segment.number() == number)?.clone();
        let is_free = state.busy.insert(number);
        drop(state);
        is_free.then(|| SegmentClaim { store: self, segments: vec![segment] })
    }

    pub(super) fn index_build<'a>(&self, kind: MergeKind, progress: &'a Progress) -> IndexBuild<'a> {
        let rows_min = self.options.graph_rows_min();
        let coarse_rows_max =
            if kind == MergeKind::FirstIndex { self.state.lock().coarse_rows_max() } else { 0 };
        IndexBuild {
            rows_min,
            coarse_rows_max,
            scale: self.index_scale(),
            threads: self.options.index_threads,
            progress,
            draft: None,
        }
    }

    fn write_indexed(
        &self,
        number: u64,
        draft: &Draft,
        kind: MergeKind,
        progress: &Progress,
    ) -> Result<SealedSegment, Fault> {
        let shapes = Arc::clone(&self.state.lock().durable_shapes);
        let merged = self.write(number, draft, &shapes, progress)?;
        let is_remote = self.state.lock().conditions.remote.is_some();
        let merged = merged.with_graphs(&merged.link_graphs(draft, is_remote)?);
        let build = self.index_build(kind, progress);
        let _build_guard = self.graph_builds.begin(merged.build_bytes(build.scale));
        let draft = (kind != MergeKind::Erase).then_some(draft);
        let graphs = merged.build_graphs(IndexBuild { draft, ..build })?;
        Ok(merged.with_graphs(&graphs))
    }

    pub(super) fn write(
        &self,
        number: u64,
        draft: &Draft,
        shapes: &Shapes,
        progress: &Progress,
    ) -> Result<SealedSegment, Fault> {
        // The draft replaces an existing folder, and a sealed folder never changes.
        assert!(!self.state.lock().has_sealed(number), "segment {number} is already sealed");
        let dir = &segment_dir(&self.dir, number);
        let spec = self.spec();
        let Options { compression, part_bytes_min, .. } = self.options;
        let fields = &spec.fields;
        draft.write(&DraftOptions { dir, number, shapes, fields, compression, part_bytes_min, progress })?;
        SealedSegment::open(dir, shapes, &[], VerifyMode::OnOpen)
    }

    /// Chooses the next step and claims its segments.
    pub(super) fn claim(
        &self,
        limits: &PlanLimits,
        choose: impl FnOnce(&[SegmentState], &PlanLimits) -> Option<Step>,
    ) -> Option<(SegmentClaim<'_>, Step)> {
        let mut state = self.state.lock();
        let step = choose(&state.segment_states(&self.options), limits)?;
        let numbers = match &step {
            Step::Merge(numbers) => numbers.clone(),
            Step::Index(number) => vec![*number],
        };
        assert!(numbers.iter().all(|number| !state.busy.contains(number)), "{numbers:?} are claimed twice");
        let segments: Vec<_> =
            state.sealed.iter().filter(|segment| numbers.contains(&segment.number())).cloned().collect();
        assert_eq!(segments.len(), numbers.len(), "a plan names each segment once, and only sealed ones");
        state.busy.extend(&numbers);
        drop(state);
        Some((SegmentClaim { store: self, segments }, step))
    }

    pub(super) fn commit_change(&self, change: SegmentChange) -> Result<(), Fault> {
        let mut commit = self.commit.lock();
        debug_assert!(
            change.removed.iter().all(|number| self.state.lock().busy.contains(number)),
            "only the owner of a claim replaces a sealed segment"
        );
        let current = commit.clone();
        self.commit_and_swap(&mut commit, current, change)
    }

    /// Commits the manifest for the changed segments and `next`, then swaps the segments.
    pub(super) fn commit_and_swap(
        &self,
        commit: &mut DurableMachine,
        next: DurableMachine,
        change: SegmentChange,
    ) -> Result<(), Fault> {
        assert!(next.applied >= commit.applied, "the log index of the manifest must not decrease");
        assert!(next.shapes.len() >= commit.shapes.len(), "the manifest must keep all vector ordinals");
        for (segment, draft) in &change.added {
            copy_deletions(segment, draft.as_ref());
            if let Some(draft) = draft {
                copy_patches(segment, draft, (draft.floor().max(draft.patched_until), next.applied))?;
            }
        }
        let state = self.state.lock();
        assert_eq!(state.durable, commit.applied, "each committed manifest is followed by its swap");
        let listed = state.segments_at(change.applied_to(&state.sealed), next.applied);
        let next_history = state.next_history(&change);
        let history = state.history_entry(&next_history, next.applied);
        drop(state);
        let past = next_history.segments.iter().map(|past| &past.segment);
        let start = history.as_ref().map_or(LogIndex::MAX, |history| history.start);
        let all = listed.iter().map(|(segment, _)| segment).chain(past);
        let patches = self.save_patches(all, (start, next.applied), change.fold.as_ref());
        let patches = patches.inspect_err(|_| change.past.discard())?;
        let next_number = self.state.lock().next_number;
        // `Manifest::read` rejects both as damage, so the store would not open again.
        let numbers: BTreeSet<u64> = listed.iter().map(|(segment, _)| segment.number()).collect();
        assert_eq!(numbers.len(), listed.len(), "a manifest lists each segment once");
        assert!(numbers.last() < Some(&next_number), "a manifest lists only assigned numbers");
        let segments =
            listed.iter().map(|(segment, origin)| SegmentEntry::of(segment, *origin, next.applied));
        let segments = segments.collect::<Result<_, _>>()?;
        let mut manifest = Manifest {
            applied: next.applied,
            machine: next.machine.to_vec(),
            next_number,
            segments,
            shapes: next.shapes.to_vec(),
            rows: Vec::new(),
            history,
            patches: patches.entries(),
        };
        manifest.add_rows(&next, listed.iter().map(|(segment, _)| segment));
        if let Err(fault) = manifest.write(&self.dir) {
            if matches!(fault, Fault::Io { is_full: true, .. }) {
                patches.discard();
                change.past.discard();
            }
            return Err(fault);
        }
        // Only now is the change durable. After an earlier error, the state in memory is unchanged.
        *commit = next;
        self.swap(commit, &change, next_history, patches)?;
        self.state.lock().durable_history_start =
            manifest.history.map_or(manifest.applied, |history| history.start);
        Ok(())
    }

    /// Replaces the set of segments for the writer, and for new views at the published index.
    fn swap(
        &self,
        durable: &DurableMachine,
        change: &SegmentChange,
        history: NextHistory,
        patches: NextPatches,
    ) -> Result<(), Fault> {
        debug_assert!(self.commit.is_locked(), "the segments of the manifest change only under `commit`");
        let mut state = self.state.lock();
        for (segment, draft) in &change.added {
            // The writer may have deleted and patched more rows while the manifest was written. These
            // patches are only in memory, so their copy cannot fail.
            copy_deletions(segment, draft.as_ref());
            draft
                .iter()
                .try_for_each(|draft| copy_patches(segment, draft, (durable.applied, LogIndex::MAX)))?;
        }
        let unlisted = patches.install(&mut state);
        // The writer may also have committed staged segments.
        let sealed = change.applied_to(&state.sealed);
        let mut old = std::mem::replace(&mut state.sealed, sealed);
        old.extend(state.release_staged(durable.applied));
        let marked_until = state.last_applied;
        let mut former_past = std::mem::replace(&mut state.past, history.segments);
        former_past.extend(change.past.added.iter().filter(|past| past.entry.is_packed).cloned());
        let former_past =
            former_past.iter().map(|past| RetiredSegment { segment: past.segment.clone(), marked_until: 0 });
        let mut retired: Vec<_> = old
            .into_iter()
            .map(|segment| RetiredSegment { segment, marked_until })
            .chain(former_past)
            .collect();
        retired.retain(|RetiredSegment { segment, .. }| {
            !state.has_sealed(segment.number())
                && state.past.iter().all(|past| past.entry.number != segment.number())
        });
        change.past.added.iter().for_each(|past| past.segment.drop_caches());
        state.history_start = state.history_start.max(history.start);
        state.drops.retain(|drop| drop.index > history.start);
        state.retired.extend(retired);
        state.frozen.retain(|frozen| !change.removed.contains(&frozen.number));
        assert!(
            state.frozen.iter().all(|frozen| frozen.state.applied > durable.applied),
            "a manifest contains the rows of all frozen states up to its log index"
        );
        assert!(durable.applied >= state.durable, "the log may be purged up to the former durable index");
        assert!(durable.shapes.len() <= state.shapes.len(), "only commands add vectors");
        state.durable = durable.applied;
        state.inline_bytes = durable.inline_bytes();
        state.sealed_until = durable.sealed_until();
        state.durable_shapes = state.with_kept_vectors(&durable.shapes, history.start);
        // The writer may be within a batch, so the new view derives from the published one, not from `state`.
        let published = self.published.load();
        let at = published.at;
        // The new segment lacks rows that were deleted up to the durable index. An older view would need
        // them.
        assert!(at >= durable.applied, "the published log index {at} is older than the manifest");
        let added =
            change.added.iter().map(|(segment, _)| view_segment(segment, at, &published.shapes)).collect();
        let swapped: ViewState = published.with_replaced(&change.removed, added);
        self.published.store(Arc::new(swapped));
        drop(state);
        remove_files(unlisted);
        Ok(())
    }

    /// Whether folders of merged segments remain, because views used them at the last
    /// [`Store::remove_retired`].
    pub fn has_retired(&self) -> bool {
        let state = self.state.lock();
        !state.retired.is_empty() || !state.retired_groups.is_empty()
    }

    /// Removes the folders of merged segments that no view uses any more. If that fails, the next start
    /// removes them.
    pub fn remove_retired(&self) {
        let _removal_guard = self.removing.lock();
        let mut state = self.state.lock();
        let (unused, in_use): (Vec<RetiredSegment>, _) = std::mem::take(&mut state.retired)
            .into_iter()
            .partition(|retired| retired.segment.is_last_holder());
        state.retired = in_use;
        assert!(
            unused.iter().all(|retired| !state.has_sealed(retired.segment.number())),
            "a folder is removed only after a manifest without it is durable"
        );
        drop(state);
        for RetiredSegment { segment, .. } in unused {
            // The space of a mapped file cannot be freed in steps.
            let dir = segment.dir().to_owned();
            drop(segment);
            if let Err(fault) = remove_folder(&dir) {
                tracing::warn!(%fault, "cannot remove a merged segment; the next start removes it");
            }
        }
        self.remove_retired_groups();
    }
}

/// Copies the deletion marks of the source rows to the new segment.
fn copy_deletions(segment: &SealedSegment, draft: Option<&Draft>) {
    #[cfg(feature = "planted")]
    if flotilla_env::planted::has(flotilla_env::planted::Bug::TombstonesDropped) {
        return;
    }
    for (row, mark) in draft.into_iter().flat_map(Draft::marks) {
        segment.mark(row, mark);
    }
}

/// Returns the part of these bytes that belongs to the live rows of a segment.
pub(super) fn live_share(segment: &SealedSegment, bytes: u64) -> u64 {
    (bytes as f64 * f64::from(segment.live()) / f64::from(segment.rows().max(1))) as u64
}

/// Binds the segment to a view at `at`, which may be older than deletions that are already applied.
fn view_segment(segment: &Arc<SealedSegment>, at: LogIndex, shapes: &Shapes) -> ViewSegment {
    let live = segment.kept_at(at);
    ViewSegment { number: segment.number(), segment: Arc::clone(segment).bind(at, live, shapes) }
}

/// Segments that one background call works on exclusively.
pub(super) struct SegmentClaim<'a> {
    store: &'a Store,
    pub segments: Vec<Arc<SealedSegment>>,
}

impl Drop for SegmentClaim<'_> {
    fn drop(&mut self) {
        let mut state = self.store.state.lock();
        for segment in &self.segments {
            state.busy.remove(&segment.number());
        }
    }
}
