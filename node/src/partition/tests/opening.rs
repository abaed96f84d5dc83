//! A node that runs alone opens its replicas on first use.

use std::sync::Arc;

use flotilla_model::ids::PartitionId;
use flotilla_model::placement::{Node, PlacementMap, SlotMove};
use tokio::sync::watch;
use uuid::Uuid;

use crate::partition::test_node::{ReplicaTestNode, SELF, linearizable_terms, placement, upsert};
use crate::worker;

fn map_of_single_node(partitions: u64) -> PlacementMap {
    PlacementMap { nodes: vec![Node::new(SELF, Uuid::nil(), "inproc")], ..placement(partitions) }
}

fn serving(node: &ReplicaTestNode) -> Vec<PartitionId> {
    node.registry.serving().iter().map(|replica| replica.id()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_partitions_have_no_files_and_no_group() {
    let dir = tempfile::tempdir().unwrap();
    let map = map_of_single_node(3);
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    assert_eq!(node.registry.unused(), [1, 2, 3].map(PartitionId));
    assert!(serving(&node).is_empty() && node.lanes.groups().is_empty());
    assert!(!dir.path().join("partitions").exists());
    let (first, second) = tokio::join!(node.replica(2), node.replica(2));
    let first = first.unwrap();
    let second = second.unwrap();
    assert!(Arc::ptr_eq(&first, &second), "concurrent requests open the replica once");
    upsert(&first, 0..10).await.unwrap();
    assert_eq!(node.registry.unused(), [1, 3].map(PartitionId));
    drop((first, second));
    node.close().await;

    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    assert!(serving(&node).is_empty());
    node.registry.open_used().await;
    assert_eq!(serving(&node), [PartitionId(2)]);
    let replica = node.replica(2).await.unwrap();
    assert_eq!(replica.count(None, linearizable_terms()).await.unwrap().0, 10);
    drop(replica);
    node.registry.reconcile(&map_of_single_node(1), true).await;
    assert_eq!((serving(&node), node.registry.unused()), (vec![], vec![PartitionId(1)]));
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slot_move_opens_unused_partitions() {
    let dir = tempfile::tempdir().unwrap();
    let mut map = map_of_single_node(2);
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    assert_eq!(node.registry.unused().len(), 2);
    let collection = &mut map.collections[0];
    collection.epoch.0 += 1;
    collection.slot_move = Some(SlotMove { id: 1, from: PartitionId(1), to: PartitionId(2), slots: vec![0] });
    node.registry.reconcile(&map, true).await;
    assert_eq!(serving(&node), [1, 2].map(PartitionId));
    assert_eq!(node.replica(1).await.unwrap().ownership().epoch, map.collections[0].epoch);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_replica_without_records_is_closed_and_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let map = map_of_single_node(1);
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map, true).await;
    let (_sender, maps) = watch::channel(Arc::new(map));
    let replica = node.replica(1).await.unwrap();
    let log_index = replica.group().applied();
    node.registry.close(&replica, &maps).await;
    assert_eq!(serving(&node), [PartitionId(1)], "it was just used");
    node.registry.close(&replica, &maps).await;
    assert_eq!(node.registry.unused(), [PartitionId(1)]);
    assert!(serving(&node).is_empty());
    drop(replica);
    let reopened = node.replica(1).await.unwrap();
    upsert(&reopened, 0..10).await.unwrap();
    assert_eq!(reopened.count(None, linearizable_terms()).await.unwrap().0, 10);
    assert!(reopened.group().applied() > log_index, "the log continues");
    assert!(!reopened.is_empty_and_quiet());
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_replicas_open_in_turns_and_share_their_spec() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&map_of_single_node(20), true).await;
    let mut requests = Box::pin(futures::future::try_join_all((1..=20).map(|id| node.replica(id))));
    assert!(futures::poll!(&mut requests).is_pending());
    assert!(!node.registry.unused().is_empty());
    let specs: Vec<_> = requests.await.unwrap().iter().map(|replica| replica.spec()).collect();
    assert!(specs.iter().all(|spec| Arc::ptr_eq(spec, &specs[0])));
    node.close().await;
}
