//! Adoption: the store replaces its segments by those that another replica has built, instead of building
//! them.
//!
//! ```text
//! builder:  seal, merge, index -> segment_list ─────────> read_segment
//! adopter:  begin_adoption -> (next_read -> receive)* -> adopt -> end_adoption
//! ```
//!
//! A [`SegmentList`] names all segments of a state, not a change. So a store can skip lists, and can adopt
//! one after it has built segments itself. The copies replace the frozen states up to the log index of the
//! list, and the sealed segments that the list lacks. Segments with only newer rows stay.
//!
//! Only files come from the builder. The deletion marks, the patches and the state of the state machine are
//! the store's own, and it [compares](crate::sealed::RowMatcher) each copied row with its own before it
//! removes that one.

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;
use serde::{Deserialize, Serialize};

use super::apply::FROZEN_MAX;
use super::background::{MergeKind, SegmentChange};
use super::reclaim::has_dead_data;
use super::saved_patches::remove_files;
use super::{DurableMachine, Store, segment_dir};
use crate::Fault;
use crate::growing::GrowingSegment;
use crate::io_context::remove_folder;
use crate::manifest::SegmentOrigin;
use crate::payload_index::VerifyMode;
use crate::plan::Step;
use crate::sealed::{
    GraphEntry, RowMatcher, SealedSegment, SegmentCopy, SegmentHeader, SegmentName, SegmentRead, Source,
};

/// Maximum number of frozen states that wait for the segments of another replica.
const WAITING_FROZEN_MAX: usize = 2 * FROZEN_MAX;
/// Maximum memory of the patches that bring older versions of rows in the copies up to date, in bytes.
const CORRECTION_BYTES_MAX: usize = 512 << 20;

/// The visible sealed segments of a manifest. Log entries contain it, so its layout must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentList {
    /// Log index of the manifest.
    applied: LogIndex,
    /// The segments contain the rows up to this write index. Only inline rows make it less than `applied`.
    sealed_until: LogIndex,
    /// The smallest first: merges remove them soonest.
    segments: Vec<ListedSegment>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ListedSegment {
    name: SegmentName,
    /// The log index that has committed a staged segment; 0 for others.
    committed_at: LogIndex,
    graphs: Vec<GraphEntry>,
}

impl SegmentList {
    /// Whether both lists have the same segments and graphs, at any log indexes.
    pub fn has_segments_of(&self, other: &SegmentList) -> bool {
        self.segments == other.segments
    }

    /// Whether the segment has a row that is not newer than the list.
    fn covers(&self, segment: &SealedSegment) -> bool {
        (0..segment.rows()).any(|row| segment.versions().origin_index(row) <= self.sealed_until)
    }
}

impl ListedSegment {
    /// Any graph of a vector is as good as the listed one, unless an object must replace its file.
    fn is_provided_by(&self, segment: &SealedSegment, is_remote: bool) -> bool {
        let graphs = segment.graphs();
        (segment.name(), segment.versions().committed_at()) == (self.name, self.committed_at)
            && !segment.needs_rewrite()
            && self.graphs.iter().all(|listed| {
                graphs.iter().any(|own| if is_remote { own == listed } else { own.ordinal == listed.ordinal })
            })
    }
}

/// The copies for one [`SegmentList`]. It must end with [`Store::end_adoption`].
pub struct Adoption {
    list: SegmentList,
    /// The segments that have not arrived completely.
    wanted: VecDeque<ListedSegment>,
    /// The copy of the first of them.
    running: Option<SegmentCopy>,
    copies: Vec<Arc<SealedSegment>>,
    /// The numbers of the folders that are in no manifest.
    folders: Vec<u64>,
}

impl Adoption {
    /// Returns the read for the next call of [`Store::receive`]; `None` if all files have arrived.
    pub fn next_read(&self) -> Option<SegmentRead> {
        let ranges = self.running.as_ref().map(SegmentCopy::next_ranges).unwrap_or_default();
        Some(SegmentRead { segment: self.wanted.front()?.name, ranges })
    }
}

