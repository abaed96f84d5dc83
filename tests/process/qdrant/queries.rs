//! Queries that combine several searches or compute scores.

use std::collections::BTreeSet;

use flotilla_tests::server::Server;
use serde_json::{Value, json};

use super::{Rest, without_versions};

/// Creates the collection that the queries below use. The points 1 to 6 have a vector without a name, which
/// points in the direction of 0, 10, 20, 30, 90 and 180 degrees, and the vectors `e` (distance Euclid), `m`
/// (a multivector) and `s` (sparse).
fn create_directions(rest: &Rest) {
    let spec = json!({
        "vectors": {
            "": {"size": 2, "distance": "Cosine"},
            "e": {"size": 2, "distance": "Euclid"},
            "m": {"size": 2, "distance": "Cosine", "multivector_config": {"comparator": "max_sim"}},
        },
        "sparse_vectors": {"s": {}},
    });
    rest.result("PUT /collections/d", spec);
    let point = |(id, degrees): (u32, f32)| {
        let direction = direction(degrees);
        let sparse = json!({"indices": [1, id + 10], "values": [1.0, id]});
        let vectors = json!({"": direction, "e": [id, 0], "m": [direction, [0.0, -1.0]], "s": sparse});
        let group = if id % 2 == 1 { "x" } else { "y" };
        json!({"id": id, "vector": vectors, "payload": {"n": id, "g": group, "loc": {"lon": 0, "lat": id}}})
    };
    let points: Vec<Value> = (1..).zip([0.0, 10.0, 20.0, 30.0, 90.0, 180.0]).map(point).collect();
    rest.write("PUT /collections/d/points", json!({"points": points}));
}

/// Returns the vector of length 1 with this angle.
fn direction(degrees: f32) -> [f32; 2] {
    [degrees.to_radians().cos(), degrees.to_radians().sin()]
}

/// Returns the ids and the rounded scores of the points that a query finds.
fn found(rest: &Rest, query: &Value) -> Vec<(u64, f64)> {
    let points = rest.result("POST /collections/d/points/query", query.clone())["points"].take();
    let point = |point: &Value| (point["id"].as_u64().unwrap(), point["score"].as_f64().unwrap());
    without_versions(points).as_array().unwrap().iter().map(point).collect()
}

