//! The target recall of a collection: its settings, and the measurement in `describe` and in the metrics.

use std::path::Path;
use std::time::Duration;

use flotilla_client::{Client, Record, Search};
use flotilla_tests::http;
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

fn start(dir: &Path, settings: &str) -> Server {
    let file = dir.join("flotilla.yaml");
    std::fs::write(&file, settings).unwrap();
    Server::start(crate::binary(), &dir.join("data"), &["--config", file.to_str().unwrap()]).unwrap()
}

/// Runs `flotilla collections` with the arguments in `line`.
fn try_collections(server: &Server, line: &str) -> Finished {
    let line = format!("collections {line} --to {}", server.url());
    run(command(crate::binary(), &line.split(' ').collect::<Vec<_>>())).unwrap()
}

fn collections(server: &Server, line: &str) -> String {
    let finished = try_collections(server, line);
    assert_eq!(finished.code, Some(0), "{line}: {finished:?}");
    finished.stdout
}

fn describe(server: &Server) -> Value {
    serde_json::from_str(&collections(server, "describe docs --output json")).unwrap()
}

/// Returns the setting and the effective target of a vector.
fn target(server: &Server, vector: &str) -> Value {
    let described = describe(server);
    json!([
        described["vectors"][vector]["target_recall"],
        described["status"]["vectors"][vector]["recall"]["target"]
    ])
}

#[test]
fn targets_are_set_changed_and_kept() {
    let dir = crate::folder();
    let server = start(dir.path(), "index:\n  target_recall: 0.97\n");
    let vectors = "--vector a:4 --vector b:4 --vector exact:4:dot:flat --vector words:sparse";
    collections(&server, &format!("create docs {vectors} --target-recall a:0.9"));
    assert_eq!(target(&server, "a"), json!([0.9, 0.9]));
    assert_eq!(target(&server, "b"), json!([0.97, 0.97]), "the default of the server");
    assert_eq!(target(&server, "exact"), json!([null, null]));

    collections(&server, "update docs --target-recall b:default --target-recall 1 --vector c:4");
    for (arguments, expected) in [
        ("0", "must be above 0 and at most 1, got 0"),
        ("a:95", "must be above 0 and at most 1, got 95"),
        ("a", "`a` is not a number"),
        ("exact:0.9", "no vector of this name with an approximate index"),
        ("other:0.9", "target_recall[other]"),
    ] {
        let finished = try_collections(&server, &format!("update docs --target-recall {arguments}"));
        assert!(finished.code != Some(0) && finished.stderr.contains(expected), "{arguments}: {finished:?}");
    }

    server.kill9();
    let server = start(dir.path(), "");
    assert_eq!(target(&server, "a"), json!([1.0, 1.0]));
    assert_eq!(target(&server, "b"), json!([null, 0.98]));
    assert_eq!(target(&server, "c"), json!([1.0, 1.0]), "the target for all vectors overrides the server's");
    let text = collections(&server, "describe docs");
    assert!(text.contains("target 0.98 (default for this size), not measured yet"), "{text}");
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_without_options_are_measured_by_vector() {
    let dir = crate::folder();
    let server = start(dir.path(), "");
    collections(&server, "create docs --vector a:8 --vector b:8 --partitions 2 --target-recall 0.9");
    let client = Client::connect(&server.url()).await.unwrap();
    let record = |n: u64| Record::new(n).vector("a", unit_vector(n, 8)).vector("b", unit_vector(n + 1, 8));
    client.upsert("docs", (0..100).map(record).collect()).await.unwrap();

    let measured = eventually("the common search of both partitions has a sample", TIMEOUT, async || {
        // The first search would start the interval of its vector if it counted.
        client.search("docs", Search::new(unit_vector(7, 8)).vector_name("a").ef(100)).await.unwrap();
        client.search("docs", Search::new(unit_vector(7, 8)).vector_name("b")).await.unwrap();
        let vectors = describe(&server)["status"]["vectors"].take();
        (vectors["b"]["recall"]["samples"] == 1).then_some(vectors)
    });
    let vectors = measured.await.unwrap();
    assert_eq!(vectors["a"]["recall"], json!({"target": 0.9, "measured": null, "samples": 0}));
    assert_eq!(vectors["b"]["recall"], json!({"target": 0.9, "measured": 1.0, "samples": 1}));
    assert_eq!(vectors["b"]["below_target"], json!([]));
    let metrics = http::get(server.address(), "/metrics").unwrap().body;
    for (name, value) in [("target", "0.9"), ("at_k", "1"), ("upper_bound", "1"), ("samples", "1")] {
        let line = format!("flotilla_recall_{name}{{partition=\"1\",vector=\"b\"}} {value}\n");
        assert!(metrics.contains(&line), "{line} is missing in {metrics}");
    }

    collections(&server, "update docs --target-recall b:0.99");
    let recall = describe(&server)["status"]["vectors"]["b"]["recall"].take();
    assert_eq!(recall, json!({"target": 0.99, "measured": null, "samples": 0}));
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn describe_shows_the_kind_and_size_of_indexes() {
    let dir = crate::folder();
    let server = start(dir.path(), "storage:\n  seal_rows: 1000\n");
    collections(&server, "create docs --vector empty:8 --vector filled:8 --partitions 1");
    let client = Client::connect(&server.url()).await.unwrap();
    let record = |n: u64| Record::new(n).vector("filled", unit_vector(n, 8));
    client.upsert("docs", (0..1_000).map(record).collect()).await.unwrap();
    let indexed = eventually("the vectors have an index", TIMEOUT, async || {
        let (_, status) = client.get_collection("docs").await.unwrap();
        (!status.vectors["filled"].indexes.is_empty()).then_some(status)
    });
    let status = indexed.await.unwrap();
    let graph = status.vectors["filled"].indexes["graph"];
    assert_eq!(graph.vectors, 1_000);
    assert!((1_000..status.disk_bytes).contains(&graph.disk_bytes), "{status:?}");
    assert!(status.vectors["empty"].indexes.is_empty());
    let text = collections(&server, "describe docs");
    assert!(text.contains("graph of 1000 vectors, ") && text.contains("none yet"), "{text}");
    server.terminate().unwrap();
}
