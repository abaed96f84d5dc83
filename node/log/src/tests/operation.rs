//! Tests of a group's log in normal operation: order, limits, marks, segments, failures, and concurrency.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::*;
use crate::{BODY_BYTES_MAX, Error, MARK_BYTES_MAX};

#[tokio::test]
async fn append_is_visible_immediately_and_durable_after_callback() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, recovery) = open(dir.path(), Options::default());
    assert!(recovery.groups.is_empty() && recovery.torn.is_empty() && recovery.damage.is_empty());
    let log = lanes.group(5).unwrap();
    let (sender, receiver) = oneshot::channel();
    log.append(vec![entry(0, 1, 0), entry(1, 1, 100)], move |result| drop(sender.send(result)))
        .await
        .unwrap();
    assert_eq!(read_all(&log), [entry(0, 1, 0), entry(1, 1, 100)]);
    receiver.await.unwrap().unwrap();
    log.save_vote(Bytes::from_static(b"vote")).await.unwrap();
    log.save_committed(Bytes::from_static(b"committed")).unwrap();
    lanes.close().await;
    assert!(matches!(log.save_vote(Bytes::new()).await, Err(Error::Closed)));
    let (lanes, recovery) = open(dir.path(), Options::default());
    assert_eq!(recovery.groups.len(), 1);
    assert!(recovery.torn.is_empty() && recovery.damage.is_empty(), "{recovery:?}");
    let log = lanes.group(5).unwrap();
    assert_eq!(read_all(&log), [entry(0, 1, 0), entry(1, 1, 100)]);
    assert_eq!(log.state().unwrap().last_index, Some(1));
    assert_eq!(log.vote().unwrap().unwrap(), "vote");
    assert_eq!(log.committed().unwrap().unwrap(), "committed");
}

#[tokio::test]
async fn invalid_calls_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let log = lanes.group(1).unwrap();
    append(&log, vec![entry(7, 1, 0), entry(8, 1, 0)]).await;
    let is_rejected =
        |result: Result<(), Error>| matches!(result, Err(Error::NotContiguous { expected: 9, .. }));
    assert!(is_rejected(log.append(vec![entry(8, 1, 0)], |_| {}).await));
    assert!(is_rejected(log.append(vec![entry(10, 1, 0)], |_| {}).await));
    let gap = log.append(vec![entry(9, 1, 0), entry(11, 1, 0)], |_| {}).await;
    assert!(matches!(gap, Err(Error::NotContiguous { expected: 10, got: 11, .. })));
    assert_eq!(log.state().unwrap().last_index, Some(8), "a rejected append must not change the log");
    let long = LogEntry { index: 9, body: Bytes::from(vec![0; BODY_BYTES_MAX + 1]) };
    assert!(matches!(log.append(vec![long], |_| {}).await, Err(Error::TooLarge { .. })));
    let mark = Bytes::from(vec![0; MARK_BYTES_MAX + 1]);
    assert!(matches!(log.save_vote(mark).await, Err(Error::TooLarge { .. })));
    log.purge(7, Bytes::new()).await.unwrap();
    assert!(matches!(log.truncate_after(Some(6)).await, Err(Error::BelowPurge { purged: 7, .. })));
    assert!(matches!(log.truncate_after(None).await, Err(Error::BelowPurge { .. })));
}

#[tokio::test]
async fn purge_beyond_end_moves_first_index() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let log = lanes.group(1).unwrap();
    append(&log, vec![entry(0, 1, 0), entry(1, 1, 0)]).await;
    log.purge(100, Bytes::from_static(b"id")).await.unwrap();
    log.purge(50, Bytes::from_static(b"older")).await.unwrap();
    let state = log.state().unwrap();
    assert_eq!((state.first_index, state.last_index), (101, None));
    assert_eq!(state.purged, Some((100, Bytes::from_static(b"id"))));
    append(&log, vec![entry(101, 1, 0)]).await;
    lanes.close().await;
    let (lanes, recovery) = open(dir.path(), small_options());
    assert!(recovery.damage.is_empty());
    assert_eq!(read_all(&lanes.group(1).unwrap()), [entry(101, 1, 0)]);
}

