//! Storage of one partition, shared by the state machine, readers and background work.
//!
//! Three kinds of callers share a [`Store`]:
//!
//! * the **writer** (one task; [`Store::upsert`], [`Store::delete`], [`Store::publish`], [`Store::freeze`])
//!   works in memory and marks rows of sealed segments as deleted. It writes files only for [`Store::stage`];
//! * **readers** take a [`View`], which costs one atomic load;
//! * the **background** ([`Store::seal`], [`Store::build_graph`], [`Store::compact`],
//!   [`Store::merge_at_rest`], [`Store::reclaim`], [`Store::adopt`], [`Store::fold_patches`]; each may run
//!   on its own thread) writes folders, then commits a manifest, then swaps segments.
//!
//! **Lock order.** `sealing` (one seal at a time), then `commit` (one manifest at a time; held while it is
//! written), then `state` (held briefly, never while a file is written). The segments of the manifest change
//! only under `commit`.
//!
//! **Swaps keep deletions.** Rows may be deleted while a new segment copies them. After the manifest is
//! committed, the swap copies the deletion marks again, and the newest patches, under `state`, which prevents
//! new ones.
//!
//! **Folders are removed last.** A folder that is no longer in the manifest is removed when no view uses it
//! any more, or at the next start.

mod adoption;
mod apply;
mod background;
mod folding;
mod history;
mod in_place;
mod indexing;
mod layer_merges;
mod offloading;
mod past_views;
mod reclaim;
mod repair;
mod rest;
mod restore;
mod saved_patches;
mod segment_list;
mod staged;
mod status;
mod usage;

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use flotilla_env::fs;
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::{CollectionSpec, FieldType, VectorForm};
use parking_lot::Mutex;
use smart_default::SmartDefault;

pub use self::adoption::{Adoption, AdoptionError, SegmentList};
pub use self::apply::WriteCount;
pub use self::history::HistorySize;
pub use self::in_place::InPlace;
pub(crate) use self::in_place::payload_differences;
pub use self::indexing::{RemoteConditions, WorkConditions, Workload};
pub use self::offloading::{StoredFile, Upload};
pub use self::past_views::{ForkedFolder, PastState};
pub use self::reclaim::{ReclaimGoal, ReclaimOutcome, SpaceUsage};
pub use self::repair::SegmentCheck;
pub use self::rest::{RestBudget, RestOutcome};
pub use self::segment_list::SegmentSummary;
use self::staged::StagedSegment;
pub use self::status::StoreStatus;
use super::growing::{GrowingSegment, InlineRows};
use super::io_context::{IoContext, remove_folder};
use super::manifest::MANIFEST;
use super::past::{PastSegment, VectorDrop};
use super::sealed::{FolderPath, PART_BYTES_MIN, SealedSegment, SegmentName};
use super::shape::Shapes;
use super::view::{View, ViewSegment, ViewState, next_serial};
use super::{Compression, Digest, Fault, OwnershipDiff};

/// Minimum number of growing rows to seal when writes pause, for collections with graphs or declared fields.
const IDLE_SEAL_ROWS_MIN: u32 = 128;
/// The growing segment is sealed early if its deleted rows have this multiple of the size of the live ones.
const DEAD_BYTES_FACTOR: usize = 8;

