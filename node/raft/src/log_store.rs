//! openraft's log storage on top of one group of the log lanes.
//!
//! This module encodes entries once; the lanes store them as opaque bytes. A vote is durable when `save_vote`
//! returns. An append is durable when its callback runs; the lane runs callbacks in order. The committed mark
//! is written together with a later write, because it only speeds up the next boot.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_log::{GroupLog, LogEntry};
use flotilla_model::ids::NodeId;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use openraft::alias::LeaderIdOf;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::vote::{RaftLeaderId as _, RaftVote as _};
use openraft::{BasicNode, EntryPayload, LogState, Membership};
use serde::{Deserialize, Serialize};

use super::join_floor::JoinFloor;
use super::types::{Entry, LogId, Types, Vote, decode_entry, encode_entry};
use crate::invariants::{committed_stays, purge_behind_state, vote_goes_forward};

/// Maximum number of bytes that one read returns, so that a long log is never completely in memory.
const READ_BYTES_MAX: u64 = 8 << 20;

/// The log storage of one group. Clones share the same log.
#[derive(Clone)]
pub struct LogStore {
    log: GroupLog,
    /// The last entry in the machine's state on disk, if known.
    durable: Option<Arc<AtomicU64>>,
    /// Follows the vote in its record.
    join_floor: JoinFloor,
    /// See [`LogStore::limit_replay`].
    replay_end: Option<LogId>,
    /// See [`LogStore::release_vote`].
    releases_vote: Arc<AtomicBool>,
}

impl LogStore {
    /// Creates the storage for one group's log.
    pub fn new(log: GroupLog) -> LogStore {
        LogStore {
            log,
            durable: None,
            join_floor: JoinFloor::default(),
            replay_end: None,
            releases_vote: Arc::default(),
        }
    }

    /// Checks that purges do not exceed `durable`.
    pub fn with_durable_index(self, durable: Arc<AtomicU64>) -> LogStore {
        LogStore { durable: Some(durable), ..self }
    }

    /// Ends the replay at the start of the group before the first deferrable command after `applied`. The
    /// running group applies the rest, as if the committed mark had not been written. Returns whether there
    /// is one.
    pub(crate) fn limit_replay(
        &mut self,
        mut applied: Option<LogId>,
        is_deferrable: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        // The replay itself reports errors.
        while let Ok((from, to)) = self.range(applied.map_or(0, |id| id.index + 1)..)
            && let Ok(entries) = self.read(from, to, READ_BYTES_MAX)
            && !entries.is_empty()
        {
            for entry in entries {
                if matches!(&entry.payload, EntryPayload::Normal(proposal) if is_deferrable(&proposal.0)) {
                    self.replay_end = applied;
                    return true;
                }
                applied = Some(entry.log_id);
            }
        }
        false
    }

    /// Lets the starting group take part in elections at once. At its start, openraft renews the lease of a
    /// committed vote. To prevent this, its first read returns the vote as uncommitted; the next append of
    /// the leader commits it again. Returns the uncommitted vote if the stored one is committed.
    pub(crate) fn release_vote(&self) -> io::Result<Option<Vote>> {
        self.releases_vote.store(true, Ordering::Relaxed);
        Ok(self.latest_vote()?.filter(|vote| vote.committed).map(uncommitted))
    }

    /// Returns the command of an entry. It is missing in `entries_stream`.
    pub(crate) fn command(&self, id: LogId) -> io::Result<Bytes> {
        match self.read(id.index, id.index + 1, u64::MAX)?.pop() {
            Some(Entry { log_id, payload: EntryPayload::Normal(command) }) if log_id == id => Ok(command.0),
            _ => Err(io::Error::other(format!("the committed entry {id} has left the log"))),
        }
    }

    /// Adapts the log to a machine state that ends with `applied`, after a snapshot replaced that state. If
    /// the log has a different entry at this index, or ends before it with an entry of a later term, removes
    /// all its entries.
    pub async fn align_with_state(&self, applied: LogId) -> io::Result<()> {
        let leader = *applied.committed_leader_id();
        if leader.term() == 0 && self.log.vote().map_err(io::Error::other)?.is_none() {
            // A restored state has no log yet, and the vote must not be older than the state.
            let vote = encode_mark(&Vote::from_leader_id(leader, true))?;
            self.log.save_vote(vote).await.map_err(io::Error::other)?;
        }
        let state = self.log.state().map_err(io::Error::other)?;
        let purged = state.purged.map(|(index, _)| index);
        let Some(last) = state.last_index.filter(|_| purged < Some(applied.index)) else { return Ok(()) };
        let index = last.min(applied.index);
        let existing = self.read(index, index + 1, u64::MAX)?.pop().map(|entry| entry.log_id);
        // openraft purges a shorter log itself, but only if its last log id is lower than that of the state.
        if existing.is_some_and(|id| id == applied || (id.index < applied.index && id < applied)) {
            return Ok(());
        }
        self.log.truncate_after(purged).await.map_err(io::Error::other)
    }

