//! Process crashes: leaders, a node with new groups, a router, and all nodes at once.

use std::time::Duration;

use flotilla_model::ids::META_GROUP;
use flotilla_proto::v1;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::load;

use super::{COLLECTION, ClusterTest, assert_duration, assert_no_failures, workload_on};

/// On an idle machine the failover takes up to 3 s.
const FAILOVER_MAX: Duration = Duration::from_secs(10);

/// Waits until the restarted node has caught up, so that at most one of three nodes is unavailable.
async fn wait_for_replicas(test: &ClusterTest) {
    flotilla_tests::wait::eventually("replicas nearly caught up", Duration::from_secs(30), async || {
        let placement = test.cluster.placement(COLLECTION).await.ok()?;
        let statuses = test.cluster.statuses().await;
        let is_caught_up = |partition: &flotilla_proto::v1::Partition| {
            let applied: Option<Vec<u64>> = partition
                .replicas
                .iter()
                .map(|node| {
                    let replicas = &statuses.get(node)?.replicas;
                    Some(replicas.iter().find(|r| r.partition == partition.id)?.applied)
                })
                .collect();
            applied.is_some_and(|a| a.iter().max().unwrap_or(&0) - a.iter().min().unwrap_or(&0) < 50)
        };
        placement.partitions.iter().all(is_caught_up).then_some(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leaders_fail_over_under_load() {
    let mut test = ClusterTest::start("cluster::crash::leaders", ClusterOptions::with_members(3, 1, 2)).await;
    let load = test.load().await;
    for _ in 0..crate::kills(1, 3) {
        test.wait_for_calls(&load, 200).await;
        let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
        test.cluster.kill9(leader);
        let failover = test.cluster.measure_failover(COLLECTION, leader).await.unwrap();
        assert_duration("failover after a leader crash", failover, FAILOVER_MAX);
        test.wait_for_calls(&load, 100).await;
        test.cluster.restart(leader).await.unwrap();
        wait_for_replicas(&test).await;
    }
    let history = test.finish(load).await;
    assert_no_failures(&history);
    let (gap, _) = history.longest_gap(|call| call.freshness.is_none());
    assert_duration("longest time without an acknowledged write", gap, FAILOVER_MAX);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn created_collection_survives_node_crash() {
    let mut test = ClusterTest::start("cluster::crash::created", ClusterOptions::with_members(3, 0, 2)).await;
    let leader = test.cluster.leaders().await.get(&META_GROUP.0).copied();
    let victim = (0..3).find(|index| Some(test.cluster.node(*index).id()) != leader).unwrap();
    // Some of the new groups bootstrap on the victim's replica, and the other replicas have not received
    // anything yet.
    let client = test.cluster.client().await.unwrap();
    let spec = Some(load::collection("later", 24));
    client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
    test.cluster.kill9(victim);
    let dead = test.cluster.node(victim).id();
    let partitions = test.cluster.placement("later").await.unwrap().partitions;
    assert!(partitions.iter().any(|partition| partition.replicas.first() == Some(&dead)), "{partitions:?}");
    test.cluster.measure_failover("later", victim).await.unwrap();
    test.work = workload_on("later");
    let load = test.load().await;
    test.wait_for_calls(&load, 400).await;
    test.cluster.restart(victim).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn router_crash_fails_only_running_calls() {
    let mut test = ClusterTest::start("cluster::crash::router", ClusterOptions::with_members(3, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    test.cluster.kill9_router(0);
    test.wait_for_calls(&load, 300).await;
    test.cluster.restart_router(0).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    let history = test.finish(load).await;
    // Each client may lose its running call and one attempt to connect.
    let failures = history.failures().count();
    assert!(failures <= 2 * test.work.clients, "{failures} calls failed because of one dead router");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_nodes_killed_lose_nothing() {
    let mut test = ClusterTest::start("cluster::crash::all", ClusterOptions::with_members(3, 1, 2)).await;
    test.work.deadline = Duration::from_secs(2);
    let load = test.load().await;
    for _ in 0..crate::kills(1, 2) {
        test.wait_for_calls(&load, 300).await;
        (0..4).for_each(|index| test.cluster.kill9(index));
        test.cluster.restart_all().await.unwrap();
        test.cluster.wait_for_leaders(COLLECTION, &[]).await.unwrap();
        test.wait_for_calls(&load, 200).await;
    }
    test.finish(load).await;
}
