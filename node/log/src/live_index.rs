//! The live content of a lane's segments: the newest marks of each group, and the segments that contain live
//! entries.
//!
//! Recovery and the writer apply the same records to the same structure, so both agree on the segments that
//! may be deleted. It covers written records only; `group` contains the queued ones.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;

use super::GroupId;
use super::record::{RecordHeader, RecordKind};

/// A small value of a group, and the segment that contains its newest record.
#[derive(Clone, Debug)]
pub struct StoredMark {
    pub index: u64,
    pub body: Bytes,
    pub segment: u32,
}

#[derive(Clone, Debug, Default)]
pub struct GroupMarks {
    pub vote: Option<StoredMark>,
    pub committed: Option<StoredMark>,
    pub purged: Option<StoredMark>,
}

/// The entries of one group in one segment. All live ones have an index in `first..=last`.
#[derive(Clone, Copy, Debug)]
pub struct EntryRange {
    pub first: u64,
    pub last: u64,
    /// Total size of their records in bytes, including records that are no longer live.
    pub bytes: u64,
}

/// The live content of a lane, by segment.
#[derive(Debug, Default)]
pub struct LiveIndex {
    pub marks: HashMap<GroupId, GroupMarks>,
    ranges: BTreeMap<u32, HashMap<GroupId, EntryRange>>,
    /// The lane has deleted the segments below this number.
    pub reclaimed: u32,
    /// Groups removed since [`LiveIndex::clear_removed`].
    pub removed: HashSet<GroupId>,
}

impl LiveIndex {
    /// Applies the next record, which was written to `segment`.
    pub fn apply(&mut self, header: &RecordHeader, body: &Bytes, segment: u32) {
        let (group, index) = (header.group, header.index);
        let mark = || Some(StoredMark { index, body: body.clone(), segment });
        match header.kind {
            RecordKind::Entry | RecordKind::Moved => self.add_entry(header, segment),
            RecordKind::Vote => self.marks.entry(group).or_default().vote = mark(),
            RecordKind::Committed => self.marks.entry(group).or_default().committed = mark(),
            RecordKind::Truncate => self.retain_ranges(group, |range| {
                range.last = range.last.min(index);
                range.first <= index
            }),
            RecordKind::TruncateAll => self.retain_ranges(group, |_| false),
            RecordKind::Purge => {
                self.marks.entry(group).or_default().purged = mark();
                self.retain_ranges(group, |range| {
                    range.first = range.first.max(index.saturating_add(1));
                    range.last > index
                });
            }
            RecordKind::Removed => {
                self.marks.remove(&group);
                self.retain_ranges(group, |_| false);
                self.removed.insert(group);
            }
            RecordKind::Reclaimed => {
                self.reclaimed = self.reclaimed.max(u32::try_from(index).unwrap_or(u32::MAX));
            }
            RecordKind::Durable => {}
        }
    }

    fn add_entry(&mut self, header: &RecordHeader, segment: u32) {
        let (index, bytes) = (header.index, header.record_len() as u64);
        let marks = self.marks.entry(header.group).or_default();
        if marks.purged.as_ref().is_some_and(|mark| index <= mark.index) {
            return;
        }
        let range = self.ranges.entry(segment).or_default().entry(header.group);
        let range = range.or_insert(EntryRange { first: index, last: index, bytes: 0 });
        range.first = range.first.min(index);
        range.last = range.last.max(index);
        range.bytes += bytes;
    }

    fn retain_ranges(&mut self, group: GroupId, mut keep: impl FnMut(&mut EntryRange) -> bool) {
        for groups in self.ranges.values_mut() {
            if groups.get_mut(&group).is_some_and(|range| !keep(range)) {
                groups.remove(&group);
            }
        }
    }

    /// Returns the live entries in a segment, by group.
    pub fn entry_ranges(&self, segment: u32) -> impl Iterator<Item = (GroupId, EntryRange)> + '_ {
        self.ranges.get(&segment).into_iter().flatten().map(|(group, range)| (*group, *range))
    }

    /// Returns the marks with their newest record in `segment`.
    pub fn marks_in(&self, segment: u32) -> Vec<(GroupId, RecordKind, u64, Bytes)> {
        let mut found = Vec::new();
        for (group, marks) in &self.marks {
            let all = [
                (RecordKind::Vote, &marks.vote),
                (RecordKind::Purge, &marks.purged),
                (RecordKind::Committed, &marks.committed),
            ];
            for (kind, mark) in all {
                if let Some(mark) = mark.as_ref().filter(|mark| mark.segment == segment) {
                    found.push((*group, kind, mark.index, mark.body.clone()));
                }
            }
        }
        found.sort_by_key(|(group, kind, ..)| (*group, *kind as u8));
        found
    }

    pub fn remove_segment(&mut self, segment: u32) {
        self.ranges.remove(&segment);
    }

    /// Clears the set of removed groups. Called on damage that affects all groups: only groups removed later
    /// are unaffected.
    pub fn clear_removed(&mut self) {
        self.removed.clear();
    }
}
