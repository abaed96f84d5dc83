//! Chooses the kind of new indexes, and the limits within which they are built and merged.

use flotilla_index::Clusters;

use super::apply::FROZEN_MAX;
use super::background::live_share;
use super::{Options, State, Store};
use crate::plan::{PlanLimits, SegmentState};
use crate::sealed::SealedSegment;
use crate::shape::{IndexScale, VectorShape};

/// Graphs may fill at most this fraction of the memory limit: 1/4.
const GRAPH_MEMORY_DIVISOR: u64 = 4;
/// One build may use at most this fraction of the memory limit: 1/2.
const BUILD_MEMORY_DIVISOR: u64 = 2;
/// A segment in which all indexes are clusters may have this multiple of [`Options::segment_rows_max`].
const CLUSTER_ROWS_FACTOR: u32 = 16;
/// During a bulk load, an index is built when this fraction of [`Options::backlog_max`] waits for it: 1/4.
const BULK_BACKLOG_DIVISOR: usize = 4;
/// Without searches, segments are merged by tiers only below this fraction of [`Options::backlog_max`]: 1/64.
const UNSEARCHED_BACKLOG_DIVISOR: usize = 64;
/// Without searches, new segments up to this fraction of a partition get coarse clusters: 1/4.
const COARSE_ROWS_DIVISOR: u64 = 4;
/// A build that new rows wait for includes indexed segments up to this multiple of [`Options::seal_rows`].
const SHORT_BUILD_SEALS: usize = 16;
/// Mean number of rows per command from which writes count as the load of a table.
const TABLE_LOAD_COMMAND_ROWS: u64 = 50;
/// Rows that one merge adds to an index per second, with two threads.
const GRAPH_ROWS_PER_SECOND: u64 = 25_000;
const CLUSTER_ROWS_PER_SECOND: u64 = 100_000;
const POSTINGS_ROWS_PER_SECOND: u64 = 150_000;

/// The recent use of a partition. Without searches, indexes are built and merged rarely, because a later
/// merge would discard them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Workload {
    /// Searches arrive, with or without writes.
    #[default]
    Searches,
    /// Writes arrive and searches do not.
    BulkLoad,
    /// Neither arrive, for example between the files of a bulk load.
    Idle,
}

/// The circumstances of background work, which only the node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkConditions {
    /// The recent use of the partition.
    pub workload: Workload,
    /// The memory limit of the process in bytes, if it is known.
    pub memory_bytes: Option<u64>,
    /// Whether the replica is about to close. A freeze then keeps few growing rows for the manifest.
    pub is_closing: bool,
    /// Set if the segments move to the object store.
    pub remote: Option<RemoteConditions>,
}

/// The circumstances of background work on segments that move to the object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteConditions {
    /// Maximum size of a merged segment, in bytes. A merge needs its sources and its result on the disk.
    pub segment_bytes_max: u64,
    /// Whether downloads would fail. Merges then omit the segments with stubs.
    pub is_store_down: bool,
}

impl Store {
    /// Sets the conditions for the next decisions of the background, and returns the previous ones.
    pub fn replace_conditions(&self, conditions: WorkConditions) -> WorkConditions {
        std::mem::replace(&mut self.state.lock().conditions, conditions)
    }

    /// Whether the last conditions are those of a bulk load, and the collection has vector indexes.
    pub fn is_bulk_load(&self) -> bool {
        self.state.lock().is_bulk_load()
    }

    /// Whether rows wait to be sealed, or will be sealed if writes pause.
    pub fn has_rows_to_seal(&self) -> bool {
        let state = self.state.lock();
        !state.frozen.is_empty() || state.is_worth_sealing(&self.options)
    }

    /// Returns [`Options::index_threads`].
    pub fn index_threads(&self) -> usize {
        self.options.index_threads
    }

    pub(super) fn index_scale(&self) -> IndexScale {
        self.state.lock().index_scale(&self.options)
    }

    /// Returns the limits of builds and merges.
    pub(super) fn limits(&self) -> PlanLimits {
        self.limits_within(u64::MAX)
    }

