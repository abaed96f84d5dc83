//! Gives a group a new quorum after it has lost most of its voters for good. Works on the log of a stopped
//! replica.
//!
//! Each surviving replica appends a membership entry that no leader has proposed. The survivors then elect a
//! leader as usual, which commits all entries in its log. This is safe only if the lost replicas never take
//! part again.
//!
//! **Log id.** The entry has the leader of the previous entry, in a much later term. So it differs from every
//! regular entry, equal logs get equal entries, and the order of the logs stays the same.
//!
//! **Empty logs.** A replica without entries gets the lowest possible log id instead. It then never wins
//! against a replica with data, even one without a forced entry, but it can still lead a group in which all
//! survivors are empty.
//!
//! **Voters.** All survivors vote, also former learners, and the first election needs all their votes. So the
//! newest log wins, and no survivor truncates an entry that it has applied. Afterwards, the leader changes
//! the membership in the regular way.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use flotilla_log::GroupLog;
use flotilla_model::ids::{LogIndex, NodeId};
use openraft::alias::LeaderIdOf;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, RaftLogStorageExt as _};
use openraft::vote::{RaftLeaderId as _, RaftVote as _};
use openraft::{BasicNode, EntryPayload, Membership};

use crate::log_store::LogStore;
use crate::members::Members;
use crate::types::{Entry, LogId, Mark, Types, Vote};

/// Distance between the terms of the last regular entry and of the forced one. Elections never advance a term
/// this far.
const TERM_GAP: u64 = 1 << 32;

/// Whether more than half of `voters` are not in `lost`. False without voters.
pub fn has_quorum<'a>(voters: impl IntoIterator<Item = &'a NodeId>, lost: &BTreeSet<NodeId>) -> bool {
    let (gone, left): (Vec<&NodeId>, Vec<&NodeId>) = voters.into_iter().partition(|node| lost.contains(node));
    left.len() > gone.len()
}

/// The log of a stopped replica.
pub struct StoppedLog {
    store: LogStore,
    /// The last entry in the state of the machine.
    applied: Option<LogId>,
    /// The last entry in the log or in the state.
    last: Option<LogId>,
    members: Members,
    is_joining: bool,
}

impl StoppedLog {
    /// Reads the log after `mark`, which is the boot mark of the replica's machine. Calls `on_command` for
    /// each command, in order, also if it is not committed. Changes nothing.
    pub async fn read(
        log: GroupLog,
        mark: &[u8],
        mut on_command: impl FnMut(&[u8]),
    ) -> io::Result<StoppedLog> {
        let mark: Mark = if mark.is_empty() {
            Mark::default()
        } else {
            postcard::from_bytes(mark).map_err(io::Error::other)?
        };
        let mut store = LogStore::new(log);
        let last = store.get_log_state().await?.last_log_id;
        // If the log has no entry after the applied state, that state provides the last log id.
        let last = last.filter(|id| id.index >= next_index(mark.applied)).max(mark.applied);
        let mut membership = mark.membership.membership().clone();
        let mut next = next_index(mark.applied);
        let end = next_index(last);
        while next < end {
            let entries = store.limited_get_log_entries(next, end).await?;
            if entries.first().is_none_or(|entry| entry.log_id.index != next) {
                return Err(io::Error::other(format!("entry {next} is neither in the log nor in the state")));
            }
            next += entries.len() as u64;
            for entry in entries {
                match entry.payload {
                    EntryPayload::Blank => {}
                    EntryPayload::Normal(command) => on_command(&command.0),
                    EntryPayload::Membership(newer) => membership = newer,
                }
            }
        }
        let members = Members {
            configurations: membership.get_joint_config().iter().map(crate::members::node_ids).collect(),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            ..Members::default()
        };
        let is_joining = last < store.stored_join_floor()?;
        Ok(StoppedLog { store, applied: mark.applied, last, members, is_joining })
    }

    /// Whether the replica has received only a part of its group's history. Its last membership is then an
    /// earlier one.
    pub fn is_joining(&self) -> bool {
        self.is_joining
    }

    /// Returns the index of the last entry; `None` if the replica is empty.
    pub fn last_index(&self) -> Option<LogIndex> {
        self.last.map(|id| id.index)
    }