#[tokio::test]
async fn read_respects_limit_across_cache_and_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let log = lanes.group(1).unwrap();
    for index in 0..200 {
        append(&log, vec![entry(index, 1, 90)]).await;
    }
    assert!(lanes.stats().segments > 5 && lanes.stats().cached_bytes <= 1024, "{:?}", lanes.stats());
    let expected: Vec<_> = (0..200).map(|index| entry(index, 1, 90)).collect();
    assert_eq!(read_all(&log), expected);
    assert_eq!(log.read(190..195, u64::MAX).unwrap(), expected[190..195]);
    assert_eq!(log.read(3..100, 1).unwrap(), expected[3..4], "returns at least one entry");
    assert_eq!(log.read(3..100, 3 * 130 + 5).unwrap(), expected[3..6]);
    assert!(log.read(200..300, 999).unwrap().is_empty());
    let big = entry(200, 1, 10_000);
    append(&log, vec![big.clone()]).await;
    append(&log, vec![entry(201, 1, 0)]).await;
    lanes.close().await;
    let (lanes, recovery) = open(dir.path(), small_options());
    assert!(recovery.torn.is_empty() && recovery.damage.is_empty());
    let log = lanes.group(1).unwrap();
    assert_eq!(read_all(&log)[..200], expected);
    assert_eq!(log.read(200..201, 1).unwrap(), [big], "an entry longer than a segment");
}

#[tokio::test]
async fn callbacks_run_in_order_with_concurrent_groups() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { lanes: 2, queue_records: 16, segment_bytes: 64 << 10, ..Options::default() };
    let (lanes, _) = open(dir.path(), options.clone());
    let mut writers = tokio::task::JoinSet::new();
    for group in 0..16u64 {
        let log = lanes.group(group).unwrap();
        writers.spawn(async move {
            let indexes = Arc::new(Mutex::new(Vec::new()));
            let (sender, receiver) = oneshot::channel();
            let mut sender = Some(sender);
            for index in 0..100 {
                let (indexes, sender) = (indexes.clone(), if index == 99 { sender.take() } else { None });
                let on_flushed = move |result: std::io::Result<()>| {
                    result.unwrap();
                    indexes.lock().push(index);
                    if let Some(sender) = sender {
                        sender.send(()).unwrap();
                    }
                };
                log.append(vec![entry(index, group, 200)], on_flushed).await.unwrap();
            }
            receiver.await.unwrap();
            assert_eq!(*indexes.lock(), (0..100).collect::<Vec<_>>());
        });
    }
    while let Some(result) = writers.join_next().await {
        result.unwrap();
    }
    let stats = lanes.stats();
    assert!(stats.records >= 1600 && stats.syncs < 1600, "several writes must share a sync: {stats:?}");
    lanes.close().await;
    // An existing folder keeps its number of lanes, regardless of the options.
    let (lanes, _) = open(dir.path(), Options { lanes: 7, ..options });
    for group in 0..16 {
        let expected: Vec<_> = (0..100).map(|index| entry(index, group, 200)).collect();
        assert_eq!(read_all(&lanes.group(group).unwrap()), expected);
    }
}

