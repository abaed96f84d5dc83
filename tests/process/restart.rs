//! A restart changes no answer: after a drain, without the derived store, after a kill, and in another
//! folder.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;

const COLLECTION: &str = "inventory";
const DIMS: usize = 24;
const ROWS: u64 = 1_600;

fn record(row: u64) -> v1::Record {
    let payload = vec![
        ("name", api::text(format!("vm-{row:04}"))),
        ("cpu", api::int((row % 33) as i64)),
        ("power", api::boolean(row.is_multiple_of(3))),
        ("host", api::map(vec![("rack", api::text(format!("r{}", row % 7)))])),
        ("tags", api::list(vec![api::text(format!("t{}", row % 5)), api::text("all")])),
    ];
    let key = if row.is_multiple_of(2) { api::number_key(row) } else { api::key(format!("vm-{row:04}")) };
    api::record(key, unit_vector(row, DIMS), payload)
}

/// Writes rows in several rounds, so that the data contains sealed, replaced, deleted and growing rows.
async fn fill(client: &Api) {
    use v1::FieldType::{Bool, Integer, Keyword};
    let fields = vec![("name", Keyword), ("cpu", Integer), ("power", Bool), ("host.rack", Keyword)];
    let spec = api::collection(COLLECTION, DIMS as u32, fields);
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let rows: Vec<u64> = (0..ROWS).collect();
    for batch in rows.chunks(100) {
        client.upsert_records(COLLECTION, batch.iter().map(|row| record(*row)).collect()).await.unwrap();
    }
    let overwritten = (0..ROWS).step_by(11).map(record).collect();
    client.upsert_records(COLLECTION, overwritten).await.unwrap();
    let deleted = (0..ROWS).step_by(13).map(|row| record(row).key.unwrap()).collect();
    client.delete_keys(COLLECTION, deleted).await.unwrap();
    let target = Some(v1::delete_request::Target::Filter(api::equal("cpu", api::int(7))));
    let request = v1::DeleteRequest {
        permanent: false,
        sync_term: 0,
        undo_step: 0,
        collection: COLLECTION.into(),
        target,
        request: None,
    };
    client.delete(request).await.unwrap();
}

/// Returns the answers to a fixed set of queries, without coverage, because log indexes grow with each
/// election.
async fn query_results(client: &Api) -> Vec<(String, String)> {
    let filters = [
        None,
        Some(api::equal("power", api::boolean(true))),
        Some(api::between("cpu", Some(api::int(4)), Some(api::int(9)))),
        Some(api::all(vec![
            api::prefix("name", "vm-01"),
            api::not(api::equal("host.rack", api::text("r3"))),
        ])),
        Some(api::one_of("tags", vec![api::text("t1"), api::text("t4")])),
        Some(api::exists("host")),
    ];
    let mut all = Vec::new();
    for (n, filter) in filters.iter().enumerate() {
        let count = client.count_matching(COLLECTION, filter.clone()).await.unwrap();
        all.push((format!("count {n}"), count.to_string()));
        let items = client.scan_all(COLLECTION, filter.clone()).await.unwrap();
        all.extend(
            items.iter().enumerate().map(|(i, item)| (format!("scan {n} item {i}"), format!("{item:?}"))),
        );
        for (query, offset) in [(5, 0), (1_000_000, 0), (1_000_001, 15)] {
            let mut request = api::search(COLLECTION, unit_vector(query, DIMS), 10);
            request.exact = true;
            request.offset = offset;
            request.with_payload = true;
            request.with_vectors = true;
            request.filter = filter.clone();
            let hits = client.search(request).await.unwrap().hits;
            let hits = hits.iter().enumerate();
            all.extend(hits.map(|(i, hit)| (format!("search {n} for {query}, hit {i}"), format!("{hit:?}"))));
        }
    }
    let list = client.list(v1::ListCollectionsRequest::default()).await.unwrap();
    all.push(("collections".to_owned(), format!("{list:?}")));
    all
}

fn assert_same(before: &[(String, String)], after: &[(String, String)], event: &str) {
    assert_eq!(before.len(), after.len(), "{event}: number of answers");
    for (before, after) in before.iter().zip(after) {
        assert_eq!(before, after, "{event}");
    }
}

/// Waits until all sealed vectors are indexed.
async fn wait_for_index(client: &Api) {
    let is_indexed = || async {
        let request = v1::GetCollectionRequest { name: COLLECTION.into() };
        let status = client.collection(request).await.unwrap().status.unwrap();
        (status.index_progress >= 1.0).then_some(())
    };
    eventually("all vectors are indexed", Duration::from_secs(60), is_indexed).await.unwrap();
}