/// Configuration of a store. The defaults suit a node; tests use smaller limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct Options {
    /// Number of rows at which the growing segment is sealed, except during the load of a table.
    #[default(10_000)]
    pub seal_rows: usize,
    /// Number of rows of a staged segment. It is high, because they are not merged, and each lookup of a key
    /// visits all of them. The load of a table seals as many rows at once.
    #[default(160_000)]
    pub stage_rows: usize,
    /// Size in bytes at which the growing segment is sealed, and size of a staged segment.
    #[default(32 << 20)]
    pub seal_bytes: usize,
    /// Minimum number of vectors in a segment for a graph; smaller segments are scanned.
    #[default(1_000)]
    pub graph_rows_min: usize,
    /// Maximum number of vectors in the collection for which new indexes are graphs. Larger collections get
    /// clusters.
    #[default(200_000)]
    pub graph_vectors_max: u64,
    /// Number of threads for one index build.
    #[default(2)]
    pub index_threads: usize,
    /// Number of segments of similar size that are merged into one.
    #[default(4)]
    pub fan_in: usize,
    /// Target for the maximum number of sealed segments.
    #[default(12)]
    pub segments_max: usize,
    /// Maximum number of rows in a merged segment. A segment with clusters may have 16 times as many.
    #[default(1_000_000)]
    pub segment_rows_max: usize,
    /// Maximum size of a merged segment, in bytes, without vectors that have clusters. A merge needs as much
    /// free disk space, and writes that much again. The default is the size from which a single node adds
    /// partitions to a collection, so such a partition has one graph.
    #[default(10 << 30)]
    pub segment_bytes_max: u64,
    /// Maximum number of vectors that wait for a graph before writers have to wait. Searches scan these
    /// vectors. A bulk load builds an index when a quarter of them wait.
    #[default(1_000_000)]
    pub backlog_max: usize,
    /// Minimum size of a vector file that a merge links instead of copying it, in bytes. New files have up to
    /// 12 times this size.
    #[default(PART_BYTES_MIN)]
    pub part_bytes_min: u64,
    /// Compression of the payloads in new segments.
    pub compression: Compression,
}

impl Options {
    fn graph_rows_min(&self) -> u32 {
        u32::try_from(self.graph_rows_min).unwrap_or(u32::MAX).max(2)
    }
}

/// The state that [`Store::open`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredState {
    /// Log index of the state; replay starts after it. 0: the store is empty.
    pub applied: LogIndex,
    /// The state machine's state at that index, as passed to [`Store::freeze`]; empty at 0.
    pub machine: Vec<u8>,
}

/// Why writers should wait for the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteStall {
    /// The queue of frozen states and the growing segment are full, or too many patches wait for a fold.
    Sealing,
    /// The load of a table waits for one long seal. The queue has room, so this only delays a write.
    LargeSeal,
    /// This many vectors wait for a graph, more than [`Options::backlog_max`].
    Indexing(u64),
}

/// Storage of one partition.
pub struct Store {
    dir: PathBuf,
    options: Options,
    published: ArcSwap<ViewState>,
    sealing: Mutex<()>,
    /// Held during a fold, before all other locks.
    folding: Mutex<()>,
    /// Held while the folders of retired segments are removed.
    removing: Mutex<()>,
    commit: Mutex<DurableMachine>,
    state: Mutex<State>,
    graph_builds: usage::GraphBuildMemory,
    /// Whether the manifest exists. It is missing if the disk was full when the store was created.
    has_manifest: AtomicBool,
    /// Makes the next delete report success without deleting anything.
    #[cfg(test)]
    pub skips_delete: std::sync::atomic::AtomicBool,
}

/// The state machine's state in the manifest.
#[derive(Clone)]
struct DurableMachine {
    applied: LogIndex,
    machine: Arc<Vec<u8>>,
    shapes: Shapes,
    inline_rows: Arc<InlineRows>,
    /// The deletion mark of each inline row.
    inline_marks: Arc<[LogIndex]>,
}

impl DurableMachine {
    /// Returns the write index up to which all rows are in sealed segments.
    fn sealed_until(&self) -> LogIndex {
        self.inline_rows.first().map_or(self.applied, |(index, _)| index.saturating_sub(1))
    }

    fn inline_bytes(&self) -> u64 {
        self.inline_rows.iter().map(|(_, row)| row.size() as u64).sum()
    }
}

/// The place of a row. Valid only while the lock of the state is held.
#[derive(Clone, Copy)]
enum RowLocation {
    Growing(u32),
    /// Position in the queue of frozen states, and row.
    Frozen(usize, u32),
    /// Position in the list of sealed segments, and row.
    Sealed(usize, u32),
}