#[tokio::test]
async fn purged_segments_are_deleted_and_marks_kept() {
    let dir = tempfile::tempdir().unwrap();
    let lane = dir.path().join("lane-0");
    let (lanes, _) = open(dir.path(), small_options());
    let log = lanes.group(1).unwrap();
    let idle = lanes.group(2).unwrap();
    idle.save_vote(Bytes::from_static(b"idle vote")).await.unwrap();
    idle.purge(41, Bytes::from_static(b"idle purge")).await.unwrap();
    log.save_vote(Bytes::from_static(b"vote")).await.unwrap();
    log.save_committed(Bytes::from_static(b"committed")).unwrap();
    for round in 0..20 {
        append(&log, (0..20).map(|i| entry(round * 20 + i, 1, 300)).collect()).await;
        log.purge(round * 20 + 18, Bytes::from_static(b"purge")).await.unwrap();
    }
    lanes.close().await;
    let files = segment_files(&lane);
    assert!(files.len() <= 3, "{files:?}");
    assert!(!files[0].ends_with("0000000001.wal"));
    let (lanes, recovery) = open(dir.path(), small_options());
    assert!(recovery.torn.is_empty() && recovery.damage.is_empty(), "{recovery:?}");
    let (log, idle) = (lanes.group(1).unwrap(), lanes.group(2).unwrap());
    assert_eq!(read_all(&log), [entry(399, 1, 300)]);
    assert_eq!(log.state().unwrap().purged, Some((398, Bytes::from_static(b"purge"))));
    assert_eq!(log.vote().unwrap().unwrap(), "vote");
    assert_eq!(log.committed().unwrap().unwrap(), "committed");
    assert_eq!(idle.vote().unwrap().unwrap(), "idle vote");
    assert_eq!(idle.state().unwrap().purged, Some((41, Bytes::from_static(b"idle purge"))));
}

#[tokio::test]
async fn slow_group_does_not_keep_old_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let (slow, busy) = (lanes.group(1).unwrap(), lanes.group(2).unwrap());
    append(&slow, (0..5).map(|i| entry(i, 9, 50)).collect()).await;
    for round in 0..30 {
        append(&busy, (0..20).map(|i| entry(round * 20 + i, 1, 300)).collect()).await;
        busy.purge(round * 20 + 19, Bytes::new()).await.unwrap();
        if round == 10 {
            append(&slow, vec![entry(5, 9, 50)]).await;
        }
    }
    assert!(segment_files(&dir.path().join("lane-0")).len() <= 6);
    let expected: Vec<_> = (0..6).map(|i| entry(i, 9, 50)).collect();
    assert_eq!(read_all(&slow), expected, "the log must return entries that it copied to a later segment");
    lanes.close().await;
    let (lanes, recovery) = open(dir.path(), small_options());
    assert!(recovery.quarantined.is_empty(), "{recovery:?}");
    assert_eq!(read_all(&lanes.group(1).unwrap()), expected);
}

/// The log copied the oldest entries behind newer ones, while entries in between were still in older
/// segments.
#[tokio::test]
async fn slow_group_with_new_entries_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let (slow, busy) = (lanes.group(1).unwrap(), lanes.group(2).unwrap());
    for round in 0..60 {
        append(&slow, vec![entry(round, 9, 50)]).await;
        append(&busy, (0..5).map(|i| entry(round * 5 + i, 1, 300)).collect()).await;
        busy.purge(round * 5 + 4, Bytes::new()).await.unwrap();
        let copy = super::memory_dir();
        super::copy_folder(dir.path(), copy.path());
        let (copied_lanes, recovery) = open(copy.path(), small_options());
        assert!(recovery.quarantined.is_empty(), "round {round}: {recovery:?}");
        let expected: Vec<_> = (0..=round).map(|i| entry(i, 9, 50)).collect();
        assert_eq!(read_all(&copied_lanes.group(1).unwrap()), expected, "round {round}");
        copied_lanes.close().await;
    }
    lanes.close().await;
}

#[tokio::test]
async fn removed_group_does_not_reappear() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let old = lanes.group(1).unwrap();
    append(&old, vec![entry(0, 1, 0)]).await;
    old.save_vote(Bytes::from_static(b"vote")).await.unwrap();
    lanes.remove_group(1).await.unwrap();
    lanes.remove_group(77).await.unwrap();
    assert!(matches!(old.append(vec![entry(1, 1, 0)], |_| {}).await, Err(Error::Removed(1))));
    let new = lanes.group(1).unwrap();
    assert!(matches!(old.vote(), Err(Error::Removed(1))), "the handle belongs to the removed group");
    assert_eq!((new.vote().unwrap(), new.state().unwrap().last_index), (None, None));
    append(&new, vec![entry(3, 2, 0)]).await;
    lanes.close().await;
    let (lanes, _) = open(dir.path(), small_options());
    assert_eq!(lanes.groups(), [1]);
    assert_eq!(read_all(&lanes.group(1).unwrap()), [entry(3, 2, 0)]);
    assert_eq!(lanes.group(1).unwrap().vote().unwrap(), None);
}