/// The reason why a store cannot adopt a list now.
#[derive(Debug, thiserror::Error)]
pub enum AdoptionError {
    /// No state at or after the log index of the list is frozen or durable. Freeze one, and retry.
    #[error("no state is frozen at the log index of the list")]
    NeedsFreeze,
    /// Other background work uses the segments, or has changed them. Retry.
    #[error("other work uses the segments")]
    Busy,
    /// Only a later list can be adopted.
    #[error("{0}")]
    Unsuitable(&'static str),
    /// The copies are damaged or contain other records, or a local row cannot be read.
    #[error("{0}")]
    Rejected(String),
    /// The work was cancelled, or writing a file has failed: see [`Store::seal`].
    #[error("{0}")]
    Failed(Fault),
}

impl From<Fault> for AdoptionError {
    fn from(fault: Fault) -> AdoptionError {
        match fault {
            Fault::Damaged { .. } | Fault::OtherFormat { .. } => AdoptionError::Rejected(fault.to_string()),
            Fault::Io { .. } | Fault::Unavailable(_) | Fault::ObjectStore(_) | Fault::Cancelled => {
                AdoptionError::Failed(fault)
            }
        }
    }
}

/// The local rows that a list replaces.
struct ReplacedRows {
    sealed: Vec<u64>,
    frozen: Vec<u64>,
    sources: Vec<Source>,
    /// The state of the last frozen segment.
    next: Option<DurableMachine>,
    /// The log index of the next manifest.
    floor: LogIndex,
}

impl Store {
    /// Returns the segments of the durable state.
    pub fn segment_list(&self) -> SegmentList {
        let state = self.state.lock();
        let applied = state.durable;
        let sealed_until = state.sealed_until;
        let mut listed = state.segments_at(state.sealed.clone(), applied);
        drop(state);
        listed.retain(|(_, origin)| !matches!(origin, SegmentOrigin::Staged(_)));
        listed.sort_by_key(|(segment, _)| (segment.rows(), segment.name()));
        let segments = listed.iter().map(|(segment, _)| ListedSegment {
            name: segment.name(),
            committed_at: segment.versions().committed_at(),
            graphs: segment.graphs(),
        });
        SegmentList { applied, sealed_until, segments: segments.collect() }
    }

    /// Answers the read of another replica. Returns `None` if the store lacks the segment or a range.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn read_segment(&self, read: &SegmentRead) -> Result<Option<Vec<u8>>, Fault> {
        let found = self.state.lock().sealed.iter().find(|segment| segment.name() == read.segment).cloned();
        found.map_or(Ok(None), |segment| segment.read_ranges(&read.ranges))
    }

    /// Returns the log index of the oldest frozen state, if its seal can wait for an adoption.
    pub fn postponable_seal(&self) -> Option<LogIndex> {
        let state = self.state.lock();
        // Only a seal passes committed segments to the background.
        let can_wait =
            state.frozen.len() <= WAITING_FROZEN_MAX && !state.is_seal_blocked && !state.has_ended_staging();
        let oldest = state.frozen.front().filter(|frozen| can_wait && frozen.rows.live() > 0)?;
        Some(oldest.state.applied)
    }

    /// Whether the store has the segments of the list, and besides them only segments with newer rows.
    pub fn has_adopted(&self, list: &SegmentList) -> bool {
        let (missing, outdated) = self.difference(list);
        missing.is_empty() && outdated.is_empty()
    }

    /// Returns the listed segments that the store lacks, and its own segments that they replace.
    fn difference(&self, list: &SegmentList) -> (VecDeque<ListedSegment>, Vec<Arc<SealedSegment>>) {
        let mut others = self.state.lock().sealed.clone();
        let is_remote = self.state.lock().conditions.remote.is_some();
        let mut missing = VecDeque::new();
        for listed in &list.segments {
            match others.iter().position(|segment| listed.is_provided_by(segment, is_remote)) {
                Some(position) => drop(others.remove(position)),
                None => missing.push_back(listed.clone()),
            }
        }
        others.retain(|other| list.covers(other));
        (missing, others)
    }

