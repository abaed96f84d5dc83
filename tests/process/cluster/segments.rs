//! Followers and read replicas copy the segments of their leader, also after a failover.

use std::collections::BTreeSet;
use std::path::Path;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::cluster::{Cluster, ClusterOptions, SETTLE_TIMEOUT};
use flotilla_tests::http;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::wait::eventually;

use super::ClusterTest;
use super::snapshot::{BULK, DIMS};

const BATCH: u64 = 100;
const BATCHES: u64 = 15;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_replicas_get_the_files_of_one_build() {
    let options =
        ClusterOptions { settings: "storage:\n  seal_rows: 400\n", ..ClusterOptions::with_members(3, 1, 1) };
    let mut test = ClusterTest::start("cluster::segments::", options).await;
    let spec = api::collection(BULK, DIMS as u32, vec![("row", v1::FieldType::Integer)]);
    test.create(v1::CollectionSpec { partitions: 1, ..spec }).await;
    let partition = test.cluster.placement(BULK).await.unwrap().partitions[0].id;
    let client = test.cluster.client().await.unwrap();
    let write = async |batches: std::ops::Range<u64>| {
        // A write with the stored vector would patch its row instead of replacing it.
        let record = |row: u64| {
            let payload = vec![("row", api::int(row as i64)), ("text", api::text("filler ".repeat(40)))];
            api::record(api::number_key(row), unit_vector(row + (batches.start << 32), DIMS), payload)
        };
        for batch in batches.clone() {
            let records = (batch * BATCH..(batch + 1) * BATCH).map(record).collect();
            client.upsert_records(BULK, records).await.unwrap();
        }
    };
    write(0..BATCHES).await;
    let first = wait_for_one_build(&test.cluster, partition).await;

    let leader = test.cluster.node_with_most_leaders(BULK).await.unwrap();
    test.cluster.kill9(leader);
    test.cluster.wait_for_leaders(BULK, &[leader]).await.unwrap();
    // Half of these rows replace earlier ones.
    write(BATCHES / 2..BATCHES / 2 + BATCHES).await;
    test.cluster.restart(leader).await.unwrap();
    test.cluster.wait_until_caught_up(BULK).await.unwrap();
    assert_ne!(wait_for_one_build(&test.cluster, partition).await, first);

    assert_eq!(client.count_matching(BULK, None).await.unwrap(), (BATCHES / 2 + BATCHES) * BATCH);
    test.cluster.verify_replicas(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
    for node in test.cluster.nodes() {
        let metrics = http::get(node.address(), "/metrics").unwrap().body;
        assert!(metrics.contains("flotilla_segment_copies_total{result=\"rejected\"} 0\n"), "{}", node.log());
    }
    assert_eq!(test.cluster.panics(), Vec::<String>::new());
}

/// Waits until all nodes have the same files, including a graph, and returns their names.
async fn wait_for_one_build(cluster: &Cluster, partition: u64) -> BTreeSet<String> {
    let mut last = Vec::new();
    let result = eventually("all replicas have the same segments", SETTLE_TIMEOUT, async || {
        let folders = cluster.nodes().iter().map(|node| node.data().join(format!("partitions/{partition}")));
        last = folders.map(|folder| file_names(&folder)).collect();
        (last[0].contains("graph.0") && last.iter().all(|names| *names == last[0])).then_some(())
    });
    result.await.unwrap_or_else(|error| panic!("{error}: {last:?}"));
    last.remove(0)
}

/// Returns the names of all files below a folder. Those of a payload index are random, and differ in each
/// build.
fn file_names(folder: &Path) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            names.extend(file_names(&entry.path()));
        } else {
            names.insert(entry.file_name().to_string_lossy().into_owned());
        }
    }
    names
}
