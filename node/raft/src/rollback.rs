//! Keeps a node that has started from an old copy of its data folder from deciding anything.
//!
//! Such a node has forgotten votes and acknowledged entries. With a replica that lags, it could elect a
//! leader without these entries.
//!
//! **Detection.** A [`FolderMark`] identifies a state of a data folder. Nodes send their marks with their
//! answers, and members and routers keep the latest mark of each node. The folder is an old copy if another
//! process of this node has sent a later mark than this process has started from. The same applies to a mark
//! of this process that is later than all that it remembers: then its memory was restored too, as with a
//! snapshot of a running virtual machine.
//!
//! **Recovery.** The node neither votes nor accepts entries until all other shard nodes have returned the end
//! of each of their logs. The highest vote and the highest log id of a group are its *floor*. From then on,
//! the node acts as if its own replica had reached the floor: it rejects older leaders and candidates with
//! shorter logs, also itself. The leaders then send it the missing entries or files. If all nodes were
//! restored, the replica with the longest log wins. Source: the recovery protocol in B. Liskov and J.
//! Cowling, "Viewstamped Replication Revisited", 2012.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use flotilla_log::{GroupLog, Lanes};
use flotilla_model::DecodeError;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::{self, FolderMark};
use parking_lot::Mutex;

use crate::log_store::{LogEnd, LogStore};
use crate::types::encode;

/// The header in which a node that recovers reports the newest command set of its program.
pub const COMMAND_SET_HEADER: &str = "flotilla-command-set";

/// Returns the end of a group's log, for a node that recovers.
pub fn log_end(log: &GroupLog) -> io::Result<peer::LogEnd> {
    let body = encode(&LogStore::new(log.clone()).end()?).map_err(io::Error::other)?;
    Ok(peer::LogEnd { group: log.id(), body })
}

/// Whether the node takes part in its groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FolderState {
    /// The node waits for the first answers of the other members after its start.
    Unchecked,
    /// The folder is an old copy. The node waits for the log ends of all other shard nodes.
    OldCopy,
    /// The node takes part, within the floors if there are any.
    #[default]
    Usable,
}

#[derive(Debug, Default)]
struct GuardState {
    folder: FolderState,
    /// The generation in the marks of this process.
    generation: u64,
    /// Generation and records of the folder at the start, or of the latest state that it was found to lack.
    known: (u64, u64),
    /// Generation and records of the latest mark that this process has sent.
    sent: (u64, u64),
    seen: BTreeMap<NodeId, FolderMark>,
    floors: BTreeMap<PartitionId, LogEnd>,
    is_catching_up: bool,
}

/// See the module.
#[derive(Debug)]
pub struct RollbackGuard {
    node: NodeId,
    boot: u64,
    state: Mutex<GuardState>,
}

impl RollbackGuard {
    /// Creates the guard of a node with a usable folder.
    pub fn new(node: NodeId) -> RollbackGuard {
        let (boot, _) = flotilla_env::random::uuid().as_u64_pair();
        RollbackGuard { node, boot, state: Mutex::default() }
    }

    /// Sets the state of the folder. Call it before any group opens.
    pub fn start(&self, folder: FolderState, generation: u64, records: u64) {
        let mut state = self.state.lock();
        state.folder = folder;
        state.generation = generation;
        state.known = (generation, records);
    }

    /// Returns whether the node takes part in its groups.
    pub fn folder_state(&self) -> FolderState {
        self.state.lock().folder
    }

    /// Whether the folder is an old copy, and not all replicas have reached their floors durably.
    pub fn is_recovering(&self) -> bool {
        let state = self.state.lock();
        state.folder == FolderState::OldCopy || state.is_catching_up
    }

