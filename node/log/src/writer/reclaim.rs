//! Deletes old segments, starting with the oldest.
//!
//! A segment can be deleted when it contains no live entries. Before the deletion, the writer copies the marks with their
//! newest record in this segment to the end of the log, and adds a `Reclaimed` record. Both are durable before the file is
//! deleted, and each deletion is durable before the next one.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use flotilla_env::fs;

use super::Writer;
use crate::GroupId;
use crate::group::RecordPosition;
use crate::record::{RecordHeader, RecordKind};
use crate::segment::{self, ScannedRecord};

/// Live entries by group and index, with the record's header and its offset.
type LiveEntries = BTreeMap<(GroupId, u64), (RecordHeader, usize)>;

impl Writer {
    /// Deletes all segments that are no longer needed, from the oldest up to the active one.
    pub(super) async fn reclaim(&mut self) -> io::Result<()> {
        loop {
            let Some(oldest) = self.numbers.first().copied() else { return Ok(()) };
            if oldest == self.active.header.number || self.must_keep_segments() {
                return Ok(());
            }
            if self.live_index.entry_ranges(oldest).next().is_some()
                && !self.copy_live_entries(oldest).await?
            {
                return Ok(());
            }
            self.delete_segment(oldest).await?;
        }
    }

    /// Whether damaged segments must be kept, because a quarantined group depends on them.
    fn must_keep_segments(&self) -> bool {
        self.keeps_damaged_segments || !self.lane.lock().quarantine.by_group.is_empty()
    }

    async fn delete_segment(&mut self, number: u32) -> io::Result<()> {
        for (group, kind, index, body) in self.live_index.marks_in(number) {
            self.push(kind, group, index, &body).await?;
        }
        // The next existing segment. Numbers in between may be missing after a loss that no longer affects any group.
        let next = self.numbers.range(number + 1..).next().copied().unwrap_or(number + 1);
        self.push(RecordKind::Reclaimed, 0, u64::from(next), &Bytes::new()).await?;
        self.flush(true).await?;
        self.lane.lock().segments.remove(&number);
        fs::remove_file(&segment::path(&self.dir, number))?;
        fs::sync_dir(&self.dir)?;
        self.live_index.remove_segment(number);
        self.numbers.remove(&number);
        self.oldest = next;
        Ok(())
    }

    /// Copies the live entries of the oldest segment to the end if the lane has too many segments and these entries are few.
    /// Returns true if the segment can be deleted now.
    async fn copy_live_entries(&mut self, number: u32) -> io::Result<bool> {
        let bytes: u64 = self.live_index.entry_ranges(number).map(|(_, range)| range.bytes).sum();
        let is_small = bytes <= self.lane.options.segment_bytes / 4;
        if self.numbers.len() <= self.lane.options.segments_max || !is_small {
            return Ok(false);
        }
        let Some(source) = self.lane.lock().segments.get(&number).cloned() else { return Ok(false) };
        let loaded = segment::load(&source.file)?;
        let Some(live) = self.live_entries(&loaded, &source) else { return Ok(false) };
        let mut moved = Vec::with_capacity(live.len());
        for ((group, index), (header, offset)) in live {
            let body = loaded
                .bytes
                .slice(offset + header.record_len() - header.body_len as usize..offset + header.record_len());
            let to = self.push(RecordKind::Moved, group, index, &body).await?;
            let from = RecordPosition { segment: number, offset: offset as u32, body_len: header.body_len };
            moved.push((group, index, from, to));
        }
        self.flush(true).await?;
        let mut shared = self.lane.lock();
        for (group, index, from, to) in moved {
            if let Some(group) = shared.groups.get_mut(&group) {
                group.change_position(index, from, to);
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