    /// Returns the voters and learners of the last membership.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        &self.members.voters() | &self.members.learners
    }

    /// Whether each configuration of the last membership has a quorum without the nodes in `lost`. False for
    /// an empty replica.
    pub fn has_quorum(&self, lost: &BTreeSet<NodeId>) -> bool {
        let configurations = &self.members.configurations;
        !configurations.is_empty() && configurations.iter().all(|voters| has_quorum(voters, lost))
    }

    /// Appends a membership that consists of `survivors`. Durable on return. After a crash, read the log and
    /// call it again.
    pub async fn force_members(mut self, survivors: &BTreeSet<NodeId>) -> io::Result<()> {
        let leader = match self.last {
            Some(id) => {
                LeaderIdOf::<Types>::new(id.leader_id.term.saturating_add(TERM_GAP), id.leader_id.node_id)
            }
            // Node ids start at 1, so the first entry of a new group has a higher log id.
            None => LeaderIdOf::<Types>::new(0, 0),
        };
        let log_id = LogId::new(leader.to_committed(), next_index(self.last));
        assert!(self.last >= self.applied, "the forced entry must follow the applied state");
        let entry = Entry { log_id, payload: EntryPayload::Membership(unanimous_membership(survivors)?) };
        if let Some(applied) = self.applied {
            self.store.align_with_state(applied).await?;
            // A Raft snapshot can be ahead of the log. The log must then continue after it.
            if next_index(self.store.get_log_state().await?.last_log_id) <= applied.index {
                self.store.purge(applied).await?;
            }
        }
        // The vote is first, because a log must not contain an entry of a later term than its vote.
        let vote = Vote::from_leader_id(leader, false);
        // A higher vote is written again, which removes the floor of a replica that was joining.
        let higher = self.store.read_vote().await?.filter(|stored| *stored > vote);
        self.store.store_vote(&higher.unwrap_or(vote)).await?;
        self.store.blocking_append([entry]).await.map_err(io::Error::other)
    }
}

fn next_index(id: Option<LogId>) -> LogIndex {
    id.map_or(0, |id| id.index + 1)
}

