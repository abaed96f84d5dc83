//! A cluster moves its segments to an object store and back while it serves, and replaces a node meanwhile.
//! `tests/clients` tests S3 servers and their faults.

use std::path::{Path, PathBuf};

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::{Cluster, ClusterOptions, SETTLE_TIMEOUT};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::wait::eventually;

const NAME: &str = "docs";
const DIMS: usize = 320;
const ROWS: u64 = 1_000;
const SETTINGS: &str =
    "raft: {entries_kept: 0}\nstorage: {upload_seconds: 1, cache_bytes: 400000, reclaim_seconds: 1";

/// Returns all files below a folder.
fn files(folder: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Waits until each node has only stubs for its vectors, or only the files.
async fn wait_for_vectors(cluster: &Cluster, are_remote: bool) {
    let is_complete = |data: &Path| {
        let mut names =
            files(&data.join("partitions")).into_iter().map(|path| path.to_string_lossy().into_owned());
        let vectors: Vec<String> = names.by_ref().filter(|name| name.contains("/vectors.0.")).collect();
        !vectors.is_empty() && vectors.iter().all(|name| name.ends_with(".object") == are_remote)
    };
    let probe = async || cluster.nodes().iter().all(|node| is_complete(node.data())).then_some(());
    eventually("the vectors have moved", SETTLE_TIMEOUT, probe).await.unwrap();
}

/// Restarts one node after the other with these further settings of the storage.
async fn roll(cluster: &mut Cluster, storage: &str) {
    cluster.replace_settings(&format!("{SETTINGS}{storage}}}\n")).unwrap();
    for node in 0..3 {
        cluster.terminate(node).await.unwrap();
        cluster.restart(node).await.unwrap();
        cluster.wait_until_caught_up(NAME).await.unwrap();
    }
}

async fn check_searches(client: &Api) {
    for row in [0, ROWS / 2, ROWS - 1] {
        let request =
            v1::SearchRequest { with_payload: true, ..api::search(NAME, unit_vector(row, DIMS), 1) };
        let hits = client.search(request).await.unwrap().hits;
        assert_eq!(api::int_of(hits[0].record.as_ref().unwrap(), "row"), Some(row as i64));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn running_cluster_turns_object_storage_on_and_off() {
    let bucket = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(3, 0, 1)).await.unwrap();
    let client = cluster.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection(NAME, DIMS as u32, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let record = |row: u64| {
        api::record(api::number_key(row), unit_vector(row, DIMS), vec![("row", api::int(row as i64))])
    };
    client.upsert_records(NAME, (0..ROWS).map(record).collect()).await.unwrap();
    wait_for_vectors(&cluster, false).await;

    roll(&mut cluster, &format!(", objects: {}", bucket.path().display())).await;
    wait_for_vectors(&cluster, true).await;
    check_searches(&client).await;
    let stored: u64 = files(bucket.path()).iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    assert!(stored < 2 * ROWS * DIMS as u64 * 4, "{stored} bytes contain more than one copy");

    cluster.kill9(2);
    cluster.restart_without_data(2).await.unwrap();
    wait_for_vectors(&cluster, true).await;
    cluster.wait_until_caught_up(NAME).await.unwrap();

    roll(&mut cluster, "").await;
    wait_for_vectors(&cluster, false).await;
    eventually("the store is empty", SETTLE_TIMEOUT, async || files(bucket.path()).is_empty().then_some(()))
        .await
        .unwrap();
    check_searches(&client).await;
    // The view of a comparison would keep the objects for 30 s.
    cluster.verify_replicas(NAME).await.unwrap_or_else(|error| panic!("{error:?}"));
    assert_eq!(cluster.panics(), Vec::<String>::new());
}
