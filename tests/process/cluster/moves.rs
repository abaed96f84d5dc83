//! Administrative operations: moving replicas, draining and removing nodes, and adding partitions to a
//! collection.

use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_tests::api;
use flotilla_tests::cluster::{Cluster, ClusterOptions};

use super::{COLLECTION, ClusterTest, PARTITIONS, assert_no_failures};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replicas_move_under_load() {
    let test = ClusterTest::start("cluster::moves::replicas", ClusterOptions::with_members(4, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let nodes: Vec<u64> = test.cluster.nodes().iter().map(|node| node.id()).collect();
    for partition in test.cluster.placement(COLLECTION).await.unwrap().partitions {
        // Moves the replica of the preferred leader, which is the hardest case.
        let from = partition.replicas[0];
        let to = *nodes.iter().find(|node| !partition.replicas.contains(node)).unwrap();
        let goal = v1::MoveReplica { partition: partition.id, from, to };
        test.cluster.apply_and_wait(Goal::MoveReplica(goal)).await.unwrap();
        let placement = test.cluster.placement(COLLECTION).await.unwrap();
        let moved = placement.partitions.iter().find(|p| p.id == partition.id).unwrap();
        assert!(moved.replicas.contains(&to) && !moved.replicas.contains(&from), "{moved:?}");
        test.wait_for_calls(&load, 50).await;
    }
    assert_no_failures(&test.finish(load).await);
}

/// The replica receives its history in several appends, and is the only voter in the first ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_replica_returns_to_its_first_node_with_all_records() {
    const RECORDS: u64 = 3_000;
    let test = ClusterTest::start("cluster::moves::returns", ClusterOptions::with_members(3, 0, 1)).await;
    test.create(v1::CollectionSpec {
        replication_factor: 1,
        partitions: 1,
        ..api::collection("large", 2, vec![])
    })
    .await;
    let client = test.cluster.client().await.unwrap();
    for first in (0..RECORDS).step_by(100) {
        let record = |key| {
            api::record(api::number_key(key), vec![1.0, 2.0], vec![("text", api::text("x".repeat(10_000)))])
        };
        client.upsert_records("large", (first..first + 100).map(record).collect()).await.unwrap();
    }
    let partition = test.cluster.placement("large").await.unwrap().partitions.remove(0);
    let first = partition.replicas[0];
    let second = first % 3 + 1;
    for (from, to) in [(first, second), (second, first)] {
        let goal = v1::MoveReplica { partition: partition.id, from, to };
        test.cluster.apply_and_wait(Goal::MoveReplica(goal)).await.unwrap();
        assert_eq!(client.count_matching("large", None).await.unwrap(), RECORDS);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn drain_under_load_fails_no_call() {
    let mut test = ClusterTest::start("cluster::moves::drain", ClusterOptions::with_members(4, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let index = 3;
    let leaving = test.cluster.node(index).id();
    let client = test.cluster.client().await.unwrap();
    let control = async |control: v1::MoveControl| {
        let request = v1::ControlRequest { control: control.into(), ..Default::default() };
        client.control(request).await.unwrap();
    };
    control(v1::MoveControl::Pause).await;
    let queued = test.cluster.apply(Goal::Drain(leaving)).await.unwrap();
    let again = test.cluster.apply(Goal::Drain(leaving)).await.unwrap();
    assert!(!queued.is_empty() && again == queued, "a repeated command waits for the same moves: {again:?}");
    control(v1::MoveControl::Resume).await;
    test.cluster.wait_for_moves(&queued).await.unwrap();
    let placement = test.cluster.placement(COLLECTION).await.unwrap();
    assert!(placement.partitions.iter().all(|p| !p.replicas.contains(&leaving)), "{placement:?}");
    test.cluster.terminate(index).await.unwrap();
    test.cluster.apply_and_wait(Goal::Remove(leaving)).await.unwrap();
    let map = test.cluster.client().await.unwrap().placement().await.unwrap();
    assert!(map.nodes.iter().all(|node| node.id != leaving), "{:?}", map.nodes);
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_node_is_replaced_under_load() {
    let mut test = ClusterTest::start("cluster::moves::dead", ClusterOptions::with_members(4, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let index = 2;
    let dead = test.cluster.node(index).id();
    test.cluster.kill9(index);
    let moves =
        test.cluster.apply_and_wait(Goal::Replace(v1::Replace { node: dead, new_node: 0 })).await.unwrap();
    let placement = test.cluster.placement(COLLECTION).await.unwrap();
    assert!(moves > 0 && placement.partitions.iter().all(|p| !p.replicas.contains(&dead)), "{placement:?}");
    test.cluster.apply_and_wait(Goal::Remove(dead)).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn grow_collection_under_load() {
    let test = ClusterTest::start("cluster::moves::grow", ClusterOptions::with_members(3, 1, 2)).await;
    test.one_client().await.upsert_all().await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let partitions = PARTITIONS + 2;
    let goal = v1::AddPartitions { collection: COLLECTION.into(), partitions };
    test.cluster.apply_and_wait(Goal::AddPartitions(goal)).await.unwrap();
    let placement = test.cluster.placement(COLLECTION).await.unwrap();
    assert_eq!(placement.partitions.len(), partitions as usize);
    test.wait_for_calls(&load, 300).await;
    let history = test.finish(load).await;
    // A client may get back a batch if some of its keys moved to another partition during the call. No other
    // error is allowed.
    let is_aborted =
        |error: &Option<String>| error.as_ref().is_some_and(|error| error.starts_with("Aborted"));
    let other: Vec<String> = history
        .failures()
        .filter(|call| !is_aborted(&call.error))
        .map(|call| format!("\n  {call}"))
        .collect();
    assert!(other.is_empty(), "{} calls failed:{}", other.len(), other.concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_accepts_changes_after_the_removal_of_a_dead_node() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(3, 0, 1)).await.unwrap();
    // The last id, so that the other voters come first.
    let dead = 3;
    let index = cluster.index_of(3).unwrap();
    cluster.kill9(index);
    cluster.apply_and_wait(Goal::Replace(v1::Replace { node: dead, new_node: 0 })).await.unwrap();
    cluster.apply_and_wait(Goal::Remove(dead)).await.unwrap();
    let client = cluster.client().await.unwrap();
    let map = client.placement().await.unwrap();
    assert!(map.nodes.len() == 2 && !map.meta.contains(&dead), "{map:?}");
    let spec = Some(api::collection("c", 4, vec![]));
    client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
}
