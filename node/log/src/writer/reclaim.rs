//! Deletes old segments, starting with the oldest.
//!
//! A segment can be deleted when it contains no live entries. Before the deletion, the writer copies the
//! marks with their newest record in this segment to the end of the log, and adds a `Reclaimed` record. Both
//! are durable before the file is deleted, and each deletion is durable before the next one.
//!
//! Live entries are copied to the end if they would keep too many segments alive, and in a *compaction*,
//! which deletes all segments that existed before it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::{fs, removal};

use super::{SMALL_FILE_BYTES, Writer};
use crate::record::{HEADER_BYTES, RecordHeader, RecordKind};
use crate::segment::{self, SEGMENT_HEADER_BYTES, ScannedRecord};
use crate::{Error, GroupId};

/// With less free disk space, the writer waits until the space of a deleted segment is free.
const AMPLE_FREE_BYTES: u64 = 1 << 30;

/// Live entries by group and index, with the record's header and its offset.
type LiveEntries = BTreeMap<(GroupId, u64), (RecordHeader, usize)>;

impl Writer {
    /// Deletes all segments that are no longer needed, from the oldest up to the active one.
    pub(super) async fn reclaim(&mut self) -> io::Result<()> {
        self.delete_old_segments(Writer::is_worth_copying).await.map(drop)
    }

    /// Starts a segment for the live records, copies them, and deletes all earlier segments. The outer error
    /// poisons the lane.
    pub(super) async fn compact(&mut self) -> io::Result<Result<(), Error>> {
        let keeps_damage = Error::KeepsDamage { lane: self.lane.number };
        // Otherwise each attempt would add a segment.
        if self.must_keep_segments() || self.unreadable.is_some_and(|number| self.numbers.contains(&number)) {
            return Ok(Err(keeps_damage));
        }
        // The addition is a margin. A compaction that waits for space would also block the deletes that
        // free it.
        let needed = self.lane.lock().live_bytes() + SMALL_FILE_BYTES;
        let free_bytes = self.free_bytes();
        let missing_bytes = (needed + SMALL_FILE_BYTES).saturating_sub(free_bytes);
        if missing_bytes > 0 {
            return Ok(Err(Error::LacksSpace { lane: self.lane.number, missing_bytes }));
        }
        let room_max = self.lane.options.segment_bytes - (SEGMENT_HEADER_BYTES + HEADER_BYTES) as u64;
        self.previous_len = None;
        let for_new_records = self.next_file_len(0).min((free_bytes - needed) / 2);
        self.start_next_segment(room_max.min(needed + for_new_records)).await?;
        self.previous_len = None;
        let is_complete = self.delete_old_segments(|_, _| true).await?;
        Ok(if is_complete { Ok(()) } else { Err(keeps_damage) })
    }

    /// Deletes the segments before the active one. Stops at a segment with live entries unless `may_copy`
    /// returns true for it. Returns whether all of them are deleted.
    async fn delete_old_segments(&mut self, may_copy: fn(&Writer, u32) -> bool) -> io::Result<bool> {
        // Copying can start new segments. The fixed bound keeps the loop from copying those again.
        let active = self.active.header.number;
        while let Some(oldest) = self.numbers.first().copied().filter(|oldest| *oldest < active) {
            if self.must_keep_segments() {
                return Ok(false);
            }
            let has_live_entries = self.live_index.entry_ranges(oldest).next().is_some();
            if has_live_entries && !(may_copy(self, oldest) && self.copy_live_entries(oldest).await?) {
                return Ok(false);
            }
            self.delete_segment(oldest).await?;
        }
        Ok(true)
    }

    /// Whether the lane is too large, and at most a quarter of this segment or of the whole lane is live.
    fn is_worth_copying(&self, number: u32) -> bool {
        let options = &self.lane.options;
        let shared = self.lane.lock();
        let file_bytes = shared.file_bytes();
        if file_bytes <= options.segment_bytes.saturating_mul(options.segments_max as u64) {
            return false;
        }
        let bytes: u64 = self.live_index.entry_ranges(number).map(|(_, range)| range.bytes).sum();
        let file_len = shared.segments.get(&number).map_or(0, |segment| segment.header.file_len);
        bytes <= file_len / 4 || shared.live_bytes() <= file_bytes / 4
    }