    /// Like [`Store::limits`], for a build that may use at most `memory_max` bytes.
    pub(super) fn limits_within(&self, memory_max: u64) -> PlanLimits {
        let options = &self.options;
        let state = self.state.lock();
        let scale = state.index_scale(options);
        let mut indexed = state.shapes.iter().filter(|shape| shape.has_index());
        let has_only_clusters = state.has_graphs() && indexed.all(|shape| shape.has_clusters(scale));
        let memory_max = state
            .conditions
            .memory_bytes
            .map_or(memory_max, |limit| memory_max.min(limit / BUILD_MEMORY_DIVISOR));
        let bytes_per_row: u64 = state.shapes.iter().map(|shape| shape.build_bytes(scale)).sum();
        let vectors_per_row = state.sealed.iter().map(|segment| segment.vectors_per_row()).max().unwrap_or(1);
        let rows_in_memory =
            memory_max.checked_div(bytes_per_row * vectors_per_row as u64).unwrap_or(u64::MAX);
        let rows_factor = if has_only_clusters { CLUSTER_ROWS_FACTOR } else { 1 };
        let rows_max =
            narrow(options.segment_rows_max).saturating_mul(rows_factor).min(narrow(rows_in_memory));
        let rows_max = state.conditions.remote.map_or(rows_max, |remote| {
            let row_bytes =
                state.sealed.iter().map(|segment| segment.disk_bytes() / u64::from(segment.rows().max(1)));
            rows_max.min(narrow(remote.segment_bytes_max / row_bytes.max().unwrap_or(0).max(1)))
        });
        let is_unsearched = !state.is_searched() && state.has_search_indexes();
        let rows_per_second = if has_only_clusters {
            CLUSTER_ROWS_PER_SECOND
        } else if state.has_graphs() {
            GRAPH_ROWS_PER_SECOND
        } else {
            POSTINGS_ROWS_PER_SECOND
        };
        // Without graphs, a full seal waits for the merge at rest, so that a bulk load merges its postings
        // once.
        let unsearched_rows = if state.has_graphs() {
            options.backlog_max / UNSEARCHED_BACKLOG_DIVISOR
        } else {
            options.seal_rows
        };
        PlanLimits {
            fan_in: options.fan_in.max(2),
            segments_max: options.segments_max.max(1),
            rows_max: rows_max.clamp(1, 1 << 30),
            bytes_max: options.segment_bytes_max,
            index_rows: narrow(options.seal_rows.saturating_mul(SHORT_BUILD_SEALS)),
            bulk_rows: state.is_bulk_load().then(|| narrow(options.backlog_max / BULK_BACKLOG_DIVISOR)),
            unsearched_rows_max: is_unsearched.then(|| narrow(unsearched_rows)),
            rows_per_second,
            prefers_stale: state.prefers_stale,
        }
    }
}

/// Number of members per row up to which a row has weight 1. Members are the vectors or pairs of a row that
/// contains a list.
const MEMBERS_PER_WEIGHT: usize = 1_024;

/// Returns the weight of each row in a merge, according to its number of members. Members are numbered with
/// 31 bits, so rows with long lists fill a segment sooner.
fn weight(segment: &SealedSegment) -> u32 {
    u32::try_from(segment.members_per_row().div_ceil(MEMBERS_PER_WEIGHT)).unwrap_or(u32::MAX)
}

impl State {
    pub(super) fn segment_states(&self, options: &Options) -> Vec<SegmentState> {
        let rows_min = options.graph_rows_min();
        let scale = self.index_scale(options);
        let idle = self.sealed.iter().filter(|segment| !self.busy.contains(&segment.number()));
        let remote = self.conditions.remote;
        let is_store_down = remote.is_some_and(|remote| remote.is_store_down);
        let states = idle.filter(|segment| !is_store_down || !segment.has_stubs()).map(|segment| {
            let weight = weight(segment);
            let kept = segment.kept_at(self.durable);
            SegmentState {
                number: segment.number(),
                rows: segment.rows().saturating_mul(weight),
                kept: kept.saturating_mul(weight),
                layered: segment.layered_rows().saturating_mul(weight),
                bytes: live_share(segment, segment.disk_bytes() - segment.clustered_bytes(scale)),
                is_unindexed: segment.unindexed(rows_min).0 > 0,
                is_stale: *segment.fields() != self.spec.fields
                    || segment.lacks_index_of(&self.spec.fields)
                    || segment.has_clusters_with(Clusters::is_outdated)
                    || self.is_searched() && segment.has_clusters_with(Clusters::is_coarse)
                    || segment.has_dropped_values(&self.durable_shapes)
                    || remote.is_some()
                        && (0..self.shapes.len()).any(|ordinal| segment.needs_clusters(ordinal))
                    || segment.has_large_layers()
                    || segment.needs_rewrite(),
            }
        });
        states.collect()
    }

