//! Finishes replacements that their router has abandoned.
//!
//! Normally the router that opened a replacement also finishes it. Otherwise the leader of each partition
//! does so, based on the map and the partition's state: it applies committed replacements, drops cancelled
//! ones, and closes those without progress.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, task};
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_meta::catalogue::replacements::ReplacementPhase;
use flotilla_model::ids::{CollectionId, Epoch, PartitionId};
use flotilla_model::placement::{ReplacementId, Replacements};
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;

use crate::machine::replacements::ReplacementSummary;
use crate::partition::{Ownership, Replica};

/// A replacement is closed if a partition receives no part for this time. Routers send a part more often than
/// that, if necessary an empty one.
const IDLE_MAX: Duration = Duration::from_secs(60);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The next action for a partition.
#[derive(Debug, PartialEq, Eq)]
enum ReplacementAction {
    /// Apply committed replacements.
    Apply,
    /// Drop the staged records of these replacements.
    Discard(Vec<ReplacementId>),
    /// Wait for these replacements: (id, sequence of the last part).
    Wait(Vec<(ReplacementId, u64)>),
}

/// Returns the next action. A map that is older than a staged replacement cannot cancel it. `has_slots` is
/// whether the partition owns slots: partitions that were added during a replacement own none and do not take
/// part in it.
fn next_action(
    epoch: Epoch,
    map: &Replacements,
    summary: &ReplacementSummary,
    has_slots: bool,
) -> ReplacementAction {
    if map.generation > summary.generation {
        return ReplacementAction::Apply;
    }
    let covered = summary.staged.iter().filter(|(_, since, _)| *since <= epoch);
    let cancelled: Vec<ReplacementId> =
        covered.filter(|(id, ..)| !map.is_open(*id)).map(|(id, ..)| *id).collect();
    if !cancelled.is_empty() {
        return ReplacementAction::Discard(cancelled);
    }
    let staged = summary.staged.iter().map(|(id, _, sequence)| (*id, *sequence));
    // If the router failed before this partition received the first step, the replacement must be closed as
    // well.
    let not_begun = map.open.iter().filter(|open| has_slots && staged.clone().all(|(id, _)| id != open.id));
    let not_begun = not_begun.map(|open| (open.id, 0));
    ReplacementAction::Wait(staged.clone().chain(not_begun).collect())
}

/// Finishes abandoned replacements: see the module.
pub(super) struct ReplacementReconciler {
    meta: Arc<MetaGroup>,
    /// Last part of each open replacement, and the time when it was first seen.
    last_parts: Mutex<HashMap<(PartitionId, ReplacementId), (u64, clock::Instant)>>,
    /// The tasks that apply committed replacements. A slow filter must not delay the other partitions.
    applying: Mutex<BTreeMap<PartitionId, ApplyTask>>,
}

struct ApplyTask(task::JoinHandle<()>);

impl Drop for ApplyTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ReplacementReconciler {
    /// Creates it without history.
    pub fn new(meta: Arc<MetaGroup>) -> ReplacementReconciler {
        ReplacementReconciler { meta, last_parts: Mutex::default(), applying: Mutex::default() }
    }

    /// Removes the history of partitions that this node no longer leads.
    pub fn retain(&self, is_led: impl Fn(PartitionId) -> bool) {
        self.last_parts.lock().retain(|(partition, _), _| is_led(*partition));
        self.applying.lock().retain(|partition, task| is_led(*partition) && !task.0.is_finished());
    }

