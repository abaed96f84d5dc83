//! Rolling upgrade: each node drains, exits and restarts, one after the other, without a failed call. With
//! `FLOTILLA_TEST_PREVIOUS`, the cluster starts with that binary: see `.ci/previous`.
//!
//! The clients use a router of each version throughout. Between the restarts, both routers also send each
//! kind of write to leaders of both versions, and must return the recorded responses.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_tests::cluster::{Cluster, ClusterOptions, SETTLE_TIMEOUT};
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, assert_duration, assert_no_failures};
use crate::recorded_calls::{Playback, Versions, fixtures};

/// The fixture with the calls and their responses. All later versions must return the same.
const RECORDED: &str = "989ac2f9";
const SHARD_NODES: usize = 3;
const OLD_ROUTER: usize = 0;
const NEW_ROUTER: usize = 1;

#[track_caller]
fn assert_responses(cluster: &Cluster, router: usize, collection: &str, file: &str) {
    let fixture = fixtures().join(RECORDED);
    let address = cluster.router(router).address();
    Playback { fixture: &fixture, address, keys: None, collection }.assert_responses(file, Versions::Ignored);
}

/// Ensures that a collection has leaders of both versions.
async fn wait_until_each_node_leads(cluster: &Cluster, collection: &str) {
    let probe = async || {
        let leaders = cluster.wait_for_leaders(collection, &[]).await.ok()?;
        (BTreeSet::from_iter(leaders.into_values()).len() == SHARD_NODES).then_some(())
    };
    eventually(&format!("each node leads a part of {collection}"), SETTLE_TIMEOUT, probe).await.unwrap();
}

/// Creates and fills one collection through each router, and returns their names.
async fn write_through_both_routers(cluster: &Cluster, upgraded_nodes: usize) -> Vec<String> {
    let mut names = Vec::new();
    for router in [OLD_ROUTER, NEW_ROUTER] {
        let name = format!("upgraded-{upgraded_nodes}-router-{router}");
        assert_responses(cluster, router, &name, "cluster-schema");
        wait_until_each_node_leads(cluster, &name).await;
        assert_responses(cluster, router, &name, "cluster-writes");
        assert_responses(cluster, router, &name, "cluster-reads");
        cluster.verify_replicas(&name).await.unwrap();
        names.push(name);
    }
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rolling_restart_fails_no_call() {
    let first_binary = std::env::var_os("FLOTILLA_TEST_PREVIOUS").map(Into::into);
    let options = ClusterOptions { first_binary, ..ClusterOptions::with_members(SHARD_NODES, 1, 1) };
    let is_upgrade = options.first_binary.is_some();
    let mut test = ClusterTest::start("cluster::rolling::", options).await;
    assert_eq!(test.cluster.add_router().await.unwrap(), NEW_ROUTER);
    test.work.has_increments = !is_upgrade;
    let load = test.load().await;
    let mut collections = Vec::new();
    // The learner is the last one, so it receives writes while all voters support newer commands.
    for index in 0..=SHARD_NODES {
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
        // The leadership returns only after 10 s.
        if is_upgrade {
            wait_until_each_node_leads(&test.cluster, COLLECTION).await;
        }
        // Without an upgrade, each round would test the same versions.
        if is_upgrade || index == 0 {
            collections.extend(write_through_both_routers(&test.cluster, index + 1).await);
        }
    }
    test.wait_for_calls(&load, 100).await;
    assert_no_failures(&test.finish(load).await);
    for name in collections {
        assert_responses(&test.cluster, NEW_ROUTER, &name, "cluster-reads");
        test.cluster.verify_replicas(&name).await.unwrap();
    }
}