pub(crate) fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_folder(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restart_preserves_all_answers() {
    let dir = crate::folder();
    let settings = crate::small_settings(dir.path());
    let start = |data: &Path| Server::start(crate::binary(), data, &["--config", &settings]).unwrap();
    let data = dir.path().join("data");

    let server = start(&data);
    let client = server.client().await.unwrap();
    fill(&client).await;
    wait_for_index(&client).await;
    let before = query_results(&client).await;
    let collections = before.last().unwrap().clone();
    assert!(collections.1.contains(COLLECTION));
    server.terminate().unwrap();

    let server = start(&data);
    assert_same(&before, &query_results(&server.client().await.unwrap()).await, "after a drain");
    server.terminate().unwrap();

    let derived = data.join("meta").join("derived");
    assert!(derived.is_dir(), "the derived store does not exist at: {}", derived.display());
    std::fs::remove_dir_all(&derived).unwrap();
    let server = start(&data);
    assert_same(&before, &query_results(&server.client().await.unwrap()).await, "without the derived store");
    server.kill9();

    let server = start(&data);
    assert_same(&before, &query_results(&server.client().await.unwrap()).await, "after a kill");
    server.terminate().unwrap();

    let other_folder = dir.path().join("other").join("folder");
    copy_folder(&data, &other_folder);
    std::fs::remove_dir_all(&data).unwrap();
    let server = start(&other_folder);
    let client = server.client().await.unwrap();
    assert_same(&before, &query_results(&client).await, "in another folder");
    client.upsert_records(COLLECTION, vec![record(ROWS + 1)]).await.unwrap();
    assert_eq!(
        client.count_matching(COLLECTION, Some(api::equal("name", api::text("vm-1601")))).await.unwrap(),
        1
    );
    server.terminate().unwrap();
}

/// Graph search returns nearly the same hits as exact search, with and without a filter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn graph_search_agrees_with_exact_search() {
    let dir = crate::folder();
    let settings = crate::small_settings(dir.path());
    let server = Server::start(crate::binary(), &dir.path().join("data"), &["--config", &settings]).unwrap();
    let client = server.client().await.unwrap();
    fill(&client).await;
    wait_for_index(&client).await;
    let filters = [None, Some(api::equal("power", api::boolean(true))), Some(api::equal("cpu", api::int(3)))];
    for filter in filters {
        let mut found = 0;
        let mut expected = 0;
        for query in 0..40 {
            let mut request = api::search(COLLECTION, unit_vector(2_000_000 + query, DIMS), 10);
            request.filter = filter.clone();
            let keys = |response: v1::SearchResponse| -> Vec<v1::Key> {
                response.hits.into_iter().map(|hit| hit.record.unwrap().key.unwrap()).collect()
            };
            let graph = keys(client.search(request.clone()).await.unwrap());
            request.exact = true;
            let exact = keys(client.search(request).await.unwrap());
            assert_eq!(graph.len(), exact.len(), "fewer hits than records that pass {filter:?}");
            expected += exact.len();
            found += exact.iter().filter(|key| graph.contains(key)).count();
        }
        assert!(expected > 0);
        let recall = found as f64 / expected as f64;
        assert!(recall >= 0.95, "recall {recall} with {filter:?}");
    }
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn drain_completes_running_requests() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let server = Server::start(crate::binary(), &data, &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = api::collection(COLLECTION, DIMS as u32, vec![]);
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let is_stopping = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for writer in 0..4_u64 {
        let client = server.client().await.unwrap();
        let is_stopping = is_stopping.clone();
        tasks.push(tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for row in (writer..).step_by(4) {
                match client.upsert_records(COLLECTION, vec![record(row)]).await {
                    Ok(_) => acknowledged.push(row),
                    Err(error) => {
                        assert!(is_stopping.load(Ordering::SeqCst), "before the signal: {error}");
                        break;
                    }
                }
            }
            acknowledged
        }));
    }
    let has_200_records =
        || async { (client.count_matching(COLLECTION, None).await.unwrap() >= 200).then_some(()) };
    eventually("200 records are written", Duration::from_secs(30), has_200_records).await.unwrap();
    is_stopping.store(true, Ordering::SeqCst);
    server.signal_terminate().unwrap();
    let mut acknowledged = Vec::new();
    for task in tasks {
        acknowledged.extend(task.await.unwrap());
    }
    drop(client);
    server.wait_for_drain().unwrap();

    let server = Server::start(crate::binary(), &data, &[]).unwrap();
    let client = server.client().await.unwrap();
    for rows in acknowledged.chunks(1_000) {
        let keys: Vec<v1::Key> = rows.iter().map(|row| record(*row).key.unwrap()).collect();
        let request =
            v1::GetRequest { collection: COLLECTION.into(), keys: keys.clone(), ..Default::default() };
        let found: Vec<v1::Key> =
            client.get(request).await.unwrap().records.into_iter().filter_map(|r| r.key).collect();
        assert_eq!(found, keys, "an acknowledged write is lost");
    }
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_that_moves_under_a_server_keeps_all_writes() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let moved = dir.path().join("moved");
    let config = dir.path().join("flotilla.yaml");
    std::fs::write(&config, "storage: {seal_rows: 200}").unwrap();
    let server = Server::start(crate::binary(), &data, &["--config", config.to_str().unwrap()]).unwrap();
    let client = server.client().await.unwrap().with_deadline(Duration::from_secs(20));
    fill(&client).await;
    let mut acknowledged = client.count_matching(COLLECTION, None).await.unwrap();

    std::fs::rename(&data, &moved).unwrap();
    for first in (ROWS..2 * ROWS).step_by(100) {
        if client.upsert_records(COLLECTION, (first..first + 100).map(record).collect()).await.is_err() {
            break;
        }
        acknowledged += 100;
    }
    let exit = server.wait_for_drain().unwrap_err().to_string();
    assert!(exit.starts_with("ended with exit status: 1") && exit.contains("was deleted or moved"), "{exit}");
    assert!(!data.exists());

    let server = Server::start(crate::binary(), &moved, &[]).unwrap();
    let count = server.client().await.unwrap().count_matching(COLLECTION, None).await.unwrap();
    assert!((acknowledged..=acknowledged + 100).contains(&count), "{count} of {acknowledged} records");
}

#[tokio::test]
async fn node_ends_if_its_folder_moves() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(1, 0, 1)).await.unwrap();
    let data = cluster.node(0).data().to_owned();
    let moved = data.with_extension("moved");
    std::fs::rename(&data, &moved).unwrap();
    let timeout = Duration::from_secs(60);
    eventually("the node ends", timeout, async || cluster.has_exited(0).then_some(())).await.unwrap();
    std::fs::rename(&moved, &data).unwrap();
    cluster.kill9(0);
    cluster.restart(0).await.unwrap();
}
