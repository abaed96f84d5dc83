//! The REST API of Qdrant with the real program. The requests are those of Qdrant's clients and of libraries
//! that use them.

mod queries;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use flotilla_tests::cluster::ports::free_port;
use flotilla_tests::http;
use flotilla_tests::server::Server;
use serde_json::{Value, json};

const PAGE: &str = include_str!("../../docs/src/qdrant.md");
const COMPLETED: &str = r#"{"operation_id":0,"status":"completed"}"#;

/// A client of the API.
pub(crate) struct Rest(pub(crate) SocketAddr);

impl Rest {
    /// Sends a request, for example `GET /collections`. Returns the status code and the response.
    pub(crate) fn send(&self, request: &str, body: &str) -> (u16, Value) {
        let (method, path) = request.split_once(' ').unwrap();
        let page = http::send_json(self.0, method, path, "", body).unwrap();
        let response = serde_json::from_str(&page.body);
        (page.status, response.unwrap_or_else(|error| panic!("{request}: {error}: {page:?}")))
    }

    /// Sends a request that succeeds. Returns its result.
    pub(crate) fn result(&self, request: &str, body: Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (code, mut response) = self.send(request, &body);
        assert_eq!((code, &response["status"]), (200, &json!("ok")), "{request} {body:.1000}: {response}");
        assert!(response["time"].is_number(), "{response}");
        response["result"].take()
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        self.result(&format!("GET {path}"), Value::Null)
    }

    /// Sends a write that succeeds.
    pub(crate) fn write(&self, request: &str, body: Value) {
        assert_eq!(self.result(&format!("{request}?wait=true"), body).to_string(), COMPLETED, "{request}");
    }

    /// Returns the number of points.
    pub(crate) fn count(&self, collection: &str) -> u64 {
        let counted = self.result(&format!("POST /collections/{collection}/points/count"), json!({}));
        counted["count"].as_u64().unwrap()
    }
}

/// Removes the versions from a list of points, and rounds their scores.
fn without_versions(mut points: Value) -> Value {
    for point in points.as_array_mut().unwrap() {
        let point = point.as_object_mut().unwrap();
        assert!(point.remove("version").unwrap().is_u64());
        let score = point["score"].as_f64().unwrap();
        point["score"] = json!((score * 1e3).round() / 1e3);
    }
    points
}

#[test]
fn langchain_works_unchanged() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    assert_eq!(rest.get("/collections/lc/exists"), json!({"exists": false}));
    // The vector has an empty name, and the ids have no hyphens.
    let vectors = json!({"": {"size": 2, "distance": "Cosine"}});
    let created =
        rest.result("PUT /collections/lc", json!({"vectors": vectors, "sparse_vectors": {"words": {}}}));
    assert_eq!(created, true);
    let point = |id: &str, vector: [f32; 2], text: &str, a: u32| {
        let words = json!({"indices": [70_000, a], "values": [1.0, 0.5]});
        let payload = json!({"page_content": text, "metadata": {"a": a}});
        json!({"id": id, "vector": {"": vector, "words": words}, "payload": payload})
    };
    let fox = point("3cfb3c22acc7468ca6bcef9bcbaaa19b", [1.0, 0.0], "red fox", 1);
    let dog = point("336fe38a02ff488d8d1780e46b2d3fc5", [0.0, 1.0], "blue dog", 2);
    rest.write("PUT /collections/lc/points", json!({"points": [fox, dog]}));

    let id = "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b";
    let payload = json!({"page_content": "red fox", "metadata": {"a": 1}});
    let query = json!({
        "query": {"nearest": [1.0, 0.0]}, "using": "", "limit": 2, "offset": 0,
        "filter": {"must": [{"key": "metadata.a", "match": {"value": 1}}]},
        "with_vector": false, "with_payload": true,
    });
    let found = rest.result("POST /collections/lc/points/query", query)["points"].take();
    assert_eq!(without_versions(found), json!([{"id": id, "score": 1.0, "payload": payload}]));
    let words = json!({"nearest": {"indices": [1], "values": [2.0]}});
    let found = rest.result("POST /collections/lc/points/query", json!({"query": words, "using": "words"}));
    assert_eq!(without_versions(found["points"].clone()), json!([{"id": id, "score": 1.0}]));

    let ids = json!({"ids": [id, id, 99], "with_payload": true, "with_vector": false});
    assert_eq!(rest.result("POST /collections/lc/points", ids), json!([{"id": id, "payload": payload}]));
    let described = rest.get("/collections/lc");
    assert_eq!(described["points_count"], 2);
    assert_eq!(described["config"]["params"]["vectors"], json!({"size": 2, "distance": "Cosine"}));
    rest.write("POST /collections/lc/points/delete", json!({"points": [id]}));
    assert_eq!(rest.count("lc"), 1);
    server.terminate().unwrap();
}

