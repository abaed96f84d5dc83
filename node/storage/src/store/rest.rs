//! Merges at rest: after the writes have paused, all segments are merged into one, so that searches visit one
//! index.

use std::time::Duration;

use flotilla_index::Progress;

use super::background::MergeKind;
use super::{Options, State, Store};
use crate::Fault;
use crate::plan::{self, PlanLimits};

/// The resources that a merge at rest may use.
#[derive(Clone, Copy, Debug)]
pub struct RestBudget {
    /// Limit of the merge's memory, in bytes.
    pub memory_max: u64,
    /// Bytes of the disk that must stay free, so that the node continues to accept writes.
    pub disk_free_min: u64,
}

/// Result of [`Store::merge_at_rest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestOutcome {
    /// Segments were merged.
    Merged,
    /// A merge is due after this time without writes.
    Waiting(Duration),
    /// The merge needs more memory or disk space than available.
    LacksResources,
    /// There is nothing to merge, or other work on the segments must be completed first.
    NotNeeded,
}

impl Store {
    /// Merges all segments into one, or into few, if no write has arrived for `pause` and this is long
    /// enough. Runs at low priority. Later writes need not cancel it, because the merged segment receives
    /// their deletions.
    ///
    /// # Errors
    /// Same as [`Store::compact`].
    pub fn merge_at_rest(
        &self,
        pause: Duration,
        budget: RestBudget,
        progress: &Progress,
    ) -> Result<RestOutcome, Fault> {
        if !self.state.lock().can_merge_at_rest(&self.options) {
            return Ok(RestOutcome::NotNeeded);
        }
        let Ok(limits) = self.rest_limits(budget) else { return Ok(RestOutcome::LacksResources) };
        // `choose` runs under the lock of the state.
        let usual_limits = self.limits();
        let omitted = self.state.lock().settled_remote_segments();
        let mut outcome = RestOutcome::NotNeeded;
        let claimed = self.claim(&limits, |segments, limits| {
            let segments: &Vec<_> =
                &segments.iter().filter(|segment| !omitted.contains(&segment.number)).cloned().collect();
            match plan::merge_at_rest(segments, limits) {
                Some(merge) if merge.pause <= pause => return Some(merge.step),
                Some(merge) => outcome = RestOutcome::Waiting(merge.pause),
                None if plan::merge_at_rest(segments, &usual_limits).is_some() => {
                    outcome = RestOutcome::LacksResources;
                }
                None => {}
            }
            None
        });
        match claimed {
            Some((claim, _)) => self.merge(claim, MergeKind::AtRest, progress).map(|_| RestOutcome::Merged),
            None => Ok(outcome),
        }
    }

    /// Returns the limits of a merge at rest, which is optional: it must fit into the budget.
    fn rest_limits(&self, budget: RestBudget) -> Result<PlanLimits, Fault> {
        let mut limits = self.limits_within(budget.memory_max);
        if !self.state.lock().has_graphs() {
            // The memory for postings depends on the size of the rows, not on their number.
            limits.bytes_max = limits.bytes_max.min(budget.memory_max);
        }
        let free_bytes = self.free_bytes()?.saturating_sub(budget.disk_free_min);
        // The plan compares the sizes of whole segments, but linked vectors need no space.
        let sealed = self.state.lock().sealed.clone();
        let free_bytes = if self.merge_bytes(&sealed) <= free_bytes { u64::MAX } else { free_bytes };
        Ok(PlanLimits { bytes_max: limits.bytes_max.min(free_bytes), ..limits })
    }
}

impl State {
    /// Whether several segments with search indexes or layers exist, the background is not working on them,
    /// and it will not seal more rows.
    fn can_merge_at_rest(&self, options: &Options) -> bool {
        let is_idle = self.busy.is_empty() && self.frozen.is_empty() && !self.is_worth_sealing(options);
        let has_layers = self.sealed.iter().any(|segment| segment.layered_rows() > 0);
        is_idle && (self.has_search_indexes() && self.sealed.len() > 1 || has_layers)
    }
}
