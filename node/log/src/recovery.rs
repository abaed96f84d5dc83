//! Recovery of a lane: replays all records in order and classifies unreadable bytes.
//!
//! The only side effects are cutting off a torn tail and deleting incomplete segments. Damage does not
//! prevent opening a lane; recovery returns it as [`Damage`] together with the quarantined groups. It is not
//! recorded in a separate file: the lane keeps damaged segments as long as a group depends on them, so the
//! next recovery finds the same damage. A damage no longer affects a group that was removed after it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::fs;

use super::group::{EntrySlot, Group, RecordPosition};
use super::live_index::LiveIndex;
use super::record::{self, HEADER_BYTES, RecordFields, RecordHeader, RecordKind};
use super::segment::{self, ScannedRecord, Segment, SegmentContent, SegmentEnd, SegmentHeader};
use super::{Damage, DamageScope, GroupId, TornTail};

/// The groups of a lane that must be rebuilt.
#[derive(Debug, Default)]
pub struct Quarantine {
    /// Groups with records in the lane, each with the damage.
    pub by_group: HashMap<GroupId, Damage>,
    /// Set if groups without any record in the lane may have lost all their records.
    pub unlisted: Option<Damage>,
}

/// The state of a lane after the replay of its files.
#[derive(Debug, Default)]
pub struct RecoveredLane {
    pub live_index: LiveIndex,
    pub groups: HashMap<GroupId, Group>,
    pub segments: BTreeMap<u32, Arc<Segment>>,
    /// Numbers of all segments, including unreadable ones.
    pub numbers: BTreeSet<u32>,
    /// The newest segment and the offset for the next record; `None` if the segment is unreadable.
    pub active: Option<(Arc<Segment>, u64)>,
    pub next_seq: u64,
    /// Whether the last record is a `Durable` record.
    pub ends_with_durable: bool,
    /// Number of the oldest segment that must exist.
    pub oldest: u32,
    pub quarantine: Quarantine,
    /// True if a damage affected all groups, but all of them were removed after it.
    pub is_resolved: bool,
    pub torn: Vec<TornTail>,
    pub damage: Vec<Damage>,
    pub records: u64,
}

/// Replays lane number `lane` in `dir`. Damage is part of the result; only an I/O error is returned as `Err`.
pub fn replay(dir: &Path, lane: usize) -> io::Result<RecoveredLane> {
    let numbers = list(dir)?;
    let mut replay = LaneReplay::new(dir, lane);
    if numbers.is_empty() {
        replay.add_lane_damage(dir.to_owned(), 0, "the lane contains no segment file".into());
    }
    for number in &numbers {
        let is_last = numbers.last() == Some(number);
        replay.segment(*number, is_last)?;
    }
    Ok(replay.finish(numbers))
}

/// Lists the segments in a folder and deletes incomplete ones.
fn list(dir: &Path) -> io::Result<BTreeSet<u32>> {
    let mut numbers = BTreeSet::new();
    for name in fs::read_dir(dir)? {
        if name.ends_with(".new") {
            fs::remove_file(&dir.join(&name))?;
        } else if let Some(number) = segment::parse_number(&name) {
            numbers.insert(number);
        }
    }
    Ok(numbers)
}

struct LaneReplay<'a> {
    dir: &'a Path,
    lane: usize,
    out: RecoveredLane,
    /// The previous segment: its number and, if it was readable, its path and end.
    previous: Option<(u32, Option<(PathBuf, SegmentEnd)>)>,
    /// First damage that may affect all groups.
    lane_damage: Option<Damage>,
    /// First damaged entry of each group. Matters only if the entry is still live after the replay.
    damaged_entries: HashMap<GroupId, Damage>,
    /// Number of the oldest segment when the newest one was created.
    oldest_recorded: u32,
}

/// A segment's file, content and header.
type OpenedSegment = (fs::File, SegmentContent, SegmentHeader);

