//! Cursors, times, scores and group values of a response work as the input of the next request.

use flotilla_proto::v1;
use flotilla_qdrant::messages::{
    self, OrderBy, ScrollPoints, ScrollResponse, StartFrom, order_value, start_from,
};
use flotilla_tests::{api, http};
use serde_json::{Value, json};

use crate::qdrant_grpc::Grpc;
use crate::query_conditions::Fixture;

/// Seconds since 1970, in January 2026.
const SECONDS: i64 = 1_767_225_600;

/// Returns the ids and order values of pages with two points. Each page starts at the last value of the
/// previous one.
fn pages(fixture: &Fixture, key: &str, direction: &str, mut start: Value) -> Vec<(u64, Value)> {
    let mut found = Vec::new();
    for _ in 0..10 {
        let order_by = json!({"key": key, "direction": direction, "start_from": start});
        let page = fixture
            .rest
            .result("POST /collections/c/points/scroll", json!({"order_by": order_by, "limit": 2}));
        let points = page["points"].as_array().unwrap();
        found
            .extend(points.iter().map(|point| (point["id"].as_u64().unwrap(), point["order_value"].clone())));
        found.dedup();
        let [_, last] = points.as_slice() else { return found };
        start = last["order_value"].clone();
    }
    panic!("the pages of `{key}` do not end: {found:?}");
}

fn payloads() -> Vec<Value> {
    let large = u64::MAX - 5_000;
    vec![
        json!({"at": "2026-01-01T00:00:00.000001Z", "p": [1, 90], "large": large + 1, "mixed": [true, "x", 7.5]}),
        json!({"at": "2026-01-01T00:00:00.000002Z", "p": 20, "large": large + 2, "mixed": 0.1}),
        json!({"at": SECONDS * 1_000 + 1, "p": 30, "large": large + 3, "mixed": 9}),
        json!({"at": ["1969-12-31", "2026-01-02"]}),
    ]
}

