//! Points that the REST API of Qdrant and Flotilla's own API write together.

use flotilla_tests::process::{command, run};
use flotilla_tests::server::Server;
use serde_json::{Value, json};

use crate::qdrant::Rest;

/// In a patch of Flotilla's own API, the path `a.b` also leads to a field with the name `a.b`.
#[test]
fn payload_paths_do_not_change_fields_with_a_dot_in_their_name() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {}}));
    let payload = json!({"a.b": 1, "a": {"b": 2, "c": 3}, "d.e": 4});
    rest.write("PUT /collections/c/points", json!({"points": [{"id": 1, "vector": {}, "payload": payload}]}));
    for (path, change, expected) in [
        (
            "payload",
            json!({"key": "a", "payload": {"b": 5}}),
            json!({"a.b": 1, "a": {"b": 5, "c": 3}, "d.e": 4}),
        ),
        ("payload/delete", json!({"keys": ["a.b", "d.e"]}), json!({"a.b": 1, "a": {"c": 3}, "d.e": 4})),
        ("payload/delete", json!({"keys": ["\"a.b\""]}), json!({"a": {"c": 3}, "d.e": 4})),
    ] {
        let mut change = change;
        change["points"] = json!([1]);
        rest.write(&format!("POST /collections/c/points/{path}"), change);
        assert_eq!(rest.get("/collections/c/points/1")["payload"], expected);
    }
    server.terminate().unwrap();
}

#[test]
fn updates_with_an_empty_vector_store_it() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    let spec = json!({"vectors": {"size": 1, "distance": "Cosine"}, "sparse_vectors": {"s": {}}});
    rest.result("PUT /collections/c", spec);
    let sparse = json!({"indices": [1], "values": [1.0]});
    let empty = json!({"indices": [], "values": []});
    let point = |id: u32| json!({"id": id, "vector": {"": [1.0], "s": sparse}});
    rest.write("PUT /collections/c/points", json!({"points": [point(1), point(2), point(3)]}));
    let updates = json!({"points": [
        {"id": 1, "vector": {"s": empty}},
        {"id": 2, "vector": {"": [0.0], "s": empty}},
        {"id": 2, "vector": {"s": sparse}},
    ]});
    rest.write("PUT /collections/c/points/vectors", updates);
    let vectors = |id: u32| rest.get(&format!("/collections/c/points/{id}"))["vector"].take();
    assert_eq!(vectors(1), json!({"": [1.0], "s": empty}));
    assert_eq!(vectors(2), json!({"": [0.0], "s": sparse}));
    assert_eq!(vectors(3), json!({"": [1.0], "s": sparse}));
    // This vector is not sparse.
    let wrong = json!({"points": [{"id": 1, "vector": {"": empty}}]}).to_string();
    for path in ["points", "points/vectors"] {
        assert_eq!(rest.send(&format!("PUT /collections/c/{path}"), &wrong).0, 400);
    }
    server.terminate().unwrap();
}

#[test]
fn a_list_of_operations_with_an_invalid_nested_value_writes_nothing() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    // Unlike payload indexes, these fields reject values of other types.
    let create =
        ["collections", "create", "c", "--field", "o.n:integer", "--field", "at:geo", "--to", &server.url()];
    assert_eq!(run(command(crate::binary(), &create)).unwrap().code, Some(0));
    let payload = json!({"o": {"n": 1}, "at": {"lon": 7, "lat": 51}});
    rest.write("PUT /collections/c/points", json!({"points": [{"id": 1, "vector": {}, "payload": payload}]}));
    for (key, entries) in [("o", json!({"n": "text"})), ("at", json!({"lat": 100}))] {
        let operations = json!({"operations": [
            {"delete": {"points": [1]}},
            {"set_payload": {"key": key, "payload": entries, "points": [1]}},
        ]});
        let (code, response) = rest.send("POST /collections/c/points/batch", &operations.to_string());
        assert_eq!(code, 400, "{response}");
        assert_eq!(rest.count("c"), 1, "{key}");
    }
    let change = json!({"key": "at", "payload": {"lat": 52}, "points": [1]});
    rest.write("POST /collections/c/points/payload", change);
    assert_eq!(rest.get("/collections/c/points/1")["payload"]["at"], json!({"lon": 7, "lat": 52}));
    server.terminate().unwrap();
}

#[test]
fn batches_and_zero_vectors_have_the_form_of_qdrant() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {"size": 2, "distance": "Cosine"}}));
    let points: Vec<Value> = (1..=3).map(|id| json!({"id": id, "vector": [id, 1]})).collect();
    rest.write("PUT /collections/c/points", json!({"points": points}));
    let ids = |points: &Value| -> Vec<u64> {
        points.as_array().unwrap().iter().map(|point| point["id"].as_u64().unwrap()).collect()
    };
    let queries = json!([
        {"limit": 2},
        {"query": [1, 0], "limit": 1},
        {"query": [0, 1], "limit": 1},
        {"query": [0, 0], "limit": 2},
        {"query": [0, 0], "score_threshold": 0.5},
        {"query": [1, 0], "limit": 1},
    ]);
    let results = rest.result("POST /collections/c/points/query/batch", json!({"searches": queries}));
    let found: Vec<Vec<u64>> =
        results.as_array().unwrap().iter().map(|result| ids(&result["points"])).collect();
    assert_eq!(found, [&[1, 2][..], &[3], &[1], &[1, 2], &[], &[3]]);
    assert_eq!(rest.result("POST /collections/c/points/query/batch", json!({"searches": []})), json!([]));

    // The result of an older search is a list.
    let search = json!({"vector": [0, 0], "limit": 2});
    assert_eq!(ids(&rest.result("POST /collections/c/points/search", search.clone())), [1, 2]);
    let results = rest.result("POST /collections/c/points/search/batch", json!({"searches": [search]}));
    assert_eq!(ids(&results[0]), [1, 2]);
    let missing = json!({"searches": [{"limit": 1}, {"query": 99}]}).to_string();
    assert_eq!(rest.send("POST /collections/c/points/query/batch", &missing).0, 404);
    let wrong = json!({"query": [0, 0, 0]}).to_string();
    assert_eq!(rest.send("POST /collections/c/points/query", &wrong).0, 400);
    server.terminate().unwrap();
}
