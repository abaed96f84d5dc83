//! Tests with a full disk: the lane waits, keeps all accepted writes, and continues.

use flotilla_env::fs::FileOp;
use flotilla_test_env::fault_injection::{Failure, inject};

use super::*;
use crate::Error;

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_waits_for_free_disk_space() {
    for op in [FileOp::Preallocate, FileOp::Create, FileOp::Write] {
        let dir = tempfile::tempdir().unwrap();
        let (lanes, _) = open(dir.path(), small_options());
        let log = lanes.group(1).unwrap();
        append(&log, vec![entry(0, 1, 0)]).await;
        let lane = dir.path().join("lane-0").display().to_string();
        let fault = inject(lane, op, Failure::Full, None);
        let writer = tokio::spawn({
            let log = log.clone();
            async move {
                for index in 1..40 {
                    append(&log, vec![entry(index, 1, 300)]).await;
                }
            }
        });
        // The first failed write may be the `Durable` record after entry 0, before entry 1 exists. Reads
        // continue.
        wait_until(|| log.disk_full_reason().is_some() && read_all(&log).len() >= 2).await;
        assert!(log.disk_full_reason().unwrap().contains("No space"), "{op:?}");
        assert!(log.poison_error().is_none() && fault.failed_calls() > 0);
        drop(fault);
        writer.await.unwrap();
        assert_eq!(log.disk_full_reason(), None);
        assert_eq!(read_all(&log).len(), 40);
        lanes.close().await;
        let (lanes, recovery) = open(dir.path(), small_options());
        assert!(recovery.torn.is_empty() && recovery.damage.is_empty(), "{op:?}: {recovery:?}");
        assert_eq!(read_all(&lanes.group(1).unwrap()).len(), 40, "{op:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_a_full_lane_fails_unwritten_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let log = lanes.group(1).unwrap();
    append(&log, vec![entry(0, 1, 0)]).await;
    let fault = inject(dir.path().join("lane-0").display().to_string(), FileOp::Write, Failure::Full, None);
    let (sender, receiver) = oneshot::channel();
    log.append(vec![entry(1, 1, 0)], move |result| drop(sender.send(result))).await.unwrap();
    wait_until(|| log.disk_full_reason().is_some()).await;
    lanes.close().await;
    assert!(receiver.await.unwrap().is_err());
    drop((fault, lanes));
    let (lanes, recovery) = open(dir.path(), small_options());
    assert!(recovery.damage.is_empty() && recovery.torn.is_empty(), "{recovery:?}");
    assert_eq!(read_all(&lanes.group(1).unwrap()), [entry(0, 1, 0)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_on_full_disk_poisons_lane() {
    let dir = tempfile::tempdir().unwrap();
    let (lanes, _) = open(dir.path(), small_options());
    let log = lanes.group(1).unwrap();
    append(&log, vec![entry(0, 1, 0)]).await;
    let fault = inject(dir.path().join("lane-0").display().to_string(), FileOp::Sync, Failure::Full, Some(1));
    assert!(matches!(log.save_vote(Bytes::new()).await, Err(Error::Poisoned { .. })));
    assert!(matches!(log.save_vote(Bytes::new()).await, Err(Error::Poisoned { .. })));
    assert_eq!(fault.failed_calls(), 1, "the sync must not be repeated");
    assert!(log.poison_error().is_some());
    lanes.close().await;
}
