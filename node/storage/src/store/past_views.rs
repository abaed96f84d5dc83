//! Reads of earlier states, and branches. Both select rows of the present and the [past](crate::past)
//! segments, and copy none of a large segment.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_env::objects::ObjectId;
use flotilla_index::{Bitset, Progress};
use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::key_set::KeySet;
use flotilla_model::schema::CollectionSpec;
use roaring::RoaringBitmap;

use super::apply::INLINE_BYTES_MAX;
use super::{Store, segment_dir};
use crate::io_context::IoContext;
use crate::manifest::{Manifest, SegmentEntry};
use crate::past::PastSegment;
use crate::patches::{Patch, PatchFileWriter};
use crate::payload_index::VerifyMode;
use crate::sealed::{Draft, DraftOptions, PatchEntry, SavedPatches, SealedSegment, SegmentPatches, Source};
use crate::shape::{Shapes, VectorShape, remove_dropped};
use crate::view::{ViewSegment, ViewState, next_serial};
use crate::{Digest, Fault, MaskedSegment, SegmentView, StoredRow, View, digest};

/// The records of a partition at a log index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PastState {
    /// 0: the partition was empty.
    pub at: LogIndex,
    /// The keys that the partition contained without owning them.
    pub hidden: KeySet,
}

/// A present or a past segment.
struct RowSource {
    number: u64,
    source: Source,
    patches: SegmentPatches,
    past: Option<Arc<PastSegment>>,
}

impl RowSource {
    fn new(number: u64, source: Source, past: Option<Arc<PastSegment>>) -> RowSource {
        RowSource { number, patches: source.patches(), source, past }
    }

    fn bind(&self, at: LogIndex, shapes: &Shapes) -> Result<Arc<dyn SegmentView>, Fault> {
        self.source.bind(at, shapes, &self.patches)
    }

    /// Returns the rows that were patched between two log indexes. The state at 0 has no rows.
    fn patched_between(&self, a: LogIndex, b: LogIndex) -> Result<RoaringBitmap, Fault> {
        let mut rows = RoaringBitmap::new();
        if a.min(b) > 0 {
            self.patches.for_each(self.source.rows(), (a.min(b), a.max(b)), &mut |patch, _| {
                meter::charge(50);
                rows.insert(patch.row);
                Ok(())
            })?;
        }
        Ok(rows)
    }

    fn is_visible(&self, row: u32, state: &PastState) -> Result<bool, Fault> {
        Ok(self.source.is_kept(row, state.at)
            && self.source.origin_index(row) <= state.at
            && self.past.as_ref().is_none_or(|past| past.rows.contains(row))
            && (state.hidden.is_empty() || !state.hidden.contains(self.source.key(row)?)))
    }

    /// Whether a state contains all rows that are not deleted in it.
    fn needs_no_mask(&self, state: &PastState) -> bool {
        self.past.is_none() && state.hidden.is_empty() && *self.source.origin_indexes().end() <= state.at
    }

    /// Returns the rows of `state` that `base` lacks, or has in another version.
    fn select(&self, state: &PastState, base: &PastState) -> Result<Bitset, Fault> {
        let writes = self.source.origin_indexes();
        let older = state.at.min(base.at);
        let is_equal = state.hidden == base.hidden && self.source.last_mark().max(*writes.end()) <= older;
        let is_outside = *writes.start() > state.at
            || self.past.as_ref().is_some_and(|past| past.entry.last_mark <= state.at);
        let patched =
            if is_outside { RoaringBitmap::new() } else { self.patched_between(state.at, base.at)? };
        if is_outside || is_equal && patched.is_empty() {
            return Ok(Bitset::new(0));
        }
        let mut rows = Bitset::new(self.source.rows() as usize);
        for row in patched {
            if self.is_visible(row, state)? {
                rows.insert(row);
            }
        }
        let deleted = match &self.source {
            // Only deletions can distinguish the states.
            Source::Sealed(segment) if state.hidden == base.hidden && *writes.end() <= older => {
                segment.rows_deleted_after(older)
            }
            _ => None,
        };
        let all = 0..if deleted.is_some() { 0 } else { self.source.rows() };
        meter::charge(4 * deleted.as_ref().map_or(all.len(), Vec::len));
        for row in deleted.into_iter().flatten().chain(all) {
            if !self.is_visible(row, base)? && self.is_visible(row, state)? {
                rows.insert(row);
            }
        }
        Ok(rows)
    }