/// The expected points and scores are those of Qdrant's engine.
#[test]
fn prefetches_are_combined_as_in_qdrant() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    create_directions(&rest);
    let odd = json!({"must": {"key": "g", "match": {"value": "x"}}});
    let nearest = |degrees: f32, limit: u32| json!({"query": direction(degrees), "limit": limit});
    let lists = json!([nearest(0.0, 3), nearest(80.0, 4)]);
    for (query, expected) in [
        (
            json!({"prefetch": lists, "query": {"fusion": "rrf"}}),
            &[(2, 0.533), (1, 0.5), (3, 0.5), (5, 0.5), (4, 0.333)][..],
        ),
        (
            json!({"prefetch": lists, "query": {"rrf": {"weights": [3, 1]}}, "offset": 1, "score_threshold": 0.5}),
            &[(1, 0.75), (3, 0.75), (5, 0.5)],
        ),
        (
            json!({"prefetch": lists, "query": {"fusion": "dbsf"}, "limit": 3}),
            &[(2, 0.885), (3, 0.742), (5, 0.723)],
        ),
        // The other vector scores the two candidates anew.
        (json!({"prefetch": nearest(0.0, 2), "query": [4, 0], "using": "e"}), &[(2, 2.0), (1, 3.0)]),
        // The filter also applies to the prefetches.
        (
            json!({"prefetch": nearest(0.0, 2), "query": [4, 0], "using": "e", "filter": odd}),
            &[(3, 1.0), (1, 3.0)],
        ),
        (
            json!({"prefetch": {"filter": odd, "limit": 999_999_999}, "query": direction(0.0), "limit": 2}),
            &[(1, 1.0), (3, 0.94)],
        ),
        (
            json!({"prefetch": {"prefetch": lists, "query": {"fusion": "rrf"}, "limit": 2}, "query": direction(10.0)}),
            &[(2, 1.0), (1, 0.985)],
        ),
        (
            json!({"prefetch": nearest(0.0, 3), "query": {"order_by": {"key": "n", "direction": "desc"}}}),
            &[(3, 1.0), (2, 1.0), (1, 1.0)],
        ),
        (
            json!({"query": {"nearest": [2.9, 0], "mmr": {"diversity": 0.5, "candidates_limit": 6}}, "using": "e", "limit": 3}),
            &[(3, 0.1), (1, 1.9), (2, 0.9)],
        ),
        (
            json!({"prefetch": nearest(0.0, 6), "query": {"formula": {"sum": ["$score", odd["must"]]}}}),
            &[(1, 2.0), (3, 1.94), (5, 1.0), (2, 0.985), (4, 0.866), (6, -1.0)],
        ),
        (
            json!({
                "prefetch": {"limit": 9},
                "query": {"formula": {"gauss_decay": {"x": "n", "target": 3, "scale": 2}}},
                "limit": 3,
            }),
            &[(3, 1.0), (2, 0.841), (4, 0.841)],
        ),
        // A prefetch that only filters, beside one that searches.
        (
            json!({"prefetch": [{"filter": odd, "limit": 999_999_999}, nearest(180.0, 1)], "query": [6, 0], "using": "e", "limit": 3}),
            &[(6, 0.0), (5, 1.0), (3, 3.0)],
        ),
        // A formula sees distances, and the constant scores of other queries.
        (
            json!({
                "prefetch": [{"query": [0, 0], "using": "e", "limit": 2}, {"query": {"sample": "random"}}, {"filter": {"must": {"has_id": []}}}],
                "query": {"formula": {"sum": ["$score", "$score[1]", "$score[2]"]}},
                "limit": 3,
            }),
            &[(2, 3.0), (1, 2.0), (3, 1.0)],
        ),
        (
            json!({
                "prefetch": {"query": {"nearest": 1, "mmr": {"diversity": 0.0}}, "lookup_from": {"collection": "d", "vector": "e"}, "limit": 1},
                "query": {"fusion": "rrf"},
            }),
            &[(2, 0.5)],
        ),
        // A point as a query, with all forms of vectors.
        (json!({"query": 1, "limit": 1}), &[(2, 0.985)]),
        (json!({"query": 1, "using": "m", "limit": 1}), &[(2, 1.985)]),
        (json!({"query": 1, "using": "s", "limit": 2}), &[(2, 1.0), (3, 1.0)]),
        (json!({"query": 1, "lookup_from": {"collection": "d", "vector": "e"}, "limit": 1}), &[(2, 0.985)]),
    ] {
        assert_eq!(found(&rest, &query), expected, "{query}");
    }
    // The payload belongs to the points of the result.
    let query = json!({"prefetch": lists, "query": {"fusion": "rrf"}, "limit": 1, "with_payload": ["n"]});
    let batch =
        rest.result("POST /collections/d/points/query/batch", json!({"searches": [nearest(0.0, 1), query]}));
    assert_eq!(batch[0]["points"][0]["id"], 1);
    assert_eq!(batch[1]["points"][0]["payload"], json!({"n": 2}));
    server.terminate().unwrap();
}

