//! Writes wait if they arrive faster than graphs are built, so that searches scan a limited number of
//! vectors.

use std::time::Duration;

use flotilla_model::tenant::qualified_name;
use flotilla_tests::wait::eventually;

use super::super::test_node::*;
use super::super::*;

const BATCH: u64 = 25;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_wait_for_index_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let options = worker::Options { behind_max: Duration::from_millis(100), ..Default::default() };
    let node = ReplicaTestNode::open_with(dir.path(), 1, options).await;
    let replica = node.replica(1).await.unwrap();
    let builds = node.permits.hold_builds().await;
    let mut written = 0;
    let mut rejection = None;
    let mut tries = 0..1_000;
    while rejection.is_none() && written < 100 * BATCH && tries.next().is_some() {
        match upsert(&replica, written..written + BATCH).await {
            Ok(_) => written += BATCH,
            // On a busy machine, rows may have to wait for the disk first.
            Err(error) if error.to_string().contains("wait to be written to disk") => {}
            Err(error) => rejection = Some(error),
        }
    }
    let Some(ApiError::Exhausted { what, .. }) = rejection else { panic!("{rejection:?}") };
    assert!(what.contains("wait for their index"), "{what}");
    let status = replica.status();
    assert!(status.waiting_vectors > BACKLOG_MAX as u64, "{status:?}");
    assert!(
        status.unindexed_vectors <= BACKLOG_MAX as u64 + 100,
        "searches would scan too many vectors: {status:?}"
    );
    assert_eq!((status.records, status.unindexed_vectors), (written, written), "{status:?}");
    // Memory usage and the log stay bounded: segments are sealed even if no graph can be built.
    let sealed = eventually("rows are sealed", TEST_TIMEOUT, async || {
        (replica.status().growing_rows < 50).then_some(())
    });
    sealed.await.unwrap();
    assert_eq!(replica.indexing_progress(&status).1, None, "no graph was built yet");

    drop(builds);
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    let mut next = written;
    while next < written + 10 * BATCH {
        match upsert(&replica, next..next + BATCH).await {
            Ok(_) => next += BATCH,
            Err(error) => assert!(
                matches!(error, ApiError::Exhausted { .. }) && tokio::time::Instant::now() < deadline,
                "{error}"
            ),
        }
    }
    assert_eq!(replica.status().records, next);
    assert!(
        replica.indexing_progress(&replica.status()).0.is_some_and(|rate| rate > 0.0),
        "graphs were built"
    );
    let complete = StoreStatus::default();
    assert_eq!(replica.indexing_progress(&complete).1, Some(Duration::ZERO));
    assert_eq!(replica.indexing_progress(&StoreStatus { stale_records: 1, ..complete }).1, None);
    drop(replica);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_seals_during_a_foreign_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    let running = [node.permits.hold_seal().await, node.permits.hold_seal().await];
    let mut waiting = Box::pin(node.permits.hold_seal());
    assert!(futures::poll!(&mut waiting).is_pending());

    let mut map = placement(1);
    map.collections.first_mut().unwrap().spec.name = qualified_name("acme", "c");
    node.registry.mark_map_current();
    node.registry.reconcile(&map, true).await;
    let replica = node.replica(1).await.unwrap();
    replica.group.wait_ready(TEST_TIMEOUT).await.unwrap();
    upsert(&replica, 0..3 * BATCH).await.unwrap();
    // Only a sealed segment gets a graph.
    let indexed = eventually("rows are sealed", TEST_TIMEOUT, async || {
        (replica.status().unindexed_vectors < 3 * BATCH).then_some(())
    });
    indexed.await.unwrap();
    assert!(futures::poll!(&mut waiting).is_pending());
    drop((waiting, running, replica));
    node.close().await;
}

#[tokio::test]
async fn worker_stops_while_other_builds_hold_all_permits() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    let builds = node.permits.hold_builds().await;
    replica.worker.wake_all();
    tokio::task::yield_now().await;
    tokio::time::timeout(TEST_TIMEOUT, replica.worker.stop()).await.unwrap();
    drop((builds, replica));
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_write_waits_for_the_seals_of_many_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let options = worker::Options { behind_max: TEST_TIMEOUT, ..Default::default() };
    let node = ReplicaTestNode::open_with(dir.path(), 2, options).await;
    let [used, unused] = [node.replica(1).await.unwrap(), node.replica(2).await.unwrap()];
    upsert(&used, 0..1).await.unwrap();
    let mut seals = Vec::new();
    for _ in 0..70 {
        let mut seal = Box::pin(node.permits.hold_seal());
        let turn = futures::poll!(&mut seal);
        seals.push((seal, turn));
    }
    let mut first_write = Box::pin(unused.worker.wait_while_behind());
    assert!(futures::poll!(&mut first_write).is_pending());
    assert!(futures::poll!(Box::pin(used.worker.wait_while_behind())).is_ready());
    drop(seals);
    first_write.await.unwrap();
    node.close().await;
}
