//! A node that runs alone opens its replicas on first use, and closes idle ones.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::{Node, PlacementMap, SlotMove};
use flotilla_model::record::Record;
use flotilla_model::schema::FieldType;
use uuid::Uuid;

use crate::partition::WriteOperation;
use crate::partition::closing::OpenLimits;
use crate::partition::test_node::{
    ReplicaTestNode, SELF, TEST_TIMEOUT, all_keys, linearizable_terms, placement, upsert,
};
use crate::worker;

fn map_of_single_node(partitions: u64) -> PlacementMap {
    PlacementMap { nodes: vec![Node::new(SELF, Uuid::nil(), "inproc")], ..placement(partitions) }
}

fn serving(node: &ReplicaTestNode) -> Vec<PartitionId> {
    node.registry.serving().iter().map(|replica| replica.id()).collect()
}

fn unused(node: &ReplicaTestNode) -> Vec<PartitionId> {
    node.registry.closed_ids().into_iter().filter(|id| node.registry.is_unused(*id)).collect()
}

/// Starts a node that keeps one replica open.
async fn crowded_node(dir: &Path, map: &PlacementMap) -> ReplicaTestNode {
    let limits = OpenLimits { replicas: 1, ..OpenLimits::default() };
    let worker = worker::Options { verify_every: Duration::from_millis(200), ..Default::default() };
    let node = ReplicaTestNode::with_limits(dir, worker, limits);
    node.registry.reconcile(map, true).await;
    node
}

/// Lets the groups hibernate until the condition holds.
async fn wait_until(node: &ReplicaTestNode, condition: impl AsyncFn() -> bool) {
    let deadline = clock::now() + TEST_TIMEOUT;
    while !condition().await {
        assert!(clock::now() < deadline, "open replicas: {:?}", serving(node));
        node.registry.serving().iter().for_each(|replica| _ = replica.group().update_timer());
        clock::sleep(Duration::from_millis(5)).await;
    }
}