#[test]
fn mem0_works_unchanged() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    let vectors = json!({"size": 4, "distance": "Cosine", "on_disk": false});
    let spec = json!({"vectors": vectors, "sparse_vectors": {"bm25": {"modifier": "idf"}}});
    assert_eq!(rest.result("PUT /collections/mem0", spec), true);
    for field in ["user_id", "agent_id", "run_id", "actor_id"] {
        let index = json!({"field_name": field, "field_schema": "keyword"});
        rest.write("PUT /collections/mem0/index", index);
    }
    let first = "21422b0f-c91b-4c06-83f9-aaeb34bd4749";
    let second = "3911e58a-ab82-488d-a885-9d079e75d248";
    rest.write(
        "PUT /collections/mem0/points",
        json!({"points": [
            {"id": first, "vector": {"": [1.0, 0.0, 0.0, 0.0]}, "payload": {"data": "x", "user_id": "u1"}},
            {"id": second, "vector": {"": [0.0, 1.0, 0.0, 0.0]}, "payload": {"data": "y", "user_id": "u2"}},
        ]}),
    );
    let nearest = |vector: [f32; 4]| json!({"query": {"nearest": vector}, "limit": 1, "with_payload": true});
    let searches = json!({"searches": [nearest([1.0, 0.0, 0.0, 0.0]), nearest([0.0, 1.0, 0.0, 0.0])]});
    let found = rest.result("POST /collections/mem0/points/query/batch", searches);
    let ids: Vec<&Value> = found.as_array().unwrap().iter().map(|hits| &hits["points"][0]["id"]).collect();
    assert_eq!(ids, [first, second]);

    let change = json!({"payload": {"data": "z", "n": null}, "points": [first]});
    rest.write("POST /collections/mem0/points/payload", change);
    let change = json!({"points": [{"id": first, "vector": [0.0, 0.0, 1.0, 0.0]}]});
    rest.write("PUT /collections/mem0/points/vectors", change);
    let changed =
        json!({"id": first, "payload": {"data": "z", "user_id": "u1"}, "vector": [0.0, 0.0, 1.0, 0.0]});
    assert_eq!(rest.get(&format!("/collections/mem0/points/{first}")), changed);
    let user = json!({"must": [{"key": "user_id", "match": {"value": "u1"}}]});
    let scroll = json!({"limit": 100, "filter": user, "with_payload": true, "with_vector": true});
    let page = rest.result("POST /collections/mem0/points/scroll", scroll);
    assert_eq!(page, json!({"points": [changed], "next_page_offset": null}));

    assert_eq!(rest.get("/collections"), json!({"collections": [{"name": "mem0"}]}));
    assert_eq!(rest.result("DELETE /collections/mem0", Value::Null), true);
    assert_eq!(rest.get("/collections"), json!({"collections": []}));
    server.terminate().unwrap();
}

