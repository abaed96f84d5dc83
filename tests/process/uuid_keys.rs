//! All notations of a UUID are one key, in all APIs, and also in collections that version 0.1.0 has filled
//! with other notations.

use std::path::Path;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;
use serde_json::{Value, json};

use crate::qdrant::Rest;

const PLAIN: &str = "c9a52f5499c2d5b7bd1f61da14ebe68d";
const HYPHENATED: &str = "c9a52f54-99c2-d5b7-bd1f-61da14ebe68d";
const UPPER: &str = "3CFB3C22-ACC7-468C-A6BC-EF9BCBAAA19B";
const SHORT: &str = "a36fe38a02ff488d8d1780e46b2d3fc5";
const SHORT_HYPHENATED: &str = "a36fe38a-02ff-488d-8d17-80e46b2d3fc5";
const CANONICAL: &str = "b1422b0f-c91b-4c06-83f9-aaeb34bd4749";

/// Starts a server with a folder of version 0.1.0. Its collection `c` has the keys `0 first`, [`UPPER`],
/// [`SHORT`] and [`CANONICAL`]. Its collection `twice` has [`SHORT`], [`SHORT_HYPHENATED`] and [`PLAIN`],
/// with the values 1 to 3 in the field `n`.
fn start_with_old_folder(dir: &Path) -> Server {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/uuid-notations/data");
    assert!(std::process::Command::new("cp").arg("-R").args([&fixture, dir]).status().unwrap().success());
    Server::start(crate::binary(), &dir.join("data"), &[]).unwrap()
}

fn flotilla(server: &Server, args: &[&str]) -> Finished {
    let mut command = command(crate::binary(), args);
    command.env("FLOTILLA_URL", server.url());
    run(command).unwrap()
}

fn has_key(key: &str) -> Option<v1::Filter> {
    Some(api::filter(v1::filter::Kind::Keys(v1::filter::Keys { keys: vec![api::key(key)] })))
}