    fn replaced_rows(&self, list: &SegmentList) -> Result<ReplacedRows, AdoptionError> {
        // The frozen states are read first: if a seal follows, its segment must not be missed.
        let state = self.state.lock();
        let is_listed = |rows: &GrowingSegment| rows.first_write_index() <= list.sealed_until;
        let count_min =
            state.frozen.iter().rposition(|frozen| is_listed(&frozen.rows)).map_or(0, |last| last + 1);
        let mut floor = state.durable;
        let mut replaced = Vec::new();
        for frozen in &state.frozen {
            if floor < list.applied || replaced.len() < count_min {
                floor = frozen.state.applied;
                replaced.push((frozen.number, frozen.rows.chunks(), frozen.state.clone()));
            }
        }
        if floor < list.applied || is_listed(&state.growing) {
            return Err(AdoptionError::NeedsFreeze);
        }
        drop(state);
        let (_, sealed) = self.difference(list);
        let frozen: Vec<u64> = replaced.iter().map(|(number, ..)| *number).collect();
        let next = replaced.last().map(|(.., state)| state.clone());
        let numbers = sealed.iter().map(|segment| segment.number()).collect();
        let chunks = replaced.into_iter().map(|(_, chunks, _)| Source::Frozen(chunks));
        let sources: Vec<Source> = sealed.into_iter().map(Source::Sealed).chain(chunks).collect();
        if sources.iter().any(|source| source.keeps_rows_after(list.sealed_until, floor)) {
            return Err(AdoptionError::Unsuitable(
                "a segment also contains rows that are newer than the list",
            ));
        }
        Ok(ReplacedRows { sealed: numbers, frozen, sources, next, floor })
    }

    /// Checks that the store can adopt the list. Reads the write indexes of the rows that it replaces. For
    /// `has_erased`, see [`Store::adopt`].
    pub fn begin_adoption(&self, list: &SegmentList, has_erased: bool) -> Result<Adoption, AdoptionError> {
        let state = self.state.lock();
        if has_erased && list.segments.iter().any(|listed| state.reclaimed.contains(&listed.name)) {
            return Err(AdoptionError::Unsuitable(
                "this replica has removed dead data from a listed segment",
            ));
        }
        drop(state);
        self.replaced_rows(list)?;
        self.create_manifest()?;
        let (wanted, _) = self.difference(list);
        Ok(Adoption { list: list.clone(), wanted, running: None, copies: Vec::new(), folders: Vec::new() })
    }

    /// Stores the response to [`Adoption::next_read`]. The complete copy must leave `disk_free_min` bytes
    /// free. After an error, the adoption must end.
    pub fn receive(
        &self,
        adoption: &mut Adoption,
        bytes: &[u8],
        disk_free_min: u64,
    ) -> Result<(), AdoptionError> {
        let Some(listed) = adoption.wanted.front() else { return Ok(()) };
        let copy = match adoption.running.take() {
            Some(mut copy) => copy.write(bytes).map(|()| copy)?,
            None => {
                let number = self.state.lock().take_number();
                let dir = segment_dir(&self.dir, number);
                let header = SegmentHeader::decode(&dir, bytes)?;
                if header.name() != listed.name {
                    return Err(Fault::damaged(dir, 0, "the header belongs to another segment").into());
                }
                adoption.folders.push(number);
                let local = self.state.lock().sealed.clone();
                SegmentCopy::begin(&dir, number, header, &listed.graphs, &local)?
            }
        };
        if !copy.next_ranges().is_empty() {
            // Other copies use the same space, so one check at the start would not suffice.
            if copy.missing_bytes() > self.free_bytes()?.saturating_sub(disk_free_min) {
                return Err(AdoptionError::Unsuitable("the disk has no space for the copy"));
            }
            adoption.running = Some(copy);
            return Ok(());
        }
        let dir = copy.finish()?;
        let shapes = Arc::clone(&self.state.lock().shapes);
        let segment = SealedSegment::open(&dir, &shapes, &listed.graphs, VerifyMode::OnOpen)?;
        if listed.committed_at != 0 {
            segment.versions().commit(listed.committed_at);
        }
        if !listed.is_provided_by(&segment, true) {
            return Err(Fault::damaged(dir, 0, "one of its indexes does not open").into());
        }
        adoption.copies.push(Arc::new(segment));
        adoption.wanted.pop_front();
        Ok(())
    }

