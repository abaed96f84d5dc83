//! A node loses its data folder and is restarted at once with the same command. It joins with a new id, while
//! the placement map still contains its address for the old one. The cluster then rebuilds its replicas.

use std::time::Duration;

use flotilla_tests::api::Api;
use flotilla_tests::cluster::ClusterOptions;

use super::{COLLECTION, ClusterTest, assert_no_failures};

/// Much less than the default timeout of a call. Without the fault, the calls take milliseconds.
const DEADLINE: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_without_its_data_replaces_its_former_self() {
    let mut test = ClusterTest::start("cluster::lost_folder::", ClusterOptions::with_members(3, 0, 2)).await;
    test.one_client().await.upsert_all().await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    // The first node has no seed: without its folder, it would create another cluster.
    let index = 1;
    let lost = test.cluster.node(index).id();
    let partitions = test.cluster.placement(COLLECTION).await.unwrap().partitions;
    assert!(partitions.iter().any(|partition| partition.replicas.first() == Some(&lost)), "{partitions:?}");
    test.cluster.kill9(index);
    test.cluster.restart_without_data(index).await.unwrap();
    assert_ne!(test.cluster.node(index).id(), lost);
    test.wait_for_calls(&load, 200).await;

    // A new router does not know the leaders. It first calls the preferred ones, and so also the lost
    // replicas.
    let router = test.cluster.add_router().await.unwrap();
    let client = Api::connect(&test.cluster.router(router).url()).await.unwrap().with_deadline(DEADLINE);
    assert!(!client.scan_all(COLLECTION, None).await.unwrap().is_empty());
    client.count_matching(COLLECTION, None).await.unwrap();

    let successor = test.cluster.node(index).id();
    test.wait_for_partitions("the new node has all replicas", |partitions| {
        partitions
            .iter()
            .all(|partition| partition.replicas.len() == 3 && partition.replicas.contains(&successor))
    })
    .await;
    test.wait_for_removal(lost).await;
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
}
