//! Closing and reopening of a hibernating replica.
//!
//! For the other members, this is a restart of one replica: its vote and its log stay in the lanes. Only the
//! quiet time differs. There is none if the stop was at least one lease ago, because the node remembers
//! that time.
//!
//! The owner leaves a *note* behind the committed mark. The note is valid
//! while the log ends with the entry of that mark. So it cannot describe an outdated state, also after a
//! crash or in a copy of the data folder.

use std::io;

use bytes::Bytes;
use flotilla_env::clock::{self, Instant};
use flotilla_log::GroupLog;
use flotilla_model::ids::{LogIndex, NodeId};
use futures::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use serde::{Deserialize, Serialize};

use crate::Group;
use crate::log_store::LogStore;
use crate::types::{LogId, encode};

/// The state of a hibernating replica that has applied its whole log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdlePosition {
    /// The leader of `term`.
    pub leader: NodeId,
    /// The term of the replica's vote.
    pub term: u64,
    /// The last log index.
    pub log_index: LogIndex,
}

/// Returns the committed log id, and the bytes behind it.
fn split_mark(log: &GroupLog) -> Option<(LogId, Bytes)> {
    let mark = log.committed().ok()??;
    let (committed, note) = postcard::take_from_bytes::<Option<LogId>>(&mark).ok()?;
    Some((committed?, mark.slice_ref(note))).filter(|(_, note)| !note.is_empty())
}

/// Returns the note of a replica, unless its log has changed since it was closed. Reads no file.
pub fn read_note(log: &GroupLog) -> Option<Bytes> {
    let (committed, note) = split_mark(log)?;
    let state = log.state().ok()?;
    (state.last_index.or(state.purged.map(|(index, _)| index)) == Some(committed.index)).then_some(note)
}

/// Removes the note with the next write of the lane. Call it before the group opens.
pub fn remove_note(log: &GroupLog) {
    if let Some(mark) = split_mark(log).and_then(|(committed, _)| encode(&Some(committed)).ok()) {
        // The group reports a failed lane.
        let _ = log.save_committed(mark);
    }
}

impl Group {
    /// Returns `None` unless the replica hibernates and lacks no entry.
    pub fn idle_position(&self) -> Option<IdlePosition> {
        if !self.is_hibernating() || !self.has_reached_floor() {
            return None;
        }
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        let log_index = current.last_log_index?;
        let leader = self.leader_in(&current)?;
        (current.last_applied?.index == log_index).then_some(IdlePosition {
            leader,
            term: current.current_term,
            log_index,
        })
    }

    /// Stores the note of a stopped group, and returns true. Returns false if the group has left `position`
    /// before it stopped. In both cases its log is durable, as the next opening assumes.
    pub async fn leave_note(&self, position: IdlePosition, note: &[u8]) -> io::Result<bool> {
        let end = LogStore::new(self.log.clone()).end()?;
        let is_unchanged = end.vote.is_some_and(|vote| vote.leader_id.term == position.term)
            && end.last.is_some_and(|last| last.index == position.log_index)
            && self.log.is_durable(position.log_index).map_err(io::Error::other)?;
        if !is_unchanged {
            let none = encode(&None::<LogId>).map_err(io::Error::other)?;
            let mark = self.log.committed().map_err(io::Error::other)?.unwrap_or(none);
            return self.log.save_last_committed(mark).await.map(|()| false).map_err(io::Error::other);
        }
        let mark = [&encode(&end.last).map_err(io::Error::other)?[..], note].concat();
        // A full disk must not block the next read. Without the note, a restart only opens the replica.
        let saved = tokio::time::timeout(self.heartbeat, self.log.save_last_committed(mark.into())).await;
        saved.unwrap_or(Ok(())).map(|()| true).map_err(io::Error::other)
    }

    /// Starts an election without a timeout, unless the reopened group has a leader. Waits for one for up to
    /// two heartbeat intervals after the quiet time. The pre-vote protects an existing leader.
    pub fn find_leader(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // A candidate votes for itself.
            let mut deadline = self.gate.votes_from;
            for divisor in [4, 2, 1] {
                if self.wait_for_leader(deadline).await {
                    return;
                }
                // A further election would cancel one that only waits for a disk.
                let has_begun = self.raft.metrics().borrow_watched().state == ServerState::Candidate;
                if !has_begun && self.has_reached_floor() && self.raft.trigger().elect(true).await.is_err() {
                    return;
                }
                deadline = clock::now() + self.heartbeat / divisor;
            }
            self.wait_for_leader(deadline).await;
        })
    }

    async fn wait_for_leader(&self, deadline: Instant) -> bool {
        let mut metrics = self.raft.metrics();
        while !self.is_active_leader() && self.time_since_leader().is_none() {
            if clock::now() >= deadline
                || !matches!(
                    tokio::time::timeout_at(deadline.to_tokio(), metrics.changed()).await,
                    Ok(Ok(()))
                )
            {
                return self.time_since_leader().is_some();
            }
        }
        true
    }
}