/// The expected points and scores are those of Qdrant's engine.
#[test]
fn points_are_compared_with_several_examples() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    create_directions(&rest);
    let east = direction(0.0);
    let north = direction(90.0);
    let pair = |positive: f32, negative: f32| json!({"positive": direction(positive), "negative": direction(negative)});
    let best = [(1, 0.75), (2, 0.748), (3, 0.742), (4, 0.732), (6, -0.5), (5, -0.75)];
    for (query, using, expected) in [
        // The mean of the examples, without the examples themselves.
        (
            json!({"recommend": {"positive": [1], "negative": [5]}}),
            "",
            &[(2, 0.803), (3, 0.688), (4, 0.551), (6, -0.894)][..],
        ),
        (
            json!({"recommend": {"positive": [east], "negative": [north], "strategy": "best_score"}}),
            "",
            &best,
        ),
        (json!({"recommend": {"positive": [1], "negative": [5], "strategy": "best_score"}}), "", &best[1..5]),
        (
            json!({"recommend": {"positive": [[east]], "negative": [[north]], "strategy": "best_score"}}),
            "m",
            &best[..4],
        ),
        (
            json!({"recommend": {"negative": [[5, 0]], "strategy": "best_score"}}),
            "e",
            &[(1, -0.029), (2, -0.05), (3, -0.1), (4, -0.25), (6, -0.25), (5, -0.5)],
        ),
        (
            json!({"recommend": {"positive": [east, direction(10.0)], "negative": [north], "strategy": "sum_scores"}}),
            "",
            &[(1, 1.985), (2, 1.811), (3, 1.582), (4, 1.306), (5, -0.826), (6, -1.985)],
        ),
        (
            json!({"discover": {"target": east, "context": pair(20.0, 90.0)}}),
            "",
            &[(1, 1.75), (2, 1.748), (3, 1.742), (4, 1.732), (5, -0.5), (6, -0.75)],
        ),
        (
            json!({"context": [pair(20.0, 90.0)]}),
            "",
            &[(1, 0.0), (2, 0.0), (3, 0.0), (4, 0.0), (5, -0.397), (6, -0.484)],
        ),
    ] {
        assert_eq!(
            found(&rest, &json!({"query": query, "using": using, "limit": expected.len()})),
            expected,
            "{query}"
        );
    }
    let examples = json!({"target": [1, 0], "context": {"positive": [2, 0], "negative": [5, 0]}});
    let nearest = json!({"query": east, "limit": 3});
    let query =
        json!({"prefetch": nearest, "query": {"discover": examples}, "using": "e", "score_threshold": 1.2});
    assert_eq!(found(&rest, &query), [(1, 1.5), (2, 1.25)]);

    // The older endpoints return lists.
    let older =
        |path: &str, request: Value| rest.result(&format!("POST /collections/d/points/{path}"), request);
    let recommend = json!({"positive": [1], "negative": [5], "strategy": "best_score", "limit": 1});
    let expected = json!([{"id": 2, "score": 0.748}]);
    assert_eq!(without_versions(older("recommend", recommend.clone())), expected);
    let batch = older("recommend/batch", json!({"searches": [recommend, {"positive": [1], "limit": 1}]}));
    assert_eq!(without_versions(batch[0].clone()), expected);
    assert_eq!(without_versions(batch[1].clone()), json!([{"id": 2, "score": 0.985}]));
    let groups =
        older("recommend/groups", json!({"positive": [1], "limit": 1, "group_by": "g", "group_size": 1}));
    assert_eq!(groups["groups"][0]["id"], "y");
    let discover = json!({"target": 1, "context": [{"positive": 3, "negative": 5}], "limit": 1});
    assert_eq!(without_versions(older("discover", discover.clone())), json!([{"id": 2, "score": 1.748}]));
    assert_eq!(older("discover/batch", json!({"searches": [discover]}))[0][0]["id"], 2);
    server.terminate().unwrap();
}

