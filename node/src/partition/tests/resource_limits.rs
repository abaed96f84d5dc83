//! Replicas while memory or disk space is short.

use flotilla_tests::wait::eventually;

use super::super::test_node::*;
use super::super::*;
use crate::resources::{DiskSample, MemoryPurpose};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_pressure_rejects_writes_but_not_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    upsert(&replica, 0..30).await.unwrap();
    node.resources.apply_memory_sample(81, 100);
    let Err(ApiError::Exhausted { what, .. }) = upsert(&replica, 30..40).await else {
        panic!("the write was accepted")
    };
    assert!(what.contains("short of memory"), "{what}");
    let deleted =
        replica.write(None, WriteOperation::Delete(vec![Key::Number(3)]), &all_keys()).await.unwrap();
    assert_eq!(deleted.affected, 1);
    let (found, _) =
        replica.get(vec![Key::Number(4)], RecordParts::default(), linearizable_terms()).await.unwrap();
    assert_eq!(found.len(), 1);
    assert!(replica.store.growing_bytes() > 0);
    assert!(replica.usage().of(MemoryPurpose::Vectors) >= 30 * 2 * 4);
    replica.worker.seal_early().await.unwrap();
    let sealed = eventually("the rows are sealed", TEST_TIMEOUT, async || {
        let usage = replica.usage();
        (replica.store.growing_bytes() == 0 && usage.of(MemoryPurpose::Vectors) == 0).then_some(())
    });
    sealed.await.unwrap();
    // With this limit, the write is small.
    node.resources.apply_memory_sample(99 << 20, 100 << 20);
    upsert(&replica, 30..31).await.unwrap();
    node.resources.apply_memory_sample(50, 100);
    upsert(&replica, 30..40).await.unwrap();

    node.resources.apply_disk_sample(DiskSample { free: 0, total: 100 << 30, ..DiskSample::default() });
    let Err(ApiError::Exhausted { what, .. }) = upsert(&replica, 40..50).await else {
        panic!("the write was accepted")
    };
    assert!(what.contains("short of disk"), "{what}");
    replica.write(None, WriteOperation::Delete(vec![Key::Number(5)]), &all_keys()).await.unwrap();
    drop(replica);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_pressure_stops_graph_builds() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    upsert(&replica, 0..40).await.unwrap();
    node.resources.apply_memory_sample(86, 100);
    replica.worker.seal_early().await.unwrap();
    let sealed = eventually("rows are sealed", TEST_TIMEOUT, async || {
        (replica.store.growing_bytes() == 0).then_some(())
    });
    sealed.await.unwrap();
    replica.worker.cancel_builds();
    let waiting = replica.status().waiting_vectors;
    assert_eq!(waiting, 40, "the vectors are sealed and wait for their graph");
    node.resources.apply_memory_sample(10, 100);
    let built = eventually("graphs are built", TEST_TIMEOUT, async || {
        (replica.status().waiting_vectors == 0).then_some(())
    });
    built.await.unwrap();
    // A worker that waits for memory can still be stopped.
    node.resources.apply_memory_sample(99, 100);
    drop(replica);
    tokio::time::timeout(TEST_TIMEOUT, node.close()).await.unwrap();
}
