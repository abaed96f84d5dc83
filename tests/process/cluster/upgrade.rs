//! The upgrade of a cluster, which stops all nodes. With `FLOTILLA_TEST_PREVIOUS`, the cluster starts with
//! that program: see `.ci/previous`. Otherwise only the recorded calls and the crash are tested.

use std::time::Duration;

use flotilla_tests::cluster::member::Member;
use flotilla_tests::cluster::{Cluster, ClusterOptions, SETTLE_TIMEOUT};
use flotilla_tests::process::{command, run};
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest};
use crate::recorded_calls::{Playback, Versions, fixtures};

const STEP: &str = "stop all nodes and routers";

#[track_caller]
fn assert_responses(cluster: &Cluster, collection: &str, file: &str) {
    let fixture = fixtures().join("3fb82550");
    let address = cluster.router(0).address();
    Playback { fixture: &fixture, address, keys: None, collection }.assert_responses(file, Versions::Ignored);
}

async fn create_recorded_collection(cluster: &Cluster, name: &str) {
    assert_responses(cluster, name, "cluster-schema");
    cluster.wait_for_leaders(name, &[]).await.unwrap();
    assert_responses(cluster, name, "cluster-writes");
}

async fn wait_for_step(member: &Member) {
    let probe = async || member.log().contains(STEP).then_some(());
    eventually(&format!("{} names the step", member.name()), SETTLE_TIMEOUT, probe).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn killed_nodes_of_the_last_release_lose_nothing() {
    let first_binary = std::env::var_os("FLOTILLA_TEST_PREVIOUS").map(Into::into);
    let is_upgrade = first_binary.is_some();
    let options = ClusterOptions { first_binary, ..ClusterOptions::with_members(3, 1, 1) };
    let mut test = ClusterTest::start("cluster::upgrade::", options).await;
    test.work.deadline = Duration::from_secs(2);
    if is_upgrade {
        // Only the router of that release can call its nodes. It waits for the leaders itself.
        let spec = Some(flotilla_tests::load::collection(COLLECTION, super::PARTITIONS));
        let request = flotilla_proto::v1::CreateCollectionRequest { spec, exist_ok: false };
        test.cluster.client().await.unwrap().create(request).await.unwrap();
        assert_responses(&test.cluster, "before", "cluster-schema");
        assert_responses(&test.cluster, "before", "cluster-writes");
    } else {
        create_recorded_collection(&test.cluster, "before").await;
    }
    let load = test.load().await;
    test.wait_for_calls(&load, 300).await;
    if is_upgrade {
        // A rolling upgrade stops at its first node. That one has no seeds.
        test.cluster.kill9(0);
        let file = test.cluster.node(0).data().join("meta/CATALOGUE");
        let catalogue = std::fs::read(&file).unwrap();
        let data = test.cluster.node(0).data().to_str().unwrap();
        let alone = run(command(crate::binary(), &["up", "--data", data, "--port", "0"])).unwrap();
        assert!(alone.stderr.contains("belongs to a cluster"), "{}", alone.stderr);
        test.cluster.spawn_node(0).unwrap();
        wait_for_step(test.cluster.node(0)).await;
        test.wait_for_calls(&load, 300).await;
        assert_eq!(std::fs::read(&file).unwrap(), catalogue);
    }
    (0..4).for_each(|index| test.cluster.kill9(index));
    test.cluster.restart_all().await.unwrap();
    if is_upgrade {
        wait_for_step(test.cluster.router(0)).await;
    }
    test.cluster.kill9_router(0);
    test.cluster.restart_router(0).await.unwrap();
    test.cluster.wait_for_leaders(COLLECTION, &[]).await.unwrap();
    test.wait_for_calls(&load, 300).await;
    test.finish(load).await;
    create_recorded_collection(&test.cluster, "after").await;
    for name in ["before", "after"] {
        assert_responses(&test.cluster, name, "cluster-reads");
        test.cluster.verify_replicas(name).await.unwrap();
    }
}