    /// Compares the copies with the rows that they replace, and commits the manifest. With `has_erased`, the
    /// copies must not contain data that this store may have removed already.
    pub fn adopt(
        &self,
        adoption: &mut Adoption,
        has_erased: bool,
        progress: &Progress,
    ) -> Result<(), AdoptionError> {
        assert!(adoption.wanted.is_empty(), "all copies are complete");
        let ReplacedRows { sealed, frozen, sources, next, floor } = self.replaced_rows(&adoption.list)?;
        let claims: Option<Vec<_>> = sealed.iter().map(|number| self.claim_one(*number)).collect();
        let claims = claims.ok_or(AdoptionError::Busy)?;
        let (missing, _) = self.difference(&adoption.list);
        if !missing.iter().map(|listed| listed.name).eq(adoption.copies.iter().map(|copy| copy.name())) {
            return Err(AdoptionError::Unsuitable("a listed segment has changed during the copy"));
        }
        let durable_shapes = Arc::clone(&self.commit.lock().shapes);
        let shapes = next.as_ref().map_or(durable_shapes, |next| next.shapes.clone());
        let mut matcher = RowMatcher::new(&sources, shapes.clone(), floor, CORRECTION_BYTES_MAX)?;
        let mut added = Vec::new();
        for copy in &adoption.copies {
            let (mut draft, log) = matcher.compare(copy, progress)?;
            // An earlier attempt can have left its own result.
            let earlier = std::mem::take(&mut *copy.patches());
            remove_files(earlier.saved.history);
            earlier
                .saved
                .folded
                .iter()
                .flat_map(|folded| folded.paths())
                .try_for_each(|path| remove_folder(&path.0))?;
            self.copy_patch_history(copy, &draft);
            copy.patches().log = log;
            self.fold_later_patches(copy, &mut draft, progress)?;
            added.push((copy.clone(), Some(draft)));
        }
        if matcher.room.is_none() {
            return Err(AdoptionError::Unsuitable("the listed segments lack too many patches"));
        }
        // The comparison can take long, and must not delay a seal that cannot wait any more.
        let seal_guard = self.sealing.lock();
        let queue: Vec<u64> = self.state.lock().frozen.iter().map(|state| state.number).collect();
        if !queue.starts_with(&frozen) {
            return Err(AdoptionError::Busy);
        }
        if !matcher.is_complete(floor) {
            return Err(AdoptionError::Rejected("the listed segments lack a row of this replica".to_owned()));
        }
        // The copies have no deletion marks yet, so the second test finds only dropped vectors and centroids.
        let has_erasable = |copy: &Arc<SealedSegment>| has_dead_data(copy, 0, &shapes);
        if has_erased && (matcher.unknown_rows > 0 || adoption.copies.iter().any(has_erasable)) {
            return Err(AdoptionError::Unsuitable("the listed segments contain erased data"));
        }
        let past = self.keep_dead_rows(&sources, &adoption.copies, floor, &shapes);
        drop(sources);
        let mut commit = self.commit.lock();
        let next = next.unwrap_or_else(|| commit.clone());
        let change = SegmentChange { removed: [sealed, frozen].concat(), added, past, fold: None };
        let result = self.commit_and_swap(&mut commit, next, change);
        // After other errors, the manifest on disk may already contain the copies.
        if !matches!(result, Err(Fault::Io { is_full: true, .. })) {
            adoption.folders.clear();
        }
        drop((commit, seal_guard, claims, matcher));
        self.remove_retired();
        result.map_err(AdoptionError::Failed)
    }

    /// Like [`Store::compact`], but only rewrites an outdated or damaged segment with rows that are newer
    /// than the list. The builder has no replacement for it.
    pub fn rewrite_unlisted(&self, list: &SegmentList, progress: &Progress) -> Result<bool, Fault> {
        let mut unlisted = self.state.lock().sealed.clone();
        unlisted.retain(|segment| !list.covers(segment));
        let numbers: Vec<u64> = unlisted.into_iter().map(|segment| segment.number()).collect();
        let claimed = self.claim(&self.limits(), |segments, _| {
            let stale =
                segments.iter().find(|segment| segment.is_stale && numbers.contains(&segment.number))?;
            Some(Step::Merge(vec![stale.number]))
        });
        claimed.map_or(Ok(false), |(claim, _)| self.merge(claim, MergeKind::Regular, progress))
    }

    /// Removes the copies, unless they were adopted.
    pub fn end_adoption(&self, adoption: Adoption) {
        let Adoption { folders, running, copies, .. } = adoption;
        drop((running, copies));
        for number in folders {
            if let Err(fault) = remove_folder(&segment_dir(&self.dir, number)) {
                tracing::warn!(%fault, "cannot remove the copy of a segment; the next start removes it");
            }
        }
    }
}
