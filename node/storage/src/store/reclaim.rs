//! Removes dead data from the disk: deleted and replaced rows, overwritten fields, and the values of dropped
//! vectors.
//!
//! A rewrite omits only the data that is dead at the durable index, because a replay of the log needs the
//! rest. So the caller first freezes and seals the present state if [`Store::space_usage`] shows enough dead
//! data, and then calls [`Store::reclaim`].

use std::sync::Arc;

use flotilla_env::fs;
use flotilla_index::{Clusters, Progress};
use flotilla_model::ids::LogIndex;

use super::background::MergeKind;
use super::{RetiredSegment, Store};
use crate::Fault;
use crate::io_context::IoContext;
use crate::sealed::SealedSegment;
use crate::shape::{Shapes, lacks_drop};

/// Free space that a rewrite leaves for the manifest and for deletes in the log, in bytes.
const FREE_BYTES_MIN: u64 = 256 << 10;
/// Number of rewritten segments that a store remembers.
const RECLAIMED_MAX: usize = 64;

/// Selects the segments that [`Store::reclaim`] rewrites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimGoal {
    /// At most this fraction of the size of all segments is dead: 1/6 for a value of 6.
    DeadShare(u64),
    /// No segment contains rows that were deleted at or before this log index, or values of dropped vectors.
    Erase(LogIndex),
}

/// Result of [`Store::reclaim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimOutcome {
    /// A segment was rewritten or removed.
    Rewritten,
    /// The goal is reached for the durable state.
    Reached,
    /// Other background work uses the segments.
    Busy,
    /// The smallest rewrite needs this many more bytes of free disk space.
    LacksSpace(u64),
}

/// The live and the dead data of a store. Sizes are estimates in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceUsage {
    /// Size of the sealed segments.
    pub sealed_bytes: u64,
    /// The part of it that is dead after the last command.
    pub dead_bytes: u64,
    /// The part of it that is dead at the durable index.
    pub durable_dead_bytes: u64,
    /// Size of the live rows that are not sealed yet.
    pub unsealed_bytes: u64,
    /// Whether rows that are not sealed were deleted or replaced.
    pub has_dead_unsealed_rows: bool,
    /// Whether a command has dropped a vector after the durable index.
    pub has_unsealed_drop: bool,
}

/// A segment with dead data.
struct Candidate {
    number: u64,
    bytes: u64,
    dead_bytes: u64,
    /// The size of the folded patches. The estimate of the dead bytes can be too high by this much.
    folded_bytes: u64,
    /// The part of the live bytes that a rewrite links instead of copying.
    linked_bytes: u64,
    /// The bytes that a rewrite downloads first.
    remote_bytes: u64,
}

impl Candidate {
    /// Returns the free disk space that a rewrite needs. Removing a segment without live rows needs only a
    /// new manifest.
    fn needed_bytes(&self) -> u64 {
        let live = self.bytes.saturating_sub(self.dead_bytes);
        let written = live.saturating_sub(self.linked_bytes) + self.folded_bytes;
        // The addition covers the error of the estimate.
        if live == 0 { 0 } else { self.remote_bytes + written + written / 32 + FREE_BYTES_MIN }
    }

    fn dead_share(&self) -> f64 {
        self.dead_bytes as f64 / self.bytes.max(1) as f64
    }
}

impl Store {
    /// Returns the log index of the last command that wrote or deleted rows; 0 if none has since the store
    /// was opened.
    pub fn last_change(&self) -> LogIndex {
        self.state.lock().last_change
    }

    /// Whether the collection's spec drops a vector, but no command has contained that change yet.
    pub fn has_undeclared_drop(&self) -> bool {
        let state = self.state.lock();
        lacks_drop(&state.shapes, &state.spec.vector_slots)
    }

    /// Returns the size of the live rows that are not sealed yet, and that of the largest sealed segment, in
    /// bytes.
    pub fn rewrite_sizes(&self) -> (u64, u64) {
        let state = self.state.lock();
        let largest = state.sealed.iter().map(|segment| segment.disk_bytes()).max().unwrap_or(0);
        (state.in_memory().map(|rows| rows.live_bytes() as u64).sum(), largest)
    }

    /// Measures the dead data. Reads the sizes of all deleted rows.
    ///
    /// # Errors
    /// If a sealed segment is damaged.
    pub fn space_usage(&self) -> Result<SpaceUsage, Fault> {
        let mut usage = SpaceUsage::default();
        let state = self.state.lock();
        for rows in state.in_memory() {
            usage.unsealed_bytes += rows.live_bytes() as u64;
            usage.has_dead_unsealed_rows |= rows.live() < rows.rows();
        }
        let sealed = state.sealed.clone();
        let durable = state.durable;
        let durable_shapes = Arc::clone(&state.durable_shapes);
        let shapes = Arc::clone(&state.shapes);
        drop(state);
        usage.has_unsealed_drop =
            durable_shapes.iter().zip(&*shapes).any(|(before, now)| now.is_dropped && !before.is_dropped);
        for segment in sealed {
            usage.sealed_bytes += segment.disk_bytes();
            usage.dead_bytes += segment.dead_bytes(LogIndex::MAX, &shapes)?;
            usage.durable_dead_bytes += segment.dead_bytes(durable, &durable_shapes)?;
        }
        Ok(usage)
    }