fn get_request(collection: &str, key: &str) -> v1::GetRequest {
    v1::GetRequest {
        collection: collection.into(),
        keys: vec![api::key(key)],
        with_payload: true,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_apis_use_one_key_for_a_uuid() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    let client = server.client().await.unwrap();
    rest.result("PUT /collections/c", json!({"vectors": {"size": 1, "distance": "Dot"}, "shard_number": 4}));
    // 31 and 33 digits, and a hyphen in another place.
    let others = [&PLAIN[1..], "C9A52F5499C2D5B7BD1F61DA14EBE68D0", "c9a52f549-9c2-d5b7-bd1f-61da14ebe68d"];
    let record = |key: &str| api::record(api::key(key), vec![1.0], vec![]);
    client.upsert_records("c", others.into_iter().chain([PLAIN]).map(record).collect()).await.unwrap();
    let notations = [
        PLAIN.into(),
        HYPHENATED.into(),
        PLAIN.to_uppercase(),
        format!("{{{HYPHENATED}}}"),
        format!("urn:uuid:{HYPHENATED}"),
    ];
    for key in &notations {
        rest.write("PUT /collections/c/points", json!({"points": [{"id": key, "vector": [1]}]}));
        assert_eq!(client.upsert_records("c", vec![record(key)]).await.unwrap().inserted, 0, "{key}");
        let found = client.get(get_request("c", key)).await.unwrap().records;
        assert_eq!(found[0].key, Some(api::key(HYPHENATED)), "{key}");
        assert_eq!(client.count_matching("c", has_key(key).map(api::not)).await.unwrap(), 3, "{key}");
        let patched = flotilla(&server, &["patch", "--collection", "c", "--key", key, "--set", "n=1"]);
        assert!(patched.stdout.contains("\"patched\":1"), "{patched:?}");
        let example = v1::Example { kind: Some(v1::example::Kind::Key(api::key(key.as_str()))) };
        let recommend = Some(v1::Recommend { positive: vec![example], ..Default::default() });
        let search = v1::SearchRequest { vector: None, recommend, ..api::search("c", vec![], 10) };
        assert_eq!(client.search(search).await.unwrap().hits.len(), 3, "{key}");
        let set = v1::ReplaceRequest {
            collection: "c".into(),
            filter: has_key(PLAIN),
            records: vec![record(key)],
            request: None,
            ..Default::default()
        };
        let replaced = client.replace(futures::stream::iter([set])).await.unwrap();
        assert_eq!((replaced.written, replaced.inserted, replaced.removed), (1, 0, 0), "{key}");
    }
    assert_eq!(client.delete_keys("c", vec![api::key(PLAIN.to_uppercase())]).await.unwrap(), 1);
    let keys: Vec<_> =
        client.scan_all("c", None).await.unwrap().into_iter().map(|record| record.key).collect();
    assert_eq!(keys, [others[0], others[1], others[2]].map(|key| Some(api::key(key))));
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_duplicates_are_reported_and_stay_separate() {
    let dir = crate::folder();
    let server = start_with_old_folder(dir.path());
    let rest = Rest(server.address());
    let client = server.client().await.unwrap();
    rest.write(
        "PUT /collections/twice/points",
        json!({"points": [{"id": HYPHENATED, "vector": [1], "payload": {"n": 4}}]}),
    );
    assert_eq!(rest.count("twice"), 3);
    for (key, n, warnings) in [(SHORT, 1, 1), (SHORT_HYPHENATED, 2, 1), (PLAIN, 4, 0), (HYPHENATED, 4, 0)] {
        let response = client.get(get_request("twice", key)).await.unwrap();
        assert_eq!(api::int_of(&response.records[0], "n"), Some(n), "{key}");
        assert_eq!(response.coverage.unwrap().warnings.len(), warnings, "{key}");
    }
    let verified = flotilla(&server, &["verify"]);
    let expected = format!("twice: the keys `{SHORT_HYPHENATED}` and `{SHORT}` are the same UUID");
    assert!(verified.code == Some(1) && verified.stdout.contains(&expected), "{verified:?}");
    assert!(verified.stderr.contains("1 UUID with several records"), "{verified:?}");

    // A restored collection has the same keys, so it needs the same rule.
    let repository = format!("file://{}", dir.path().join("backups").display());
    for args in [
        &["backup", "create", "--into", &repository, "--collection", "twice"][..],
        &["restore", "--from", &repository, "--collection", "twice", "--as", "copy"],
    ] {
        let finished = flotilla(&server, args);
        assert_eq!(finished.code, Some(0), "{finished:?}");
    }
    assert_eq!(client.count_matching("copy", has_key(HYPHENATED)).await.unwrap(), 1);

    assert_eq!(client.delete_keys("twice", vec![api::key(SHORT)]).await.unwrap(), 1);
    let found = client.get(get_request("twice", SHORT)).await.unwrap().records;
    assert_eq!(api::int_of(&found[0], "n"), Some(2));
    assert_eq!(flotilla(&server, &["verify", "--collection", "twice"]).code, Some(0));
    assert!(server.terminate().unwrap().contains("`flotilla verify` lists all such keys"));
}

#[test]
fn old_points_are_found_by_any_notation() {
    let dir = crate::folder();
    let server = start_with_old_folder(dir.path());
    let rest = Rest(server.address());
    let mut listed = Vec::new();
    let mut offset = Value::Null;
    loop {
        let mut page =
            rest.result("POST /collections/c/points/scroll", json!({"limit": 1, "offset": offset}));
        listed.push(page["points"][0]["id"].take());
        offset = page["next_page_offset"].take();
        if offset.is_null() || listed.len() > 4 {
            break;
        }
    }
    assert_eq!(listed, ["0 first", UPPER, SHORT, CANONICAL]);

    let ids = json!([UPPER.to_lowercase(), SHORT_HYPHENATED, CANONICAL.to_uppercase()]);
    let all = json!({"filter": {"must": [{"has_id": ids}]}});
    assert_eq!(rest.result("POST /collections/c/points/count", all), json!({"count": 3}));
    for (change, entries) in [(json!({}), json!({"o": {}})), (json!({"key": "o"}), json!({"x": 1}))] {
        let mut change = change;
        change["points"] = ids.clone();
        change["payload"] = entries;
        rest.write("POST /collections/c/points/payload", change);
    }
    let vectors: Vec<Value> =
        ids.as_array().unwrap().iter().map(|id| json!({"id": id, "vector": [2]})).collect();
    rest.write("PUT /collections/c/points/vectors", json!({"points": vectors}));
    let expected =
        [UPPER, SHORT, CANONICAL].map(|id| json!({"id": id, "vector": [2.0], "payload": {"o": {"x": 1}}}));
    let found = rest.result("POST /collections/c/points", json!({"ids": ids, "with_vector": true}));
    assert_eq!(found, json!(expected));
    assert_eq!(rest.get(&format!("/collections/c/points/{SHORT}"))["id"], SHORT);
    // A query by ID returns all points except this one.
    for id in ids.as_array().unwrap() {
        let nearest = rest.result("POST /collections/c/points/query", json!({"query": id}));
        assert_eq!(nearest["points"].as_array().map(Vec::len), Some(3), "{id}");
    }

    // An upsert replaces the existing record. A new point has the canonical notation.
    let points = [SHORT, "C1422B0FC91B4C0683F9AAEB34BD4749"].map(|id| json!({"id": id, "vector": [3]}));
    rest.write("PUT /collections/c/points", json!({"points": points}));
    assert_eq!(rest.count("c"), 5);
    rest.write("POST /collections/c/points/delete", json!({"points": ids}));
    let rest_of_points = rest.result("POST /collections/c/points/scroll", json!({"with_payload": false}));
    let expected = json!([{"id": "0 first"}, {"id": "c1422b0f-c91b-4c06-83f9-aaeb34bd4749"}]);
    assert_eq!(rest_of_points["points"], expected);
    server.terminate().unwrap();
}
