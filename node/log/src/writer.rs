//! The writer loop of a lane: takes queued writes, writes and syncs them, calls their callbacks, and deletes
//! old segments.
//!
//! The loop blocks on file calls and awaits only its queue. It therefore runs on a separate thread or as a
//! task of the simulator. The first failed write or sync ends the loop and poisons the lane. Only a full disk
//! makes it wait.

mod reclaim;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_env::{clock, fs, task};

use super::GroupId;
use super::group::{RecordPosition, SEGMENT_NUMBER_MAX};
use super::lane::{Lane, LogChange, QueuedChange};
use super::live_index::LiveIndex;
use super::record::{self, HEADER_BYTES, RecordFields, RecordKind};
use super::segment::{self, SEGMENT_HEADER_BYTES, Segment};

/// Capacity of the write buffer that a lane keeps between batches. A buffer that grows for each batch causes
/// page faults.
const BUFFER_BYTES_KEPT: usize = 4 << 20;
/// A new segment uses at most 1/16 of the free disk space, unless that is less than [`SMALL_FILE_BYTES`].
const FREE_SPACE_DIVISOR: u64 = 16;
const SMALL_FILE_BYTES: u64 = 64 << 10;

pub struct Writer {
    pub lane: Arc<Lane>,
    pub dir: PathBuf,
    pub live_index: LiveIndex,
    pub numbers: BTreeSet<u32>,
    /// Number of the oldest segment that must exist.
    pub oldest: u32,
    /// True if damage may affect any group. The writer then keeps all segments, so that the next recovery
    /// finds the damage again.
    pub keeps_damaged_segments: bool,
    /// The last segment from which a copy failed because of damage.
    pub unreadable: Option<u32>,
    pub active: Arc<Segment>,
    /// The length from which the next segment grows; `None` to start with a small one again.
    pub previous_len: Option<u64>,
    /// Offset in the active segment for the next write.
    pub end: u64,
    pub next_seq: u64,
    /// Keeps the folder locked until the loop has ended.
    pub _folder: Arc<fs::FolderLock>,
    pub staged: RecordBuffer,
}

/// Encoded records for the next write.
#[derive(Default)]
pub struct RecordBuffer {
    bytes: Vec<u8>,
    records: u64,
    /// Sequence number of the first record after the last sync.
    run_start: u64,
    /// Whether the last record is a `Durable` record.
    ends_with_durable: bool,
    positions: Vec<(GroupId, u64, u64, RecordPosition)>,
}

impl RecordBuffer {
    pub fn from(next_seq: u64) -> RecordBuffer {
        RecordBuffer { run_start: next_seq, ..RecordBuffer::default() }
    }
}

/// Poisons the lane if the loop panics.
struct PanicGuard(Arc<Lane>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.poison("the writer panicked");
        }
    }
}

impl Writer {
    /// Writes until the lane closes or fails.
    pub async fn run(mut self) {
        let _guard = PanicGuard(self.lane.clone());
        let mut result = self.reclaim().await;
        while result.is_ok() {
            let Some(batch) = self.lane.next_batch().await else { break };
            result = self.write_batch(batch).await;
        }
        if result.is_ok() {
            result = self.finish().await;
        }
        if let Err(error) = result {
            tracing::error!(lane = self.lane.number, %error, "the log lane failed and rejects writes until the node restarts");
            self.lane.poison(&error.to_string());
        }
    }