    /// Performs the next action for a partition that this node leads. Returns true if there was none.
    pub async fn reconcile(&self, replica: &Arc<Replica>) -> bool {
        let map = self.meta.map();
        let Some((placement, _)) = map.partition(replica.id()) else { return false };
        let summary = replica.published_state().replaces.borrow().clone();
        let has_open = !placement.replacements.open.is_empty();
        let has_slots = has_open && !placement.owned_keys(replica.id()).is_empty();
        let action = next_action(map.epoch, &placement.replacements, &summary, has_slots);
        let is_idle = action == ReplacementAction::Wait(Vec::new());
        let result = match action {
            ReplacementAction::Apply => {
                let ownership = Ownership::of(placement, replica.id());
                let replica = replica.clone();
                self.applying.lock().entry(replica.id()).or_insert_with(|| {
                    // After a failure, the next pass starts another task.
                    ApplyTask(task::spawn(async move {
                        drop(replica.apply_committed_replacements(&ownership).await)
                    }))
                });
                Ok(())
            }
            ReplacementAction::Discard(ids) => {
                tracing::info!(partition = replica.id().0, ?ids, "dropping cancelled replacements");
                replica.replace_forget(ids).await
            }
            ReplacementAction::Wait(waiting) => {
                self.close(placement.id, self.without_progress(replica.id(), &waiting)).await
            }
        };
        if let Err(error) = result {
            tracing::debug!(partition = replica.id().0, %error, "a replacement must wait: retrying");
        }
        is_idle
    }

    /// Returns the replacements that received no part for [`IDLE_MAX`].
    fn without_progress(
        &self,
        partition: PartitionId,
        waiting: &[(ReplacementId, u64)],
    ) -> Vec<ReplacementId> {
        let mut last_parts = self.last_parts.lock();
        last_parts
            .retain(|(other, id), _| *other != partition || waiting.iter().any(|(open_id, _)| open_id == id));
        let mut idle = Vec::new();
        for (id, sequence) in waiting {
            let current = (*sequence, clock::now());
            let last_part = last_parts.entry((partition, *id)).or_insert(current);
            if last_part.0 != *sequence {
                *last_part = current;
            } else if last_part.1.elapsed() > IDLE_MAX {
                idle.push(*id);
            }
        }
        idle
    }

    async fn close(&self, collection: CollectionId, ids: Vec<ReplacementId>) -> Result<(), ApiError> {
        for id in ids {
            let change = Change::Replace { collection, id, turn: ReplacementPhase::Close };
            self.meta.submit(change, SUBMIT_TIMEOUT).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::placement::{CommittedReplacement, OpenReplacement};

    use super::*;

    #[test]
    fn only_a_newer_map_cancels_replacements() {
        let a = (1, 1);
        let b = (1, 2);
        let summary = ReplacementSummary {
            generation: 3,
            staged: vec![(a, Epoch(7), 4), (b, Epoch(9), 2)],
            ..ReplacementSummary::default()
        };
        let committed =
            |generation, id| CommittedReplacement { generation, id, request: id, content_hash: 0 };
        let open = |id| OpenReplacement { id, request: id, opened_ms: 0 };
        let mut map = Replacements {
            generation: 3,
            committed: vec![committed(3, (9, 9))],
            open: vec![open(a), open(b)],
        };
        assert_eq!(
            next_action(Epoch(9), &map, &summary, true),
            ReplacementAction::Wait(vec![(a, 4), (b, 2)])
        );
        map.open.push(open((1, 3)));
        assert_eq!(
            next_action(Epoch(9), &map, &summary, true),
            ReplacementAction::Wait(vec![(a, 4), (b, 2), ((1, 3), 0)])
        );
        assert_eq!(
            next_action(Epoch(9), &map, &summary, false),
            ReplacementAction::Wait(vec![(a, 4), (b, 2)])
        );
        map.open.clear();
        assert_eq!(next_action(Epoch(8), &map, &summary, true), ReplacementAction::Discard(vec![a]));
        assert_eq!(next_action(Epoch(9), &map, &summary, true), ReplacementAction::Discard(vec![a, b]));
        map.committed.push(committed(4, a));
        map.generation = 4;
        assert_eq!(next_action(Epoch(9), &map, &summary, true), ReplacementAction::Apply);
    }
}