#[test]
fn points_are_changed_and_listed() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    // The name has a space, which Flotilla's own API does not allow.
    let spec = json!({"vectors": {"size": 3, "distance": "Euclid"}});
    assert_eq!(rest.result("PUT /collections/my%20notes", spec), true);
    let c = "/collections/my%20notes";
    rest.write(
        &format!("PUT {c}/points"),
        json!({"points": [
            {"id": 1, "vector": [1, 0, 0], "payload": {"a": 1, "tags": ["x", "y"]}},
            {"id": 2, "vector": [0, 1, 0]},
        ]}),
    );
    let columns = json!({"ids": [3, 4], "vectors": [[0, 0, 2], [3, 0, 0]], "payloads": [{"a": 3, "tags": ["x"]}, null]});
    rest.write(&format!("PUT {c}/points"), json!({"batch": columns}));

    let hits =
        json!([{"id": 1, "score": 0.0, "payload": {"a": 1}}, {"id": 2, "score": 1.414, "payload": {}}]);
    let query = json!({"query": [1, 0, 0], "limit": 2, "with_payload": ["a"]});
    let found = rest.result(&format!("POST {c}/points/query"), query);
    assert_eq!(without_versions(found["points"].clone()), hits);
    let search = json!({"vector": [1, 0, 0], "limit": 9, "with_payload": ["a"], "score_threshold": 1.5});
    assert_eq!(without_versions(rest.result(&format!("POST {c}/points/search"), search)), hits);
    // The point of the query is not a result.
    let similar = rest.result(&format!("POST {c}/points/query"), json!({"query": 1, "limit": 1}));
    assert_eq!(similar["points"][0]["id"], 2);

    let page = |request: Value| rest.result(&format!("POST {c}/points/scroll"), request);
    let ids = |page: &Value| -> Vec<u64> {
        page["points"].as_array().unwrap().iter().map(|point| point["id"].as_u64().unwrap()).collect()
    };
    let first = page(json!({"limit": 3}));
    assert_eq!((ids(&first), &first["next_page_offset"]), (vec![1, 2, 3], &json!(4)));
    let second = page(json!({"limit": 3, "offset": 4}));
    assert_eq!((ids(&second), &second["next_page_offset"]), (vec![4], &Value::Null));
    let descending = page(json!({"order_by": {"key": "a", "direction": "desc"}}));
    assert_eq!((ids(&descending), &descending["points"][0]["order_value"]), (vec![3, 1], &json!(3)));
    let values = rest.result(&format!("POST {c}/facet"), json!({"key": "tags"}));
    assert_eq!(values, json!({"hits": [{"value": "x", "count": 2}, {"value": "y", "count": 1}]}));

    let operations = json!({"operations": [
        {"upsert": {"points": [{"id": 5, "vector": [0, 0, 5], "payload": {"o": {"x": 1, "y": 2}}}]}},
        {"set_payload": {"payload": {"b": true}, "filter": {"must": {"has_id": [1, 5]}}}},
        {"set_payload": {"payload": {"z": 3}, "key": "o", "points": [5]}},
        {"delete_payload": {"keys": ["o.x"], "points": [5]}},
        {"overwrite_payload": {"payload": {"new": [1]}, "points": [3]}},
        {"clear_payload": {"points": [1]}},
        {"delete": {"points": [2]}},
    ]});
    let results = rest.result(&format!("POST {c}/points/batch?wait=true"), operations);
    assert_eq!(results.as_array().map(Vec::len), Some(7));
    let payloads: Vec<Value> =
        page(json!({}))["points"].as_array().unwrap().iter().map(|point| point["payload"].clone()).collect();
    let expected = [json!({}), json!({"new": [1]}), json!({}), json!({"b": true, "o": {"y": 2, "z": 3}})];
    assert_eq!(payloads, expected);
    rest.write(
        &format!("POST {c}/points/delete"),
        json!({"filter": {"must": [{"key": "b", "match": {"value": true}}]}}),
    );
    assert_eq!(ids(&page(json!({}))), [1, 3, 4]);
    assert_eq!(rest.get("/collections"), json!({"collections": [{"name": "my notes"}]}));
    server.terminate().unwrap();
}

#[test]
fn conditional_updates_only_change_matching_points() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {"size": 1, "distance": "Dot"}}));
    let point = |id: u32, n: u32| json!({"id": id, "vector": [n], "payload": {"n": n}});
    rest.write("PUT /collections/c/points", json!({"points": [point(1, 1), point(2, 2)]}));
    let is_1 = json!({"must": {"key": "n", "match": {"value": 1}}});
    // Returns the ids, each with its vector and its payload.
    let stored = || -> Vec<(Value, Value, Value)> {
        let page = rest.result("POST /collections/c/points/scroll", json!({"with_vector": true}));
        let points = page["points"].as_array().unwrap().iter();
        points
            .map(|point| (point["id"].clone(), point["vector"][0].clone(), point["payload"]["n"].clone()))
            .collect()
    };
    let expected = |points: &[(u32, f64, u32)]| -> Vec<(Value, Value, Value)> {
        points.iter().map(|(id, value, n)| (json!(id), json!(value), json!(n))).collect()
    };
    // Matching points are replaced, others are not. New points are inserted; the last one with an id counts.
    let points = json!([point(1, 7), point(2, 7), point(3, 1), point(3, 3)]);
    rest.write("PUT /collections/c/points", json!({"points": points, "update_filter": is_1}));
    assert_eq!(stored(), expected(&[(1, 7.0, 7), (2, 2.0, 2), (3, 3.0, 3)]));
    let is_7 = json!({"must": {"key": "n", "match": {"value": 7}}});
    let update =
        json!({"points": [point(1, 1), point(4, 4)], "update_filter": is_7, "update_mode": "update_only"});
    rest.write("PUT /collections/c/points", update);
    let vectors = json!([{"id": 1, "vector": [9]}, {"id": 2, "vector": [9]}]);
    rest.write("PUT /collections/c/points/vectors", json!({"points": vectors, "update_filter": is_1}));
    assert_eq!(stored(), expected(&[(1, 9.0, 1), (2, 2.0, 2), (3, 3.0, 3)]));
    let missing = json!({"points": [{"id": 99, "vector": [9]}], "update_filter": is_1}).to_string();
    assert_eq!(rest.send("PUT /collections/c/points/vectors", &missing).0, 404);
    server.terminate().unwrap();
}

