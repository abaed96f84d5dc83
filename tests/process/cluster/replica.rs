//! Read replicas: they join under load, catch up, and answer reads of the requested freshness.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::cluster::member::Role;
use flotilla_tests::load::wire_key;
use flotilla_tests::wait::eventually;
use futures::future::join_all;

use super::snapshot::{BULK, DIMS, write_rows};
use super::{COLLECTION, ClusterTest, assert_no_failures};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replica_joins_under_load_and_serves_reads() {
    let mut test = ClusterTest::start("cluster::replica::", ClusterOptions::with_members(3, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 400).await;
    let index = test.cluster.add(&[Role::Replica]).await.unwrap()[0];
    let replica = test.cluster.node(index).id();
    eventually("the replica is a learner of every partition", Duration::from_secs(30), async || {
        let placement = test.cluster.placement(COLLECTION).await.ok()?;
        placement.partitions.iter().all(|p| p.learners.contains(&replica)).then_some(())
    })
    .await
    .unwrap();
    // This loop only checks that the replica answers. The history shows whether its answers are correct.
    for consistency in [v1::Consistency::Any, v1::Consistency::Bounded, v1::Consistency::Linearizable] {
        wait_until_serving(&test, replica, consistency).await;
    }
    test.wait_for_calls(&load, 300).await;
    let history = test.finish(load).await;
    assert_no_failures(&history);
    let is_leader = test.cluster.leaders().await.into_values().any(|node| node == replica);
    assert!(!is_leader, "a read replica is a leader");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn concurrent_searches_use_one_node_each_and_survive_its_loss() {
    let mut test = ClusterTest::start("cluster::replica::", ClusterOptions::with_members(3, 1, 1)).await;
    let spec = api::collection(BULK, DIMS as u32, vec![("row", v1::FieldType::Integer)]);
    test.create(v1::CollectionSpec { partitions: 3, ..spec }).await;
    let client = test.cluster.client().await.unwrap();
    write_rows(&client, 0..100).await;
    let search = async |page: u32| {
        let request = v1::SearchRequest {
            collection: BULK.into(),
            vector: Some(v1::Vector { values: vec![1.0; DIMS], ..Default::default() }),
            offset: page * 10,
            with_payload: true,
            ..Default::default()
        };
        client.search(request).await.unwrap()
    };
    // Returns the nodes that have answered a whole search.
    let read_pages = async || {
        let pages = join_all((0..10).map(search)).await;
        let keys = pages
            .iter()
            .flat_map(|page| &page.hits)
            .map(|hit| format!("{:?}", hit.record.as_ref().unwrap().key));
        assert_eq!(keys.collect::<BTreeSet<_>>().len(), 100);
        let nodes = pages.into_iter().map(|page| page.coverage.unwrap().indexes);
        nodes
            .filter(|all| all.iter().all(|one| one.node == all[0].node))
            .map(|all| all[0].node)
            .collect::<BTreeSet<_>>()
    };
    let wait_for_nodes = async |count| {
        let has_all = async || (read_pages().await.len() == count).then_some(());
        eventually("each node answers whole searches", Duration::from_secs(60), has_all).await.unwrap();
    };
    wait_for_nodes(4).await;
    for (index, remaining) in [(3, 3), (0, 2)] {
        tokio::join!(wait_for_nodes(remaining), async { test.cluster.kill9(index) });
    }
}

async fn wait_until_serving(test: &ClusterTest, replica: u64, consistency: v1::Consistency) {
    let client = test.cluster.client().await.unwrap();
    let read = v1::ReadOptions {
        preference: v1::ReadPreference::Replica.into(),
        consistency: consistency.into(),
        max_lag_ms: if consistency == v1::Consistency::Bounded { 5_000 } else { 0 },
        ..Default::default()
    };
    let request = v1::GetRequest {
        collection: COLLECTION.into(),
        keys: (1..=test.work.keys).map(wire_key).collect(),
        read: Some(read),
        ..Default::default()
    };
    let condition = format!("replica {replica} answers a read with {consistency:?}");
    let mut last = String::new();
    let result = eventually(&condition, Duration::from_secs(20), async || {
        let response = client.get(request.clone()).await;
        last = format!("{:?}", response.as_ref().map(|response| &response.coverage));
        response.ok()?.coverage?.indexes.iter().any(|position| position.node == replica).then_some(())
    });
    result.await.unwrap_or_else(|error| panic!("{error}; the last answer: {last}"));
}
