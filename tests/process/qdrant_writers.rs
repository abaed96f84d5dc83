//! The partitions apply changes and conditions of the Qdrant API, so concurrent writers neither fail nor undo
//! each other's changes.

use flotilla_tests::server::Server;
use serde_json::{Value, json};

use crate::qdrant::Rest;

const POINTS: u32 = 20;
const WRITERS: u32 = 8;
const ROUNDS: u32 = 12;

#[test]
fn writers_of_different_fields_all_succeed() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = &Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {"size": 1, "distance": "Dot"}}));
    let points: Vec<Value> = (0..POINTS).map(|id| json!({"id": id, "vector": [0]})).collect();
    rest.write("PUT /collections/c/points", json!({"points": points}));
    let ids: &Vec<u32> = &(0..POINTS).collect();
    std::thread::scope(|threads| {
        for writer in 0..WRITERS {
            threads.spawn(move || {
                let field = format!("w{writer}");
                for round in 1..=ROUNDS {
                    let vectors: Vec<Value> =
                        ids.iter().map(|id| json!({"id": id, "vector": [round]})).collect();
                    let operations = json!([
                        {"set_payload": {"key": field, "payload": {"n": round, "x": 1}, "points": ids}},
                        {"delete_payload": {"keys": [format!("{field}.x")], "filter": {}}},
                        {"update_vectors": {"points": vectors, "update_filter": {"must": [{"has_id": ids}]}}},
                    ]);
                    rest.result("POST /collections/c/points/batch", json!({"operations": operations}));
                }
            });
        }
    });
    let payload: serde_json::Map<String, Value> =
        (0..WRITERS).map(|writer| (format!("w{writer}"), json!({"n": ROUNDS}))).collect();
    for id in ids {
        let expected = json!({"id": id, "vector": [f64::from(ROUNDS)], "payload": payload});
        assert_eq!(rest.get(&format!("/collections/c/points/{id}")), expected);
    }
    server.terminate().unwrap();
}

#[test]
fn conditions_apply_to_the_stored_point() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {"v": {"size": 1, "distance": "Dot"}}}));
    let point = |id: u32, vector: Value, n: u32| json!({"id": id, "vector": vector, "payload": {"n": n}});
    rest.write(
        "PUT /collections/c/points",
        json!({"points": [point(1, json!({"v": [1]}), 0), point(2, json!({}), 0)]}),
    );
    let points = [1, 2, 3].map(|id| point(id, json!({}), 1));
    rest.write(
        "PUT /collections/c/points",
        json!({"points": points, "update_filter": {"must": [{"has_vector": "v"}]}}),
    );
    let values = [1, 2, 3].map(|id| rest.get(&format!("/collections/c/points/{id}"))["payload"]["n"].take());
    assert_eq!(values, [1, 0, 1]);
    server.terminate().unwrap();
}

#[test]
fn change_of_many_elements_is_rejected_before_it_allocates() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    rest.result("PUT /collections/c", json!({"vectors": {}}));
    rest.write(
        "PUT /collections/c/points",
        json!({"points": [{"id": 1, "vector": {}, "payload": {"l": vec![0; 2_000]}}]}),
    );
    let change = json!({"points": [1], "key": "l[]", "payload": {"t": "x".repeat(2_000)}});
    let (code, response) = rest.send("POST /collections/c/points/payload", &change.to_string());
    assert!(code == 400 && response.to_string().contains("in all selected elements"), "{response}");
    server.terminate().unwrap();
}
