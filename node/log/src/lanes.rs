//! The public API of the log: all lanes of a node, and the handle for one group's log.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_env::task::LoopHandle;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::group::{EntrySource, RecordPosition};
use super::lane::{FlushCallback, Lane, LaneState, LogChange, QueuedChange};
use super::record::{self, BODY_BYTES_MAX, HEADER_BYTES, RecordKind};
use super::segment::Segment;
use super::{
    Damage, DamageScope, Error, GroupId, GroupState, LogEntry, LogStats, MARK_BYTES_MAX, OpenError, Options,
    RecoveryReport,
};

mod compaction;
mod opening;

/// All lanes in a node's log folder. On drop the lanes write their queues and stop; [`Lanes::close`] also
/// waits for them.
pub struct Lanes {
    lanes: Vec<Arc<Lane>>,
    loops: Mutex<Vec<LoopHandle>>,
}

impl Lanes {
    /// Whether `dir` contains a log. False if its creation never completed.
    pub fn exists(dir: &Path) -> io::Result<bool> {
        opening::exists(dir)
    }

    /// Opens the log in `dir`, replays it, and starts one writer loop per lane. Creates the folder if
    /// necessary. Blocks on file I/O.
    ///
    /// Damage does not cause an error: [`RecoveryReport`] lists it, and [`Lanes::group`] returns
    /// [`Error::Quarantined`] for the affected groups.
    pub fn open(dir: &Path, options: Options) -> Result<(Arc<Lanes>, RecoveryReport), OpenError> {
        let (lanes, loops, recovery) = opening::open(dir, options)?;
        Ok((Arc::new(Lanes { lanes, loops: Mutex::new(loops) }), recovery))
    }

    fn lane(&self, id: GroupId) -> &Arc<Lane> {
        &self.lanes[(id % self.lanes.len() as u64) as usize]
    }

    /// Returns a handle for the log of a group. A new group has an empty log.
    pub fn group(&self, id: GroupId) -> Result<GroupLog, Error> {
        let lane = self.lane(id).clone();
        let generation = {
            let mut shared = lane.lock();
            lane.check_open(&shared)?;
            shared.open_group(id)?
        };
        Ok(GroupLog { lane, id, generation })
    }

    /// Whether the log contains a group, or may have lost its records.
    pub fn has_group(&self, id: GroupId) -> bool {
        let shared = self.lane(id).lock();
        let may_be_lost = || shared.quarantine.unlisted.is_some() && !shared.removed.contains(&id);
        shared.groups.contains_key(&id) || shared.quarantine.by_group.contains_key(&id) || may_be_lost()
    }

    /// Removes a group with its entries and marks, durable on return, and ends its quarantine. Existing
    /// handles return [`Error::Removed`] from then on. The group can be created again. Succeeds if the group
    /// does not exist.
    pub async fn remove_group(&self, id: GroupId) -> Result<(), Error> {
        let lane = self.lane(id);
        submit(lane, id, HEADER_BYTES, |shared| Ok(shared.remove(id).then_some(LogChange::Removed))).await
    }

    /// Returns the numbers of all healthy groups, sorted.
    pub fn groups(&self) -> Vec<GroupId> {
        let mut ids = Vec::new();
        for lane in &self.lanes {
            let shared = lane.lock();
            ids.extend(shared.groups.keys().filter(|id| !shared.quarantine.by_group.contains_key(id)));
        }
        ids.sort_unstable();
        ids
    }

    /// Rejects new calls, writes the queues, waits for the lanes to stop, and unlocks the folder. If a lane
    /// fails meanwhile, its callbacks receive the error.
    pub async fn close(&self) {
        self.begin_close();
        let loops = std::mem::take(&mut *self.loops.lock());
        for handle in loops {
            // A loop that panicked has poisoned its lane. Closing needs no result.
            let _ = handle.wait().await;
        }
    }

    fn begin_close(&self) {
        for lane in &self.lanes {
            lane.close();
        }
    }