    /// Writes the first entry of a new group: the membership with these voters. Does nothing if the log has
    /// entries or the replica has already voted. All voters write the same entry, as if the first voter had
    /// been the leader in term 0. Returns whether it wrote the entry.
    pub async fn bootstrap(&self, voters: &[NodeId]) -> io::Result<bool> {
        let Some(first) = voters.first() else { return Ok(false) };
        let state = self.log.state().map_err(io::Error::other)?;
        let leader = LeaderIdOf::<Types>::new(0, first.0);
        let vote = Vote::from_leader_id(leader, true);
        // The vote of term 0 may exist already, if a crash occurred between the two writes.
        let has_voted = self.latest_vote()?.is_some_and(|vote| vote.leader_id().term() > 0);
        if state.last_index.is_some() || state.purged.is_some() || has_voted {
            return Ok(false);
        }
        let ids: BTreeSet<u64> = voters.iter().map(|voter| voter.0).collect();
        let nodes: BTreeMap<u64, BasicNode> = ids.iter().map(|id| (*id, BasicNode::default())).collect();
        let members = Membership::new(vec![ids], nodes).map_err(io::Error::other)?;
        let log_id = LogId::new(leader.to_committed(), 0);
        let entry = Entry { log_id, payload: EntryPayload::Membership(members) };
        let body = encode_entry(&entry).map_err(io::Error::other)?;
        self.log.save_vote(encode_mark(&vote)?).await.map_err(io::Error::other)?;
        let (flushed_sender, flushed) = tokio::sync::oneshot::channel();
        let entries = vec![LogEntry { index: 0, body }];
        let appended = self.log.append(entries, move |result| drop(flushed_sender.send(result))).await;
        appended.map_err(io::Error::other)?;
        flushed.await.map_err(io::Error::other)??;
        Ok(true)
    }

    /// Reads the floor of the replica, and stores it with all further votes.
    pub(crate) fn load_join_floor(&self) -> io::Result<JoinFloor> {
        let stored = self.stored_join_floor()?;
        if stored.is_some() || self.state()?.last_log_id.is_some() {
            self.join_floor.restore(stored);
        }
        Ok(self.join_floor.clone())
    }

    pub(crate) fn stored_join_floor(&self) -> io::Result<Option<LogId>> {
        let Some(record) = self.log.vote().map_err(io::Error::other)? else { return Ok(None) };
        let (_, floor) = postcard::take_from_bytes::<Vote>(&record).map_err(io::Error::other)?;
        decode_mark((!floor.is_empty()).then(|| record.slice_ref(floor)))
    }

    /// Returns the vote and the last log id, including changes that are not durable yet.
    pub(crate) fn end(&self) -> io::Result<LogEnd> {
        Ok(LogEnd { vote: self.latest_vote()?, last: self.state()?.last_log_id })
    }

    /// The vote may not be durable yet.
    pub(crate) fn latest_vote(&self) -> io::Result<Option<Vote>> {
        decode_mark(self.log.vote().map_err(io::Error::other)?)
    }

    fn state(&self) -> io::Result<LogState<Types>> {
        let state = self.log.state().map_err(io::Error::other)?;
        let purged: Option<LogId> = decode_mark(state.purged.map(|(_, id)| id))?;
        let last = match state.last_index {
            Some(last) => self.read(last, last + 1, u64::MAX)?.pop().map(|entry| entry.log_id),
            None => purged,
        };
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    /// Writes a vote durably.
    pub(crate) async fn store_vote(&self, vote: &Vote) -> io::Result<()> {
        vote_goes_forward(self.latest_vote()?.as_ref(), vote)?;
        let record = match self.join_floor.get() {
            Some(floor) => encode_mark(&(vote, floor))?,
            None => encode_mark(vote)?,
        };
        self.log.save_vote(record).await.map_err(io::Error::other)
    }

    fn range(&self, range: impl RangeBounds<u64>) -> io::Result<(u64, u64)> {
        let state = self.log.state().map_err(io::Error::other)?;
        let end = state.last_index.map_or(0, |last| last + 1);
        let from = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(&index) => index + 1,
            Bound::Excluded(&index) => index,
            Bound::Unbounded => end,
        };
        Ok((from.max(state.first_index), to.min(end)))
    }