#[test]
fn samples_are_random() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    create_directions(&rest);
    let sample = |limit: u32| -> Vec<u64> {
        let query = json!({"query": {"sample": "random"}, "limit": limit});
        found(&rest, &query).into_iter().map(|(id, _)| id).collect()
    };
    let mut all = sample(9);
    all.sort_unstable();
    assert_eq!(all, [1, 2, 3, 4, 5, 6]);
    // The probability that a point is missing in 200 samples is below 1e-15.
    let found: BTreeSet<u64> = (0..200).flat_map(|_| sample(1)).collect();
    assert_eq!(found.len(), 6);

    let matrix = |form: &str, request: Value| {
        rest.result(&format!("POST /collections/d/points/search/matrix/{form}"), request)
    };
    let odd = json!({"must": {"key": "g", "match": {"value": "x"}}});
    let pairs = matrix("pairs", json!({"filter": odd, "limit": 1, "using": "e"}));
    let expected =
        [(1, 3, 2.0), (3, 1, 2.0), (5, 3, 2.0)].map(|(a, b, score)| json!({"a": a, "b": b, "score": score}));
    assert_eq!(pairs, json!({"pairs": expected}));
    let offsets = matrix("offsets", json!({"sample": 100, "limit": 100}));
    assert_eq!(offsets["ids"], json!([1, 2, 3, 4, 5, 6]));
    assert_eq!(offsets["scores"].as_array().map(Vec::len), Some(30));
    server.terminate().unwrap();
}

#[test]
fn results_are_grouped() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    create_directions(&rest);
    rest.result("PUT /collections/names", json!({"vectors": {}}));
    rest.write(
        "PUT /collections/names/points",
        json!({"points": [{"id": "x", "vector": {}, "payload": {"a": 1}}]}),
    );
    // Returns each group with the ids of its points.
    let groups = |path: &str, request: Value| -> Vec<(Value, Vec<Value>)> {
        let result = rest.result(&format!("POST /collections/d/points/{path}"), request);
        let ids =
            |group: &Value| group["hits"].as_array().unwrap().iter().map(|hit| hit["id"].clone()).collect();
        result["groups"].as_array().unwrap().iter().map(|group| (group["id"].clone(), ids(group))).collect()
    };
    let expected = [(json!("x"), vec![json!(1), json!(3)]), (json!("y"), vec![json!(2), json!(4)])];
    // Groups and prefetches have no offset.
    let nearest = json!({"query": [1, 0], "group_by": "g", "group_size": 2, "offset": 9});
    assert_eq!(groups("query/groups", nearest), expected);
    let search = json!({"vector": [1, 0], "group_by": "g", "group_size": 2, "limit": 2});
    assert_eq!(groups("search/groups", search), expected);
    let filtered = json!({"query": [1, 0], "filter": {"must": {"has_id": [1, 2]}}});
    let lists = json!([{"query": [1, 0], "limit": 4, "offset": 9}, filtered]);
    let fused = json!({"prefetch": lists, "query": {"fusion": "rrf"}, "group_by": "g", "group_size": 2});
    assert_eq!(groups("query/groups", fused), expected);
    // The limit of a prefetch is multiplied by the size of a group.
    let prefetch =
        json!({"query": [1, 0], "filter": {"must": {"key": "g", "match": {"value": "x"}}}, "limit": 1});
    let one = json!({"prefetch": prefetch, "query": {"fusion": "rrf"}, "group_by": "g", "group_size": 3, "limit": 1});
    assert_eq!(groups("query/groups", one), [(json!("x"), vec![json!(1), json!(3), json!(5)])]);
    assert_eq!(groups("query/groups", json!({"group_by": "n", "limit": 1})), [(json!(1), vec![json!(1)])]);

    let lookup = json!({"query": [1, 0], "group_by": "g", "group_size": 1, "with_payload": ["n"], "with_lookup": "names"});
    let mut result = rest.result("POST /collections/d/points/query/groups", lookup);
    assert_eq!(result["groups"][0]["lookup"], json!({"id": "x", "payload": {"a": 1}}));
    assert_eq!(result["groups"][1].get("lookup"), None);
    let hits = without_versions(result["groups"][1]["hits"].take());
    assert_eq!(hits, json!([{"id": 2, "score": 0.985, "payload": {"n": 2}}]));
    server.terminate().unwrap();
}