    /// Returns the number of records that the log has synced since its creation, including the `Durable`
    /// record that follows the last sync of each lane. It decreases only if the log loses records.
    pub fn synced_records(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.counters.synced_seq.load(Ordering::SeqCst)).sum()
    }

    /// Returns the counters since opening.
    pub fn stats(&self) -> LogStats {
        let mut stats = LogStats::default();
        for lane in &self.lanes {
            let counters = &lane.counters;
            stats.records += counters.records.load(Ordering::Relaxed);
            stats.bytes += counters.bytes.load(Ordering::Relaxed);
            stats.syncs += counters.syncs.load(Ordering::Relaxed);
            stats.sync_micros += counters.sync_micros.load(Ordering::Relaxed);
            stats.sync_micros_max =
                stats.sync_micros_max.max(counters.sync_micros_max.load(Ordering::Relaxed));
            let shared = lane.lock();
            stats.segments += shared.segments.len() as u64;
            stats.queued_bytes += shared.queued_bytes as u64;
            stats.cached_bytes += shared.cached_bytes as u64;
            stats.lanes_full += u64::from(shared.disk_full_reason.is_some());
            stats.lanes_poisoned +=
                u64::from(matches!(lane.check_open(&shared), Err(Error::Poisoned { .. })));
        }
        stats
    }

    /// Makes the next sync in the lane of this group fail.
    #[cfg(test)]
    pub(super) fn fail_next_sync(&self, id: GroupId) {
        self.lane(id).sync_fault.store(true, Ordering::SeqCst);
    }
}

impl Drop for Lanes {
    fn drop(&mut self) {
        self.begin_close();
    }
}

/// Queues the write that `change` returns and waits until it is durable. Returns immediately if `change`
/// returns `None`.
async fn submit(
    lane: &Lane,
    id: GroupId,
    bytes: usize,
    change: impl FnOnce(&mut LaneState) -> Result<Option<LogChange>, Error>,
) -> Result<(), Error> {
    let (sender, receiver) = oneshot::channel::<io::Result<()>>();
    {
        let mut shared = lane.wait_for_queue(1, bytes).await?;
        let Some(log_change) = change(&mut shared)? else { return Ok(()) };
        let callback: FlushCallback = Box::new(move |result| drop(sender.send(result)));
        shared.push(QueuedChange { group: id, change: log_change, on_flushed: Some(callback) }, 1, bytes);
    }
    lane.work.notify_one();
    match receiver.await {
        Ok(Ok(())) => Ok(()),
        _ => Err(lane.poison_error()),
    }
}

/// Handle for the log of one group. Clones refer to the same log.
#[derive(Clone)]
pub struct GroupLog {
    lane: Arc<Lane>,
    id: GroupId,
    generation: u64,
}