/// State shared by the writer and segment swaps.
struct State {
    spec: Arc<CollectionSpec>,
    /// The vectors after the last command.
    shapes: Shapes,
    /// The vectors at the durable index, without the drops that the history precedes.
    durable_shapes: Shapes,
    sealed: Vec<Arc<SealedSegment>>,
    staged: Vec<StagedSegment>,
    /// Whether `staged` has changed since the last freeze.
    has_staged_changes: bool,
    /// Oldest first.
    frozen: VecDeque<FrozenState>,
    growing: GrowingSegment,
    growing_number: u64,
    /// The number and the memory of the patches since the last freeze.
    new_patches: usize,
    new_patch_bytes: usize,
    next_number: u64,
    /// Log index of the last command.
    last_applied: LogIndex,
    /// Log index of the last command that wrote or deleted rows; 0 if none has since the store was opened.
    last_change: LogIndex,
    /// The rolling digest after the last command.
    digest: Digest,
    /// Log index of the manifest.
    durable: LogIndex,
    /// Size of the inline rows of the manifest, in bytes.
    inline_bytes: u64,
    /// See [`DurableMachine::sealed_until`].
    sealed_until: LogIndex,
    /// Numbers of the segments that the background is working on.
    busy: BTreeSet<u64>,
    retired: Vec<RetiredSegment>,
    /// The folders that later folds have replaced.
    retired_groups: Vec<Arc<FolderPath>>,
    /// The last segments that [`Store::reclaim`] has rewritten. During an erasure, they must not return.
    reclaimed: VecDeque<SegmentName>,
    /// Whether the last seal failed for lack of disk space.
    is_seal_blocked: bool,
    /// See [`PlanLimits::prefers_stale`](crate::plan::PlanLimits::prefers_stale).
    prefers_stale: bool,
    /// The ownership differences that the next published state contains.
    presence: Arc<OwnershipDiff>,
    conditions: WorkConditions,
    allows_history: bool,
    history_start: LogIndex,
    /// The start of the history in the manifest; its log index if it has none.
    durable_history_start: LogIndex,
    /// The highest log index of an erasure since the store was opened.
    erased_until: LogIndex,
    past: Vec<Arc<PastSegment>>,
    drops: Vec<VectorDrop>,
}

/// A merged segment that is no longer in the manifest, but still has its folder.
struct RetiredSegment {
    segment: Arc<SealedSegment>,
    /// The segment has the deletion marks up to this log index, and receives no later ones.
    marked_until: LogIndex,
}

