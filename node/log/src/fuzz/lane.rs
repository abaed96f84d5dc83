//! Fuzzes the recovery of a lane with damaged files and with crafted records.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flotilla_test_env::fuzz::Input;

use super::super::GroupId;
use super::super::group::EntrySource;
use super::super::record::{self, HEADER_BYTES, RecordFields, RecordKind};
use super::super::recovery::{self, RecoveredLane};
use super::super::segment::{self, SEGMENT_HEADER_BYTES, SegmentHeader};

/// Maximum number of steps in a script.
const STEPS_MAX: usize = 64;
/// Maximum number of segments in a script.
const SEGMENTS_MAX: u32 = 6;

/// Fuzzes the recovery of a lane. If the first byte is even, the input is a script that writes a lane and
/// then damages its files. If it is odd, the input contains records with arbitrary fields and valid
/// checksums.
///
/// **Property.** Opening never fails or panics. The content of each group that is not quarantined equals its
/// content at some earlier moment. If that is not the last moment, recovery reports a torn tail, unless the
/// rest of the file contains only zeros or the file is missing. Without damage recovery reports nothing. A
/// second recovery returns the same result and no torn tail.
pub fn log_recovery(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    if input.read_u8().is_multiple_of(2) {
        recover_damaged_lane(&mut input)
    } else {
        recover_crafted_records(&mut input)
    }
}

/// Content of a group: vote, committed mark, purged index, bodies by index.
type GroupContent = (Option<Vec<u8>>, Option<Vec<u8>>, Option<u64>, BTreeMap<u64, Vec<u8>>);
type GroupContents = BTreeMap<GroupId, GroupContent>;

/// Writes a lane in the same way as the writer.
struct LaneScript {
    /// Header and records of each segment.
    segments: Vec<(SegmentHeader, Vec<u8>)>,
    seq: u64,
    run_start: u64,
    /// Content of all groups after each record.
    history: Vec<GroupContents>,
}

impl LaneScript {
    fn new() -> LaneScript {
        let mut script =
            LaneScript { segments: Vec::new(), seq: 1, run_start: 1, history: vec![GroupContents::new()] };
        script.roll();
        script
    }

    fn roll(&mut self) {
        let number = self.segments.len() as u32 + 1;
        if number > SEGMENTS_MAX {
            return;
        }
        self.run_start = self.seq;
        let header =
            SegmentHeader { lane: 0, number, oldest: 1, salt: 77 * number, first_seq: self.seq, file_len: 0 };
        self.segments.push((header, Vec::new()));
    }

    fn push(&mut self, kind: RecordKind, group: GroupId, index: u64, body: &[u8]) {
        let Some((header, records)) = self.segments.last_mut() else { return };
        let run = (self.seq - self.run_start) as u16;
        record::encode(records, RecordFields { kind, group, index, seq: self.seq, run }, body, header.salt);
        self.seq += 1;
        let mut groups = self.history.last().cloned().unwrap_or_default();
        if kind == RecordKind::Removed {
            groups.remove(&group);
        } else if kind != RecordKind::Durable {
            let (vote, committed, purged, entries) = groups.entry(group).or_default();
            match kind {
                RecordKind::Entry => drop(entries.insert(index, body.to_vec())),
                RecordKind::Vote => *vote = Some(body.to_vec()),
                RecordKind::Committed => *committed = Some(body.to_vec()),
                RecordKind::Truncate => entries.retain(|i, _| *i <= index),
                RecordKind::Purge => {
                    *purged = Some(index);
                    entries.retain(|i, _| *i > index);
                }
                _ => entries.clear(),
            }
        }
        self.history.push(groups);
    }

    fn step(&mut self, [action, group, size]: [u8; 3]) {
        let group = GroupId::from(group % 3);
        let content = self.history.last().and_then(|groups| groups.get(&group).cloned()).unwrap_or_default();
        let (_, _, purged, entries) = content;
        let last = entries.keys().next_back().copied().or(purged);
        let body = vec![self.seq as u8; usize::from(size)];
        match action % 12 {
            7 => self.push(RecordKind::Vote, group, 0, &body),
            8 => self.push(RecordKind::Committed, group, 0, &body),
            9 => match last {
                Some(last) if size % 4 > 0 => {
                    let keep = last.saturating_sub(u64::from(size % 4)).max(purged.unwrap_or(0));
                    self.push(RecordKind::Truncate, group, keep, &[]);
                }
                _ if purged.is_none() => self.push(RecordKind::TruncateAll, group, 0, &[]),
                _ => {}
            },
            10 => {
                let upto = last.unwrap_or(0).saturating_sub(u64::from(size % 3)).max(purged.unwrap_or(0));
                self.push(RecordKind::Purge, group, upto, &body);
            }
            11 => match size % 4 {
                0 => self.roll(),
                1 => self.push(RecordKind::Removed, group, 0, &[]),
                2 => self.push(RecordKind::Durable, 0, 0, &[]),
                _ => self.run_start = self.seq,
            },
            _ => self.push(RecordKind::Entry, group, last.map_or(1, |last| last + 1), &body),
        }
    }