    /// Sets whether a restart of this node would wait for all other shard nodes again.
    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.state.lock().is_catching_up = is_catching_up;
    }

    /// Returns the mark of this node. `records` is the number of records that its log has synced.
    pub fn own_mark(&self, records: u64) -> FolderMark {
        let mut state = self.state.lock();
        let mark = FolderMark { node: self.node.0, generation: state.generation, records, boot: self.boot };
        state.sent = state.sent.max(mark.position());
        mark
    }

    /// Records a mark of any node. A later mark of this node that this process has not sent stops all its
    /// groups.
    pub fn record(&self, mark: FolderMark) {
        let mut state = self.state.lock();
        if mark.node != self.node.0 {
            let seen = state.seen.entry(NodeId(mark.node)).or_insert(mark);
            if mark.position() > seen.position() {
                *seen = mark;
            }
        } else if mark.position() > state.known && (mark.boot != self.boot || mark.position() > state.sent) {
            state.known = mark.position();
            state.folder = FolderState::OldCopy;
        }
    }

    /// Returns the latest mark of another node.
    pub fn seen(&self, node: NodeId) -> Option<FolderMark> {
        self.state.lock().seen.get(&node).copied()
    }

    /// Returns the latest marks of all other nodes, ascending by node.
    pub fn all_seen(&self) -> Vec<FolderMark> {
        self.state.lock().seen.values().copied().collect()
    }

    /// Returns a generation above all that this node is known to have had.
    pub fn next_generation(&self) -> u64 {
        let state = self.state.lock();
        state.generation.max(state.known.0).saturating_add(1)
    }

    /// Uses this generation in all further marks. It must be durable.
    pub fn set_generation(&self, generation: u64) {
        self.state.lock().generation = generation;
    }

    /// Ends the state [`FolderState::Unchecked`].
    pub fn finish_check(&self) {
        let mut state = self.state.lock();
        if state.folder == FolderState::Unchecked {
            state.folder = FolderState::Usable;
        }
    }

    /// Ends the state [`FolderState::OldCopy`]. `ends` contains the answers of all other shard nodes.
    ///
    /// # Errors
    /// If an answer cannot be decoded. The state then remains.
    pub fn set_floors(&self, ends: &[peer::LogEnd]) -> Result<(), DecodeError> {
        let mut state = self.state.lock();
        for end in ends {
            state.floors.entry(PartitionId(end.group)).or_default().raise(postcard::from_bytes(&end.body)?);
        }
        state.folder = FolderState::Usable;
        Ok(())
    }

    /// Returns the floor of a group; the default if it has none.
    ///
    /// # Errors
    /// `UNAVAILABLE` while the node takes part in no group.
    pub(crate) fn floor(&self, group: PartitionId) -> Result<LogEnd, ApiError> {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::OldCopyVotes) {
            return Ok(LogEnd::default());
        }
        let state = self.state.lock();
        let reason = match state.folder {
            FolderState::Usable => return Ok(state.floors.get(&group).copied().unwrap_or_default()),
            FolderState::Unchecked => "has just started",
            FolderState::OldCopy => "has started from an old copy of its data folder",
        };
        Err(ApiError::Unavailable(format!("node {} {reason}: retry", self.node)))
    }

    /// Whether the log of a group that is not open contains all entries up to its floor.
    pub fn is_floor_in_log(&self, group: PartitionId, lanes: &Lanes) -> bool {
        let Ok(LogEnd { last: floor, .. }) = self.floor(group) else { return false };
        floor.is_none()
            || lanes
                .group(group.0)
                .is_ok_and(|log| LogStore::new(log).end().is_ok_and(|end| end.last >= floor))
    }

    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.state.lock().seen.retain(|node, _| is_member(*node));
    }
}

impl super::Group {
    /// Whether this replica contains everything that it may have acknowledged before it joined, or before its
    /// node started from an old copy.
    pub fn has_reached_floor(&self) -> bool {
        let Ok(LogEnd { last: mut floor, .. }) = self.peers.guard().floor(self.id) else { return false };
        if !self.may_campaign.load(Ordering::Relaxed) {
            if self.join_floor.is_pending() {
                return false;
            }
            floor = floor.max(self.join_floor.get());
        }
        floor.is_none() || LogStore::new(self.log.clone()).end().is_ok_and(|end| end.last >= floor)
    }

    /// Allows or forbids elections of this replica. The only voter of a group would win them without a call.
    /// Call it regularly.
    pub fn follow_guard(&self) {
        if !self.may_campaign.load(Ordering::Relaxed) && self.has_reached_floor() {
            assert!(!self.join_floor.is_pending(), "an empty replica never starts an election");
            self.may_campaign.store(true, Ordering::Relaxed);
            self.configure_timer(&self.timer.lock());
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::alias::LeaderIdOf;
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::types::{LogId, Types, Vote};

    fn mark(node: u64, generation: u64, records: u64) -> FolderMark {
        FolderMark { node, generation, records, boot: 0 }
    }

    fn end(term: u64, index: u64) -> peer::LogEnd {
        let last = Some(LogId::new(LeaderIdOf::<Types>::new(term, 2).to_committed(), index));
        peer::LogEnd { group: 7, body: encode(&LogEnd { vote: Some(Vote::new(term, 2)), last }).unwrap() }
    }

    #[test]
    fn only_a_later_mark_of_another_process_stops_the_node() {
        let guard = RollbackGuard::new(NodeId(1));
        guard.start(FolderState::Usable, 2, 100);
        for harmless in [mark(1, 2, 100), mark(1, 1, 900), mark(2, 9, 900), guard.own_mark(900)] {
            guard.record(harmless);
            assert_eq!(guard.folder_state(), FolderState::Usable, "{harmless:?}");
        }
        guard.record(mark(1, 3, 5));
        guard.finish_check();
        assert!(guard.floor(PartitionId(7)).is_err());
        assert_eq!(guard.next_generation(), 4);
        guard.set_floors(&[]).unwrap();
        guard.record(mark(1, 3, 5));
        assert_eq!(guard.folder_state(), FolderState::Usable, "the node has recovered from this mark");
    }

    #[test]
    fn own_mark_that_the_process_has_forgotten_stops_the_node() {
        let guard = RollbackGuard::new(NodeId(1));
        guard.start(FolderState::Usable, 2, 100);
        let sent = guard.own_mark(150);
        guard.record(sent);
        assert_eq!(guard.folder_state(), FolderState::Usable);
        guard.record(FolderMark { records: 151, ..sent });
        assert_eq!(guard.folder_state(), FolderState::OldCopy);
    }

    #[test]
    fn floor_is_the_highest_vote_and_the_longest_log() {
        let guard = RollbackGuard::new(NodeId(1));
        guard.set_floors(&[end(3, 40), end(5, 20), end(4, 90)]).unwrap();
        let floor = guard.floor(PartitionId(7)).unwrap();
        assert_eq!(floor.last.map(|last| last.index), Some(20));
        assert_eq!(floor.higher_vote(&Vote::new_committed(4, 9)), Some(Vote::new(5, 2)));
        assert_eq!(floor.higher_vote(&Vote::new_committed(5, 2)), None);
        assert_eq!(guard.floor(PartitionId(8)).unwrap(), LogEnd::default());
    }
}