/// A frozen state that waits to be sealed.
struct FrozenState {
    state: DurableMachine,
    number: u64,
    /// The rows for a new segment; may be empty.
    rows: GrowingSegment,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Store {
    /// Replaces the collection's spec. New segments index the newly declared fields; the background rewrites
    /// the older segments. The stored vectors change only with [`Store::declare_vectors`].
    pub fn set_spec(&self, spec: Arc<CollectionSpec>) {
        self.state.lock().spec = spec;
    }

    /// Returns the collection's current spec.
    pub fn spec(&self) -> Arc<CollectionSpec> {
        self.state.lock().spec.clone()
    }

    /// Returns the state machine's state in the manifest: see [`Store::durable_index`]. Empty at index 0.
    pub fn durable_machine(&self) -> Arc<Vec<u8>> {
        self.commit.lock().machine.clone()
    }

    /// Returns the path of the manifest, for error messages.
    pub fn manifest_path(&self) -> PathBuf {
        self.dir.join(super::manifest::MANIFEST)
    }

    /// Whether the growing segment has enough rows to seal it when writes pause. Until then, each search or
    /// filter tests all of its rows.
    pub fn is_worth_sealing(&self) -> bool {
        self.state.lock().is_worth_sealing(&self.options)
    }

    /// Whether the queue of frozen states is full, so that [`Store::freeze`] returns false.
    pub fn is_full(&self) -> bool {
        self.state.lock().is_full()
    }

    /// Returns why writers should wait for the background; `None` if they need not.
    pub fn write_stall(&self) -> Option<WriteStall> {
        let state = self.state.lock();
        let is_overfull = state.frozen.len() > apply::FROZEN_MAX;
        if state.patch_bytes() / folding::STALL_SEALS > self.options.seal_bytes.max(folding::STALL_BYTES_MIN)
        {
            return Some(WriteStall::Sealing);
        }
        if is_overfull || state.is_full() && state.must_stall_writers(&self.options) {
            return Some(WriteStall::Sealing);
        }
        if state.is_table_load_behind(&self.options) && state.must_stall_writers(&self.options) {
            return Some(WriteStall::LargeSeal);
        }
        let waiting = state.graph_backlog(self.options.graph_rows_min());
        (waiting > self.options.backlog_max as u64).then_some(WriteStall::Indexing(waiting))
    }

    /// Returns the rolling digest after the last command: see [`super::digest`].
    pub fn digest(&self) -> Digest {
        self.state.lock().digest
    }

    /// Sets the rolling digest that was saved with the state just opened. Call it before any command is
    /// applied.
    pub fn restore_digest(&self, digest: Digest) {
        let mut state = self.state.lock();
        state.digest = digest;
        self.publish_locked(&state);
    }

    /// Returns a view of the last published state.
    pub fn view(&self) -> View {
        View::of(self.published.load_full())
    }

    /// Returns the log index of the manifest. The log is no longer needed up to this index.
    pub fn durable_index(&self) -> LogIndex {
        self.state.lock().durable
    }

    /// Returns false while all rows are in growing segments.
    pub fn has_sealed_segments(&self) -> bool {
        !self.state.lock().sealed.is_empty()
    }

    /// Returns the sizes of the indexes of a vector, one for each segment that has one.
    pub fn index_sizes(&self, vector: &str) -> Vec<crate::IndexSize> {
        let state = self.state.lock();
        let ordinal = state.spec.vector_ordinal(vector);
        state.sealed.iter().filter_map(|sealed| sealed.index_size(ordinal?)).collect()
    }

    /// Verifies the checksums of all files of all sealed segments. Reads every byte.
    pub fn verify(&self) -> Result<(), Fault> {
        let sealed = self.state.lock().sealed.clone();
        sealed.iter().try_for_each(|segment| segment.verify())
    }

    /// Fills the empty folder `target` (on the same file system) with hard links to the files of the durable
    /// state, so that [`Store::open`] can open it. Returns its log index and the state machine's state.
    /// Writes continue meanwhile, but no manifest is committed.
    ///
    /// # Errors
    /// An I/O error; the links created so far are removed.
    pub fn link_into(&self, target: &Path) -> Result<(LogIndex, Arc<Vec<u8>>), Fault> {
        self.try_link_into(target).inspect_err(|_| {
            if let Err(error) = fs::remove_dir_all(target) {
                tracing::warn!(%error, "cannot remove an incomplete folder of hard links");
            }
        })
    }

    fn try_link_into(&self, target: &Path) -> Result<(LogIndex, Arc<Vec<u8>>), Fault> {
        let commit = self.commit.lock();
        fs::create_dir_all(target).at_path(target)?;
        let state = self.state.lock();
        let listed = state.segments_at(state.sealed.clone(), commit.applied);
        let past = state.past.clone();
        drop(state);
        past.iter().try_for_each(|past| past.link_into(&segment_dir(target, past.entry.number)))?;
        for (segment, _) in listed {
            let dir = segment_dir(target, segment.number());
            segment.link_into(&dir)?;
            let saved = segment.patches().saved.clone();
            saved.link_into(&dir)?;
        }
        fs::hard_link(&self.dir.join(MANIFEST), &target.join(MANIFEST)).at_path(target)?;
        fs::sync_dir(target).at_path(target)?;
        Ok((commit.applied, Arc::clone(&commit.machine)))
    }

    /// Removes a partition's folder with its contents. No open store may use it.
    pub fn destroy(dir: &Path) -> Result<(), Fault> {
        remove_folder(dir)?;
        match dir.parent() {
            Some(parent) if fs::exists(parent).at_path(dir)? => fs::sync_dir(parent).at_path(dir),
            _ => Ok(()),
        }
    }
}

impl State {
    fn is_full(&self) -> bool {
        self.frozen.len() >= apply::FROZEN_MAX
    }

    /// Iterates over the frozen segments, oldest first, and then the growing one.
    fn in_memory(&self) -> impl Iterator<Item = &GrowingSegment> {
        self.frozen.iter().map(|frozen| &frozen.rows).chain([&self.growing])
    }

    /// Whether the manifest contains the segment with this number.
    fn has_sealed(&self, number: u64) -> bool {
        self.sealed.iter().any(|segment| segment.number() == number)
    }