impl GroupLog {
    /// Returns the id with which [`Lanes::group`] opened the log.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Appends entries. Their indexes must follow the last entry without gaps; a new log may start at any
    /// index.
    ///
    /// Waits while the lane's queue is full. After the return, [`GroupLog::read`] returns the entries. The
    /// writer loop calls `on_flushed` once the entries are durable, or with the error that poisoned the lane.
    /// `on_flushed` must be fast and must not block. If this function returns an error, it has appended
    /// nothing and does not call `on_flushed`.
    pub async fn append(
        &self,
        entries: Vec<LogEntry>,
        on_flushed: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> Result<(), Error> {
        for entry in &entries {
            check_size(&entry.body, BODY_BYTES_MAX)?;
        }
        let bytes = entries.iter().map(|entry| HEADER_BYTES + entry.body.len()).sum();
        let records = entries.len();
        {
            let mut shared = self.lane.wait_for_queue(records, bytes).await?;
            let mut expected = shared.group(self.id, self.generation)?.expected();
            for entry in &entries {
                let index = entry.index;
                if let Some(expected) = expected.filter(|expected| *expected != index) {
                    return Err(Error::NotContiguous { group: self.id, expected, got: index });
                }
                expected = Some(index.saturating_add(1));
            }
            let ticket = shared.append(self.id, &entries);
            let change = LogChange::Entries(entries, ticket);
            shared.push(
                QueuedChange { group: self.id, change, on_flushed: Some(Box::new(on_flushed)) },
                records,
                bytes,
            );
        }
        self.lane.work.notify_one();
        Ok(())
    }

    /// Returns the existing entries in `range`, up to `max_bytes` but at least one.
    ///
    /// Recent entries come from the cache. For others the call blocks on reads from the segment files.
    pub fn read(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<LogEntry>, Error> {
        let mut entries = Vec::new();
        let mut on_disk = Vec::new();
        {
            let mut shared = self.lane.lock();
            let LaneState { groups, segments, .. } = &mut *shared;
            let group = groups.get(&self.id).filter(|group| group.generation == self.generation);
            let group = group.ok_or(Error::Removed(self.id))?;
            let state = group.state();
            let Some(last) = state.last_index else { return Ok(entries) };
            let mut bytes_left = max_bytes;
            for index in range.start.max(state.first_index)..range.end.min(last.saturating_add(1)) {
                let Some(source) = group.source(index) else { break };
                let len = HEADER_BYTES as u64
                    + match &source {
                        EntrySource::Memory(body) => body.len() as u64,
                        EntrySource::Disk(position) => u64::from(position.body_len),
                    };
                if len > bytes_left && !entries.is_empty() {
                    break;
                }
                bytes_left = bytes_left.saturating_sub(len);
                let body = match source {
                    EntrySource::Memory(body) => body,
                    EntrySource::Disk(position) => {
                        let segment = segments.get(&position.segment).cloned();
                        on_disk.push((entries.len(), position, segment.ok_or(Error::Removed(self.id))?));
                        Bytes::new()
                    }
                };
                entries.push(LogEntry { index, body });
            }
        }
        // Reads without the lock. The cloned handles keep the files open if the writer deletes them.
        let mut rest = on_disk.as_slice();
        while !rest.is_empty() {
            let count = adjacent_count(rest);
            self.load(&rest[..count], &mut entries)?;
            assert!(count > 0, "each read contains a record, whatever its size");
            rest = &rest[count..];
        }
        Ok(entries)
    }

    /// Reads adjacent records of one segment and checks each of them.
    fn load(
        &self,
        records: &[(usize, RecordPosition, Arc<Segment>)],
        entries: &mut [LogEntry],
    ) -> Result<(), Error> {
        let (Some((_, first, segment)), Some((_, last, _))) = (records.first(), records.last()) else {
            return Ok(());
        };
        assert_eq!(first.segment, last.segment, "one read must stay within one segment");
        let start = u64::from(first.offset);
        let end = u64::from(last.offset) + (HEADER_BYTES as u64 + u64::from(last.body_len));
        let mut bytes = vec![0; (end - start) as usize];
        segment.file.read_exact_at(&mut bytes, start).map_err(|error| Error::Io(error.to_string()))?;
        let bytes = Bytes::from(bytes);
        let salt = segment.header.salt;
        for (i, position, _) in records {
            let entry = &mut entries[*i];
            let from = (u64::from(position.offset) - start) as usize;
            let to = from + HEADER_BYTES + position.body_len as usize;
            let body = bytes.slice(from + HEADER_BYTES..to);
            let header = record::decode(&bytes[from..to], salt).filter(|header| {
                matches!(header.kind, RecordKind::Entry | RecordKind::Moved)
                    && (header.group, header.index) == (self.id, entry.index)
                    && header.matches_body(&body, salt)
            });
            if header.is_none() {
                return Err(Error::Corrupt(Damage {
                    file: segment.file.path().to_owned(),
                    offset: u64::from(position.offset),
                    reason: format!("entry {} of group {} does not match its checksum", entry.index, self.id),
                    scope: DamageScope::Group(self.id),
                }));
            }
            entry.body = body;
        }
        Ok(())
    }

    /// Replaces the vote. Durable on return.
    pub async fn save_vote(&self, vote: Bytes) -> Result<(), Error> {
        check_size(&vote, MARK_BYTES_MAX)?;
        submit(&self.lane, self.id, HEADER_BYTES + vote.len(), |shared| {
            shared.group(self.id, self.generation)?.vote = Some(vote.clone());
            Ok(Some(LogChange::Vote(vote)))
        })
        .await
    }

    /// Returns the vote of the last [`GroupLog::save_vote`].
    pub fn vote(&self) -> Result<Option<Bytes>, Error> {
        Ok(self.lane.lock().group(self.id, self.generation)?.vote.clone())
    }

    /// Replaces the committed mark. The lane writes it together with its next batch, so after a crash the log
    /// may return an older mark.
    ///
    /// Until 2026-11-21 each mark was a separate write, and every commit had to wait for the running sync of
    /// the lane.
    pub fn save_committed(&self, committed: Bytes) -> Result<(), Error> {
        check_size(&committed, MARK_BYTES_MAX)?;
        let mut shared = self.lane.lock();
        self.lane.check_open(&shared)?;
        shared.group(self.id, self.generation)?.committed = Some(committed.clone());
        shared.queue_committed(self.id, committed);
        Ok(())
    }

    /// Like [`GroupLog::save_committed`], for a group that stops. Frees its cache. On return, the mark and
    /// all earlier writes of the group are durable.
    pub async fn save_last_committed(&self, committed: Bytes) -> Result<(), Error> {
        check_size(&committed, MARK_BYTES_MAX)?;
        submit(&self.lane, self.id, HEADER_BYTES + committed.len(), |shared| {
            let group = shared.group(self.id, self.generation)?;
            group.committed = Some(committed.clone());
            let freed = group.release_memory();
            shared.cached_bytes -= freed;
            // The writer would put this earlier mark at the end of the batch.
            shared.committed_marks.remove(&self.id);
            Ok(Some(LogChange::Committed(committed)))
        })
        .await
    }

    /// Returns the last committed mark.
    pub fn committed(&self) -> Result<Option<Bytes>, Error> {
        Ok(self.lane.lock().group(self.id, self.generation)?.committed.clone())
    }

    /// Removes the entries after `last_kept` (all if `None`). Durable on return. Returns an error if
    /// `last_kept` is below the purged index.
    pub async fn truncate_after(&self, last_kept: Option<u64>) -> Result<(), Error> {
        submit(&self.lane, self.id, HEADER_BYTES, |shared| {
            let group = shared.group(self.id, self.generation)?;
            if let Some(purged) =
                group.purged_index().filter(|purged| last_kept.is_none_or(|kept| kept < *purged))
            {
                return Err(Error::BelowPurge { group: self.id, purged, index: last_kept });
            }
            let freed = group.truncate(last_kept);
            shared.cached_bytes -= freed;
            Ok(Some(LogChange::Truncate(last_kept)))
        })
        .await
    }

    /// Removes the entries up to `upto` and stores `log_id` with the purge. Durable on return. If `upto` is
    /// beyond the last entry, the log becomes empty and continues at `upto + 1`. Does nothing if `upto` is
    /// already purged.
    pub async fn purge(&self, upto: u64, log_id: Bytes) -> Result<(), Error> {
        check_size(&log_id, MARK_BYTES_MAX)?;
        let change = |shared: &mut LaneState| {
            let group = shared.group(self.id, self.generation)?;
            if group.purged_index().is_some_and(|purged| purged >= upto) {
                return Ok(None);
            }
            let freed = group.purge(upto, log_id.clone());
            shared.cached_bytes -= freed;
            Ok(Some(LogChange::Purge(upto, log_id.clone())))
        };
        submit(&self.lane, self.id, HEADER_BYTES + log_id.len(), change).await
    }

    /// Whether this entry and all entries before it survive a crash.
    pub fn is_durable(&self, index: u64) -> Result<bool, Error> {
        Ok(self.lane.lock().group(self.id, self.generation)?.is_durable(index))
    }

    /// Returns the write error while the disk is full. Queued writes wait and continue once there is free
    /// space.
    pub fn disk_full_reason(&self) -> Option<String> {
        self.lane.disk_full_reason()
    }

    /// Returns the error that permanently stopped the lane.
    pub fn poison_error(&self) -> Option<Error> {
        self.lane.check_open(&self.lane.lock()).err().filter(|error| matches!(error, Error::Poisoned { .. }))
    }

    /// Returns the size of the group's entries on disk, in bytes. Takes time in proportion to their number.
    pub fn disk_bytes(&self) -> u64 {
        self.lane.lock().group(self.id, self.generation).map_or(0, |group| group.disk_bytes())
    }

    /// Returns index range and last purge of the log.
    pub fn state(&self) -> Result<GroupState, Error> {
        Ok(self.lane.lock().group(self.id, self.generation)?.state())
    }
}

fn check_size(bytes: &Bytes, max: usize) -> Result<(), Error> {
    if bytes.len() > max { Err(Error::TooLarge { bytes: bytes.len(), max }) } else { Ok(()) }
}

/// Counts the records at the start of `positions` that are adjacent in one segment and fit one read of 1 MiB.
/// At least one.
fn adjacent_count(positions: &[(usize, RecordPosition, Arc<Segment>)]) -> usize {
    const READ_BYTES: u64 = 1 << 20;
    let end = |position: &RecordPosition| {
        u64::from(position.offset) + (HEADER_BYTES as u64) + u64::from(position.body_len)
    };
    let Some((_, first, _)) = positions.first() else { return 0 };
    let is_adjacent = |pair: &[(usize, RecordPosition, Arc<Segment>)]| {
        let (a, b) = (&pair[0].1, &pair[1].1);
        a.segment == b.segment
            && end(a) == u64::from(b.offset)
            && end(b).saturating_sub(u64::from(first.offset)) <= READ_BYTES
    };
    1 + positions.windows(2).take_while(|pair| is_adjacent(pair)).count()
}