fn assert_pages_continue(fixture: &Fixture) {
    let micros = SECONDS * 1_000_000;
    let times = [
        (4, -86_400_000_000),
        (1, micros + 1),
        (2, micros + 2),
        (3, micros + 1_000),
        (4, micros + 86_400_000_000),
    ];
    let mut times = times.map(|(id, micros)| (id, json!(micros)));
    assert_eq!(pages(fixture, "at", "asc", Value::Null), times);
    let range = json!({"key": "at", "range": {"gt": micros + 1, "lte": micros + 1_000}});
    let count = fixture.rest.result("POST /collections/c/points/count", json!({"filter": {"must": [range]}}));
    assert_eq!(count, json!({"count": 2}));
    times.reverse();
    assert_eq!(pages(fixture, "at", "desc", Value::Null), times);
    assert_eq!(pages(fixture, "p", "asc", json!(10)), [(2, json!(20)), (3, json!(30)), (1, json!(90))]);
    assert_eq!(pages(fixture, "p", "desc", json!(50)), [(3, json!(30)), (2, json!(20)), (1, json!(1))]);
    let large = [1, 2, 3].map(|id| (id, json!(u64::MAX - 5_000 + id)));
    assert_eq!(pages(fixture, "large", "asc", Value::Null), large);
    let mut mixed = [(2, json!(0.1)), (1, json!(7.5)), (3, json!(9))];
    assert_eq!(pages(fixture, "mixed", "asc", Value::Null), mixed);
    mixed.reverse();
    assert_eq!(pages(fixture, "mixed", "desc", Value::Null), mixed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_values_work_as_start_from() {
    let fixture = Fixture::start(&[("at", "datetime"), ("p", "integer")], &payloads());
    assert_pages_continue(&fixture);
    // These points fill the growing segments. After the restart, the order reads the columns of sealed ones.
    let points: Vec<Value> = (10..600).map(|id| json!({"id": id, "vector": [0, 0]})).collect();
    fixture.rest.write("PUT /collections/c/points", json!({"points": points}));
    let fixture = fixture.restart();
    assert_pages_continue(&fixture);

    let grpc = Grpc(fixture.server.client().await.unwrap().channel());
    let scroll = async |key: &str, start: Option<start_from::Value>| {
        let start_from = start.map(|value| StartFrom { value: Some(value) });
        let order_by = Some(OrderBy { key: key.to_owned(), start_from, ..Default::default() });
        let request = ScrollPoints { collection_name: "c".to_owned(), order_by, ..Default::default() };
        grpc.call::<ScrollResponse>("Points/Scroll", request).await.unwrap().result
    };
    for key in ["at", "p", "large", "mixed"] {
        for messages::RetrievedPoint { id, order_value, .. } in scroll(key, None).await {
            let start = match order_value.unwrap().variant.unwrap() {
                order_value::Variant::Int(integer) => start_from::Value::Integer(integer),
                order_value::Variant::Float(float) => start_from::Value::Float(float),
            };
            let page = scroll(key, Some(start)).await;
            assert_eq!(page[0].order_value, order_value, "{key}");
            assert!(page.iter().any(|point| point.id == id), "{key}: {id:?}");
        }
    }
}

#[test]
fn facet_values_group_ids_and_scores_work_as_conditions() {
    let payloads = [
        json!({"at": "2026-01-01", "n": u64::MAX, "s": "17"}),
        json!({"at": "2026-01-01T08:00:00.000001Z", "n": i64::MIN, "s": 17}),
        json!({"at": SECONDS * 1_000 + 1, "n": u64::MAX - 1, "s": "é"}),
    ];
    let fixture = Fixture::start(&[("at", "datetime"), ("n", "integer")], &payloads);
    let post = |path: &str, body| fixture.rest.result(&format!("POST /collections/c/{path}"), body);
    for key in ["at", "n", "s"] {
        let facets = post("facet", json!({"key": key}));
        let groups = post("points/query/groups", json!({"query": [0, 0], "group_by": key}));
        let values = facets["hits"].as_array().unwrap().iter().map(|hit| &hit["value"]);
        let values: Vec<&Value> =
            values.chain(groups["groups"].as_array().unwrap().iter().map(|group| &group["id"])).collect();
        assert_eq!(values.len(), 6, "{key}");
        for value in values {
            let filter = json!({"must": {"key": key, "match": {"value": value}}});
            assert_eq!(post("points/count", json!({"filter": filter}))["count"], 1, "{key} = {value}");
        }
    }
    // As in Qdrant, its API omits the points with exactly the score of the threshold.
    let hits = post("points/query", json!({"query": [0, 0]}));
    for (better, hit) in hits["points"].as_array().unwrap().iter().enumerate() {
        let found = post("points/query", json!({"query": [0, 0], "score_threshold": hit["score"]}));
        assert_eq!(found["points"].as_array().unwrap().len(), better);
    }
    let search = |args: &[&str]| {
        let finished =
            fixture.run_ok(&[&["search", "--vector", "[0, 0]", "--output", "json"], args].concat());
        serde_json::from_str::<Value>(&finished.stdout).unwrap()["hits"].as_array().unwrap().clone()
    };
    for (better, hit) in search(&[]).iter().enumerate() {
        assert_eq!(search(&["--score-threshold", &hit["score"].to_string()]).len(), better + 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_write_warns_about_seconds() {
    let fixture = Fixture::start(&[("o.at", "datetime")], &[json!({"n": 1})]);
    let client = fixture.server.client().await.unwrap();
    for (time, warnings) in [(SECONDS, 1), (SECONDS * 1_000, 0)] {
        let payload = vec![("n", api::int(1)), ("o", api::map(vec![("at", api::int(time))]))];
        let records = vec![api::record(api::number_key(1), vec![0.0, 1.0], payload)];
        let collection = "c".to_owned();
        let upsert = v1::UpsertRequest {
            collection: collection.clone(),
            records: records.clone(),
            ..Default::default()
        };
        let replace =
            v1::ReplaceRequest { collection, filter: Some(api::exists("n")), records, ..Default::default() };
        for coverage in [
            client.upsert(upsert.clone()).await.unwrap().coverage,
            client.upsert_stream(vec![upsert.clone(), upsert]).await.unwrap().coverage,
            client.replace(futures::stream::iter([replace])).await.unwrap().coverage,
        ] {
            assert_eq!(coverage.unwrap().warnings.len(), warnings, "{time}");
        }
        for (selector, set) in [
            (["--key", "1"], format!("o.at={time}")),
            (["--filter", "n = 1"], format!("o={{\"at\": [{time}]}}")),
        ] {
            let patched = fixture.run_ok(&[&["patch", "--set", &set], &selector[..]].concat());
            assert_eq!(patched.stderr.matches("is a time around 1970").count(), warnings, "{patched:?}");
        }
        let payload = json!({"o": {"at": time}});
        for (method, path, body) in [
            ("PUT", "", json!({"points": [{"id": 1, "vector": [0, 1], "payload": payload}]})),
            ("POST", "/payload", json!({"points": [1], "payload": payload})),
            ("POST", "/payload", json!({"points": [1], "key": "o", "payload": {"at": time}})),
            ("PUT", "/payload", json!({"points": [1], "payload": payload})),
        ] {
            let path = format!("/collections/c/points{path}");
            let page =
                http::send_json(fixture.server.address(), method, &path, "", &body.to_string()).unwrap();
            assert_eq!(
                page.head.matches("flotilla-warning: the datetime").count(),
                warnings,
                "{body}: {page:?}"
            );
        }
    }
}

#[test]
fn keys_descend_page_by_page() {
    let fixture = Fixture::start(&[], &[json!({"key": 2}), json!({"key": 3}), json!({"key": 1})]);
    let points = ["a", "ab", "b"].map(|id| json!({"id": id, "vector": [0, 1]}));
    fixture.rest.write("PUT /collections/c/points", json!({"points": points}));
    let keys = |output: &str| -> Vec<Value> {
        output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["key"].take()).collect()
    };
    let mut found = Vec::new();
    let mut token = Some(String::new());
    while let Some(next) = token {
        let page =
            fixture.run_ok(&["scan", "--order-by", "key", "--descending", "--limit", "2", "--next", &next]);
        found.extend(keys(&page.stdout));
        token = page.stderr.trim().strip_prefix("next page: --next ").map(str::to_owned);
    }
    assert_eq!(json!(found), json!(["b", "ab", "a", 3, 2, 1]));
    let query = |order: &str| {
        keys(&fixture.run_ok(&["query", "--order-by", order, "--descending", "--output", "json"]).stdout)
    };
    assert_eq!(query("key"), found);
    assert_eq!(json!(query("`key`")), json!([2, 1, 3, "a", "ab", "b"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undeclared_times_sort_and_group_by_instant() {
    let dir = crate::folder();
    let server = flotilla_tests::server::Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: 3, ..api::collection("c", 2, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let ascending = [
        "2026-03-01",
        "2026-03-01T13:59:00+02:00",
        "2026-03-01T12:00:00Z",
        "2026-03-01T12:00:00.000000001Z",
        "2026-03-01T12:00:00.500Z",
        "2026-03-01 07:00:00.5-05:00",
        "02.03.2026",
        "later",
    ];
    let key = |n: usize| api::number_key(n as u64);
    let record =
        |(n, at): (usize, &&str)| api::record(key(n), vec![1.0, n as f32], vec![("at", api::text(*at))]);
    client.upsert_records("c", ascending.iter().enumerate().map(record).collect()).await.unwrap();

    for (descending, start, expected) in [
        (false, None, &[0, 1, 2, 3, 4, 5, 6, 7][..]),
        (true, None, &[7, 6, 4, 5, 3, 2, 1, 0]),
        (false, Some("2026-03-01T13:00:00.5+01:00"), &[4, 5, 6, 7, 0, 1, 2, 3]),
    ] {
        let mut request = v1::ScanRequest {
            collection: "c".into(),
            order_by: "at".into(),
            order_from: start.map(api::text),
            descending,
            limit: 1,
            ..Default::default()
        };
        let mut keys = Vec::new();
        while keys.is_empty() || !request.next.is_empty() {
            let page = client.scan(request.clone()).await.unwrap();
            keys.extend(page.records.into_iter().filter_map(|record| record.key));
            request.next = page.next;
        }
        assert_eq!(keys, expected.iter().copied().map(key).collect::<Vec<_>>(), "{descending} {start:?}");
    }

    let range = v1::aggregation::Range {
        from: Some(api::text("2026-03-01T13:00:00+01:00")),
        to: Some(api::text("2026-03-01T12:00:01Z")),
        ..Default::default()
    };
    let kind = v1::aggregation::Kind::Ranges(v1::aggregation::Ranges { ranges: vec![range] });
    let ranges = v1::Aggregation { field: "at".into(), kind: Some(kind), ..Default::default() };
    let request = v1::SearchRequest {
        group_by: "at".into(),
        aggregations: [("ranges".into(), ranges)].into(),
        ..api::search("c", vec![1.0, 0.0], 10)
    };
    let response = client.search(request).await.unwrap();
    let sizes: Vec<usize> = response.groups.iter().map(|group| group.hits.len()).collect();
    assert_eq!(sizes, [1, 1, 1, 1, 2, 1, 1]);
    let Some(v1::aggregation_result::Kind::Buckets(ranges)) = &response.results["ranges"].kind else {
        panic!()
    };
    assert_eq!(ranges.buckets[0].count, 4);
    server.terminate().unwrap();
}
