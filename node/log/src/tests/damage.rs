//! Damage tests: truncate or flip every byte of a small log, delete files, and tear writes. Every loss of
//! synced data must be reported.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::*;
use crate::{DamageScope, Error};

type Logs = BTreeMap<u64, Vec<LogEntry>>;

/// Writes three groups to a log with several segments and returns the acknowledged entries. If `is_clean`,
/// the log is closed before the folder is copied.
async fn write_crashed_log(dir: &Path, is_clean: bool) -> Logs {
    let source = dir.join("source");
    let (lanes, _) = open(&source, small_options());
    let mut logs = Logs::new();
    for step in 0..36u64 {
        let group = step % 3;
        let log = lanes.group(group).unwrap();
        let entries = logs.entry(group).or_default();
        let new: Vec<_> =
            (0..2).map(|i| entry(entries.len() as u64 + i, step, 60 + 3 * step as usize)).collect();
        append(&log, new.clone()).await;
        entries.extend(new);
        if step < 3 {
            log.save_vote(Bytes::from(format!("vote of {group}"))).await.unwrap();
        }
    }
    if is_clean {
        lanes.close().await;
    }
    copy_folder(&source, &dir.join("crashed"));
    lanes.close().await;
    logs
}

/// Opens the folder and checks that it returns only written entries and reports every loss. Returns the
/// number of quarantined groups.
async fn check_recovery(folder: &Path, logs: &Logs, context: &str) -> usize {
    let (lanes, recovery) = open(folder, small_options());
    let mut quarantined_count = 0;
    for (group, written) in logs {
        let log = match lanes.group(*group) {
            Ok(log) => log,
            Err(Error::Quarantined { .. }) => {
                assert!(
                    !recovery.damage.is_empty(),
                    "{context}: a group is quarantined without reported damage"
                );
                quarantined_count += 1;
                continue;
            }
            Err(error) => panic!("{context}: {error}"),
        };
        let read = read_all(&log);
        assert_eq!(read, written[..read.len()], "{context}: read entries that were never written");
        let is_complete = read.len() == written.len() && log.vote().unwrap().is_some();
        assert!(
            is_complete || !recovery.torn.is_empty(),
            "{context}: group {group} lost entries without a report: {recovery:?}"
        );
        if let Some(vote) = log.vote().unwrap() {
            assert_eq!(vote, format!("vote of {group}"));
        }
        // The group accepts writes, and they survive the next recovery.
        let next = log.state().unwrap().last_index.map_or(0, |last| last + 1);
        append(&log, vec![entry(next, 99, 10)]).await;
    }
    let quarantined = recovery.quarantined;
    lanes.close().await;
    let (lanes, second_recovery) = open(folder, small_options());
    assert!(
        second_recovery.torn.is_empty(),
        "{context}: the second recovery found a torn tail: {second_recovery:?}"
    );
    assert_eq!(second_recovery.quarantined.len(), quarantined.len(), "{context}: a quarantine must persist");
    for (group, state) in second_recovery.groups {
        let last = read_all(&lanes.group(group).unwrap()).pop().unwrap();
        assert_eq!(last, entry(state.last_index.unwrap(), 99, 10), "{context}");
    }
    lanes.close().await;
    quarantined_count
}

/// Copies the crashed folder and returns the copy with its segment files.
fn copy_crashed_log(dir: &Path) -> (PathBuf, Vec<PathBuf>) {
    let folder = dir.join("damaged");
    let _ = flotilla_env::fs::remove_dir_all(&folder);
    copy_folder(&dir.join("crashed"), &folder);
    let files = segment_files(&folder.join("lane-0"));
    (folder, files)
}

#[tokio::test]
#[ignore = "slow"]
async fn truncated_newest_segment_is_a_torn_tail() {
    let dir = memory_dir();
    let logs = write_crashed_log(dir.path(), false).await;
    let (_, files) = copy_crashed_log(dir.path());
    assert!(files.len() >= 3);
    for len in 0..=used_bytes(files.last().unwrap()) {
        let (folder, files) = copy_crashed_log(dir.path());
        let file = std::fs::OpenOptions::new().write(true).open(files.last().unwrap()).unwrap();
        file.set_len(len as u64).unwrap();
        let quarantined = check_recovery(&folder, &logs, &format!("cut at {len}")).await;
        assert_eq!(quarantined, if len < 64 { 3 } else { 0 }, "cut at {len}");
    }
}