    /// Writes a batch and calls its callbacks in order.
    async fn write_batch(&mut self, mut batch: Vec<QueuedChange>) -> io::Result<()> {
        let may_free_segments = batch.iter().any(|op| {
            matches!(op.change, LogChange::Truncate(_) | LogChange::Purge(..) | LogChange::Removed)
        });
        let number = self.active.header.number;
        let mut result = self.stage(&mut batch).await;
        if result.is_ok() {
            result = self.flush(true).await;
        }
        if let Err(error) = result {
            self.lane.poison_with(batch, &error.to_string());
            return Err(error);
        }
        assert_eq!(self.staged.run_start, self.next_seq, "a batch must be synced before its callbacks");
        assert!(self.staged.positions.is_empty(), "acknowledged entries must have their positions");
        let mut compactions = Vec::new();
        for op in batch {
            if let Some(callback) = op.on_flushed {
                callback(Ok(()));
            }
            if let LogChange::Compact(sender) = op.change {
                compactions.push(sender);
            }
        }
        if may_free_segments || self.active.header.number != number {
            self.reclaim().await?;
        }
        if !compactions.is_empty() {
            let result = self.compact().await?;
            compactions.into_iter().for_each(|sender| drop(sender.send(result.clone())));
        }
        if self.lane.is_idle() {
            self.mark_durable().await?;
        }
        Ok(())
    }

    async fn stage(&mut self, batch: &mut [QueuedChange]) -> io::Result<()> {
        let none = Bytes::new();
        for op in batch {
            let (kind, index, body) = match &op.change {
                LogChange::Entries(entries, ticket) => {
                    for (entry, ticket) in entries.iter().zip(*ticket..) {
                        let position =
                            self.push(RecordKind::Entry, op.group, entry.index, &entry.body).await?;
                        self.staged.positions.push((op.group, entry.index, ticket, position));
                    }
                    continue;
                }
                LogChange::Vote(body) => (RecordKind::Vote, 0, body),
                LogChange::Committed(body) => (RecordKind::Committed, 0, body),
                LogChange::Truncate(Some(index)) => (RecordKind::Truncate, *index, &none),
                LogChange::Truncate(None) => (RecordKind::TruncateAll, 0, &none),
                LogChange::Purge(index, id) => (RecordKind::Purge, *index, id),
                LogChange::Removed => (RecordKind::Removed, 0, &none),
                LogChange::Compact(_) => continue,
            };
            self.push(kind, op.group, index, body).await?;
        }
        Ok(())
    }

    /// Encodes one record. Starts a new segment if it does not fit the active one.
    async fn push(
        &mut self,
        kind: RecordKind,
        group: GroupId,
        index: u64,
        body: &Bytes,
    ) -> io::Result<RecordPosition> {
        let size = (HEADER_BYTES + body.len()) as u64;
        if !self.fits(size) {
            self.start_next_segment(size).await?;
        }
        assert!(self.fits(size), "a record must fit the active segment");
        // The header counts the records since the last sync in 16 bits, so a longer run needs a sync.
        if self.next_seq - self.staged.run_start >= u64::from(u16::MAX) {
            self.flush(true).await?;
        }
        let offset = self.end + self.staged.bytes.len() as u64;
        let run = (self.next_seq - self.staged.run_start) as u16;
        let fields = RecordFields { kind, group, index, seq: self.next_seq, run };
        let header = record::encode(&mut self.staged.bytes, fields, body, self.active.header.salt);
        let segment = self.active.header.number;
        self.live_index.apply(&header, body, segment);
        self.next_seq += 1;
        self.staged.records += 1;
        self.staged.ends_with_durable = kind == RecordKind::Durable;
        Ok(RecordPosition { segment, offset: offset as u32, body_len: header.body_len })
    }

    fn fits(&self, size: u64) -> bool {
        self.end + self.staged.bytes.len() as u64 + size <= self.active.header.file_len
    }

    /// Writes the encoded records and sets the positions of their entries. With `sync`, also makes all
    /// records durable.
    async fn flush(&mut self, sync: bool) -> io::Result<()> {
        if !self.staged.bytes.is_empty() {
            for (step, part) in self.staged.bytes.chunks(fs::SYNC_STEP_BYTES).enumerate() {
                if step > 0 && (self.lane.options.is_contended)() {
                    self.sync().await?;
                }
                self.retry_while_disk_full(|| self.active.file.write_at(part, self.end)).await?;
                self.end += part.len() as u64;
            }
            self.lane.counters.records.fetch_add(self.staged.records, Ordering::Relaxed);
            self.lane.counters.bytes.fetch_add(self.staged.bytes.len() as u64, Ordering::Relaxed);
            self.staged.records = 0;
            self.staged.bytes.clear();
            self.staged.bytes.shrink_to(BUFFER_BYTES_KEPT);
        }
        if sync && self.staged.run_start < self.next_seq {
            self.sync().await?;
            self.staged.run_start = self.next_seq;
            self.lane.counters.set_synced(self.next_seq, self.staged.ends_with_durable);
        }
        if !self.staged.positions.is_empty() {
            self.lane.set_positions(&self.staged.positions);
            self.staged.positions.clear();
        }
        Ok(())
    }