    /// Whether damaged segments must be kept, because a quarantined group depends on them.
    fn must_keep_segments(&self) -> bool {
        self.keeps_damaged_segments || !self.lane.lock().quarantine.by_group.is_empty()
    }

    async fn delete_segment(&mut self, number: u32) -> io::Result<()> {
        assert!(number < self.active.header.number, "the active segment must not be deleted");
        // A newer segment may contain the purge or truncation that cancels entries of an older one.
        debug_assert_eq!(self.numbers.first(), Some(&number), "the oldest segment must be deleted first");
        debug_assert_eq!(self.live_index.entry_ranges(number).count(), 0, "live entries must be copied");
        for (group, kind, index, body) in self.live_index.marks_in(number) {
            self.push(kind, group, index, &body).await?;
        }
        // The next existing segment. Numbers in between may be missing after a loss that no longer affects
        // any group.
        let next = self.numbers.range(number + 1..).next().copied().unwrap_or(number + 1);
        self.push(RecordKind::Reclaimed, 0, u64::from(next), &Bytes::new()).await?;
        self.flush(true).await?;
        debug_assert!(self.live_index.marks_in(number).is_empty(), "live marks must be copied");
        assert_eq!(self.staged.run_start, self.next_seq, "copies must be synced before the deletion");
        let removed = self.lane.lock().segments.remove(&number);
        let unused = removed.and_then(Arc::into_inner).filter(|_| self.free_bytes() > AMPLE_FREE_BYTES);
        fs::remove_file(&segment::path(&self.dir, number))?;
        fs::sync_dir(&self.dir)?;
        if let Some(segment) = unused {
            removal::close_in_background(segment.file);
        }
        self.live_index.remove_segment(number);
        self.numbers.remove(&number);
        self.oldest = next;
        Ok(())
    }

    /// Copies the live entries of the oldest segment to the end. Returns false if the segment is damaged.
    async fn copy_live_entries(&mut self, number: u32) -> io::Result<bool> {
        let Some(source) = self.lane.lock().segments.get(&number).cloned() else { return Ok(false) };
        let loaded = segment::load(&source.file)?;
        let Some(live) = self.live_entries(&loaded, &source) else {
            self.unreadable = Some(number);
            return Ok(false);
        };
        let mut moved = Vec::with_capacity(live.len());
        for ((group, index), (header, offset)) in live {
            let body = loaded
                .bytes
                .slice(offset + header.record_len() - header.body_len as usize..offset + header.record_len());
            let to = self.push(RecordKind::Moved, group, index, &body).await?;
            moved.push((group, index, to));
        }
        self.flush(true).await?;
        let mut shared = self.lane.lock();
        for (group, index, to) in moved {
            if let Some(group) = shared.groups.get_mut(&group) {
                group.change_position(index, number, to);
            }
        }
        drop(shared);
        self.live_index.remove_segment(number);
        Ok(true)
    }

    /// Returns the live entries in a segment, or `None` if the segment is damaged.
    fn live_entries(
        &self,
        loaded: &segment::SegmentContent,
        source: &segment::Segment,
    ) -> Option<LiveEntries> {
        let ranges: BTreeMap<_, _> = self.live_index.entry_ranges(source.header.number).collect();
        let (mut live, mut is_intact) = (LiveEntries::new(), true);
        segment::scan(loaded, &source.header, false, |offset, record| match record {
            ScannedRecord::Record(header, _)
                if matches!(header.kind, RecordKind::Entry | RecordKind::Moved) =>
            {
                let key = (header.group, header.index);
                if ranges.get(&key.0).is_some_and(|range| (range.first..=range.last).contains(&key.1)) {
                    // If an index occurs twice, the later record replaced the earlier one.
                    live.insert(key, (header, offset));
                }
            }
            ScannedRecord::Record(..) => {}
            ScannedRecord::BadBody(_) | ScannedRecord::BadBytes => is_intact = false,
        });
        is_intact.then_some(live)
    }
}
