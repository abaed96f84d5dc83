//! The log lines of a server: text or JSON, never with colors in a pipe, and the slow-query log.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::process::{command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const RECORDS: u64 = 10_000;

/// Starts a server with these settings.
fn start(dir: &Path, settings: &str) -> Server {
    let file = dir.join("flotilla.yaml");
    std::fs::write(&file, settings).unwrap();
    Server::start(crate::binary(), &dir.join("data"), &["--config", file.to_str().unwrap()]).unwrap()
}

fn parse_line(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))
}

#[test]
fn log_in_a_pipe_has_no_colors() {
    let dir = crate::folder();
    let log = start(dir.path(), "").terminate().unwrap();
    assert!(log.contains(" INFO flotilla::up: stopping"), "{log}");
    assert!(!log.contains('\u{1b}'), "{log:?}");
}

#[test]
fn json_log_has_one_object_per_line() {
    let dir = crate::folder();
    let log = start(dir.path(), "log:\n  format: json\n").terminate().unwrap();
    let lines: Vec<Value> = log.lines().map(parse_line).collect();
    for line in &lines {
        let names: BTreeSet<&str> = line.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(names, BTreeSet::from(["timestamp", "level", "target", "message", "fields"]), "{line}");
        assert!(line["fields"].is_object() && line["timestamp"].as_str().unwrap().ends_with('Z'), "{line}");
    }
    let stopping = lines.iter().find(|line| line["message"] == "stopping").expect(&log);
    assert_eq!(stopping["level"], "INFO");
    assert_eq!(stopping["target"], "flotilla::up");
}

/// Creates a collection whose undeclared text field makes filters slow.
async fn fill(client: &Api) {
    let spec = Some(api::collection("docs", 4, vec![]));
    client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
    let keys: Vec<u64> = (0..RECORDS).collect();
    for keys in keys.chunks(1_000) {
        let record = |n: &u64| {
            let note = format!("{n} {}", "note ".repeat(40));
            api::record(api::number_key(*n), unit_vector(*n, 4), vec![("note", api::text(note))])
        };
        client.upsert_records("docs", keys.iter().map(record).collect()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_queries_are_logged_with_filter_and_plan() {
    let dir = crate::folder();
    let server = start(dir.path(), "log:\n  format: json\n  slow_ms: 1\n");
    let client = server.client().await.unwrap();
    fill(&client).await;
    let mut attempt = 0;
    // The caches contain no result for a new filter.
    let mut next_filter = || {
        attempt += 1;
        Some(api::glob("note", &format!("*{attempt} note*")))
    };
    let logged = eventually("a slow search is logged", TIMEOUT, async || {
        let filter = next_filter();
        let request = v1::SearchRequest { filter, ..api::search("docs", unit_vector(7, 4), 5) };
        assert!(client.search(request).await.unwrap().plans.is_empty());
        let log = server.log();
        let line = log.lines().find(|line| line.contains("\"slow query\"") && line.contains("\"search\""))?;
        Some(parse_line(line))
    });
    let fields = logged.await.unwrap()["fields"].clone();
    assert!(fields["collection"] == "docs" && fields["code"] == "Ok", "{fields}");
    assert_eq!(fields["filter"], "note ~ ?");
    assert!(fields["partitions"] == 1 && fields["answered"] == 1, "{fields}");
    assert!(fields["time_ms"].as_u64().unwrap() >= 1 && !fields["plan"].as_str().unwrap().is_empty());
    assert_eq!(fields["records"], 5, "{fields}");
    assert!(fields["stage"] != "" && fields["memory_bytes"].as_u64().unwrap() > 0, "{fields}");
    assert!(fields["matches"].as_u64().unwrap() >= 5, "{fields}");

    let omitted = eventually("the number of omitted lines is logged", TIMEOUT, async || {
        let filter = next_filter();
        client.count_matching("docs", filter).await.unwrap();
        let log = server.log();
        Some(parse_line(log.lines().find(|line| line.contains("more slow queries were not logged"))?))
    });
    assert!(omitted.await.unwrap()["fields"]["omitted"].as_u64().unwrap() > 0);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_in_a_pipe_has_no_control_codes() {
    let dir = crate::folder();
    let server = start(dir.path(), "");
    let file = dir.path().join("rows.jsonl");
    std::fs::write(&file, "{\"id\":1,\"name\":\"a\"}\n{\"id\":2,\"name\":\"b\"}\n").unwrap();
    let url = server.url();
    let args =
        ["import", "--to", &url, "--collection", "docs", "--create", "--records", file.to_str().unwrap()];
    let finished = run(command(crate::binary(), &args)).unwrap();
    assert_eq!(finished.code, Some(0), "{finished:?}");
    assert!(finished.stderr.contains("rows read: 2 in "), "{finished:?}");
    assert!(!finished.stderr.contains(['\u{1b}', '\r']), "{finished:?}");
    server.terminate().unwrap();
}