    /// Runs `work` and retries it while the disk is full. This is safe, because no queued write was
    /// acknowledged yet, and `work` writes the same bytes to the same place again. Never use it for a sync:
    /// after any error a sync must not be repeated.
    async fn retry_while_disk_full<T>(&self, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match work() {
                Err(error) if fs::is_full(&error) && self.lane.wait_for_space(&error).await => {}
                Err(error) => return Err(error),
                Ok(value) => {
                    self.lane.clear_disk_full();
                    return Ok(value);
                }
            }
        }
    }

    async fn sync(&self) -> io::Result<()> {
        #[cfg(test)]
        if self.lane.sync_fault.swap(false, Ordering::SeqCst) {
            return Err(io::Error::other("injected sync failure"));
        }
        if !self.lane.options.sync {
            return Ok(());
        }
        let start = clock::now();
        task::simulate_sync_time().await;
        self.active.file.sync_data()?;
        self.lane.count_sync(start.elapsed().as_micros() as u64);
        Ok(())
    }

    /// Starts the next segment, with room for a record of `size` bytes.
    async fn start_next_segment(&mut self, size: u64) -> io::Result<()> {
        self.flush(true).await?;
        let number = self.active.header.number + 1;
        if number >= SEGMENT_NUMBER_MAX {
            return Err(io::Error::other("the lane has no segment numbers left"));
        }
        debug_assert!(!self.numbers.contains(&number), "a new segment must not replace an existing one");
        let lane = self.lane.number as u32;
        let create =
            || segment::create(&self.dir, lane, number, self.oldest, self.next_seq, self.next_file_len(size));
        let segment = Arc::new(self.retry_while_disk_full(create).await?);
        self.previous_len = Some(segment.header.file_len);
        self.lane.lock().segments.insert(number, segment.clone());
        self.numbers.insert(number);
        assert_eq!(self.staged.run_start, self.next_seq, "only the newest segment may be unsynced");
        self.active = segment;
        self.end = SEGMENT_HEADER_BYTES as u64;
        Ok(())
    }

    /// Returns the length of the next segment, with room for `size` bytes of records. Segments are smaller on
    /// a nearly full disk, so that deletes still reach the log and seals find space.
    fn next_file_len(&self, size: u64) -> u64 {
        let usual = segment::next_file_len(self.previous_len, self.lane.options.segment_bytes);
        let affordable = (self.free_bytes() / FREE_SPACE_DIVISOR).max(SMALL_FILE_BYTES);
        usual.min(affordable).max(SEGMENT_HEADER_BYTES as u64 + size + HEADER_BYTES as u64)
    }

    /// Returns the free disk space, or `u64::MAX` if it is unknown.
    fn free_bytes(&self) -> u64 {
        fs::free_bytes(&self.dir).unwrap_or(u64::MAX)
    }

    /// Writes a `Durable` record without a sync. It only helps recovery to distinguish bit rot from a torn
    /// tail.
    async fn mark_durable(&mut self) -> io::Result<()> {
        if self.lane.options.sync && self.fits(HEADER_BYTES as u64) {
            assert_eq!(self.staged.run_start, self.next_seq, "a `Durable` record must follow a sync");
            self.push(RecordKind::Durable, 0, 0, &Bytes::new()).await?;
            self.flush(false).await?;
        }
        Ok(())
    }

    async fn finish(&mut self) -> io::Result<()> {
        self.flush(true).await?;
        self.mark_durable().await?;
        self.flush(true).await
    }
}
