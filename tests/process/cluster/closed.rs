//! A cluster that closes all idle replicas, while it loses a node.

use flotilla_proto::shard::NodeRequest;
use flotilla_proto::shard::meta_client::MetaClient;
use flotilla_proto::v1;
use flotilla_tests::api::{collection, number_key, record};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::wait::eventually;

use super::PROGRESS_TIMEOUT;
use crate::summary::wait_for_summary;

const PARTITIONS: u32 = 3;

/// Waits until these nodes have closed all replicas, each with this number of records in all.
async fn wait_until_closed(cluster: &Cluster, nodes: &[usize], records: u64) {
    let closed = eventually("the replicas are complete and closed", PROGRESS_TIMEOUT, async || {
        for node in nodes.iter().map(|index| cluster.node(*index)) {
            let mut meta = MetaClient::connect(node.url()).await.ok()?;
            let closed = meta.node(NodeRequest::default()).await.ok()?.into_inner().closed_replicas;
            let stored: u64 = node.status().await?.replicas.iter().map(|replica| replica.records).sum();
            (closed == u64::from(PARTITIONS) && stored == records).then_some(())?;
        }
        Some(())
    });
    closed.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn closed_replicas_fail_over_and_catch_up_without_requests() {
    let options =
        ClusterOptions { settings: "memory:\n  open_replicas: 0\n", ..ClusterOptions::with_members(3, 1, 1) };
    let mut cluster = Cluster::start(crate::binary(), options).await.unwrap();
    let client = cluster.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: PARTITIONS, ..collection("c", 64, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let records =
        |keys: std::ops::Range<u64>| keys.map(|key| record(number_key(key), vec![1.0; 64], vec![])).collect();
    client.upsert_records("c", records(0..50)).await.unwrap();
    wait_until_closed(&cluster, &[0, 1, 2, 3], 50).await;
    let is_complete = |summary: &v1::SummaryResponse| {
        summary
            .totals
            .and_then(|totals| totals.size)
            .is_some_and(|size| (size.records, size.partitions_missing) == (50, 0))
    };
    wait_for_summary(&client, "the summary counts each closed partition once", is_complete).await;

    cluster.kill9(2);
    client.upsert_records("c", records(50..100)).await.unwrap();
    wait_until_closed(&cluster, &[0, 1, 3], 100).await;

    // Only the notes on disk show that a node lacks records.
    [0, 1, 3].into_iter().for_each(|node| cluster.kill9(node));
    cluster.restart_all().await.unwrap();
    wait_until_closed(&cluster, &[0, 1, 2, 3], 100).await;
    cluster.verify_replicas("c").await.unwrap();
    assert_eq!(client.count_matching("c", None).await.unwrap(), 100);
    assert_eq!(cluster.panics(), Vec::<String>::new());
}