impl<'a> LaneReplay<'a> {
    fn new(dir: &'a Path, lane: usize) -> LaneReplay<'a> {
        let out = RecoveredLane { next_seq: 1, oldest: 1, ..RecoveredLane::default() };
        LaneReplay {
            dir,
            lane,
            out,
            previous: None,
            lane_damage: None,
            damaged_entries: HashMap::new(),
            oldest_recorded: 1,
        }
    }

    fn add_lane_damage(&mut self, file: PathBuf, offset: u64, reason: String) {
        let damage = Damage { file, offset, reason, scope: DamageScope::Lane(self.lane) };
        self.out.damage.push(damage.clone());
        self.lane_damage.get_or_insert(damage);
        self.out.live_index.clear_removed();
    }

    fn segment(&mut self, number: u32, is_last: bool) -> io::Result<()> {
        let path = segment::path(self.dir, number);
        match self.open(&path, number, is_last)? {
            Ok((file, loaded, segment_header)) => {
                self.check_continues_previous(number, &segment_header);
                self.oldest_recorded = self.oldest_recorded.max(segment_header.oldest);
                let mut unsynced_start = segment::SEGMENT_HEADER_BYTES;
                let mut end = segment::scan(&loaded, &segment_header, is_last, |offset, scanned| {
                    if let ScannedRecord::Record(header, _) = &scanned
                        && header.kind == RecordKind::Durable
                    {
                        unsynced_start = offset;
                    }
                    self.apply_scanned(&path, number, offset, scanned);
                });
                let segment = Arc::new(Segment { file, header: segment_header });
                if is_last {
                    let tail = loaded.bytes.get(unsynced_start..end.offset).unwrap_or_default();
                    self.truncate_torn_tail(&segment, &path, &mut end, tail)?;
                }
                self.out.next_seq = end.next_seq;
                self.out.segments.insert(number, segment);
                self.previous = Some((number, Some((path, end))));
            }
            Err(reason) => {
                self.add_lane_damage(path, 0, reason);
                // Skip more sequence numbers than the unreadable segment can contain.
                self.out.next_seq += 1 << 32;
                self.previous = Some((number, None));
            }
        }
        Ok(())
    }

    /// Opens and reads a segment. Returns the inner error if the segment is damaged. A device error is not
    /// damage and stops the recovery, because the next start may succeed. Continuing without the newest
    /// segment would discard it.
    fn open(&self, path: &Path, number: u32, is_last: bool) -> io::Result<Result<OpenedSegment, String>> {
        let opened = if is_last { fs::open_write(path) } else { fs::open(path) };
        let read = opened.and_then(|file| segment::load(&file).map(|loaded| (file, loaded)));
        let (file, loaded) = match read {
            Ok(read) => read,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
                return Ok(Err(error.to_string()));
            }
            Err(error) => return Err(error),
        };
        let header = SegmentHeader::decode(&loaded.bytes, self.lane as u32, number);
        Ok(header.map(|header| (file, loaded, header)))
    }

    fn check_continues_previous(&mut self, number: u32, header: &SegmentHeader) {
        let Some((previous, end)) = self.previous.take() else { return };
        if previous + 1 != number {
            let reason = format!("segments {} to {} are missing", previous + 1, number - 1);
            self.add_lane_damage(self.dir.to_owned(), 0, reason);
        } else if let Some((path, end)) = end
            && end.next_seq != header.first_seq
        {
            let cause = end.torn.unwrap_or_else(|| "the rest of the file contains only zeros".into());
            let reason = format!(
                "records {} to {} are missing: {cause}",
                end.next_seq,
                header.first_seq.wrapping_sub(1)
            );
            self.add_lane_damage(path, end.offset as u64, reason);
        }
    }

    /// Cuts off the torn tail of the newest segment and makes its valid records durable before new ones
    /// follow.
    ///
    /// `tail` contains the records after the last `Durable` record. They are written again: after a failed
    /// sync the kernel considers them written, returns them to readers, and does not write them on the next
    /// sync.
    ///
    /// Recovery distinguishes damage from a torn tail by a valid record of a later run. The only such record
    /// may be in the torn tail. Therefore a `Durable` record in a run of its own replaces the torn tail
    /// before the cut.
    fn truncate_torn_tail(
        &mut self,
        segment: &Arc<Segment>,
        path: &Path,
        end: &mut SegmentEnd,
        tail: &[u8],
    ) -> io::Result<()> {
        segment.file.write_at(tail, (end.offset - tail.len()) as u64)?;
        if let Some(reason) = end.torn.clone() {
            self.out.torn.push(TornTail { file: path.to_owned(), offset: end.offset as u64, reason });
            let has_room = (end.offset + HEADER_BYTES) as u64 <= segment.header.file_len;
            if has_room {
                segment.file.sync_all()?;
                let mut durable_record = Vec::with_capacity(HEADER_BYTES);
                let fields =
                    RecordFields { kind: RecordKind::Durable, group: 0, index: 0, seq: end.next_seq, run: 0 };
                record::encode(&mut durable_record, fields, &[], segment.header.salt);
                segment.file.write_at(&durable_record, end.offset as u64)?;
                segment.file.sync_all()?;
                *end =
                    SegmentEnd { offset: end.offset + HEADER_BYTES, next_seq: end.next_seq + 1, torn: None };
                self.out.records += 1;
                self.out.ends_with_durable = true;
            }
            segment.file.set_len(end.offset as u64)?;
            segment.file.preallocate(segment.header.file_len)?;
        }
        segment.file.sync_all()?;
        self.out.active = Some((segment.clone(), end.offset as u64));
        Ok(())
    }