async fn close(node: &ReplicaTestNode, id: u64) {
    wait_until(node, async || {
        let replica = node.registry.serving_by_id().remove(&PartitionId(id));
        if let Some(replica) = replica {
            node.registry.close(replica).await;
        }
        node.registry.closed(PartitionId(id)).is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_partitions_have_no_files_and_no_group() {
    let dir = tempfile::tempdir().unwrap();
    let map = map_of_single_node(3);
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    assert_eq!(unused(&node), [1, 2, 3].map(PartitionId));
    assert!(serving(&node).is_empty() && node.lanes.groups().is_empty());
    assert!(!dir.path().join("partitions").exists());
    let (first, second) = tokio::join!(node.replica(2), node.replica(2));
    let first = first.unwrap();
    let second = second.unwrap();
    assert!(Arc::ptr_eq(&first, &second), "concurrent requests open the replica once");
    upsert(&first, 0..10).await.unwrap();
    assert_eq!(unused(&node), [1, 3].map(PartitionId));
    drop((first, second));
    node.close().await;

    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    assert!(serving(&node).is_empty());
    node.registry.open_due().await;
    assert_eq!(serving(&node), [PartitionId(2)]);
    let replica = node.replica(2).await.unwrap();
    assert_eq!(replica.count(None, linearizable_terms()).await.unwrap().0, 10);
    drop(replica);
    node.registry.reconcile(&map_of_single_node(1), true).await;
    assert_eq!((serving(&node), unused(&node)), (vec![], vec![PartitionId(1)]));
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slot_move_opens_unused_partitions() {
    let dir = tempfile::tempdir().unwrap();
    let mut map = map_of_single_node(2);
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    assert_eq!(unused(&node).len(), 2);
    let mut collection = map.collections.first_mut().unwrap();
    collection.epoch.0 += 1;
    collection.slot_move = Some(SlotMove { id: 1, from: PartitionId(1), to: PartitionId(2), slots: vec![0] });
    drop(collection);
    node.registry.reconcile(&map, true).await;
    assert_eq!(serving(&node), [1, 2].map(PartitionId));
    assert_eq!(node.replica(1).await.unwrap().ownership().epoch, map.collections.first().unwrap().epoch);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_replica_without_records_is_closed_and_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let map = map_of_single_node(1);
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    let replica = node.replica(1).await.unwrap();
    let log_index = replica.group().applied();
    let collection = map.collection("c").unwrap();
    wait_until(&node, async || replica.prepare_closing(collection).await.is_some()).await;
    node.registry.close(replica.clone()).await;
    assert_eq!(serving(&node), [PartitionId(1)], "a request still uses it");
    let store = Arc::downgrade(&replica.store);
    drop(replica);
    close(&node, 1).await;
    assert_eq!(unused(&node), [PartitionId(1)]);
    assert!(serving(&node).is_empty());
    wait_until(&node, async || store.strong_count() == 0).await;
    let reopened = node.replica(1).await.unwrap();
    upsert(&reopened, 0..10).await.unwrap();
    assert_eq!(reopened.count(None, linearizable_terms()).await.unwrap().0, 10);
    assert!(reopened.group().applied() > log_index, "the log continues");
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_replicas_open_in_turns_and_share_their_spec() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map_of_single_node(20), true).await;
    let mut requests = Box::pin(futures::future::try_join_all((1..=20).map(|id| node.replica(id))));
    assert!(futures::poll!(&mut requests).is_pending());
    assert!(!unused(&node).is_empty());
    let specs: Vec<_> = requests.await.unwrap().iter().map(|replica| replica.spec()).collect();
    assert!(specs.iter().all(|spec| Arc::ptr_eq(spec, &specs[0])));
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_opens_only_replicas_with_work() {
    let dir = tempfile::tempdir().unwrap();
    let mut map = map_of_single_node(3);
    let node = crowded_node(dir.path(), &map).await;
    for id in [1, 2] {
        upsert(&node.replica(id).await.unwrap(), 0..60).await.unwrap();
        close(&node, id).await;
    }
    upsert(&node.replica(2).await.unwrap(), 60..61).await.unwrap();
    node.close().await;

    let node = crowded_node(dir.path(), &map).await;
    node.registry.open_due().await;
    assert_eq!(serving(&node), [PartitionId(2)], "it was open at the stop");
    let (sizes, cursor) = node.registry.closed_since(0, 10);
    assert!(matches!(&sizes[..], [size] if size.records == 60 && size.stored_bytes > 0), "{sizes:?}");
    close(&node, 2).await;
    let (sizes, _) = node.registry.closed_since(cursor, 10);
    assert!(matches!(&sizes[..], [size] if size.records == 61), "{sizes:?}");

    map.collections.update("c", |collection| collection.spec.fields.insert("n".into(), FieldType::Integer));
    node.registry.reconcile(&map, true).await;
    node.registry.open_due().await;
    assert_eq!(serving(&node), [1, 2].map(PartitionId), "they must index the field");
    close(&node, 1).await;
    map.collections.remove("c");
    node.registry.reconcile(&map, true).await;
    assert!(node.lanes.groups().is_empty() && !dir.path().join("partitions/1").exists());
    assert_eq!(node.registry.closed_totals().disk_bytes, 0);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_replicas_expire_records_and_find_damage() {
    let dir = tempfile::tempdir().unwrap();
    let node = crowded_node(dir.path(), &map_of_single_node(2)).await;
    upsert(&node.replica(1).await.unwrap(), 0..60).await.unwrap();
    close(&node, 1).await;
    std::fs::write(dir.path().join("partitions/1/MANIFEST"), "damage").unwrap();
    let record = Record { expires_at_ms: Some(clock::unix_millis() + 500), ..Record::new(1_u64) };
    let operation = WriteOperation::Upsert(vec![record].into(), None);
    node.replica(2).await.unwrap().write(None, operation, &all_keys()).await.unwrap();
    close(&node, 2).await;
    let upkeep = node.registry.start_upkeep().await;
    wait_until(&node, async || unused(&node) == [PartitionId(2)] && node.registry.quarantined().len() == 1)
        .await;
    upkeep.abort();
    node.close().await;
}
