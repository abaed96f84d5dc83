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