#[tokio::test]
async fn failed_sync_poisons_lane_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), Options { lanes: 2, ..small_options() });
    let (log, other) = (lanes.group(0).unwrap(), lanes.group(1).unwrap());
    append(&log, vec![entry(0, 1, 0)]).await;
    lanes.fail_next_sync(0);
    let failures = Arc::new(AtomicU64::new(0));
    let mut receivers = Vec::new();
    for index in 1..50 {
        let (failures, (sender, receiver)) = (failures.clone(), oneshot::channel::<()>());
        let on_flushed = move |result: std::io::Result<()>| {
            failures.fetch_add(u64::from(result.is_err()), Ordering::SeqCst);
            drop(sender);
        };
        match log.append(vec![entry(index, 1, 0)], on_flushed).await {
            Ok(()) => receivers.push(receiver),
            Err(error) => assert!(matches!(error, Error::Poisoned { lane: 0, .. }), "{error}"),
        }
    }
    let accepted = receivers.len() as u64;
    for receiver in receivers {
        let _ = receiver.await;
    }
    assert_eq!(failures.load(Ordering::SeqCst), accepted, "every accepted write must receive the error");
    let error = log.save_vote(Bytes::new()).await.unwrap_err();
    assert!(error.to_string().contains("injected sync failure"), "{error}");
    assert!(matches!(lanes.group(2), Err(Error::Poisoned { .. })));
    append(&other, vec![entry(0, 1, 0)]).await;
    lanes.close().await;
}

#[tokio::test]
async fn folder_is_locked_and_checks_its_format() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let error = Lanes::open(dir.path(), small_options()).err().unwrap();
    assert!(error.to_string().contains("in use"), "{error}");
    append(&lanes.group(1).unwrap(), vec![entry(0, 1, 0)]).await;
    lanes.close().await;
    let format = dir.path().join("FORMAT");
    let text = std::fs::read(&format).unwrap();
    std::fs::write(&format, b"flotilla log 2 lanes 1").unwrap();
    assert!(matches!(Lanes::open(dir.path(), small_options()), Err(crate::OpenError::Format { .. })));
    std::fs::remove_file(&format).unwrap();
    let error = Lanes::open(dir.path(), small_options()).err().unwrap();
    assert!(error.to_string().contains("contains records"), "{error}");
    std::fs::write(&format, text).unwrap();
    assert_eq!(read_all(&open(dir.path(), small_options()).0.group(1).unwrap()).len(), 1);
}

#[tokio::test]
async fn large_batch_is_synced_in_steps_only_beside_other_callers() {
    let contended = Options { is_contended: || true, ..Options::default() };
    for (options, syncs) in [(Options::default(), 1), (contended, 3)] {
        let dir = tempfile::tempdir().unwrap();
        let (lanes, _) = open(dir.path(), Options { lanes: 1, cache_bytes: 0, ..options });
        let log = lanes.group(1).unwrap();
        // This entry keeps the first segment. The next one starts after a sync of its `Durable` record.
        append(&log, vec![entry(1, 1, 10)]).await;
        let before = lanes.stats().syncs;
        let large = entry(2, 1, 2 * flotilla_env::fs::SYNC_STEP_BYTES);
        append(&log, vec![large.clone()]).await;
        assert!((syncs..=syncs + 1).contains(&(lanes.stats().syncs - before)));
        assert!(read_all(&log)[1] == large);
        lanes.close().await;
    }
}