    fn is_worth_sealing(&self, options: &Options) -> bool {
        let rows_min = if self.spec.fields.is_empty() && !self.has_graphs() {
            options.graph_rows_min()
        } else {
            options.graph_rows_min().min(IDLE_SEAL_ROWS_MIN)
        };
        let dead_bytes = self.growing.bytes().saturating_sub(self.growing.live_bytes());
        self.growing.rows() as usize + self.new_patches >= rows_min as usize
            || dead_bytes + self.new_patch_bytes >= folding::LARGE_LOG_BYTES
            || self.has_staged_changes
    }

    fn needs_seal(&self, options: &Options) -> bool {
        // Each write to a large record leaves its former row behind.
        let dead_bytes_max = folding::LARGE_LOG_BYTES.max(DEAD_BYTES_FACTOR * self.growing.live_bytes());
        self.has_reached(self.seal_rows(options), options)
            || self.growing.dead_bytes() >= dead_bytes_max
            || self.has_staged_changes
            || self.needs_early_fold(options)
    }

    /// Whether the growing segment is so large that writers must wait until it can be frozen. Without
    /// vectors, the limit is `fan_in` times as many rows: vector searches do not scan them, and sealing them
    /// at once takes 17 % less CPU.
    fn must_stall_writers(&self, options: &Options) -> bool {
        let times = if self.shapes.is_empty() { options.fan_in } else { 1 };
        self.has_reached(options.seal_rows.saturating_mul(times), options)
    }

    fn has_reached(&self, rows: usize, options: &Options) -> bool {
        self.growing.rows() as usize >= rows
            || self.new_patches >= rows
            || self.growing.bytes() + self.new_patch_bytes >= options.seal_bytes
    }

    fn has_graphs(&self) -> bool {
        self.shapes.iter().any(|shape| shape.has_index())
    }

    /// Whether the collection has indexes for ranked searches. Each further segment makes these searches
    /// slower.
    fn has_search_indexes(&self) -> bool {
        let has_sparse =
            self.shapes.iter().any(|shape| !shape.is_dropped && shape.spec.form == VectorForm::Sparse);
        self.has_graphs() || has_sparse || self.spec.fields.values().any(FieldType::is_text)
    }

    /// Number of vectors for which the background will build graphs: frozen, or sealed without a graph.
    /// Segments with fewer than `rows_min` rows get none.
    fn graph_backlog(&self, rows_min: u32) -> u64 {
        let frozen = self.frozen.iter().map(|frozen| frozen.rows.rows()).filter(|rows| *rows >= rows_min);
        let frozen: u64 = frozen.map(u64::from).sum();
        let sealed: u64 = self.sealed.iter().map(|segment| segment.unindexed(rows_min).0).sum();
        if self.has_graphs() { frozen + sealed } else { 0 }
    }

    /// Returns the current state as the published state at `at`.
    fn published(&self, at: LogIndex) -> ViewState {
        let sealed = self.sealed.iter().map(|segment| ViewSegment {
            number: segment.number(),
            segment: Arc::clone(segment).bind(at, segment.live(), &self.shapes),
        });
        let frozen = self.frozen.iter().map(|frozen| (frozen.number, &frozen.rows));
        let in_memory = frozen.chain([(self.growing_number, &self.growing)]);
        let in_memory = in_memory.filter(|(_, rows)| rows.rows() > 0).map(|(number, rows)| ViewSegment {
            number,
            segment: rows.chunks().bind(at, rows.live(), Arc::clone(&self.shapes)),
        });
        let presence = Arc::clone(&self.presence);
        let segments = sealed.chain(in_memory).collect();
        let shapes = Arc::clone(&self.shapes);
        let next_expiry = self.next_expiry();
        ViewState { serial: next_serial(), at, digest: self.digest, segments, presence, shapes, next_expiry }
    }

    fn next_expiry(&self) -> Option<u64> {
        let sealed = self.sealed.iter().filter_map(|sealed| sealed.next_expiry());
        self.in_memory().filter_map(|rows| rows.next_expiry()).chain(sealed).min()
    }

    fn take_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }
}

pub(super) fn segment_dir(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("seg-{number}"))
}

/// Returns the number in the name of a segment's folder; `None` for other names.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    name.strip_prefix("seg-")?.parse().ok()
}