#[test]
fn errors_have_the_codes_and_texts_of_qdrant() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    let spec = json!({"vectors": {"size": 2, "distance": "Dot"}});
    rest.result("PUT /collections/c", spec.clone());
    let spec = spec.to_string();
    let spec = spec.as_str();
    let mixed = r#"{"points": [{"id": 1, "vector": [1, 2]}, {"id": 2, "vector": [1, 2, 3]}]}"#;
    let operations = format!(r#"{{"operations": [{{"upsert": {mixed}}}, {{"delete": {{"points": [1]}}}}]}}"#);
    let filter = json!({"must": {"has_id": (1_000_000..1_150_000).collect::<Vec<u32>>()}});
    let prefetches = vec![json!({"query": [1, 2]}); 64];
    let copies = json!({"prefetch": prefetches, "query": {"fusion": "rrf"}, "filter": filter}).to_string();
    for (request, body, code, text) in [
        ("GET /collections/none", "", 404, "Not found: Collection `none` doesn't exist!"),
        ("PUT /collections/c", spec, 409, "Wrong input: Collection `c` already exists!"),
        ("PUT /collections/a*", spec, 422, "cannot contain the character"),
        ("PUT /collections/c/points", mixed, 400, "Vector dimension error: expected dim: 2, got 3"),
        (
            "POST /collections/c/points/batch",
            operations.as_str(),
            400,
            "Vector dimension error: expected dim: 2",
        ),
        ("PUT /collections/c/points", r#"{"points": [{"id": -1}]}"#, 400, "Format error in JSON body: "),
        ("PUT /collections/c/points", "{", 400, "Format error in JSON body: EOF"),
        (
            "POST /collections/c/points/scroll",
            r#"{"limit": 0}"#,
            422,
            "Validation error in JSON body: [limit",
        ),
        ("POST /collections/c/points/count", r#"{"filter": {"mustt": []}}"#, 400, "unknown field `mustt`"),
        (
            "POST /collections/c/points/payload",
            r#"{"payload": {"a": 1}, "points": [9]}"#,
            404,
            "No point with id 9 found",
        ),
        ("GET /collections/c/points/9", "", 404, "Not found: Point with id 9"),
        (
            "POST /collections/c/points/query",
            r#"{"prefetch": {"query": [1, 2]}}"#,
            400,
            "A query is needed to merge the prefetches",
        ),
        (
            "POST /collections/c/points/query",
            r#"{"prefetch": [{}, {"prefetch": {"query": [1]}, "query": [1, 2]}], "query": [1, 2]}"#,
            400,
            "got 1 (in prefetch[1].prefetch[0])",
        ),
        (
            "POST /collections/c/points/query",
            r#"{"prefetch": {"limit": 20000}, "query": {"fusion": "rrf"}}"#,
            422,
            "prefetch.limit: value 20000 invalid, must be at most 10000",
        ),
        (
            "POST /collections/c/points/query",
            r#"{"prefetch": {"query": [1, 2]}, "query": {"rrf": {"k": 0}}}"#,
            422,
            "query.rrf.k: value 0 invalid",
        ),
        (
            "POST /collections/c/points/query",
            r#"{"prefetch": {"query": [1, 2]}, "query": {"rrf": {"weights": [1, 2]}}}"#,
            400,
            "length (2) does not match number of prefetches (1)",
        ),
        ("POST /collections/c/points/query", r#"{"query": {"fusion": "dbsf"}}"#, 400, "without prefetches"),
        (
            "POST /collections/c/points/query",
            r#"{"query": {"nearest": [1, 2], "mmr": {"diversity": 1.5}}}"#,
            422,
            "query.mmr.diversity: value 1.5 invalid",
        ),
        (
            "POST /collections/c/points/query",
            r#"{"query": {"nearest": [1, 2], "mmr": {}}, "limit": 1001}"#,
            422,
            "query.mmr.candidates_limit: value 1001 invalid, must be at most 1000",
        ),
        ("POST /collections/c/points/query", copies.as_str(), 400, "inherited filters"),
        (
            "POST /collections/c/points/query/groups",
            r#"{"query": {"order_by": "a"}, "group_by": "a", "group_size": 100, "limit": 101}"#,
            400,
            "limit * group_size: must be 1 to 10000, got 10100",
        ),
        ("GET /collections/c/shards/1/snapshots", "", 501, "Snapshots"),
        ("DELETE /cluster", "", 501, "Changes of the cluster"),
        ("POST /collections", "", 405, "POST"),
        ("GET /collections/c/nothing", "", 404, "Not found"),
    ] {
        let (actual, response) = rest.send(request, body);
        let error = response["status"]["error"].as_str().unwrap();
        assert!(actual == code && error.contains(text), "{request} {body}: {actual} {error}");
    }
    assert_eq!(rest.count("c"), 0, "invalid requests write nothing");
    server.terminate().unwrap();
}

#[test]
fn large_requests_and_responses_are_complete() {
    const COUNT: u64 = 5_000;
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {"size": 2, "distance": "Cosine"}}));
    let text = "x".repeat(600);
    let point = |id: u64| json!({"id": id, "vector": [1, id], "payload": {"text": text}});
    let points: Vec<Value> = (1..=COUNT).map(point).collect();
    rest.write("PUT /collections/c/points", json!({"points": points}));
    let page = rest.result("POST /collections/c/points/scroll", json!({"limit": 100_000}));
    let listed = page["points"].as_array().unwrap();
    assert_eq!((listed.len() as u64, &page["next_page_offset"]), (COUNT, &Value::Null));
    assert!((1..).zip(listed).all(|(id, point)| point["id"] == id && point["payload"]["text"] == text));
    // The result of a batch is also sent in parts.
    let all = json!({"limit": 100_000, "with_payload": true});
    let batch = rest.result("POST /collections/c/points/query/batch", json!({"searches": [all, all]}));
    let counts: Vec<usize> =
        batch.as_array().unwrap().iter().map(|result| result["points"].as_array().unwrap().len()).collect();
    assert_eq!(counts, [COUNT as usize; 2]);
    server.terminate().unwrap();
}

