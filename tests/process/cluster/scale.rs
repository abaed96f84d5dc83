//! Scale-in: the shard node with the highest ordinal is drained under load, reported as safe to stop, and may
//! rejoin.

use flotilla_proto::v1;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::wait::eventually;
use flotilla_tests::{api, http};

use super::PROGRESS_TIMEOUT;

const RECORDS: u64 = 300;
const SAFE_METRIC: &str = "flotilla_scale_in_safe";
const FLOOR_METRIC: &str = "flotilla_shard_nodes_min";

/// Starts three nodes with ordinals and creates a collection with two replicas per partition.
async fn cluster() -> Cluster {
    let options = ClusterOptions { has_ordinals: true, ..ClusterOptions::with_members(3, 0, 1) };
    let cluster = Cluster::start(crate::binary(), options).await.unwrap();
    let client = cluster.client().await.unwrap();
    let mut spec = api::collection("c", 4, vec![]);
    spec.partitions = 6;
    spec.replication_factor = 2;
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let row = |n: u64| api::record(api::number_key(n), unit_vector(n, 4), vec![("n", api::int(n as i64))]);
    client.upsert_records("c", (0..RECORDS).map(row).collect()).await.unwrap();
    cluster
}

async fn status(cluster: &Cluster) -> Option<v1::StatusResponse> {
    cluster.client().await.ok()?.status(v1::StatusRequest {}).await.ok()
}

async fn scale(cluster: &Cluster, to: Option<u32>) -> Result<v1::StatusResponse, tonic::Status> {
    let response = cluster.client().await.unwrap().scale(v1::ScaleRequest { to }).await?;
    Ok(response.status.unwrap())
}

fn metric(cluster: &Cluster, index: usize, name: &str) -> Option<String> {
    let text = http::get(cluster.node(index).advertised().0, "/metrics").ok()?.body;
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(' ')?.to_owned()))
}

async fn assert_all_records_exist(cluster: &Cluster) {
    assert_eq!(cluster.client().await.unwrap().count_matching("c", None).await.unwrap(), RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_with_highest_ordinal_is_drained_first() {
    let mut cluster = cluster().await;
    let error = scale(&cluster, Some(1)).await.unwrap_err();
    assert!(error.message().contains("at least 2, got 1"), "{error:?}");
    let before = eventually("desired and actual number of nodes match", PROGRESS_TIMEOUT, async || {
        let status = status(&cluster).await?;
        let is_decided = !status.desired_reason.is_empty();
        assert!(
            !is_decided || status.desired_shard_nodes > 0,
            "an autoscaler that follows this status stops all nodes: {status:?}"
        );
        (status.desired_shard_nodes == 3).then_some(status)
    });
    let before = before.await.unwrap();
    assert_eq!((before.shard_nodes, before.shard_nodes_min, before.scale_in_safe), (3, 3, false));
    assert_eq!(before.desired_reason, "unchanged", "{before:?}");

    let requested = scale(&cluster, Some(2)).await.unwrap();
    assert_eq!(
        (requested.target, requested.leaving.len(), requested.leaving[0].ordinal),
        (Some(2), 1, Some(2))
    );
    let drained = eventually("the node with the highest ordinal is released", PROGRESS_TIMEOUT, async || {
        status(&cluster).await.filter(|status| status.scale_in_safe)
    });
    let drained = drained.await.unwrap();
    assert_eq!((drained.shard_nodes_min, drained.shard_nodes, drained.leaving[0].released), (2, 2, true));
    let leaving = drained.leaving[0].node;
    let placement = cluster.placement("c").await.unwrap();
    assert!(placement.partitions.iter().all(|p| !p.replicas.contains(&leaving)), "{placement:?}");
    let is_reported = eventually("the metrics report the released node", PROGRESS_TIMEOUT, async || {
        (metric(&cluster, 0, SAFE_METRIC)? == "1" && metric(&cluster, 0, FLOOR_METRIC)? == "2").then_some(())
    });
    is_reported.await.unwrap();

    let index = cluster.index_of(leaving).unwrap();
    cluster.terminate(index).await.unwrap();
    cluster.apply_and_wait(v1::plan_request::Goal::Remove(leaving)).await.unwrap();
    let remaining = status(&cluster).await.unwrap();
    assert_eq!(
        (remaining.target, remaining.shard_nodes, remaining.shard_nodes_min),
        (None, 2, 2),
        "{remaining:?}"
    );
    assert_all_records_exist(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn prepare_downscale_endpoint_drains_and_can_be_cancelled() {
    let cluster = cluster().await;
    let nodes = cluster.client().await.unwrap().placement().await.unwrap().nodes;
    let highest = nodes.iter().find(|node| node.ordinal == Some(2)).unwrap().id;
    let index = cluster.index_of(highest).unwrap();
    let address = cluster.node(index).advertised().0;
    let request = |method: &str| http::call(address, method, "/prepare-downscale").unwrap();

    assert!(request("GET").body.contains("\"state\":\"stays\""));
    let first = request("POST");
    assert!(first.status == 503 && first.body.contains("draining"), "{first:?}");
    let released = eventually("the node is released", PROGRESS_TIMEOUT, async || {
        let response = request("POST");
        (response.status == 200).then_some(response.body)
    });
    let released = released.await.unwrap();
    assert!(released.contains("\"replicas\":0") && !released.contains("\"timestamp\":0"), "{released}");
    assert_eq!(request("POST").body, released, "the timestamp does not change");

    assert_eq!(request("DELETE").status, 200);
    assert_eq!(request("DELETE").status, 200, "cancelling again is not an error");
    let cancelled = status(&cluster).await.unwrap();
    assert_eq!(
        (cancelled.target, cancelled.shard_nodes, cancelled.shard_nodes_min),
        (None, 3, 3),
        "{cancelled:?}"
    );
    assert!(!cancelled.scale_in_safe);
    assert_all_records_exist(&cluster).await;
}
