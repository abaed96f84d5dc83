//! A paused process keeps its connections, its lease and its state, and then continues as if no time had
//! passed.

use std::time::Duration;

use flotilla_tests::cluster::ClusterOptions;

use super::{COLLECTION, ClusterTest, assert_duration};

/// Longer than any lease or election.
const PAUSE: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn resumed_leader_serves_no_stale_data() {
    let test = ClusterTest::start("cluster::pause::", ClusterOptions::with_members(3, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    test.cluster.pause(leader).unwrap();
    let begin = std::time::Instant::now();
    let failover = test.cluster.measure_failover(COLLECTION, leader).await.unwrap();
    assert_duration("failover after a leader pause", failover, Duration::from_secs(10));
    test.wait_for_calls(&load, 300).await;
    // A fixed delay on purpose: the duration of the pause is an input of this test.
    tokio::time::sleep(PAUSE.saturating_sub(begin.elapsed())).await;
    test.cluster.resume(leader).unwrap();
    test.wait_for_calls(&load, 300).await;
    let history = test.finish(load).await;
    // Each client may lose one call that the node was processing when it was paused.
    let failures = history.failures().count();
    assert!(failures <= test.work.clients, "{failures} calls failed because of one paused node");
}
