//! The cluster repairs and balances itself under load, without a command and without a failed call.

use std::collections::BTreeSet;

use flotilla_proto::v1;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::cluster::member::Role;
use flotilla_tests::proxy::BOTH;
use flotilla_tests::wait::eventually;
use flotilla_tests::{http, load, process};

use super::{COLLECTION, ClusterTest, PROGRESS_TIMEOUT, assert_no_failures};

impl ClusterTest {
    /// Runs a command against the first router.
    fn command(&self, args: &[&str]) -> process::Finished {
        let mut command = process::command(crate::binary(), args);
        command.args(["--to", &self.cluster.router(0).url()]);
        process::run(command).unwrap()
    }

    /// Waits until no move runs, and the partitions meet a condition.
    pub(super) async fn wait_for_partitions(
        &self,
        condition: &str,
        holds: impl Fn(&[v1::Partition]) -> bool,
    ) {
        let met = eventually(condition, 2 * PROGRESS_TIMEOUT, async || {
            let partitions = self.cluster.placement(COLLECTION).await.ok()?.partitions;
            (partitions.iter().all(|partition| partition.change.is_none()) && holds(&partitions))
                .then_some(())
        });
        met.await.unwrap();
    }

    /// Waits until the cluster has removed a node.
    pub(super) async fn wait_for_removal(&self, id: u64) {
        let client = self.cluster.client().await.unwrap();
        let removed = eventually("the node is removed", PROGRESS_TIMEOUT, async || {
            client.placement().await.ok()?.nodes.iter().all(|node| node.id != id).then_some(())
        });
        removed.await.unwrap();
    }

    /// Waits until `/readyz` of a node contains `text`.
    pub(super) async fn wait_for_readiness(&self, index: usize, text: &str) {
        let reported = eventually(text, PROGRESS_TIMEOUT, async || {
            let page = http::get(self.cluster.node(index).address(), "/readyz").ok()?;
            (page.body.contains(text) && (page.status == 200) == (text == "ready\n")).then_some(())
        });
        reported.await.unwrap();
    }

    fn assert_healthy(&self, nodes: &str) {
        let health = self.command(&["ctl", "health", "--nodes", nodes, "--wait", "40"]);
        assert_eq!(health.code, Some(0), "{health:?}");
    }
}