    /// Rewrites one segment without its dead data, if the goal requires it. Selects the segment with the
    /// largest dead share among those that fit into the free disk space, so each rewrite makes room for
    /// larger ones.
    ///
    /// # Errors
    /// Same as [`Store::compact`].
    pub fn reclaim(&self, goal: ReclaimGoal, progress: &Progress) -> Result<ReclaimOutcome, Fault> {
        let mut candidates = self.candidates(goal)?;
        let Some(needed_min) = candidates.iter().map(Candidate::needed_bytes).min() else {
            return Ok(ReclaimOutcome::Reached);
        };
        let free_bytes = fs::free_bytes(&self.dir).at_path(&self.dir)?;
        if needed_min > free_bytes {
            return Ok(ReclaimOutcome::LacksSpace(needed_min - free_bytes));
        }
        candidates.retain(|candidate| candidate.needed_bytes() <= free_bytes);
        candidates.sort_by(|a, b| b.dead_share().total_cmp(&a.dead_share()));
        let kind = match goal {
            ReclaimGoal::DeadShare(_) => MergeKind::Reclaim,
            ReclaimGoal::Erase(_) => MergeKind::Erase,
        };
        let Some(claim) = candidates.iter().find_map(|candidate| self.claim_one(candidate.number)) else {
            return Ok(ReclaimOutcome::Busy);
        };
        let mut state = self.state.lock();
        if state.reclaimed.len() >= RECLAIMED_MAX {
            state.reclaimed.pop_front();
        }
        state.reclaimed.extend(claim.segments.iter().map(|segment| segment.name()));
        drop(state);
        self.merge(claim, kind, progress).map(|_| ReclaimOutcome::Rewritten)
    }

    fn candidates(&self, goal: ReclaimGoal) -> Result<Vec<Candidate>, Fault> {
        let state = self.state.lock();
        let sealed = state.sealed.clone();
        let durable = state.durable;
        let shapes = Arc::clone(&state.durable_shapes);
        drop(state);
        let mut candidates = Vec::new();
        for segment in &sealed {
            if matches!(goal, ReclaimGoal::Erase(index) if !has_dead_data(segment, index.min(durable), &shapes))
            {
                continue;
            }
            let dead_bytes = segment.dead_bytes(durable, &shapes)?;
            let linked_bytes = segment.linked_bytes(durable, &shapes, self.options.part_bytes_min);
            candidates.push(Candidate {
                number: segment.number(),
                bytes: segment.disk_bytes(),
                dead_bytes,
                folded_bytes: segment.folded().map_or(0, |folded| folded.bytes()),
                linked_bytes,
                remote_bytes: segment.remote_bytes(),
            });
        }
        if let ReclaimGoal::DeadShare(divisor) = goal {
            let bytes: u64 = candidates.iter().map(|candidate| candidate.bytes).sum();
            let dead_bytes: u64 = candidates.iter().map(|candidate| candidate.dead_bytes).sum();
            let is_exceeded = dead_bytes > bytes / divisor;
            candidates.retain(|candidate| {
                is_exceeded && candidate.dead_bytes > candidate.bytes / divisor
                    || candidate.needed_bytes() == 0
            });
        }
        Ok(candidates)
    }

    /// Whether the state at `index` is durable, and no segment of the manifest contains rows that were
    /// deleted up to `index`, or values of vectors that the collection's spec drops.
    pub fn is_erased(&self, index: LogIndex) -> bool {
        let state = self.state.lock();
        let is_durable = state.durable >= index
            && state.erased_history_start(index).is_none()
            && !lacks_drop(&state.durable_shapes, &state.spec.vector_slots);
        let sealed = state.sealed.clone();
        let shapes = Arc::clone(&state.durable_shapes);
        drop(state);
        is_durable && !sealed.iter().any(|segment| has_dead_data(segment, index, &shapes))
    }

    /// Removes the merged segments that no view uses. Returns whether one of the others may contain rows that
    /// were deleted up to `index`, or values of dropped vectors.
    pub fn retains_dead_data(&self, index: LogIndex) -> bool {
        self.remove_retired();
        // Another thread may have begun to remove a folder since.
        let _removal_guard = self.removing.lock();
        let state = self.state.lock();
        state.retired.iter().any(|RetiredSegment { segment, marked_until }| {
            *marked_until < index || has_dead_data(segment, index, &state.durable_shapes)
        })
    }
}

pub(super) fn has_dead_data(segment: &SealedSegment, at: LogIndex, shapes: &Shapes) -> bool {
    let first_overwrite = segment.patches().first_overwrite();
    segment.kept_at(at) < segment.rows()
        || first_overwrite <= at
        || segment.has_dropped_values(shapes)
        || segment.has_clusters_with(Clusters::has_removed_rows)
}
