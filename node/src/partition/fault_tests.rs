//! Faults of a running replica. The replica stops or waits, and the others continue to serve.

use std::path::{Path, PathBuf};

use flotilla_env::fs::FileOp;
use flotilla_model::record::{Key, Record};
use flotilla_storage::quarantine::QUARANTINE_FILE;
use flotilla_test_env::fault_injection::{Failure, inject};

use super::test_node::{ReplicaTestNode, TEST_TIMEOUT, all_keys, linearizable_terms, upsert, wait_stopped};
use super::*;

const ALL: RecordParts =
    RecordParts { payload: true, fields: None, vectors: true, scored: None, bytes_max: None };

/// Waits until `condition` returns true.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            clock::sleep(Duration::from_millis(2)).await;
        }
    };
    assert!(tokio::time::timeout(TEST_TIMEOUT, waiting).await.is_ok(), "{description}");
}

fn is_at_rest(replica: &Replica) -> bool {
    let status = replica.status();
    status.growing_rows == 0 && status.index_progress == 1.0
}

/// Returns a node with partitions 1 and 2, which contain 120 sealed and indexed records each.
async fn sealed(dir: &Path) -> ReplicaTestNode {
    let node = ReplicaTestNode::open(dir, 2).await;
    for id in [1, 2] {
        let replica = node.replica(id).await.unwrap();
        upsert(&replica, 0..120).await.unwrap();
        wait_until("sealed and indexed", || is_at_rest(&replica)).await;
    }
    node
}

async fn count(node: &ReplicaTestNode, id: u64) -> Result<u64, ApiError> {
    let replica = node.replica(id).await?;
    Ok(replica.count(None, linearizable_terms()).await?.0)
}

fn files(dir: &Path, paths: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files(&path, paths) } else { paths.push(path) }
    }
}