    /// Passes on the contribution to the rolling digest of each row that [`RowSource::select`] returns.
    fn change_marks(
        &self,
        state: &PastState,
        base: &PastState,
        shapes: &Shapes,
        mut change: impl FnMut(u128),
    ) -> Result<(), Fault> {
        let rows = self.select(state, base)?;
        if rows.count() > 0 {
            let view = self.bind(state.at, shapes)?;
            for row in rows.iter() {
                change(digest::row_mark(self.source.key(row)?, view.write_index(row)));
            }
        }
        Ok(())
    }

    /// Gives the linked segment in `dir` the values of its rows at `at`. It links the folded patches, and
    /// gets one correction for each row that differs from those.
    fn fork_patches(
        &self,
        at: LogIndex,
        deleted: &RoaringBitmap,
        dir: &Path,
    ) -> Result<Option<PatchEntry>, Fault> {
        let mut saved = SavedPatches { folded: self.patches.saved.folded.clone(), ..SavedPatches::default() };
        saved.link_into(dir)?;
        let log = self.patches.log_at(self.source.rows(), at)?;
        let mut rows: Vec<(LogIndex, u32)> =
            log.states().map(|(row, state)| (state.write_index, row)).collect();
        rows.retain(|(_, row)| !deleted.contains(*row));
        rows.sort_unstable();
        // The store of the branch numbers its files upwards from that of its last segment.
        let number = Cell::new(u64::MAX);
        let take_number = || number.replace(number.get() - 1);
        let mut writer = PatchFileWriter::new(dir, &take_number);
        for (row, after) in rows.into_iter().filter_map(|(_, row)| Some((row, log.state(row)?))) {
            writer.push(&Patch { row, after, before: None }, None)?;
        }
        saved.pending = writer.finish()?;
        Ok(saved.entry().map(PatchEntry::for_branch))
    }
}

/// The segments and the digest after the same command.
struct RowSources {
    sources: Vec<RowSource>,
    present: PastState,
    digest: Digest,
    shapes: Shapes,
    next_number: u64,
}

/// The files of a branch's replica, without its manifest. Keeps the objects of the linked segments.
#[derive(Debug)]
pub struct ForkedFolder {
    dir: PathBuf,
    manifest: Manifest,
    linked: Vec<Arc<SealedSegment>>,
    /// The rolling digest of its rows.
    pub digest: Digest,
}

impl ForkedFolder {
    /// Returns the objects that the folder refers to.
    pub fn objects(&self) -> BTreeSet<ObjectId> {
        self.linked
            .iter()
            .flat_map(|segment| segment.stub_locations())
            .map(|location| location.object.id)
            .collect()
    }

    /// Writes the manifest for the log index `applied`, which must exceed all versions.
    ///
    /// # Errors
    /// An I/O error.
    pub fn finish(&self, applied: LogIndex, machine: Vec<u8>) -> Result<(), Fault> {
        Manifest { applied, machine, ..self.manifest.clone() }.write(&self.dir)
    }
}