#[test]
fn a_second_port_has_the_same_apis() {
    let dir = crate::folder();
    let port = free_port(&[IpAddr::V4(Ipv4Addr::LOCALHOST)]).unwrap();
    let config = dir.path().join("flotilla.yaml");
    std::fs::write(&config, format!("qdrant:\n  rest_port: {port}\n  body_bytes_max: 1048576\n")).unwrap();
    let args = ["--config", config.to_str().unwrap()];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let second = Rest(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    for rest in [&Rest(server.address()), &second] {
        let (code, index) = rest.send("GET /", "");
        assert_eq!((code, &index["flotilla_version"]), (200, &json!(env!("CARGO_PKG_VERSION"))));
        assert!(index["version"].as_str().unwrap().starts_with("1.20."), "{index}");
        assert_eq!(http::get(rest.0, "/healthz").unwrap().status, 200);
        assert_eq!(http::get(rest.0, "/readyz").unwrap().status, 200);
    }
    second.result("PUT /collections/c", json!({"vectors": {"size": 2, "distance": "Cosine"}}));
    let (code, response) = second.send("PUT /collections/c/points", &" ".repeat(3 << 20));
    let error = response["status"]["error"].as_str().unwrap();
    assert!(code == 400 && error.contains("(limit: 1048576 bytes)"), "{code} {error}");
    server.terminate().unwrap();
}

/// Sends the requests of the documentation, which use `curl`.
#[test]
fn documented_requests_work() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    let mut last = Value::Null;
    let mut count = 0;
    for block in PAGE.split("```").skip(1).step_by(2) {
        for command in block.split("\ncurl ").skip(1) {
            let path = command.split("http://127.0.0.1:6333").nth(1).unwrap().split(' ').next().unwrap();
            let method = if command.starts_with("-X PUT") { "PUT" } else { "POST" };
            let (code, response) =
                rest.send(&format!("{method} {path}"), command.split('\'').nth(1).unwrap());
            assert_eq!(code, 200, "{command}: {response}");
            last = response;
            count += 1;
        }
        if let Some(documented) = block.strip_prefix("json\n") {
            let documented: Value = serde_json::from_str(documented).unwrap();
            let points = |response: &Value| without_versions(response["result"]["points"].clone());
            assert_eq!(points(&last), points(&documented));
        }
    }
    assert!(count >= 3, "{count}");
    server.terminate().unwrap();
}
