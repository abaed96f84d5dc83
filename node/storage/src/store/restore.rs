//! Opening a partition's folder.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use flotilla_env::fs;
use flotilla_env::objects::stub_path;
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::CollectionSpec;
use parking_lot::Mutex;

use super::staged::StagedSegment;
use super::{DurableMachine, Options, RestoredState, State, Store, segment_dir, segment_number};
use crate::growing::GrowingSegment;
use crate::io_context::{IoContext, remove_folder};
use crate::manifest::{MANIFEST, Manifest, SegmentEntry, SegmentOrigin};
use crate::past::{HistoryEntry, PastSegment};
use crate::payload_index::VerifyMode;
use crate::sealed::{SealedSegment, is_graph_file};
use crate::shape::{Shapes, VectorShape};
use crate::{Digest, Fault};

impl Store {
    /// Opens the store in `dir`, or creates an empty one if the folder does not exist. Maps the files and
    /// reads only the small ones; builds no indexes. Removes segments and graphs that are not in the manifest
    /// (left by a crash).
    ///
    /// # Errors
    /// [`Fault::Damaged`] with the damaged file; [`Fault::OtherFormat`] if another version of Flotilla wrote
    /// the folder. The folder stays unchanged.
    pub fn open(
        dir: &Path,
        spec: Arc<CollectionSpec>,
        options: Options,
    ) -> Result<(Store, RestoredState), Fault> {
        let (mut manifest, has_manifest) = find_manifest(dir)?;
        let initial: Shapes = spec.initial_vectors().iter().map(VectorShape::of).collect();
        let shapes =
            if manifest.shapes.is_empty() { initial.clone() } else { manifest.shapes.as_slice().into() };
        if shapes.len() < initial.len() || shapes.iter().zip(&*initial).any(|(a, b)| !a.has_same_layout(b)) {
            return Err(Fault::damaged(dir.join(MANIFEST), 0, "its vectors differ from the collection's"));
        }
        let mut sealed = Vec::new();
        let mut staged = Vec::new();
        let history = manifest
            .history
            .clone()
            .unwrap_or(HistoryEntry { start: manifest.applied, ..Default::default() });
        for (position, entry) in manifest.segments.iter().enumerate() {
            let marks = history.marks.get(position).into_iter().flatten();
            let marks =
                marks.map(|entries| if *entries == 0 { 1 } else { history.start.saturating_add(*entries) });
            let segment = open_segment(dir, &manifest, entry, &shapes, marks)?;
            match entry.origin {
                SegmentOrigin::Background => sealed.push(segment),
                SegmentOrigin::Committed(index) => {
                    segment.versions().commit(index);
                    sealed.push(segment);
                }
                SegmentOrigin::Staged(set) => staged.push(StagedSegment::new(segment, set, manifest.applied)),
            }
        }
        let mut history_start = history.start;
        let mut past = Vec::new();
        for entry in history.segments {
            let opened = PastSegment::open(&segment_dir(dir, entry.number), entry.clone(), &shapes);
            let patches = manifest.patches.get(&entry.number);
            match opened.and_then(|past| {
                patches.map_or(Ok(()), |patches| past.segment.open_patches(patches)).map(|()| past)
            }) {
                Ok(segment) => past.push(Arc::new(segment)),
                Err(fault) => {
                    tracing::warn!(%fault, "cannot open deleted records: the history now starts after their deletion");
                    history_start = history_start.max(entry.last_mark);
                    manifest
                        .history
                        .iter_mut()
                        .for_each(|history| history.segments.retain(|other| *other != entry));
                }
            }
        }
        let segments = sealed.iter().chain(past.iter().map(|past| &past.segment));
        let history_start =
            segments.map(|segment| segment.patches().saved.pruned_until).fold(history_start, u64::max);
        let inline_marks = manifest.inline_marks();
        let growing = GrowingSegment::restore(&manifest.rows, &inline_marks, &shapes)
            .ok_or_else(|| Fault::damaged(dir.join(MANIFEST), 0, "a row does not fit the collection"))?;
        // Runs after all segments have opened, so that a failed opening keeps the unlisted files.
        remove_orphans(dir, &manifest)?;
        let applied = manifest.applied;
        let has_history = manifest.history.is_some();
        let durable = DurableMachine {
            applied,
            machine: Arc::new(manifest.machine.clone()),
            shapes: shapes.clone(),
            inline_rows: Arc::new(manifest.rows),
            inline_marks: inline_marks.into(),
        };
        let mut state = State {
            spec,
            shapes: shapes.clone(),
            durable_shapes: shapes,
            sealed,
            staged,
            has_staged_changes: false,
            frozen: VecDeque::new(),
            growing,
            growing_number: manifest.next_number,
            new_patches: 0,
            new_patch_bytes: 0,
            next_number: manifest.next_number + 1,
            last_applied: applied,
            last_change: 0,
            digest: Digest::default(),
            durable: applied,
            inline_bytes: durable.inline_bytes(),
            sealed_until: durable.sealed_until(),
            busy: BTreeSet::new(),
            retired: Vec::new(),
            retired_groups: Vec::new(),
            reclaimed: VecDeque::new(),
            is_seal_blocked: false,
            prefers_stale: false,
            conditions: super::WorkConditions::default(),
            presence: Arc::default(),
            allows_history: has_history,
            history_start,
            durable_history_start: history.start,
            erased_until: 0,
            past,
            drops: history.drops,
        };
        state.durable_shapes = state.with_kept_vectors(&state.shapes, history_start);
        let store = Store {
            dir: dir.to_owned(),
            options,
            published: ArcSwap::from_pointee(state.published(applied)),
            sealing: Mutex::new(()),
            folding: Mutex::new(()),
            removing: Mutex::new(()),
            commit: Mutex::new(durable),
            state: Mutex::new(state),
            graph_builds: Default::default(),
            has_manifest: AtomicBool::new(has_manifest),
            #[cfg(test)]
            skips_delete: Default::default(),
        };
        Ok((store, RestoredState { applied, machine: manifest.machine }))
    }

