//! Applies the commands with a stamp, and records them in the [timeline](crate::machine::timeline).

use std::sync::atomic::Ordering;

use flotilla_model::ids::LogIndex;

use super::PartitionMachine;
use super::apply_error::ApplyResult;
use crate::machine::command::{Command, Operation};
use crate::machine::timeline::{EventKind, HistoryStep, Stamp};
use crate::machine::{Rejection, Reply};

impl PartitionMachine {
    pub(super) fn apply_stamped(
        &mut self,
        index: LogIndex,
        mut command: Command,
        stamp: &Stamp,
    ) -> ApplyResult {
        self.store.allow_history();
        let published_state = self.published_state.clone();
        // A committed replacement has a later epoch than any fence before it, and precedes any other.
        let is_fenced =
            stamp.kind.is_some_and(|kind| !matches!(kind, EventKind::Replace | EventKind::Expire))
                && published_state.timeline.lock().is_fenced(stamp.epoch);
        if is_fenced {
            return Err(Rejection::Moved.into());
        }
        let step = match &mut command.body {
            Operation::History(step) => Some(std::mem::replace(step, HistoryStep::Event)),
            _ => None,
        };
        let generation = self.replaces.generation;
        let reply = self.apply_command(index, command)?;
        let mut timeline = published_state.timeline.lock();
        let records =
            match (step, &reply) {
                (Some(HistoryStep::Moment(time_ms, states)), _) => {
                    let affected = timeline.add_moment(time_ms, states, stamp);
                    return Ok(Reply::Written { affected, inserted: 0, log_index: index });
                }
                // The test and the fence are one command, so no write can happen between them.
                (Some(HistoryStep::Fence(since)), _) if timeline.last_write > since => {
                    return Err(Rejection::Moved.into());
                }
                (Some(HistoryStep::Fence(_)), _) => {
                    timeline.fence = timeline.fence.max(Some((stamp.epoch, stamp.time_ms)));
                    return Ok(Reply::Written {
                        affected: timeline.last_time_ms(),
                        inserted: 0,
                        log_index: index,
                    });
                }
                _ if stamp.kind == Some(EventKind::Replace) => {
                    // An undo with a filter can return an inherited record to any key.
                    timeline.new_keys.clear();
                    let applied =
                        self.replaces.applied.iter().last().filter(|applied| {
                            self.replaces.generation > generation && applied.index == index
                        });
                    applied.map_or(0, |applied| applied.written + applied.removed)
                }
                // The reply to a repeated request, and to the last step of a patch, counts earlier changes.
                (_, Reply::Written { affected, .. } | Reply::PerRecord { affected, .. })
                    if self.store.last_change() == index =>
                {
                    *affected
                }
                _ => 0,
            };
        // Versions are log indexes only in a partition without moved records.
        if let Reply::Written { inserted: inserted @ 1.., .. }
        | Reply::PerRecord { inserted: inserted @ 1.., .. } = reply
            && inserted == records
            && matches!(stamp.kind, Some(EventKind::Upsert | EventKind::StepUpsert))
            && self.moves.version_offset == 0
            && self.moves.incoming.is_none()
        {
            timeline.record_insert(index);
        }
        timeline.record(index, stamp, records);
        self.signals.is_unchanged_branch.store(timeline.is_unchanged_branch(), Ordering::Relaxed);
        Ok(reply)
    }
}
