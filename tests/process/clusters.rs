//! Searches without options reach the target recall with graphs and with clusters, also after a crash and
//! with a damaged index.

use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;

const DIMS: usize = 64;
const ROWS: u64 = 6_000;
const QUERIES: u64 = 30;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Random directions, which are hard for every index. Half of the vectors are shifted far away, and one value
/// is huge.
fn vector(n: u64) -> Vec<f32> {
    let mut vector: Vec<f32> =
        unit_vector(n, DIMS).iter().map(|value| 8.0 * value + 30.0 * (n % 2) as f32).collect();
    vector[3] += if n == 17 { 1e6 } else { 0.0 };
    vector
}

async fn load(client: &Api) {
    let mut spec = v1::CollectionSpec { partitions: 1, ..api::collection("c", DIMS as u32, vec![]) };
    spec.vectors.values_mut().for_each(|vector| vector.set_distance(v1::Distance::Euclidean));
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    for start in (0..ROWS).step_by(1_000) {
        let record = |n| api::record(api::number_key(n), vector(n), vec![("n", api::int(n as i64))]);
        client.upsert_records("c", (start..start + 1_000).map(record).collect()).await.unwrap();
    }
}

async fn wait_for_one_index(client: &Api) {
    let indexed = eventually("one segment with an index remains", TIMEOUT, async || {
        let status = client.collection(v1::GetCollectionRequest { name: "c".into() }).await.ok()?.status?;
        (status.segments == 1 && status.unindexed_vectors == 0).then_some(())
    });
    indexed.await.unwrap();
}

/// Checks the recall of searches without options, with and without a filter. Returns the plan of the last one
/// without.
async fn assert_recall(client: &Api) -> String {
    let keys = |response: &v1::SearchResponse| -> Vec<v1::Key> {
        response.hits.iter().filter_map(|hit| hit.record.as_ref()?.key.clone()).collect()
    };
    let mut plan = String::new();
    for filter in [Some(api::between("n", None, Some(api::int(2_000)))), None] {
        let mut found = 0;
        for n in ROWS..ROWS + QUERIES {
            let request = v1::SearchRequest {
                filter: filter.clone(),
                explain: true,
                ..api::search("c", vector(n), 10)
            };
            let exact =
                keys(&client.search(v1::SearchRequest { exact: true, ..request.clone() }).await.unwrap());
            let response = client.search(request).await.unwrap();
            found += keys(&response).iter().filter(|key| exact.contains(key)).count() as u64;
            plan.clone_from(&response.plans[0].plan);
        }
        assert!(found * 100 >= 97 * 10 * QUERIES, "{found} of {} with {plan} and {filter:?}", 10 * QUERIES);
    }
    plan
}

fn index_files(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let is_index = |path: &PathBuf| path.file_name().is_some_and(|name| name == "graph.0");
    paths
        .flat_map(|path| if path.is_dir() { index_files(&path) } else { vec![path] })
        .filter(is_index)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn graph_reaches_the_target_recall_despite_offsets() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = server.client().await.unwrap();
    load(&client).await;
    wait_for_one_index(&client).await;
    assert_recall(&client).await;
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clusters_survive_a_crash_and_a_damaged_file() {
    let dir = crate::folder();
    let settings = dir.path().join("flotilla.yaml");
    let text = "storage:\n  seal_rows: 1000\nindex:\n  graph_vectors_max: 0\n  backlog_max: 8000\n";
    std::fs::write(&settings, text).unwrap();
    let data = dir.path().join("data");
    let start = || Server::start(crate::binary(), &data, &["--config", settings.to_str().unwrap()]).unwrap();
    let server = start();
    load(&server.client().await.unwrap()).await;
    // Indexes and merges are still due.
    server.kill9();

    let server = start();
    let client = server.client().await.unwrap();
    assert_eq!(client.count_matching("c", None).await.unwrap(), ROWS);
    assert_recall(&client).await;
    wait_for_one_index(&client).await;
    assert_eq!(assert_recall(&client).await, "clusters");
    let merged = eventually("the merged segments are removed", TIMEOUT, async || {
        <[PathBuf; 1]>::try_from(index_files(&data)).ok()
    });
    let [file] = merged.await.unwrap();
    server.terminate().unwrap();

    // The merge can have updated an index, so only the second new build must equal the earlier file.
    for is_new_build in [false, true] {
        let intact = std::fs::read(&file).unwrap();
        let mut damaged = intact.clone();
        damaged[intact.len() / 4..intact.len() / 2].fill(0);
        std::fs::write(&file, &damaged).unwrap();
        let server = start();
        let client = server.client().await.unwrap();
        // The first periodic check is minutes away, so the searches must find the damage.
        assert_recall(&client).await;
        let rebuilt = eventually("the index is built again", TIMEOUT, async || {
            std::fs::read(&file)
                .ok()
                .filter(|bytes| if is_new_build { *bytes == intact } else { *bytes != damaged })
        });
        rebuilt.await.unwrap();
        wait_for_one_index(&client).await;
        assert_eq!(assert_recall(&client).await, "clusters");
        server.terminate().unwrap();
    }
}
