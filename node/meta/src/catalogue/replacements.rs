//! Atomic replacement of the records that match a filter: every reader sees either the old records or the new
//! ones.
//!
//! 1. **Open** registers the replacement. The partitions then stage the new records.
//! 2. **Commit** creates a new generation of the collection, and with it a new epoch. Each partition applies
//!    its staged records before it answers requests with that epoch. It then rejects requests with the former
//!    epoch, and the router repeats them. So no reader sees a partial replacement.
//! 3. **Close** cancels a replacement. The router that opened it does this, or a partition that waited too
//!    long. A change of the collection's fields or slots also cancels it, as the staged records no longer
//!    fit.
//!
//! A client can repeat its request. Each attempt is a replacement of its own, and the newest one cancels the
//! others, so that the staged records of two attempts never mix. After the commit, every attempt returns the
//! committed replacement.
//!
//! **Slot moves.** No replacement opens while slots of the collection move, and a move only begins after all
//! open replacements have ended. The order of the changes in this catalogue decides which of both waits, so
//! they never block each other.
//!
//! Only the newest replacements are stored. A commit contains the generation that all partitions have
//! reached, so that a replacement is kept until every partition has applied it.

use flotilla_model::ids::CollectionId;
use flotilla_model::limits::{REPLACES_KEPT_MAX, REPLACES_OPEN_MAX};
use flotilla_model::placement::{CommittedReplacement, OpenReplacement, PlacementMap, ReplacementId};
use flotilla_model::stored::closed;
use serde::{Deserialize, Serialize};

use super::{Catalogue, ChangeError, Outcome};

/// Age in milliseconds after which an open replacement is dropped, if there are too many.
const OPEN_AGE_MS_MAX: u64 = 3_600_000;

/// A step of a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplacementPhase {
    /// Opens it, so that partitions can stage records.
    Open {
        /// Unix time of the request in milliseconds.
        now_ms: u64,
        /// Id of the client's request.
        request: ReplacementId,
    },
    /// Commits it; all partitions have staged their records.
    Commit {
        /// Latest generation that every partition has applied.
        settled: u64,
        /// Hash of the filter and the new records.
        content_hash: u64,
    },
    /// Cancels it.
    Close,
}
closed!(ReplacementPhase);

impl Catalogue {
    /// Applies a step of a replacement. Steps are idempotent: they return a committed replacement unchanged.
    /// `Open` also returns it if another attempt of the request was committed.
    pub(super) fn replace(
        &mut self,
        collection: CollectionId,
        id: ReplacementId,
        phase: ReplacementPhase,
    ) -> Result<Outcome, ChangeError> {
        let map: &mut PlacementMap = &mut self.map;
        let found = map.collections.by_id_mut(collection);
        let mut placement = found.ok_or_else(|| ChangeError::NoCollection(collection.to_string()))?;
        let is_moving = placement.slot_move.is_some();
        let epoch = placement.epoch;
        let replacements = &mut placement.replacements;
        let of_request = match phase {
            ReplacementPhase::Open { request, .. } => replacements.committed_by_request(request),
            ReplacementPhase::Commit { .. } | ReplacementPhase::Close => None,
        };
        if let Some(committed) = of_request.or(replacements.committed_by_id(id)).copied() {
            return Ok(Outcome::Replaced { epoch, committed: Some(committed) });
        }
        match phase {
            ReplacementPhase::Open { .. } if replacements.is_open(id) => {
                return Ok(Outcome::Replaced { epoch: map.epoch, committed: None });
            }
            ReplacementPhase::Open { .. } if is_moving => {
                let reason = "slots of the collection are moving; retry later";
                return Err(ChangeError::Stale(reason.to_owned()));
            }
            ReplacementPhase::Open { now_ms, request } => {
                // The client repeats the request, so it has given up the earlier attempt.
                replacements.open.retain(|open| open.request != request);
                if replacements.open.len() >= REPLACES_OPEN_MAX {
                    replacements.open.retain(|open| now_ms.saturating_sub(open.opened_ms) < OPEN_AGE_MS_MAX);
                }
                if replacements.open.len() >= REPLACES_OPEN_MAX {
                    let reason = format!("the collection already has {REPLACES_OPEN_MAX} open replacements");
                    return Err(ChangeError::Full(reason));
                }
                replacements.open.push(OpenReplacement { id, request, opened_ms: now_ms });
            }
            ReplacementPhase::Commit { settled, content_hash } => {
                let Some(OpenReplacement { request, .. }) =
                    replacements.open.iter().find(|open| open.id == id).copied()
                else {
                    let reason = "the replacement was cancelled";
                    return Err(ChangeError::Stale(reason.to_owned()));
                };
                let is_full = replacements.committed.len() >= REPLACES_KEPT_MAX;
                if is_full
                    && replacements.committed.first().is_some_and(|oldest| oldest.generation <= settled)
                {
                    replacements.committed.remove(0);
                } else if is_full {
                    let reason =
                        format!("a partition has not applied the last {REPLACES_KEPT_MAX} replacements yet");
                    return Err(ChangeError::Full(reason));
                }
                replacements.open.retain(|open| open.id != id);
                replacements.generation += 1;
                let generation = replacements.generation;
                let committed = CommittedReplacement { generation, id, request, content_hash };
                replacements.committed.push(committed);
                map.epoch.0 += 1;
                placement.epoch = map.epoch;
                return Ok(Outcome::Replaced { epoch: map.epoch, committed: Some(committed) });
            }
            ReplacementPhase::Close => replacements.open.retain(|open| open.id != id),
        }
        map.epoch.0 += 1;
        Ok(Outcome::Replaced { epoch: map.epoch, committed: None })
    }
}