fn have_replicas(partitions: &[v1::Partition], count: usize) -> bool {
    partitions.iter().all(|partition| partition.replicas.len() == count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn silent_nodes_lose_their_replicas() {
    let options = ClusterOptions {
        settings: "cluster: {heal_after_seconds: 4}",
        ..ClusterOptions::with_members(4, 1, 2)
    };
    let mut test = ClusterTest::start("cluster::healing::silent", options).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let silent = test.cluster.node(1).id();
    test.cluster.kill9(1);
    test.cluster.kill9(4);
    test.wait_for_partitions("the replicas are on other nodes", |partitions| {
        have_replicas(partitions, 3)
            && partitions.iter().all(|partition| !partition.replicas.contains(&silent))
    })
    .await;
    test.wait_for_removal(test.cluster.node(4).id()).await;
    test.assert_healthy("3");

    // The cluster survives the next failure, also in the meta group.
    test.cluster.kill9(0);
    test.wait_for_calls(&load, 200).await;
    test.create(v1::CollectionSpec { replication_factor: 1, ..load::collection("later", 1) }).await;
    test.cluster.restart(0).await.unwrap();
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn new_nodes_receive_replicas_and_the_replication_factor_changes() {
    let options = ClusterOptions { is_balanced: true, ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::healing::new_nodes", options).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    test.cluster.add(&[Role::Node, Role::Node]).await.unwrap();
    test.wait_for_partitions("each node has at least 2 of the 12 replicas", |partitions| {
        (1..=5)
            .all(|node| partitions.iter().filter(|partition| partition.replicas.contains(&node)).count() >= 2)
    })
    .await;
    let spread = eventually("4 nodes lead the 4 partitions", 2 * PROGRESS_TIMEOUT, async || {
        let leaders = test.cluster.wait_for_leaders(COLLECTION, &[]).await.ok()?;
        (leaders.values().collect::<BTreeSet<_>>().len() == 4).then_some(())
    });
    spread.await.unwrap();

    for factor in [5, 1, 3] {
        let updated = test.command(&["collections", "update", COLLECTION, "--replicas", &factor.to_string()]);
        assert_eq!(updated.code, Some(0), "{updated:?}");
        test.wait_for_partitions("the factor applies", |partitions| have_replicas(partitions, factor)).await;
        test.wait_for_calls(&load, 100).await;
    }
    let rejected = test.command(&["collections", "update", COLLECTION, "--replicas", "4"]);
    assert!(rejected.stderr.contains("must be one of [1, 2, 3, 5], got 4"), "{rejected:?}");
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_node_is_reported_everywhere() {
    let mut test =
        ClusterTest::start("cluster::healing::reported", ClusterOptions::with_members(3, 0, 1)).await;
    test.assert_healthy("3");
    assert!(
        test.command(&["ctl", "health", "--nodes", "4"]).stderr.contains("only 3 of 4 shard nodes answer")
    );
    let router = test.cluster.router(0).address();
    let wait_for_colour = async |colour: &str| {
        let reported = eventually(colour, PROGRESS_TIMEOUT, async || {
            let page = http::get(router, &format!("/collections/{COLLECTION}")).ok()?;
            page.body.contains(&format!(r#""status":"{colour}""#)).then_some(())
        });
        reported.await.unwrap();
    };
    wait_for_colour("green").await;

    let dead = test.cluster.node(2).id();
    test.cluster.kill9(2);
    wait_for_colour("yellow").await;
    let health = test.command(&["ctl", "health"]);
    assert!(
        health.code != Some(0) && health.stderr.contains(&format!("node {dead} does not answer")),
        "{health:?}"
    );
    let report = test.cluster.client().await.unwrap().nodes(v1::NodesRequest {}).await.unwrap();
    assert!(
        report.nodes.iter().all(|node| node.stop_blocked_by.is_empty() == (node.node == dead)),
        "{report:?}"
    );
    let status = test.command(&["ctl", "status"]).stdout;
    assert!(status.contains(&format!("healing: node {dead} is silent")), "{status}");
    let created = test.command(&["collections", "create", "late", "--vector", "default:4"]);
    assert!(created.code == Some(0) && !created.stderr.contains("warning"), "{created:?}");

    test.cluster.restart(2).await.unwrap();
    test.assert_healthy("3");
    let partitions = test.cluster.placement("late").await.unwrap().partitions;
    assert!(have_replicas(&partitions, 3), "{partitions:?}");
    wait_for_colour("green").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_is_ready_only_when_the_leaders_reach_it() {
    let options = ClusterOptions { has_links: true, ..ClusterOptions::with_members(3, 0, 1) };
    let mut test = ClusterTest::start("cluster::healing::readiness", options).await;
    test.wait_for_readiness(2, "ready\n").await;
    test.cluster.terminate(2).await.unwrap();
    // As with an outdated DNS entry: the node reaches the others, but they do not reach it.
    test.cluster.node(2).links().unwrap().peers.hold(&BOTH);
    test.cluster.restart(2).await.unwrap();
    test.wait_for_readiness(2, "has not reached this node").await;
    test.cluster.node(2).links().unwrap().peers.release();
    test.wait_for_readiness(2, "ready\n").await;
    test.assert_healthy("3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn another_node_relays_the_calls_to_an_unreachable_leader() {
    let options = ClusterOptions { has_links: true, ..ClusterOptions::with_members(3, 0, 2) };
    let test = ClusterTest::start("cluster::healing::relay", options).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 100).await;
    let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let link = &test.cluster.node(leader).links().unwrap().data;
    link.hold(&BOTH);
    test.wait_for_calls(&load, 400).await;
    assert!(test.cluster.router(0).log().contains("another node relays the calls"));
    link.release();
    test.wait_for_calls(&load, 100).await;
    assert_no_failures(&test.finish(load).await);
}