/// Returns a membership in which a quorum consists of all `survivors`.
fn unanimous_membership(survivors: &BTreeSet<NodeId>) -> io::Result<Membership<u64, BasicNode>> {
    let ids: BTreeSet<u64> = survivors.iter().map(|node| node.0).collect();
    let nodes: BTreeMap<u64, BasicNode> = ids.iter().map(|id| (*id, BasicNode::default())).collect();
    // A joint membership needs a majority of each configuration. A majority of one or two voters already
    // consists of all.
    let mut configurations: Vec<BTreeSet<u64>> =
        if ids.len() > 2 { ids.iter().map(|id| [*id].into()).collect() } else { Vec::new() };
    configurations.push(ids);
    Membership::new(configurations, nodes).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_log::Lanes;

    use super::*;
    use crate::types::{Proposal, StoredMembership};

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderIdOf::<Types>::new(term, 2).to_committed(), index)
    }

    /// Creates the log of a group with the voters 1 to 3, and with this number of commands.
    async fn log_with(lanes: &Lanes, group: u64, commands: u64) -> GroupLog {
        let log = lanes.group(group).unwrap();
        let mut store = LogStore::new(log.clone());
        store.bootstrap(&[1, 2, 3].map(NodeId)).await.unwrap();
        let payload = || EntryPayload::Normal(Proposal(Bytes::from_static(b"command")));
        let entries: Vec<Entry> =
            (1..=commands).map(|index| Entry { log_id: log_id(1, index), payload: payload() }).collect();
        store.blocking_append(entries).await.unwrap();
        log
    }

    async fn read(log: &GroupLog, mark: &[u8]) -> StoppedLog {
        StoppedLog::read(log.clone(), mark, |_| {}).await.unwrap()
    }

    #[test]
    fn half_of_the_voters_lack_a_quorum() {
        let keeps_quorum = |voters: &[u64], lost: &[u64]| has_quorum(&nodes(voters), &nodes(lost));
        assert!(keeps_quorum(&[1, 2, 3], &[3, 4]) && keeps_quorum(&[1], &[2]));
        assert!(
            !keeps_quorum(&[1, 2, 3], &[2, 3]) && !keeps_quorum(&[1, 2], &[2]) && !keeps_quorum(&[], &[])
        );
    }

    #[test]
    fn forced_quorum_needs_every_survivor() {
        for survivors in [nodes(&[1]), nodes(&[1, 4]), nodes(&[1, 4, 5]), nodes(&[1, 4, 5, 6])] {
            let membership = unanimous_membership(&survivors).unwrap();
            let keeps_quorum = |lost: &[u64]| {
                let voters = |ids: &BTreeSet<u64>| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
                membership.get_joint_config().iter().all(|ids| has_quorum(&voters(ids), &nodes(lost)))
            };
            assert!(keeps_quorum(&[]));
            assert!(survivors.iter().all(|node| !keeps_quorum(&[node.0])), "{survivors:?}");
        }
    }

    #[tokio::test]
    async fn forced_entries_keep_the_order_of_the_logs() {
        let folder = tempfile::tempdir().unwrap();
        let lanes = Lanes::open(folder.path(), flotilla_log::Options::default()).unwrap().0;
        let lost = nodes(&[2, 3]);
        let mut last_ids = Vec::new();
        for (group, commands) in [(1, 2), (2, 2), (3, 5)] {
            let log = log_with(&lanes, group, commands).await;
            let mut count = 0;
            let before = StoppedLog::read(log.clone(), &[], |_| count += 1).await.unwrap();
            assert_eq!((count, before.last_index()), (commands, Some(commands)));
            assert!(before.has_quorum(&nodes(&[3])) && !before.has_quorum(&lost));
            before.force_members(&nodes(&[1])).await.unwrap();
            let mut after = read(&log, &[]).await;
            assert!(after.has_quorum(&lost));
            assert_eq!((after.nodes(), after.last), (nodes(&[1]), Some(log_id(1 + TERM_GAP, commands + 1))));
            assert_eq!(after.store.read_vote().await.unwrap().unwrap().leader_id().term(), 1 + TERM_GAP);
            last_ids.push(after.last);
        }
        assert!(last_ids[0] == last_ids[1] && last_ids[1] < last_ids[2]);
        lanes.close().await;
    }

    #[tokio::test]
    async fn forced_entry_of_an_empty_log_is_older_than_any_other_entry() {
        let folder = tempfile::tempdir().unwrap();
        let lanes = Lanes::open(folder.path(), flotilla_log::Options::default()).unwrap().0;
        let empty = lanes.group(1).unwrap();
        read(&empty, &[]).await.force_members(&nodes(&[1, 4])).await.unwrap();
        let forced = read(&empty, &[]).await;
        assert_eq!(forced.nodes(), nodes(&[1, 4]));
        assert!(forced.last < read(&log_with(&lanes, 2, 0).await, &[]).await.last);
        lanes.close().await;
    }

    #[tokio::test]
    async fn snapshot_of_a_longer_log_replaces_the_forced_entry() {
        let folder = tempfile::tempdir().unwrap();
        let lanes = Lanes::open(folder.path(), flotilla_log::Options::default()).unwrap().0;
        let log = log_with(&lanes, 1, 2).await;
        let store = LogStore::new(log.clone());
        store.align_with_state(log_id(1, 9)).await.unwrap();
        assert_eq!(log.state().unwrap().last_index, Some(2));
        read(&log, &[]).await.force_members(&nodes(&[1, 4])).await.unwrap();
        store.align_with_state(log_id(1, 9)).await.unwrap();
        assert_eq!(log.state().unwrap().last_index, None);
        lanes.close().await;
    }

    #[tokio::test]
    async fn forced_entry_follows_a_state_that_is_ahead_of_the_log() {
        let folder = tempfile::tempdir().unwrap();
        let lanes = Lanes::open(folder.path(), flotilla_log::Options::default()).unwrap().0;
        let log = log_with(&lanes, 1, 2).await;
        let membership = unanimous_membership(&nodes(&[1, 4])).unwrap();
        let membership = StoredMembership::new(Some(log_id(1, 7)), membership);
        let mark = postcard::to_vec(&Mark { applied: Some(log_id(1, 9)), membership }).unwrap();
        let before = read(&log, &mark).await;
        assert_eq!((before.nodes(), before.last_index()), (nodes(&[1, 4]), Some(9)));
        before.force_members(&nodes(&[1])).await.unwrap();
        let after = read(&log, &mark).await;
        assert_eq!((after.nodes(), after.last_index()), (nodes(&[1]), Some(10)));
        lanes.close().await;
    }
}
