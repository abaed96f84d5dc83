//! Rolling restart: each node drains, exits and restarts, one after the other, without a failed call.

use std::time::{Duration, Instant};

use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, assert_duration, assert_no_failures};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rolling_restart_fails_no_call() {
    let mut test = ClusterTest::start("cluster::rolling::", ClusterOptions::with_members(3, 1, 2)).await;
    let load = test.load().await;
    for index in 0..4 {
        test.wait_for_calls(&load, 100).await;
        let begin = Instant::now();
        test.cluster.terminate(index).await.unwrap();
        assert_duration("drain", begin.elapsed(), Duration::from_secs(20));
        test.cluster.wait_for_leaders(COLLECTION, &[index]).await.unwrap();
        test.wait_for_calls(&load, 50).await;
        test.cluster.restart(index).await.unwrap();
        // Like an operator, waits until the node is ready before the next restart.
        let address = test.cluster.node(index).address();
        eventually("the node is ready", Duration::from_secs(30), async || {
            let page = flotilla_tests::http::get(address, "/readyz").ok()?;
            (page.status == 200).then_some(())
        })
        .await
        .unwrap();
    }
    test.wait_for_calls(&load, 100).await;
    assert_no_failures(&test.finish(load).await);
}