    /// Returns the files by segment number, and the history of all groups.
    fn files(self) -> (BTreeMap<u32, Vec<u8>>, Vec<GroupContents>) {
        let file = |(mut header, records): (SegmentHeader, Vec<u8>)| {
            // Zeros follow the records, because segments are preallocated.
            let len = (SEGMENT_HEADER_BYTES + records.len() + 100).next_multiple_of(64);
            header.file_len = len as u64;
            let mut bytes = header.encode();
            bytes.extend(records);
            bytes.resize(len, 0);
            (header.number, bytes)
        };
        (self.segments.into_iter().map(file).collect(), self.history)
    }
}

fn recover_damaged_lane(input: &mut Input<'_>) {
    let mut script = LaneScript::new();
    for _ in 0..usize::from(input.read_u8()).min(STEPS_MAX) {
        script.step([input.read_u8(), input.read_u8(), input.read_u8()]);
    }
    let (written, history) = script.files();
    let mut files = written.clone();
    while !input.is_empty() {
        damage(&mut files, input);
    }
    let folder = flotilla_test_env::fuzz::temp_folder();
    for (number, bytes) in &files {
        std::fs::write(segment::path(folder.path(), *number), bytes).expect("the folder is writable");
    }
    let recovered = recovery::replay(folder.path(), 0).expect("recovery must not fail");
    check_recovered_groups(
        &recovered,
        &files,
        &history,
        files.keys().next_back() < written.keys().next_back(),
    );
    if files == written {
        assert!(
            recovered.torn.is_empty() && recovered.damage.is_empty(),
            "{:?} {:?}",
            recovered.torn,
            recovered.damage
        );
        assert!(quarantined_groups(&recovered).is_empty() && recovered.records as usize + 1 == history.len());
    }
    check_second_recovery(folder.path(), &recovered, &files);
}

/// Applies one damage: flips a bit, overwrites bytes, truncates a file, or deletes it.
fn damage(files: &mut BTreeMap<u32, Vec<u8>>, input: &mut Input<'_>) {
    let (action, file_index, offset, value) =
        (input.read_u8(), input.read_u8(), input.read_u16(), input.read_u8());
    let Some(number) = files.keys().nth(usize::from(file_index) % files.len().max(1)).copied() else {
        return;
    };
    let Some(bytes) = files.get_mut(&number).filter(|bytes| !bytes.is_empty()) else { return };
    let offset = usize::from(offset) % bytes.len();
    let end = (offset + usize::from(value) * 8 + 1).min(bytes.len());
    match action % 7 {
        0 | 1 => bytes[offset] ^= 1 << (value % 8),
        2 => bytes[offset] = value,
        3 => bytes.truncate(offset),
        4 => bytes[offset..end].fill(0),
        5 => {
            let to = bytes.len() - end;
            bytes.copy_within(offset..end, to.min(offset / 2));
        }
        _ => drop(files.remove(&number)),
    }
}

fn quarantined_groups(recovered: &RecoveredLane) -> BTreeSet<GroupId> {
    recovered.quarantine.by_group.keys().copied().collect()
}

fn recovered_content(recovered: &RecoveredLane, files: &BTreeMap<u32, Vec<u8>>, id: GroupId) -> GroupContent {
    let Some(group) = recovered.groups.get(&id) else { return GroupContent::default() };
    let state = group.state();
    let mut entries = BTreeMap::new();
    for index in state.last_index.map(|last| state.first_index..=last).into_iter().flatten() {
        let Some(EntrySource::Disk(position)) = group.source(index) else {
            panic!("entry {index} of group {id} has no position on disk, but the group is not quarantined");
        };
        let start = position.offset as usize + HEADER_BYTES;
        entries.insert(index, files[&position.segment][start..start + position.body_len as usize].to_vec());
    }
    let owned = |mark: &Option<bytes::Bytes>| mark.as_ref().map(|bytes| bytes.to_vec());
    (owned(&group.vote), owned(&group.committed), group.purged_index(), entries)
}