fn is_data_loss<T: std::fmt::Debug>(result: &Result<T, ApiError>, text: &str) -> bool {
    matches!(result, Err(ApiError::DataLoss(reason)) if reason.contains(text))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bit_is_repaired_or_quarantines_replica() {
    let dir = tempfile::tempdir().unwrap();
    sealed(dir.path()).await.close().await;
    let folder = dir.path().join("partitions/1");
    let mut paths = Vec::new();
    files(&folder, &mut paths);
    let originals: Vec<Vec<u8>> = paths.iter().map(|path| std::fs::read(path).unwrap()).collect();
    let options = worker::Options { verify_every: Duration::from_millis(1), ..Default::default() };
    let mut found_at_open = 0;
    let mut found_later = 0;
    let mut repaired = 0;
    for path in &paths {
        let original = std::fs::read(path).unwrap();
        if original.is_empty() {
            continue;
        }
        let mut bytes = original.clone();
        bytes[original.len() / 2] ^= 4;
        std::fs::write(path, bytes).unwrap();
        let name = path.strip_prefix(&folder).unwrap().display().to_string();
        // First open with rare background checks, to see which damage is found at open. Then use frequent
        // checks for the rest.
        let node = ReplicaTestNode::open(dir.path(), 2).await;
        let opened = node.replica(1).await.map(drop);
        let node = match &opened {
            Err(_) => node,
            Ok(()) => {
                node.close().await;
                ReplicaTestNode::open_with(dir.path(), 2, options).await
            }
        };
        match (opened, node.replica(1).await) {
            (Err(error), _) => {
                assert!(is_data_loss(&Err::<(), _>(error), "quarantined"), "{name}");
                found_at_open += 1;
            }
            (Ok(()), Ok(replica))
                if name.contains("graph")
                    || name.ends_with("bloom")
                    || name.contains("payload/") && !name.ends_with("rows") =>
            {
                wait_until(&name, || replica.store.verify().is_ok() && is_at_rest(&replica)).await;
                repaired += 1;
            }
            (Ok(()), replica) => {
                // The damage may have been found while the replica was being opened.
                if let Ok(replica) = replica {
                    wait_until(&name, || replica.quarantine_reason().is_some()).await;
                }
                assert!(is_data_loss(&count(&node, 1).await, "damaged"), "{name}");
                found_later += 1;
            }
        }
        assert_eq!(count(&node, 2).await.unwrap(), 120, "{name}: the other partition serves");
        node.close().await;
        // A repair replaces the segment. Also, open replicas have mapped their files, which must not be
        // overwritten.
        std::fs::remove_dir_all(&folder).unwrap();
        for (path, original) in paths.iter().zip(&originals) {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, original).unwrap();
        }
    }
    assert!(
        found_at_open > 3 && found_later > 0 && repaired > 0,
        "{found_at_open} found at open, {found_later} later, {repaired} repaired"
    );
    let node = ReplicaTestNode::open(dir.path(), 2).await;
    assert_eq!(count(&node, 1).await.unwrap(), 120);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_of_damaged_data_quarantines_replica() {
    let dir = tempfile::tempdir().unwrap();
    let node = sealed(dir.path()).await;
    let mut paths = Vec::new();
    files(&dir.path().join("partitions/1"), &mut paths);
    let store = paths.iter().find(|path| path.ends_with("payload/rows")).unwrap();
    // Overwrite the file in place, so that the memory map contains the damage.
    let file = flotilla_env::fs::open_write(store).unwrap();
    file.write_at(&[0xa5; 64], 16).unwrap();
    let replica = node.replica(1).await.unwrap();
    let keys: Vec<Key> = (0..120).map(Key::Number).collect();
    let result = replica.get(keys, ALL, linearizable_terms()).await;
    assert!(is_data_loss(&result, "payload"), "{result:?}");
    assert!(is_data_loss(&count(&node, 1).await, "flotilla export --allow-partial"));
    assert!(is_data_loss(&upsert(&replica, 0..1).await, "quarantined"));
    wait_stopped(&replica).await;
    assert_eq!(count(&node, 2).await.unwrap(), 120);
    upsert(&node.replica(2).await.unwrap(), 0..1).await.unwrap();
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_log_entry_affects_only_its_group() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 3).await;
    for id in [1, 3, 1, 3] {
        let record = Record::new(id).field("text", format!("needle of {id}"));
        let replica = node.replica(id).await.unwrap();
        replica.write(None, WriteOperation::Upsert(vec![record].into(), None), &all_keys()).await.unwrap();
    }
    node.close().await;
    let mut paths = Vec::new();
    files(&dir.path().join("log/lane-1"), &mut paths);
    let path =
        paths.iter().find(|path| path.extension().is_some_and(|extension| extension == "wal")).unwrap();
    let mut bytes = std::fs::read(path).unwrap();
    let position = bytes.windows(11).position(|window| window == b"needle of 1").unwrap();
    bytes[position] ^= 1;
    std::fs::write(path, bytes).unwrap();
    let node = ReplicaTestNode::open(dir.path(), 3).await;
    assert!(is_data_loss(&count(&node, 1).await, ".wal at byte"), "{:?}", count(&node, 1).await);
    assert_eq!(
        (count(&node, 3).await.unwrap(), count(&node, 2).await.unwrap()),
        (1, 0),
        "including the one in the same lane"
    );
    upsert(&node.replica(3).await.unwrap(), 10..12).await.unwrap();
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_log_sync_rejects_writes_until_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 3).await;
    let [one, two, three] =
        [node.replica(1).await.unwrap(), node.replica(2).await.unwrap(), node.replica(3).await.unwrap()];
    for replica in [&one, &two, &three] {
        upsert(replica, 0..10).await.unwrap();
    }
    let lane = dir.path().join("log/lane-1").display().to_string();
    let fault = inject(&lane, FileOp::Sync, Failure::Io, Some(1));
    let is_poisoned = |result: &Result<WriteResult, ApiError>| matches!(result, Err(ApiError::Unavailable(reason)) if reason.contains("poisoned") && reason.contains("restart"));
    let result = upsert(&one, 100..110).await;
    assert!(is_poisoned(&result), "{result:?}");
    // The next sync would succeed, but the log does not try it.
    for replica in [&one, &three] {
        let result = upsert(replica, 0..1).await;
        assert!(is_poisoned(&result), "{result:?}");
        assert_eq!(replica.quarantine_reason(), None, "its stored data is intact");
    }
    assert_eq!(fault.failed_calls(), 1);
    upsert(&two, 10..20).await.unwrap();
    assert_eq!(count(&node, 2).await.unwrap(), 20);
    drop((one, two, three));
    node.close().await;
    let node = ReplicaTestNode::open(dir.path(), 3).await;
    assert_eq!((count(&node, 2).await.unwrap(), count(&node, 3).await.unwrap()), (20, 10));
    assert!(
        [10, 20].contains(&count(&node, 1).await.unwrap()),
        "the failed write is either complete or absent"
    );
    upsert(&node.replica(1).await.unwrap(), 0..1).await.unwrap();
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_rejects_writes_until_space_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 2).await;
    let [one, two] = [node.replica(1).await.unwrap(), node.replica(2).await.unwrap()];
    let lane = dir.path().join("log/lane-1").display().to_string();
    let fault = inject(&lane, FileOp::Preallocate, Failure::Full, None);
    let writer = tokio::spawn({
        let one = one.clone();
        async move {
            let mut done = 0;
            let mut rejected = 0;
            while rejected == 0 {
                match upsert(&one, done * 40..(done + 1) * 40).await {
                    Ok(_) => done += 1,
                    Err(ApiError::Exhausted { what, .. }) if what.contains("No space") => rejected += 1,
                    Err(other) => panic!("{other:?}"),
                }
            }
            done
        }
    });
    wait_until("the log segment is full", || one.group.check_disk_space().is_err()).await;
    // The write that found the disk full waits. Later writes are rejected immediately.
    let result = upsert(&one, 0..1).await;
    assert!(
        matches!(&result, Err(ApiError::Exhausted { what, .. }) if what.contains("once the disk has free space")),
        "{result:?}"
    );
    one.store.view().find(&Key::Number(0)).unwrap().unwrap();
    upsert(&two, 0..10).await.unwrap();
    drop(fault);
    wait_until("the log recovers without a restart", || one.group.check_disk_space().is_ok()).await;
    writer.abort();
    let _ = writer.await;
    // Proposals keep their order: the writer's last one is applied before this one.
    upsert(&one, 0..1).await.unwrap();
    let records = count(&node, 1).await.unwrap();
    assert!(records >= 40 && records % 40 == 0, "{records}");
    drop((one, two));
    node.close().await;
    let node = ReplicaTestNode::open(dir.path(), 2).await;
    assert_eq!(count(&node, 1).await.unwrap(), records);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sealing_continues_after_full_disk() {
    for (op, part) in [
        (FileOp::Write, "seg-"),
        (FileOp::Create, "seg-"),
        (FileOp::Write, "MANIFEST.new"),
        (FileOp::Write, "seg-1/graph.0"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let options = worker::Options { space_pause: Duration::from_millis(1), ..Default::default() };
        let node = ReplicaTestNode::open_with(dir.path(), 1, options).await;
        let replica = node.replica(1).await.unwrap();
        let folder = dir.path().join("partitions/1").display().to_string();
        let fault = inject(format!("{folder}/{part}"), op, Failure::Full, Some(3));
        upsert(&replica, 0..120).await.unwrap();
        wait_until("sealed and indexed", || is_at_rest(&replica)).await;
        assert_eq!(fault.failed_calls(), 3, "{part}");
        assert_eq!((count(&node, 1).await.unwrap(), replica.quarantine_reason()), (120, None));
        replica.store.verify().unwrap();
        node.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_sync_or_rename_quarantines_replica() {
    for (op, part) in [(FileOp::Sync, "seg-"), (FileOp::Sync, "MANIFEST.new"), (FileOp::Rename, "MANIFEST")] {
        let dir = tempfile::tempdir().unwrap();
        let node = ReplicaTestNode::open(dir.path(), 2).await;
        let replica = node.replica(1).await.unwrap();
        let folder = dir.path().join("partitions/1").display().to_string();
        let fault = inject(format!("{folder}/{part}"), op, Failure::Io, Some(1));
        // The write fails only if the fault occurs before the reply.
        let _ = upsert(&replica, 0..120).await;
        wait_until(part, || replica.quarantine_reason().is_some()).await;
        assert_eq!(fault.failed_calls(), 1, "{part}: no retry");
        assert!(is_data_loss(&count(&node, 1).await, part.trim_end_matches(".new")), "{part}");
        upsert(&node.replica(2).await.unwrap(), 0..10).await.unwrap();
        assert_eq!(count(&node, 2).await.unwrap(), 10);
        drop(replica);
        node.close().await;
        let node = ReplicaTestNode::open(dir.path(), 2).await;
        assert!(
            is_data_loss(&count(&node, 1).await, QUARANTINE_FILE),
            "{part}: still quarantined after a restart"
        );
        assert_eq!(count(&node, 2).await.unwrap(), 10);
        node.close().await;
    }
}
