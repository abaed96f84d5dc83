//! An import that is faster than indexing: the import is throttled, searches scan few unindexed records, the
//! status shows the progress, and one graph remains.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::process::{Service, command};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use flotilla_tests::{api, http};

const ROWS: u64 = 12_000;
const DIMS: usize = 64;
const BACKLOG_MAX: u64 = 2_000;
const SEAL_ROWS: u64 = 1_000;
/// Tolerance: the batches in flight of two workers when the limit is reached, and one segment that is sealed
/// at once.
const BACKLOG_TOLERANCE: u64 = 2 * 100 + SEAL_ROWS;
/// Number of searches for the recall measurement.
const QUERIES: u64 = 40;
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_indexing_throttles_import() {
    let dir = crate::folder();
    let settings = dir.path().join("flotilla.yaml");
    let text = format!(
        "storage:\n  seal_rows: {SEAL_ROWS}\nindex:\n  backlog_max: {BACKLOG_MAX}\n  recall_seconds: 1\n"
    );
    std::fs::write(&settings, text).unwrap();
    let data = dir.path().join("data");
    let args = ["--config", settings.to_str().unwrap()];
    let server = Server::start(crate::binary(), &data, &args).unwrap();
    let client = server.client().await.unwrap();
    let records = dir.path().join("records.jsonl");
    let line = |n| serde_json::json!({"n": n, "v": unit_vector(n, DIMS)}).to_string() + "\n";
    std::fs::write(&records, (0..ROWS).map(line).collect::<String>()).unwrap();
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection("flood", DIMS as u32, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();

    let url = server.url();
    let import_args =
        ["import", "--to", &url, "--collection", "flood", "--records", records.to_str().unwrap()];
    let options = ["--vector-field", "v", "--key", "n", "--workers", "2", "--batch", "100"];
    let import_args: Vec<&str> = import_args.into_iter().chain(options).collect();
    let mut import = Service::spawn(command(crate::binary(), &import_args)).unwrap();
    let query_of = |n, exact, target_recall| v1::SearchRequest {
        exact,
        target_recall,
        explain: true,
        ..api::search("flood", unit_vector(ROWS + n, DIMS), 10)
    };
    let query = |exact, target_recall| query_of(7, exact, target_recall);
    let status = async || {
        let request = v1::GetCollectionRequest { name: "flood".into() };
        client.collection(request).await.unwrap().status.unwrap()
    };
    let mut peak = 0;
    while !import.has_exited() {
        let state = status().await;
        let [indexing] = state.indexing.as_slice() else { panic!("{state:?}") };
        assert!(indexing.waiting_vectors <= BACKLOG_MAX + BACKLOG_TOLERANCE, "{indexing:?}");
        peak = peak.max(indexing.waiting_vectors);
        let scanned = client.search(query(false, None)).await.unwrap().plans[0].unindexed;
        // Searches also scan the records of growing segments.
        assert!(
            scanned <= BACKLOG_MAX + BACKLOG_TOLERANCE + SEAL_ROWS + 2 * 100,
            "{scanned} vectors were scanned"
        );
    }
    println!("at most {peak} vectors waited for the index");
    import.stop().unwrap();
    assert_eq!(client.count_matching("flood", None).await.unwrap(), ROWS);
    let indexed = eventually("all vectors are indexed", TIMEOUT, async || {
        let state = status().await;
        // Growing segments with few records have no index.
        let is_indexed = state.index_progress == 1.0 && state.indexing[0].waiting_vectors == 0;
        (is_indexed && state.unindexed_vectors < SEAL_ROWS).then_some(state)
    });
    let state = indexed.await.unwrap();
    assert_eq!(state.index_eta_ms, Some(0), "{state:?}");
    assert!(state.indexing[0].vectors_per_second.is_some_and(|rate| rate > 0.0), "{state:?}");

    let hits = |response: &v1::SearchResponse| -> Vec<v1::Key> {
        response.hits.iter().filter_map(|hit| hit.record.as_ref()?.key.clone()).collect()
    };
    let exact = hits(&client.search(query(true, None)).await.unwrap());
    let full_recall = client.search(query(false, Some(1.0))).await.unwrap();
    assert_eq!(hits(&full_recall), exact, "{:?}", full_recall.plans);
    // The recall target applies to the mean of many searches. A single search may have half the recall.
    let mut found = 0;
    for n in 0..QUERIES {
        let exact = hits(&client.search(query_of(n, true, None)).await.unwrap());
        let approximate = hits(&client.search(query_of(n, false, Some(0.8))).await.unwrap());
        found += approximate.iter().filter(|key| exact.contains(key)).count() as u64;
    }
    println!("{found} of {} neighbors were found, with a target recall of 0.8", 10 * QUERIES);
    assert!(
        found >= 15 * QUERIES / 2,
        "{found} of {} neighbors were found, with a target recall of 0.8",
        10 * QUERIES
    );
    let merged = eventually("one graph and a few unsealed records remain", TIMEOUT, async || {
        let state = status().await;
        (state.segments <= 2 && state.unindexed_vectors < 128).then_some(())
    });
    merged.await.unwrap();
    let measured = eventually("the server reports a measured recall", TIMEOUT, async || {
        client.search(query(false, None)).await.unwrap();
        let page = http::get(server.address(), "/metrics").unwrap();
        let line = page.body.lines().find(|line| line.starts_with("flotilla_recall_at_k{"))?;
        line.rsplit(' ').next()?.parse::<f64>().ok()
    });
    let recall = measured.await.unwrap();
    assert!((0.5..=1.0).contains(&recall), "{recall}");
    server.terminate().unwrap();
}
