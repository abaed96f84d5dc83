//! Small requests whose results would be huge fail before they allocate them, and large ordinary writes
//! succeed.

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::process::{command, run};
use flotilla_tests::server::Server;
use serde_json::{Value, json};

use crate::qdrant::Rest;

fn start(dir: &tempfile::TempDir, arguments: &[&str]) -> (Server, Rest) {
    let server = Server::start(crate::binary(), &dir.path().join("data"), arguments).unwrap();
    let rest = Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {"size": 1, "distance": "Dot"}}));
    (server, rest)
}

fn upsert(rest: &Rest, payloads: Vec<Value>) {
    let ids: Vec<usize> = (0..payloads.len()).collect();
    let batch = json!({"ids": ids, "vectors": vec![[1]; ids.len()], "payloads": payloads});
    rest.write("PUT /collections/c/points", json!({"batch": batch}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_in_groups_and_highlights_are_limited() {
    let dir = crate::folder();
    let (server, rest) = start(&dir, &[]);
    let client = server.client().await.unwrap();
    upsert(&rest, vec![json!({"big": "x".repeat(900_000), "many": (0..100).collect::<Vec<u32>>()})]);
    let grouped = v1::SearchRequest {
        group_by: "many".into(),
        group_size: 1,
        with_payload: true,
        ..api::search("c", vec![1.0], 100)
    };
    let status = client.search(grouped).await.unwrap_err();
    assert!(status.message().contains("belong to several groups"), "{status:?}");

    rest.write("PUT /collections/c/index", json!({"field_name": "t", "field_schema": "text"}));
    upsert(&rest, vec![json!({"t": "a ".repeat(2_500)}); 250]);
    let text = Some(v1::TextQuery { field: "t".into(), query: "a".into(), ..Default::default() });
    let highlight = Some(v1::Highlight {
        text: None,
        fragments: 100,
        length: 10_000,
        before: Some("<".repeat(64)),
        after: Some(">".repeat(64)),
    });
    let search = v1::SearchRequest { vector: None, text, highlight, ..api::search("c", vec![], 250) };
    let status = client.search(search).await.unwrap_err();
    assert!(status.message().contains("bytes of passages"), "{status:?}");
    server.terminate().unwrap();
}

#[test]
fn aggregation_over_lists_stops_at_its_memory_limit() {
    let dir = crate::folder();
    let settings = dir.path().join("flotilla.yaml");
    std::fs::write(&settings, "memory:\n  max_heap_mb: 256\n").unwrap();
    let (server, rest) = start(&dir, &["--config", settings.to_str().unwrap()]);
    let payload = |n: u32| json!({"l": (n * 300..n * 300 + 300).collect::<Vec<u32>>(), "k": (0..300).collect::<Vec<u32>>()});
    upsert(&rest, (0..400).map(payload).collect());
    let args = ["aggregate", "--to", &server.url(), "--collection", "c", "--by", "l", "--percentiles", "k"];
    let finished = run(command(crate::binary(), &args)).unwrap();
    let needed =
        finished.stderr.split("the request needs at least ").nth(1).and_then(|rest| rest.split(' ').next());
    assert!(needed.is_some_and(|bytes| bytes.parse::<u64>().unwrap() < 136 << 20), "{finished:?}");
    server.terminate().unwrap();
}

#[test]
#[ignore = "slow"]
fn batches_of_nested_payloads_are_written_and_merged() {
    let dir = crate::folder();
    let (server, rest) = start(&dir, &[]);
    let words = vec![json!({"t": "ab", "s": 1, "e": 2}); 40];
    upsert(&rest, vec![json!({"w": words}); 1_000]);
    let file = dir.path().join("more.jsonl");
    std::fs::write(
        &file,
        (0..1_000).map(|id| format!("{}\n", json!({"id": id, "v": words}))).collect::<String>(),
    )
    .unwrap();
    let mut import =
        command(crate::binary(), &["import", "--to", &server.url(), "--collection", "c", "--mode", "merge"]);
    import.args(["--key", "id", "--records"]).arg(file);
    let finished = run(import).unwrap();
    assert_eq!(finished.code, Some(0), "{finished:?}");
    assert_eq!(rest.get("/collections/c/points/999")["payload"], json!({"id": 999, "v": words, "w": words}));
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terms_that_each_partition_would_omit_are_counted() {
    const RECORDS: i64 = 8;
    const OWN_VALUES: i64 = 10_001;
    let dir = crate::folder();
    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: 4, ..api::collection("c", 1, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    // Each pair of records shares a value, which is last among those with one record in a partition.
    let shared = |a: i64, b: i64| RECORDS * (OWN_VALUES + a.min(b)) + a.max(b);
    let record = |n: i64| {
        let pairs = (0..RECORDS).filter(|other| *other != n).map(|other| shared(n, other));
        let values = (n * OWN_VALUES..(n + 1) * OWN_VALUES).chain(pairs).map(api::int).collect();
        api::record(api::number_key(n as u64), vec![1.0], vec![("v", api::list(values))])
    };
    client.upsert_records("c", (0..RECORDS).map(record).collect()).await.unwrap();
    let pairs = (0..RECORDS).flat_map(|a| (a + 1..RECORDS).map(move |b| (Some(api::int(shared(a, b))), 2)));
    let expected: Vec<_> = pairs.collect();

    let terms = |size: usize| v1::Aggregation {
        field: "v".into(),
        kind: Some(v1::aggregation::Kind::Terms(v1::aggregation::Terms {
            size: size as u32,
            ..Default::default()
        })),
        ..Default::default()
    };
    let aggregations = std::collections::BTreeMap::from([("v".to_owned(), terms(expected.len()))]);
    let request = v1::AggregateRequest {
        collection: "c".into(),
        aggregations: aggregations.clone(),
        ..Default::default()
    };
    let search = v1::SearchRequest { aggregations, ..api::search("c", vec![1.0], 1) };
    for results in
        [client.aggregate(request).await.unwrap().results, client.search(search).await.unwrap().results]
    {
        let Some(v1::aggregation_result::Kind::Buckets(groups)) = &results["v"].kind else { panic!() };
        let found: Vec<_> =
            groups.buckets.iter().map(|bucket| (bucket.value.clone(), bucket.count)).collect();
        assert_eq!((&found, groups.other_count), (&expected, (RECORDS * OWN_VALUES) as u64));
    }
    server.terminate().unwrap();
}