fn check_recovered_groups(
    recovered: &RecoveredLane,
    files: &BTreeMap<u32, Vec<u8>>,
    history: &[GroupContents],
    is_newest_missing: bool,
) {
    let quarantined = quarantined_groups(recovered);
    assert!(
        quarantined.is_empty() || !recovered.damage.is_empty(),
        "a group is quarantined without reported damage"
    );
    // Recovery cannot detect lost records if the rest of the segment contains only zeros.
    let is_tail_lost = is_newest_missing
        || recovered.active.as_ref().is_some_and(|(segment, end)| {
            files[&segment.header.number].iter().skip(*end as usize).all(|byte| *byte == 0)
        });
    let ids: BTreeSet<GroupId> =
        history.iter().flat_map(BTreeMap::keys).chain(recovered.groups.keys()).copied().collect();
    for id in ids {
        let is_unlisted = recovered.quarantine.unlisted.is_some() && !recovered.groups.contains_key(&id);
        if quarantined.contains(&id) || is_unlisted {
            continue;
        }
        let content = recovered_content(recovered, files, id);
        let had_content = |groups: &GroupContents| groups.get(&id).cloned().unwrap_or_default() == content;
        assert!(history.iter().any(had_content), "group {id} never had the content {content:?}");
        let is_complete = history.last().is_some_and(had_content);
        assert!(
            is_complete || is_tail_lost || !recovered.torn.is_empty(),
            "group {id} lost records without a report"
        );
    }
}

fn recover_crafted_records(input: &mut Input<'_>) {
    let (first_seq, salt) = (input.read_u64(), u32::from(input.read_u8()));
    let mut records = input.read_rest().to_vec();
    let (mut offset, mut seq) = (0, first_seq);
    while records.len() >= offset + HEADER_BYTES {
        let record = &mut records[offset..];
        // Valid sequence numbers, few groups, known record types, and small indexes, so that the slots of a
        // group fit into memory. The fuzzer controls the other fields.
        record[20..28].copy_from_slice(&seq.to_le_bytes());
        record[12] %= 4;
        record[13..20].fill(0);
        record[30..34].fill(0);
        record[38] = 1 + record[38] % 10;
        record[39] = 0;
        let available = record.len() - HEADER_BYTES;
        let len = (record[4] as usize).min(available);
        record[4..8].copy_from_slice(&(len as u32).to_le_bytes());
        record::write_checksums(record, salt);
        (offset, seq) = (offset + HEADER_BYTES + len, seq.wrapping_add(1));
    }
    let file_len = (SEGMENT_HEADER_BYTES + records.len()) as u64;
    let header = SegmentHeader { lane: 0, number: 1, oldest: 1, salt, first_seq, file_len };
    let files = BTreeMap::from([(1, [header.encode(), records].concat())]);
    let folder = flotilla_test_env::fuzz::temp_folder();
    std::fs::write(segment::path(folder.path(), 1), &files[&1]).expect("the folder is writable");
    let recovered = recovery::replay(folder.path(), 0).expect("recovery must not fail");
    check_second_recovery(folder.path(), &recovered, &files);
}

/// Checks that a second recovery returns the same result and finds no torn tail.
fn check_second_recovery(folder: &Path, recovered: &RecoveredLane, files: &BTreeMap<u32, Vec<u8>>) {
    let second = recovery::replay(folder, 0).expect("recovery must not fail");
    assert!(second.torn.is_empty(), "{:?} after {:?}", second.torn, recovered.torn);
    assert_eq!(quarantined_groups(&second), quarantined_groups(recovered));
    assert_eq!(second.quarantine.unlisted.is_some(), recovered.quarantine.unlisted.is_some());
    assert_eq!((second.records, second.next_seq), (recovered.records, recovered.next_seq));
    for id in recovered.groups.keys().filter(|id| !recovered.quarantine.by_group.contains_key(id)) {
        assert_eq!(
            recovered_content(&second, files, *id),
            recovered_content(recovered, files, *id),
            "group {id}"
        );
    }
}

/// Inputs for the corpus: lanes with all record types, undamaged and damaged, and one with crafted records.
pub fn scripts() -> Vec<Vec<u8>> {
    let mut steps: Vec<u8> = Vec::new();
    for n in 0..24_u8 {
        // Two of three steps append an entry; the others cover all other types.
        let action = if n % 3 == 2 { 7 + n / 3 % 5 } else { 0 };
        steps.extend([action, n, 10 + n]);
    }
    let intact = [&[0, 24], &steps[..]].concat();
    let damaged = |ops: &[[u8; 5]]| [&intact[..], &ops.concat()].concat();
    let mut records = vec![1, 1, 0, 0, 0, 0, 0, 0, 0, 9];
    for kind in 0..10 {
        let mut record = [0; HEADER_BYTES + 3];
        (record[4], record[12], record[28], record[38]) = (3, kind % 2, kind, kind);
        records.extend(record);
    }
    vec![
        intact.clone(),
        damaged(&[[0, 0, 200, 0, 3]]),
        damaged(&[[3, 1, 100, 0, 0]]),
        damaged(&[[4, 1, 80, 0, 9], [0, 0, 9, 0, 1]]),
        damaged(&[[6, 0, 0, 0, 0]]),
        records,
    ]
}