    /// Verifies every byte of a store that is not open. Changes nothing.
    ///
    /// # Errors
    /// The first damage, or a failed read.
    pub fn verify_folder(dir: &Path) -> Result<(), Fault> {
        let manifest = Manifest::read(dir)?;
        for entry in &manifest.segments {
            let segment =
                open_segment(dir, &manifest, entry, &manifest.shapes.as_slice().into(), std::iter::empty())?;
            if segment.graphs().len() < entry.graphs.len() {
                return Err(Fault::damaged(segment.dir(), 0, "one of its indexes does not open"));
            }
            segment.verify()?;
        }
        Ok(())
    }
}

/// Reads the manifest, or creates the first one in a folder without a store. Segments without a manifest mean
/// that the manifest was lost, because the first manifest is written before any segment. Returns whether the
/// manifest exists on disk: on a full disk, [`Store::seal`] creates it later.
fn find_manifest(dir: &Path) -> Result<(Manifest, bool), Fault> {
    fs::make_dir(dir).at_path(dir)?;
    if fs::exists(&dir.join(MANIFEST)).at_path(dir)? {
        // Completes a folder sync that may have failed before the restart.
        fs::sync_dir(dir).at_path(dir)?;
        return Ok((Manifest::read(dir)?, true));
    }
    if fs::read_dir(dir).at_path(dir)?.iter().any(|name| segment_number(name).is_some()) {
        return Err(Fault::damaged(dir.join(MANIFEST), 0, "missing, but the folder contains segments"));
    }
    let first = Manifest::first();
    match first.write(dir) {
        Err(Fault::Io { is_full: true, .. }) => Ok((first, false)),
        written => written.map(|()| (first, true)),
    }
}

/// `marks` are the log indexes of the deletions, if the history needs them.
fn open_segment(
    dir: &Path,
    manifest: &Manifest,
    entry: &SegmentEntry,
    shapes: &Shapes,
    mut marks: impl Iterator<Item = LogIndex>,
) -> Result<Arc<SealedSegment>, Fault> {
    let folder = segment_dir(dir, entry.number);
    let sealed = SealedSegment::open(&folder, shapes, &entry.graphs, VerifyMode::OnFirstRead)?;
    if (sealed.number(), sealed.rows()) != (entry.number, entry.rows) {
        return Err(Fault::damaged(folder, 0, "its number or row count differs from the manifest"));
    }
    // Other deletions precede all readable states, so any small log index is correct.
    for row in entry.tombstones(dir)? {
        sealed.mark(row, marks.next().unwrap_or(1));
    }
    manifest.patches.get(&entry.number).into_iter().try_for_each(|patches| sealed.open_patches(patches))?;
    Ok(Arc::new(sealed))
}

fn remove_orphans(dir: &Path, manifest: &Manifest) -> Result<(), Fault> {
    let mut removed = false;
    for name in fs::read_dir(dir).at_path(dir)? {
        let is_staged = name == format!("{MANIFEST}.new");
        let orphan =
            segment_number(&name).filter(|number| manifest.numbers().all(|listed| listed != *number));
        if orphan.is_some() {
            tracing::info!(folder = %dir.join(&name).display(), "removing a segment that is not in the manifest");
            remove_folder(&dir.join(&name))?;
        } else if is_staged {
            fs::remove_file(&dir.join(&name)).at_path(dir)?;
        }
        removed |= orphan.is_some() || is_staged;
    }
    for number in manifest.numbers() {
        let folder = segment_dir(dir, number);
        let present = manifest.segments.iter().find(|entry| entry.number == number);
        let patches = manifest.patches.get(&number).cloned().unwrap_or_default();
        for name in fs::read_dir(&folder).at_path(dir)? {
            let is_unlisted_graph = present.is_some_and(|entry| {
                is_graph_file(&name)
                    && entry.graphs.iter().all(|graph| {
                        let file = Path::new(&graph.file.name);
                        ![file, &stub_path(file)].contains(&Path::new(&name))
                    })
            });
            if patches.excludes(&name) && name.starts_with("fields.") {
                remove_folder(&folder.join(&name))?;
            } else if patches.excludes(&name) || is_unlisted_graph {
                fs::remove_file(&folder.join(&name)).at_path(dir)?;
            }
        }
    }
    if removed { fs::sync_dir(dir).at_path(dir) } else { Ok(()) }
}
