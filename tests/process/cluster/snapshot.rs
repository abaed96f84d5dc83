//! A node that is down while the others purge their logs recovers through a Raft snapshot and then votes
//! again.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::http;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, assert_no_failures};

pub(super) const BULK: &str = "bulk";
pub(super) const DIMS: usize = 16;
const BATCH: u64 = 100;
/// 1,000 such vectors have 8 MB.
const LARGE_DIMS: u32 = 2_048;
/// Maximum number of records written while the node is down. The test stops earlier, as soon as the required
/// log is purged.
const RECORDS_MAX: u64 = 40_000;
/// Settings under which a few hundred records cause seals and a few thousand cause purges.
const SETTINGS: &str =
    "storage:\n  seal_rows: 200\nlog:\n  lanes: 2\n  segment_bytes: 1048576\nraft:\n  entries_kept: 20\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_behind_purged_log_recovers_by_snapshot() {
    let options = ClusterOptions { settings: SETTINGS, ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::snapshot::", options).await;
    let spec = api::collection(BULK, DIMS as u32, vec![("row", v1::FieldType::Integer)]);
    test.create(v1::CollectionSpec { partitions: 2, ..spec }).await;
    let client = test.cluster.client().await.unwrap();
    write_rows(&client, 0..BATCH * 5).await;
    test.cluster.wait_until_caught_up(BULK).await.unwrap();

    let load = test.load().await;
    let offline = 2;
    let indexes = applied_indexes(&test.cluster, offline).await;
    test.cluster.kill9(offline);
    let mut rows = BATCH * 5;
    while !is_purged(&test.cluster, &indexes) {
        assert!(rows < RECORDS_MAX, "the log is not purged after {rows} records: {indexes:?}");
        write_rows(&client, rows..rows + BATCH).await;
        rows += BATCH;
    }
    println!("the log was purged beyond {indexes:?} after {rows} records");
    test.cluster.restart(offline).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    load.stop().await;
    test.cluster.wait_until_caught_up(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
    test.cluster.verify_replicas(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));

    // With another node down, the quorum requires the recovered node.
    test.cluster.kill9(0);
    test.cluster.wait_for_leaders(COLLECTION, &[0]).await.unwrap();
    test.cluster.wait_for_leaders(BULK, &[0]).await.unwrap();
    assert_eq!(client.count_matching(BULK, None).await.unwrap(), rows);
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    test.cluster.restart(0).await.unwrap();
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn large_batches_and_a_snapshot_cross_slow_links() {
    let options =
        ClusterOptions { settings: SETTINGS, has_links: true, ..ClusterOptions::with_members(3, 0, 1) };
    let mut cluster = Cluster::start(crate::binary(), options).await.unwrap();
    let client = cluster.client().await.unwrap().with_deadline(Duration::from_secs(60));
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection(BULK, LARGE_DIMS, Vec::new()) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    cluster.wait_until_caught_up(BULK).await.unwrap();
    for links in cluster.nodes().iter().filter_map(|node| node.links()) {
        for link in [&links.data, &links.peers] {
            link.limit(5_000_000);
            link.delay(Duration::from_millis(40));
        }
    }
    let offline = (cluster.node_with_most_leaders(BULK).await.unwrap() + 1) % 3;
    let indexes = applied_indexes(&cluster, offline).await;
    cluster.kill9(offline);
    let record = |row| api::record(api::number_key(row), unit_vector(row, LARGE_DIMS as usize), Vec::new());
    // Each batch occupies a link for longer than a router waits for one replica.
    let batches =
        [0..1_000, 1_000..2_000].map(|rows| client.upsert_records(BULK, rows.map(record).collect()));
    futures::future::try_join_all(batches).await.unwrap();
    let mut rows = 2_000;
    while !is_purged(&cluster, &indexes) {
        assert!(rows < RECORDS_MAX, "the log is not purged after {rows} records: {indexes:?}");
        let batches = (rows..rows + 20).map(|row| client.upsert_records(BULK, vec![record(row)]));
        futures::future::try_join_all(batches).await.unwrap();
        rows += 20;
    }
    cluster.restart(offline).await.unwrap();
    cluster.wait_until_caught_up(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
    cluster.verify_replicas(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
}

pub(super) async fn write_rows(client: &Api, rows: std::ops::Range<u64>) {
    let record = |row: u64| {
        let payload = vec![("row", api::int(row as i64)), ("text", api::text("filler ".repeat(40)))];
        api::record(api::number_key(row), unit_vector(row, DIMS), payload)
    };
    client.upsert_records(BULK, rows.map(record).collect()).await.unwrap();
}

/// Returns the applied log index of a node for each partition of the collection.
async fn applied_indexes(cluster: &Cluster, index: usize) -> BTreeMap<u64, u64> {
    let placement = cluster.placement(BULK).await.unwrap();
    let partitions: Vec<u64> = placement.partitions.iter().map(|partition| partition.id).collect();
    let status = eventually("the node returns its status", Duration::from_secs(10), async || {
        cluster.node(index).status().await
    });
    let replicas = status.await.unwrap().replicas.into_iter().filter(|r| partitions.contains(&r.partition));
    replicas.map(|replica| (replica.partition, replica.applied)).collect()
}

/// Returns whether both running nodes have purged their logs beyond these indexes.
fn is_purged(cluster: &Cluster, indexes: &BTreeMap<u64, u64>) -> bool {
    let running = cluster.nodes().iter().filter(|node| node.is_running());
    let pages: Vec<String> =
        running.map(|node| http::get(node.address(), "/metrics").unwrap().body).collect();
    indexes.iter().all(|(partition, index)| {
        let name = format!("flotilla_raft_purged_index{{partition=\"{partition}\"}} ");
        let purged = |page: &String| {
            let sample = page.lines().find_map(|line| line.strip_prefix(&name))?;
            sample.trim().parse::<f64>().ok()
        };
        pages.iter().all(|page| purged(page).unwrap_or(0.0) > *index as f64)
    })
}