impl Store {
    /// Returns `None` unless the history contains all these log indexes. The empty state is always readable.
    fn row_sources(&self, indexes: [LogIndex; 2]) -> Option<RowSources> {
        let state = self.state.lock();
        let readable = state.history_start..=self.published.load().at;
        if !indexes.iter().all(|index| *index == 0 || readable.contains(index)) {
            return None;
        }
        let past = state.past.iter().map(|past| {
            RowSource::new(past.entry.number, Source::Sealed(past.segment.clone()), Some(past.clone()))
        });
        let sealed = state.sealed.iter().map(|segment| (segment.number(), Source::Sealed(segment.clone())));
        let frozen = state.frozen.iter().map(|frozen| (frozen.number, &frozen.rows));
        let in_memory = frozen.chain([(state.growing_number, &state.growing)]);
        let present = sealed.chain(in_memory.map(|(number, rows)| (number, Source::Frozen(rows.chunks()))));
        Some(RowSources {
            sources: past
                .chain(present.map(|(number, source)| RowSource::new(number, source, None)))
                .collect(),
            present: PastState { at: self.published.load().at, hidden: KeySet::Empty },
            digest: self.published.load().digest,
            shapes: Arc::clone(&state.shapes),
            next_number: state.next_number,
        })
    }

    /// Returns the rows of `state` that `base` lacks; `None` if the history does not contain both. The work
    /// depends on the size of the segments that have changed between them. The view has no digest.
    ///
    /// # Errors
    /// If a segment is damaged.
    pub fn past_view(&self, state: &PastState, base: &PastState) -> Result<Option<View>, Fault> {
        let Some(RowSources { sources, shapes, .. }) = self.row_sources([state.at, base.at]) else {
            return Ok(None);
        };
        let mut segments = Vec::new();
        for part in &sources {
            let segment: Arc<dyn SegmentView> = if state.at > 0 && base.at == 0 && part.needs_no_mask(state) {
                part.bind(state.at, &shapes)?
            } else {
                let rows = part.select(state, base)?;
                if rows.count() == 0 {
                    continue;
                }
                Arc::new(MaskedSegment::new(part.bind(state.at, &shapes)?, rows))
            };
            segments.extend((segment.live() > 0).then_some(ViewSegment { number: part.number, segment }));
        }
        let digest = Digest::default();
        let view = ViewState {
            next_expiry: None,
            serial: next_serial(),
            at: state.at,
            digest,
            segments,
            presence: Arc::default(),
            shapes,
        };
        Ok(Some(View::of(Arc::new(view))))
    }

    /// Fills the empty folder `dir` with the records of `state`, for a collection with `spec`. Links the
    /// files of sealed segments, and copies only the rows in memory and in packed segments. Returns `None` if
    /// the history does not contain the state.
    ///
    /// # Errors
    /// An I/O error, or a damaged segment. The caller removes the folder.
    pub fn fork(
        &self,
        state: &PastState,
        spec: &CollectionSpec,
        dir: &Path,
    ) -> Result<Option<ForkedFolder>, Fault> {
        let Some(RowSources { sources, present, mut digest, next_number, .. }) =
            self.row_sources([state.at, 0])
        else {
            return Ok(None);
        };
        fs::create_dir_all(dir).at_path(dir)?;
        let shapes: Shapes = spec.stored_vectors().iter().map(VectorShape::of).collect();
        let mut manifest =
            Manifest { next_number: next_number + 1, shapes: shapes.to_vec(), ..Manifest::default() };
        let mut linked = Vec::new();
        let mut copied = Draft::empty(state.at);
        for part in &sources {
            let source = &part.source;
            part.change_marks(&present, state, &shapes, |mark| digest.remove(mark))?;
            part.change_marks(state, &present, &shapes, |mark| digest.add(mark))?;
            match source {
                Source::Sealed(segment) if !segment.has_repeated_keys() => {
                    let deleted: RoaringBitmap = if part.needs_no_mask(state) {
                        segment.deleted_rows_at(state.at).collect()
                    } else {
                        let rows = part.select(state, &PastState::default())?;
                        (0..segment.rows()).filter(|row| !rows.contains(*row)).collect()
                    };
                    // The caller's schema is outdated, so the branch could not open the segment.
                    let mut layers = part.patches.saved.folded.iter().flat_map(|folded| &folded.layers);
                    if segment.column(shapes.len()).is_some()
                        || layers.any(|layer| layer.segment.column(shapes.len()).is_some())
                        || part.patches.log.vectors().any(|ordinal| usize::from(ordinal) >= shapes.len())
                    {
                        return Err(Fault::Cancelled);
                    }
                    if deleted.len() < segment.rows().into() {
                        segment.link_into(&segment_dir(dir, segment.number()))?;
                        let patches =
                            part.fork_patches(state.at, &deleted, &segment_dir(dir, segment.number()))?;
                        manifest.patches.extend(patches.map(|patches| (segment.number(), patches)));
                        manifest.segments.push(SegmentEntry::with_deleted(segment, &deleted)?);
                        linked.push(segment.clone());
                    }
                }
                _ => {
                    let rows: Vec<u32> = part.select(state, &PastState::default())?.iter().collect();
                    if !rows.is_empty() {
                        copied.push(source.clone(), rows);
                    }
                }
            }
        }
        match inline_rows(&copied, &shapes)? {
            Some(rows) => manifest.rows = rows,
            None => {
                let dir = &segment_dir(dir, next_number);
                copied.write(&DraftOptions {
                    dir,
                    number: next_number,
                    shapes: &shapes,
                    fields: &spec.fields,
                    compression: self.options.compression,
                    part_bytes_min: self.options.part_bytes_min,
                    progress: &Progress::new(),
                })?;
                let segment = SealedSegment::open(dir, &shapes, &[], VerifyMode::OnFirstRead)?;
                manifest.segments.push(SegmentEntry::with_deleted(&segment, &RoaringBitmap::new())?);
            }
        }
        fs::sync_dir(dir).at_path(dir)?;
        Ok(Some(ForkedFolder { dir: dir.to_owned(), manifest, linked, digest }))
    }
}

