//! Test of the tests: the checkers must detect a cluster that acknowledges writes too early.
//!
//! The variable `FLOTILLA_TEST_BUG=ack-before-commit` makes a leader answer an upsert as soon as it has
//! proposed it. Only builds with the feature `planted` read this variable. The test kills leaders until an
//! acknowledged write is missing.

use flotilla_tests::checker;
use flotilla_tests::cluster::ClusterOptions;

use super::{COLLECTION, ClusterTest};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledgement_before_commit_is_detected() {
    let environment = vec![("FLOTILLA_TEST_BUG", "ack-before-commit".to_owned())];
    let options = ClusterOptions { environment, ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::planted::", options).await;
    let load = test.load().await;
    for round in 1..=crate::kills(6, 6) {
        test.wait_for_calls(&load, 150).await;
        let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
        // The followers are paused, so that they do not receive the leader's new entries before it dies.
        let followers: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        followers.iter().for_each(|index| test.cluster.pause(*index).unwrap());
        let _ = load.wait_for_calls(30, std::time::Duration::from_secs(2)).await;
        test.cluster.kill9(leader);
        followers.iter().for_each(|index| test.cluster.resume(*index).unwrap());
        test.cluster.wait_for_leaders(COLLECTION, &[leader]).await.unwrap();
        test.wait_for_calls(&load, 100).await;
        test.cluster.restart(leader).await.unwrap();
        if let Err(violation) = checker::check(&test.recorder.history()) {
            println!("found after {round} rounds: {violation}");
            return;
        }
    }
    panic!("the checkers did not detect a cluster that acknowledges before it commits");
}
