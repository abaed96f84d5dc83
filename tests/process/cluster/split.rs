//! Network partitions: a leader in a minority that clients can still reach, one-way cuts, and a disconnected
//! node.
//!
//! Each test runs inside its own network namespaces.

use std::time::Duration;

use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::cluster::network::{Network, enter};
use flotilla_tests::load::Workload;

use super::{COLLECTION, ClusterTest, assert_duration};

const FAILOVER_MAX: Duration = Duration::from_secs(12);

async fn start(name: &'static str, network: Network) -> (ClusterTest, Workload) {
    let mut test = ClusterTest::start_on(name, ClusterOptions::with_members(3, 0, 2), Some(network)).await;
    // A short timeout, so that clients of an isolated node retry soon.
    test.work.deadline = Duration::from_secs(3);
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    (test, load)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_in_minority_acknowledges_nothing() {
    let Some(network) = enter().unwrap() else { return };
    let (test, load) = start("cluster::split::leader", network).await;
    let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let network = test.cluster.network().unwrap();
    // The routers still reach the isolated leader. It must not answer based on its old leadership.
    network.isolate(leader).unwrap();
    // The isolated node may report itself as leader for a while, so this asks only the other nodes.
    let failover = measure_failover_to_others(&test, leader).await;
    assert_duration("failover after the isolation of a leader", failover, FAILOVER_MAX);
    test.wait_for_calls(&load, 300).await;
    network.rejoin(leader).unwrap();
    test.wait_for_calls(&load, 200).await;
    test.finish(load).await;
}

/// Returns the time until the other nodes lead every partition. Ignores the status of the isolated node.
async fn measure_failover_to_others(test: &ClusterTest, isolated: usize) -> Duration {
    let begin = std::time::Instant::now();
    let placement = test.cluster.placement(COLLECTION).await.unwrap();
    let isolated = test.cluster.node(isolated).id();
    flotilla_tests::wait::eventually("the other nodes lead every partition", FAILOVER_MAX * 2, async || {
        let statuses = test.cluster.statuses().await;
        let others = || statuses.iter().filter(|(node, _)| **node != isolated).flat_map(|(_, s)| &s.replicas);
        let is_led = |id: u64| others().any(|replica| replica.partition == id && replica.is_leader);
        placement.partitions.iter().all(|partition| is_led(partition.id)).then_some(())
    })
    .await
    .unwrap();
    begin.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_way_cuts_do_not_stop_the_cluster() {
    let Some(network) = enter().unwrap() else { return };
    let (test, load) = start("cluster::split::one_way", network).await;
    let network = test.cluster.network().unwrap();
    // The other nodes receive nothing from the leader, which still receives everything.
    let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    others.iter().for_each(|other| network.cut(leader, *other).unwrap());
    assert_duration(
        "failover after cutting the leader's outgoing links",
        measure_failover_to_others(&test, leader).await,
        FAILOVER_MAX,
    );
    test.wait_for_calls(&load, 150).await;
    others.iter().for_each(|other| network.heal(leader, *other).unwrap());
    test.wait_for_calls(&load, 150).await;
    // The leader receives nothing from the other nodes, which still receive everything from it.
    let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    others.iter().for_each(|other| network.cut(*other, leader).unwrap());
    assert_duration(
        "failover after cutting the leader's incoming links",
        measure_failover_to_others(&test, leader).await,
        FAILOVER_MAX,
    );
    test.wait_for_calls(&load, 150).await;
    others.iter().for_each(|other| network.heal(*other, leader).unwrap());
    test.wait_for_calls(&load, 150).await;
    test.finish(load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cut_between_two_nodes_keeps_cluster_available() {
    let Some(network) = enter().unwrap() else { return };
    let (test, load) = start("cluster::split::cut_between", network).await;
    let network = test.cluster.network().unwrap();
    // Cuts the link between the node with most leaders and one follower. Only the third node reaches both.
    let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let follower = (leader + 1) % 3;
    network.cut(leader, follower).unwrap();
    network.cut(follower, leader).unwrap();
    test.wait_for_calls(&load, 300).await;
    network.heal(leader, follower).unwrap();
    network.heal(follower, leader).unwrap();
    test.wait_for_calls(&load, 100).await;
    // Disconnects the node, so that neither nodes nor routers reach it.
    network.set_connected(follower, false).unwrap();
    test.wait_for_calls(&load, 300).await;
    network.set_connected(follower, true).unwrap();
    test.wait_for_calls(&load, 100).await;
    test.finish(load).await;
}