/// Returns the rows of a draft if they are few, and all in memory. They are then newer than the sealed ones.
fn inline_rows(draft: &Draft, shapes: &Shapes) -> Result<Option<Vec<(LogIndex, StoredRow)>>, Fault> {
    let mut inline = Vec::new();
    let mut bytes = 0;
    for (source, rows) in draft.parts() {
        let Source::Frozen(chunks) = source else { return Ok(None) };
        let view = chunks.clone().bind(draft.floor(), 0, shapes.clone());
        for &row in rows {
            // Inline rows have no origins.
            if view.write_index(row) != view.origin_index(row) {
                return Ok(None);
            }
            let mut stored = StoredRow { version: view.version(row), ..view.stored(row)? };
            remove_dropped(shapes, &mut stored);
            bytes += stored.size();
            if bytes > INLINE_BYTES_MAX {
                return Ok(None);
            }
            inline.push((view.write_index(row), stored));
        }
    }
    Ok(Some(inline))
}

impl View {
    /// Returns the rows that `base` lacks, a view of another partition. Both logs must be equal up to
    /// `shared_until`. Reads no key of the segments that both have.
    ///
    /// # Errors
    /// If a segment is damaged.
    pub fn without(&self, base: &View, shared_until: LogIndex) -> Result<View, Fault> {
        let name_of = |segment: &dyn SegmentView| segment.sealed_files().map(|files| files.0.name());
        self.masked(|segment| {
            let shared = base
                .segments()
                .find(|other| name_of(*other).is_some_and(|name| name_of(segment) == Some(name)));
            let mut rows = Bitset::new(segment.rows() as usize);
            let candidates = match shared {
                Some(shared) => {
                    let patched = [segment, shared].into_iter().flat_map(|side| side.patched_after(0));
                    let changed = patched.filter(|row| {
                        let index = segment.write_index(*row);
                        index > shared_until || index != shared.write_index(*row)
                    });
                    changed.chain(shared.dead_rows()).collect()
                }
                None => segment.live_rows().collect::<Vec<u32>>(),
            };
            for row in candidates.into_iter().filter(|row| segment.is_live(*row)) {
                let index = segment.write_index(row);
                let found = if index <= shared_until { base.find(&segment.key(row)?)? } else { None };
                if found.and_then(|(ordinal, row)| Some(base.segment(ordinal)?.write_index(row)))
                    != Some(index)
                {
                    rows.insert(row);
                }
            }
            Ok(rows)
        })
    }
}