    pub(super) fn is_searched(&self) -> bool {
        self.conditions.workload == Workload::Searches
    }

    /// Returns the number of rows at which the growing segment is sealed. Queries need small seals, because
    /// they read each row in memory.
    pub(super) fn seal_rows(&self, options: &Options) -> usize {
        if self.is_searched() || self.growing.is_queried() {
            options.seal_rows
        } else {
            self.unqueried_seal_rows(options)
        }
    }

    /// Like [`State::seal_rows`], for a replica without queries. The load of a table skips two tiers of
    /// merges, each of which would write all field indexes again.
    pub(super) fn unqueried_seal_rows(&self, options: &Options) -> usize {
        let commands = self.last_change.saturating_sub(self.growing.first_write_index()) + 1;
        let has_large_commands = u64::from(self.growing.rows()) / commands >= TABLE_LOAD_COMMAND_ROWS;
        // Operators lower the setting to save memory, so such a value always applies.
        let is_lowered = options.seal_rows < Options::default().seal_rows;
        if self.shapes.is_empty() && has_large_commands && !is_lowered {
            options.stage_rows.max(options.seal_rows)
        } else {
            options.seal_rows
        }
    }

    /// Whether the large seals of a load contain as many rows as a full queue of usual ones. More rows in
    /// memory would delay the first query.
    pub(super) fn is_table_load_behind(&self, options: &Options) -> bool {
        let frozen_rows: usize = self.frozen.iter().map(|frozen| frozen.rows.rows() as usize).sum();
        frozen_rows / FROZEN_MAX >= options.seal_rows.saturating_mul(options.fan_in)
            && self.unqueried_seal_rows(options) > options.seal_rows
    }

    /// Returns the size up to which the first index of new rows is coarse, because a merge will discard it.
    pub(super) fn coarse_rows_max(&self) -> u64 {
        let rows = self.sealed.iter().map(|segment| u64::from(segment.live()));
        if self.is_searched() { 0 } else { rows.sum::<u64>() / COARSE_ROWS_DIVISOR }
    }

    fn is_bulk_load(&self) -> bool {
        self.conditions.workload == Workload::BulkLoad && self.has_graphs()
    }

    /// Returns whether the collection is too large for graphs. All its partitions are assumed to be as large
    /// as this one.
    pub(super) fn index_scale(&self, options: &Options) -> IndexScale {
        let unsealed: u64 = self.in_memory().map(|rows| u64::from(rows.live())).sum();
        let sealed =
            self.sealed.iter().map(|segment| u64::from(segment.live()) * segment.vectors_per_row() as u64);
        let vectors = unsealed + sealed.sum::<u64>();
        let graph_bytes = vectors * self.shapes.iter().map(VectorShape::graph_bytes).sum::<u64>();
        let exceeds_memory =
            self.conditions.memory_bytes.is_some_and(|limit| graph_bytes > limit / GRAPH_MEMORY_DIVISOR);
        let exceeds_count =
            vectors.saturating_mul(u64::from(self.spec.partitions.max(1))) > options.graph_vectors_max;
        // A search of a graph would wait for the object store at each step.
        let is_remote = self.conditions.remote.is_some();
        if exceeds_count || exceeds_memory || is_remote { IndexScale::Large } else { IndexScale::Small }
    }
}

fn narrow(count: impl TryInto<u32>) -> u32 {
    count.try_into().unwrap_or(u32::MAX)
}