#[tokio::test]
async fn truncated_older_segment_is_damage() {
    let dir = memory_dir();
    let logs = write_crashed_log(dir.path(), false).await;
    let (_, files) = copy_crashed_log(dir.path());
    for len in (0..used_bytes(&files[1])).step_by(7) {
        let (folder, files) = copy_crashed_log(dir.path());
        let file = std::fs::OpenOptions::new().write(true).open(&files[1]).unwrap();
        file.set_len(len as u64).unwrap();
        assert_eq!(check_recovery(&folder, &logs, &format!("cut at {len}")).await, 3);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn flipped_bit_is_damage_or_torn_tail() {
    let dir = memory_dir();
    let logs = write_crashed_log(dir.path(), true).await;
    let (_, files) = copy_crashed_log(dir.path());
    for number in 0..files.len() {
        // The oldest segment is similar to the middle one, so every fifth byte is enough.
        let step = if number == 0 { 5 } else { flotilla_tests::size::default_or_long(3, 1) };
        for offset in (0..used_bytes(&files[number])).step_by(step) {
            let (folder, files) = copy_crashed_log(dir.path());
            let mut bytes = std::fs::read(&files[number]).unwrap();
            bytes[offset] ^= 1 << (offset % 8);
            std::fs::write(&files[number], bytes).unwrap();
            check_recovery(&folder, &logs, &format!("segment {number}, bit {} of byte {offset}", offset % 8))
                .await;
        }
    }
}

#[tokio::test]
async fn damaged_body_quarantines_only_its_group() {
    let dir = memory_dir();
    let logs = write_crashed_log(dir.path(), false).await;
    let (folder, files) = copy_crashed_log(dir.path());
    let mut bytes = std::fs::read(&files[0]).unwrap();
    let needle = &logs[&1][1].body;
    let offset = bytes.windows(needle.len()).position(|window| window == needle).unwrap();
    bytes[offset + 3] ^= 4;
    std::fs::write(&files[0], bytes).unwrap();
    assert_eq!(check_recovery(&folder, &logs, "flip in group 1").await, 1);

    let (lanes, recovery) = open(&folder, small_options());
    assert_eq!(recovery.quarantined.len(), 1);
    let (group, damage) = &recovery.quarantined[0];
    assert_eq!((*group, damage.scope, damage.offset), (1, DamageScope::Group(1), offset as u64 - 40));
    assert_eq!(damage.file, files[0]);
    let error = lanes.group(1).err().unwrap();
    assert!(error.to_string().contains("0000000001.wal at byte"), "{error}");
    lanes.remove_group(1).await.unwrap();
    append(&lanes.group(1).unwrap(), vec![entry(0, 7, 7)]).await;
    lanes.close().await;
    let (lanes, recovery) = open(&folder, small_options());
    assert!(recovery.quarantined.is_empty(), "{recovery:?}");
    assert_eq!(read_all(&lanes.group(1).unwrap()), [entry(0, 7, 7)]);
}

#[tokio::test]
async fn lost_segment_quarantines_groups_until_removed() {
    let dir = memory_dir();
    let logs = write_crashed_log(dir.path(), false).await;
    for number in 0..2 {
        let (folder, files) = copy_crashed_log(dir.path());
        std::fs::remove_file(&files[number]).unwrap();
        assert_eq!(check_recovery(&folder, &logs, "lost segment").await, 3);
        let (lanes, _) = open(&folder, small_options());
        assert!(
            matches!(lanes.group(1000), Err(Error::Quarantined { .. })),
            "a new group is quarantined too"
        );
        for group in [0, 1, 2] {
            lanes.remove_group(group).await.unwrap();
            append(&lanes.group(group).unwrap(), (0..40).map(|i| entry(i, 5, 100)).collect()).await;
        }
        lanes.close().await;
        for _ in 0..3 {
            // No group depends on the old segments now, so the log deletes them and later recoveries report
            // no quarantine.
            let (lanes, recovery) = open(&folder, small_options());
            assert!(recovery.quarantined.is_empty(), "{recovery:?}");
            assert_eq!(read_all(&lanes.group(2).unwrap()).len(), 40);
            assert!(lanes.group(1000).is_ok());
            lanes.close().await;
        }
        let (lanes, recovery) = open(&folder, small_options());
        assert!(recovery.damage.is_empty(), "the gap is before the oldest segment now");
        lanes.close().await;
    }
}

#[tokio::test]
async fn lane_without_files_is_quarantined() {
    let dir = memory_dir();
    let logs = write_crashed_log(dir.path(), false).await;
    let (folder, _) = copy_crashed_log(dir.path());
    flotilla_env::fs::remove_dir_all(&folder.join("lane-0")).unwrap();
    assert_eq!(check_recovery(&folder, &logs, "no files").await, 3);
    let (lanes, _) = open(&folder, small_options());
    for group in [0, 1, 2] {
        lanes.remove_group(group).await.unwrap();
    }
    append(&lanes.group(0).unwrap(), vec![entry(0, 5, 10)]).await;
    lanes.close().await;
    let (lanes, recovery) = open(&folder, small_options());
    assert!(recovery.quarantined.is_empty());
    assert!(lanes.group(0).is_ok() && lanes.group(1).is_ok());
}

/// A power failure may persist any subset of the pages of an unsynced write.
#[tokio::test]
async fn hole_in_last_run_is_a_torn_tail() {
    let dir = memory_dir();
    let (lanes, _) = open(&dir.path().join("source"), Options { segment_bytes: 64 << 10, ..small_options() });
    let log = lanes.group(1).unwrap();
    append(&log, vec![entry(0, 1, 100)]).await;
    append(&log, (1..6).map(|i| entry(i, 1, 100)).collect()).await;
    append(&log, (6..40).map(|i| entry(i, 1, 100)).collect()).await;
    // The copy may contain the `Durable` record of an idle lane. The test overwrites it with zeros below.
    lanes.close().await;
    copy_folder(&dir.path().join("source"), &dir.path().join("crashed"));
    let (_, files) = copy_crashed_log(dir.path());
    let bytes = std::fs::read(&files[0]).unwrap();
    let find_body = |index| {
        let body = entry(index, 1, 100).body;
        bytes.windows(body.len()).position(|window| window == body).unwrap()
    };
    let end = find_body(39) + 100;
    for (hole, is_torn) in [(20, true), (3, false)] {
        let (folder, files) = copy_crashed_log(dir.path());
        let mut bytes = bytes.clone();
        bytes[end..].fill(0);
        bytes[find_body(hole) - 40..find_body(hole) + 50].fill(0);
        std::fs::write(&files[0], bytes).unwrap();
        let (lanes, recovery) = open(&folder, small_options());
        if is_torn {
            assert_eq!((recovery.torn.len(), recovery.damage.len()), (1, 0), "{recovery:?}");
            let log = lanes.group(1).unwrap();
            assert_eq!(log.state().unwrap().last_index, Some(hole - 1));
            // Records after the hole never reappear.
            append(&log, vec![entry(hole, 2, 100)]).await;
            lanes.close().await;
            let (lanes, recovery) = open(&folder, small_options());
            assert!(recovery.torn.is_empty() && recovery.damage.is_empty());
            assert_eq!(read_all(&lanes.group(1).unwrap()).pop(), Some(entry(hole, 2, 100)));
            lanes.close().await;
        } else {
            assert!(recovery.torn.is_empty(), "{recovery:?}");
            assert_eq!(recovery.quarantined.len(), 1);
        }
    }
}

#[tokio::test]
async fn read_detects_bit_rot_after_opening() {
    let dir = memory_dir();
    let (lanes, _) = open(dir.path(), Options { cache_bytes: 0, ..small_options() });
    let log = lanes.group(1).unwrap();
    append(&log, (0..4).map(|i| entry(i, 1, 100)).collect()).await;
    let file = &segment_files(&dir.path().join("lane-0"))[0];
    let mut bytes = std::fs::read(file).unwrap();
    bytes[64 + 140 + 60] ^= 1;
    std::fs::write(file, bytes).unwrap();
    assert_eq!(log.read(0..1, u64::MAX).unwrap(), [entry(0, 1, 100)]);
    let error = log.read(0..4, u64::MAX).unwrap_err();
    assert!(matches!(&error, Error::Corrupt(damage) if damage.offset == 64 + 140), "{error}");
}

/// The only proof that a damaged record was once valid may be in the torn tail that recovery removes.
#[tokio::test]
async fn damage_before_torn_tail_persists_after_recovery() {
    let dir = memory_dir();
    let (lanes, _) = open(&dir.path().join("source"), Options { segment_bytes: 64 << 10, ..small_options() });
    let log = lanes.group(1).unwrap();
    append(&log, (0..4).map(|i| entry(i, 1, 100)).collect()).await;
    append(&log, (4..10).map(|i| entry(i, 1, 100)).collect()).await;
    lanes.close().await;
    copy_folder(&dir.path().join("source"), &dir.path().join("crashed"));
    let (folder, files) = copy_crashed_log(dir.path());
    let mut bytes = std::fs::read(&files[0]).unwrap();
    let find_body = |index| {
        let body = entry(index, 1, 100).body;
        bytes.windows(body.len()).position(|window| window == body).unwrap()
    };
    let (first, torn, end) = (find_body(0), find_body(3) + 100..find_body(4) + 50, find_body(9) + 100);
    bytes[first - 30] ^= 1;
    bytes[torn].fill(0);
    bytes[end..].fill(0);
    std::fs::write(&files[0], bytes).unwrap();
    for opening in 0..3 {
        let (lanes, recovery) = open(&folder, small_options());
        assert_eq!(recovery.torn.len(), usize::from(opening == 0), "{recovery:?}");
        assert!(matches!(lanes.group(1), Err(Error::Quarantined { .. })), "{opening}: {recovery:?}");
        // Simulate an immediate crash.
        let crashed = dir.path().join(format!("crashed-{opening}"));
        copy_folder(&folder, &crashed);
        lanes.close().await;
        flotilla_env::fs::remove_dir_all(&folder).unwrap();
        std::fs::rename(&crashed, &folder).unwrap();
    }
}

/// Flips a bit first in the last run, and then in the new last run. Recovery has read and synced the second
/// one again.
#[tokio::test]
async fn damage_is_detected_after_torn_tail_was_removed() {
    let dir = memory_dir();
    let (lanes, _) = open(&dir.path().join("source"), Options { segment_bytes: 64 << 10, ..small_options() });
    let log = lanes.group(1).unwrap();
    append(&log, (0..4).map(|i| entry(i, 1, 100)).collect()).await;
    append(&log, (4..10).map(|i| entry(i, 1, 100)).collect()).await;
    lanes.close().await;
    copy_folder(&dir.path().join("source"), &dir.path().join("crashed"));
    let (folder, files) = copy_crashed_log(dir.path());
    let flip = |index, zeros_start: usize| {
        let mut bytes = std::fs::read(&files[0]).unwrap();
        let body = entry(index, 1, 100).body;
        let offset = bytes.windows(body.len()).position(|window| window == body).unwrap();
        bytes[offset + 5] ^= 1;
        bytes[zeros_start..].fill(0);
        std::fs::write(&files[0], bytes).unwrap();
    };
    let bytes = std::fs::read(&files[0]).unwrap();
    let last = entry(9, 1, 100).body;
    flip(4, bytes.windows(last.len()).position(|window| window == last).unwrap() + 100);
    let (lanes, recovery) = open(&folder, small_options());
    assert_eq!((recovery.torn.len(), recovery.damage.len()), (1, 0), "{recovery:?}");
    assert_eq!(lanes.group(1).unwrap().state().unwrap().last_index, Some(3));
    // Simulate an immediate crash.
    let crashed = dir.path().join("at-once");
    copy_folder(&folder, &crashed);
    lanes.close().await;
    flotilla_env::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(&crashed, &folder).unwrap();
    flip(2, bytes.len());
    let (lanes, recovery) = open(&folder, small_options());
    assert_eq!((recovery.torn.len(), recovery.damage.len()), (0, 1), "{recovery:?}");
    assert!(matches!(lanes.group(1), Err(Error::Quarantined { .. })));
}