    fn apply_scanned(&mut self, path: &Path, number: u32, offset: usize, scanned: ScannedRecord<'_>) {
        self.out.ends_with_durable =
            matches!(&scanned, ScannedRecord::Record(header, _) if header.kind == RecordKind::Durable);
        match scanned {
            ScannedRecord::Record(header, body) => {
                self.out.records += 1;
                let is_entry = matches!(header.kind, RecordKind::Entry | RecordKind::Moved);
                // Entries are read from disk later. Marks are copied, because they outlive the loaded file.
                let body = if is_entry { Bytes::new() } else { Bytes::copy_from_slice(body) };
                self.out.live_index.apply(&header, &body, number);
                let position =
                    RecordPosition { segment: number, offset: offset as u32, body_len: header.body_len };
                self.apply(&header, body, EntrySlot::at(position));
            }
            ScannedRecord::BadBody(header) => self.handle_damaged_body(path, offset, &header),
            ScannedRecord::BadBytes => self.add_lane_damage(
                path.to_owned(),
                offset as u64,
                "the bytes are not a valid record".into(),
            ),
        }
    }

    fn handle_damaged_body(&mut self, path: &Path, offset: usize, header: &RecordHeader) {
        let reason =
            format!("the body of record {} ({:?}) does not match its checksum", header.seq, header.kind);
        let scope = DamageScope::Group(header.group);
        let damage = Damage { file: path.to_owned(), offset: offset as u64, reason, scope };
        self.out.damage.push(damage.clone());
        let group = self.out.groups.entry(header.group).or_default();
        let damages = match header.kind {
            RecordKind::Entry => {
                group.replay_entry(header.index, EntrySlot::MISSING);
                &mut self.damaged_entries
            }
            // The copy is damaged, but replay has already found an intact record of this entry.
            RecordKind::Moved if group.source(header.index).is_some() => &mut self.damaged_entries,
            RecordKind::Moved => {
                group.replay_moved(header.index, EntrySlot::MISSING);
                &mut self.damaged_entries
            }
            _ => &mut self.out.quarantine.by_group,
        };
        damages.entry(header.group).or_insert(damage);
    }

    fn apply(&mut self, header: &RecordHeader, body: Bytes, slot: EntrySlot) {
        match header.kind {
            RecordKind::Durable | RecordKind::Reclaimed => return,
            RecordKind::Removed => {
                self.out.groups.remove(&header.group);
                self.out.quarantine.by_group.remove(&header.group);
                self.damaged_entries.remove(&header.group);
                return;
            }
            _ => {}
        }
        let group = self.out.groups.entry(header.group).or_default();
        match header.kind {
            RecordKind::Entry => group.replay_entry(header.index, slot),
            RecordKind::Moved => group.replay_moved(header.index, slot),
            RecordKind::Vote => group.vote = Some(body),
            RecordKind::Committed => group.committed = Some(body),
            RecordKind::Truncate => drop(group.truncate(Some(header.index))),
            RecordKind::TruncateAll => drop(group.truncate(None)),
            RecordKind::Purge => drop(group.purge(header.index, body)),
            RecordKind::Durable | RecordKind::Reclaimed | RecordKind::Removed => {}
        }
    }

    fn finish(mut self, numbers: BTreeSet<u32>) -> RecoveredLane {
        let expected = self.oldest_recorded.max(self.out.live_index.reclaimed);
        let first = numbers.first().copied();
        if let Some(first) = first.filter(|first| *first > expected) {
            // These segments precede all records that were read, so removals in those records happened after
            // the loss.
            let removed = std::mem::take(&mut self.out.live_index.removed);
            let reason = format!("segments {expected} to {} are missing", first - 1);
            self.add_lane_damage(self.dir.to_owned(), 0, reason);
            self.out.live_index.removed = removed;
        }
        self.determine_quarantine();
        self.out.oldest = match first {
            Some(first) if first <= expected || self.out.is_resolved => first,
            _ => expected,
        };
        self.out.numbers = numbers;
        self.out
    }

    /// Determines the quarantined groups.
    fn determine_quarantine(&mut self) {
        let quarantined = &mut self.out.quarantine.by_group;
        for (id, group) in &mut self.out.groups {
            group.check_complete();
            group.release_memory();
            if let Some(inconsistency) = &group.inconsistency {
                let damage = self.damaged_entries.get(id).or(self.lane_damage.as_ref()).cloned();
                quarantined.entry(*id).or_insert(damage.unwrap_or_else(|| Damage {
                    file: self.dir.to_owned(),
                    offset: 0,
                    reason: inconsistency.clone(),
                    scope: DamageScope::Group(*id),
                }));
            }
        }
        let Some(damage) = self.lane_damage.clone() else { return };
        for id in self.out.groups.keys() {
            if !self.out.live_index.removed.contains(id) {
                quarantined.entry(*id).or_insert_with(|| damage.clone());
            }
        }
        self.out.is_resolved = quarantined.is_empty() && !self.out.live_index.removed.is_empty();
        if !self.out.is_resolved {
            self.out.quarantine.unlisted = Some(damage);
        }
    }
}