    fn read(&self, from: u64, to: u64, bytes_max: u64) -> io::Result<Vec<Entry>> {
        if from >= to {
            return Ok(Vec::new());
        }
        let entries = self.log.read(from..to, bytes_max).map_err(io::Error::other)?;
        debug_assert!(entries.is_sorted_by(|a, b| a.index + 1 == b.index), "the log has no gaps");
        assert!(entries.iter().all(|entry| (from..to).contains(&entry.index)), "a read stays in its range");
        entries.iter().map(decode).collect()
    }
}

fn uncommitted(vote: Vote) -> Vote {
    Vote { committed: false, ..vote }
}

fn decode(entry: &LogEntry) -> io::Result<Entry> {
    decode_entry(&entry.body).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, format!("cannot decode log entry {}", entry.index))
    })
}

fn decode_mark<T: serde::de::DeserializeOwned>(bytes: Option<Bytes>) -> io::Result<Option<T>> {
    bytes
        .map(|bytes| postcard::from_bytes(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e)))
        .transpose()
}

fn encode_mark<T: serde::Serialize>(value: &T) -> io::Result<Bytes> {
    postcard::to_vec(value).map(Bytes::from).map_err(io::Error::other)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (from, to) = self.range(range)?;
        self.read(from, to, u64::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let (from, to) = self.range(start..end)?;
        self.read(from, to, READ_BYTES_MAX)
    }

    /// Omits the commands: openraft collects all entries that wait to be applied, whatever their size.
    async fn entries_stream<R>(&mut self, range: R) -> impl futures::Stream<Item = io::Result<Entry>> + Send
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        // Reads one chunk at a time. The first error ends the stream.
        let chunks = stream::try_unfold((self.clone(), self.range(range)), |(store, range)| async move {
            let (from, to) = range?;
            let mut entries = store.read(from, to, READ_BYTES_MAX)?;
            for entry in &mut entries {
                if let EntryPayload::Normal(command) = &mut entry.payload {
                    command.0 = Bytes::new();
                }
            }
            if !entries.is_empty() && from + (entries.len() as u64) < to {
                tokio::task::yield_now().await;
            }
            let rest = (store, Ok((from + entries.len() as u64, to)));
            io::Result::Ok((!entries.is_empty()).then(|| (stream::iter(entries).map(Ok), rest)))
        });
        chunks.try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let vote = self.latest_vote()?;
        Ok(if self.releases_vote.swap(false, Ordering::Relaxed) { vote.map(uncommitted) } else { vote })
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.state()
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::VoteForgotten) {
            return Ok(());
        }
        self.store_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.save_committed(encode_mark(&committed)?).map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let committed =
            decode_mark::<Option<LogId>>(self.log.committed().map_err(io::Error::other)?)?.flatten();
        Ok(self.replay_end.map_or(committed, |end| committed.min(Some(end))))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let bodies = entries
            .into_iter()
            .map(|entry| {
                let body = encode_entry(&entry).map_err(io::Error::other)?;
                Ok(LogEntry { index: entry.log_id.index, body })
            })
            .collect::<io::Result<Vec<LogEntry>>>()?;
        self.log.append(bodies, move |result| callback.io_completed(result)).await.map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let committed: Option<Option<LogId>> = decode_mark(self.log.committed().map_err(io::Error::other)?)?;
        committed_stays(committed.flatten().map(|id| id.index), last.map(|id| id.index))?;
        self.log.truncate_after(last.map(|id| id.index)).await.map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        if let Some(durable) = &self.durable {
            purge_behind_state(durable.load(Ordering::SeqCst), upto.index)?;
        }
        self.log.purge(upto.index, encode_mark(&upto)?).await.map_err(io::Error::other)
    }
}

/// The vote and the last log id of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LogEnd {
    pub vote: Option<Vote>,
    pub last: Option<LogId>,
}

impl LogEnd {
    /// Raises the vote and the log id to those of `other`.
    pub fn raise(&mut self, other: LogEnd) {
        self.last = self.last.max(other.last);
        if other.vote > self.vote {
            self.vote = other.vote;
        }
    }

    /// Returns the vote of this floor if it is higher than `vote`.
    pub fn higher_vote(&self, vote: &Vote) -> Option<Vote> {
        self.vote.filter(|floor| floor.leader_id > vote.leader_id)
    }
}
