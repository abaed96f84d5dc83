//! The memory limits hold for the densest bodies of all routes of the REST API.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{COLLECTION, DenseLoad, MeasuredServer, SMALL_BUDGET, is_too_large, send_json};
use crate::qdrant::Rest;

const DEFAULT_BUDGET: DenseLoad =
    DenseLoad { request_bytes: 4 << 20, settings: "", growth_bytes_max: 128 << 20 };
/// The densest elements of a list of any values: a map with one entry, and lists with one element.
const ANY: &[&str] = &[r#"{"":0}"#, "[[[[[[[[]]]]]]]]"];
const MAP: &[&str] = &[r#"{"":0}"#];
const EMPTY: &[&str] = &["{}"];
const NUMBER: &[&str] = &["1"];
const PATH: &[&str] = &[r#""a""#, r#""a.a.a.a.a.a.a.a.a""#];
/// Conditions that are not in a list.
const TREE: &[&str] = &[r#"{"must":{"must":{},"should":{}},"should":{"must":{},"should":{}}}"#];

/// Routes with a body in which `@` represents a long list, and the elements of this list.
const BODIES: &[(&str, &str, &[&str])] = &[
    ("PUT /collections/{name}", r#"{"metadata":[@]}"#, ANY),
    ("PUT /collections/{name}", r#"{"vectors":{"size":2,"distance":"Dot","quantization_config":[@]}}"#, ANY),
    ("PATCH /collections/{name}", r#"{"metadata":[@]}"#, MAP),
    ("PUT /collections/{name}/index", r#"{"field_name":"a","field_schema":{"type":"keyword","a":[@]}}"#, ANY),
    (
        "PUT /collections/{name}/vectors/{vector}",
        r#"{"dense":{"size":2,"distance":"Dot","multivector_config":[@]}}"#,
        MAP,
    ),
    ("PUT /collections/{name}/snapshots/recover", r#"{"location":"","api_key":[@]}"#, MAP),
    ("POST /collections/{name}/snapshots/upload", "[@]", MAP),
    ("POST /collections/aliases", r#"{"actions":[@]}"#, &[r#"{"delete_alias":{"alias_name":"a"}}"#]),
    ("PUT /collections/{name}/points", r#"{"points":[{"id":1,"vector":{},"payload":{"a":[@]}}]}"#, ANY),
    ("PUT /collections/{name}/points", r#"{"points":[{"id":1,"vector":[@]}]}"#, &["[]", "[1]"]),
    ("PUT /collections/{name}/points", r#"{"batch":{"ids":[1],"vectors":[],"payloads":[@]}}"#, MAP),
    ("PUT /collections/{name}/points", r#"{"batch":{"ids":[@],"vectors":[]}}"#, NUMBER),
    ("PUT /collections/{name}/points", r#"{"batch":{"ids":[],"vectors":[@]}}"#, &["[]", "[[]]"]),
    ("PUT /collections/{name}/points/vectors", r#"{"points":[@]}"#, &[r#"{"id":2,"vector":[1,1]}"#]),
    ("POST /collections/{name}/points", r#"{"ids":[@]}"#, NUMBER),
    ("POST /collections/{name}/points/delete", r#"{"filter":{"must":[@]}}"#, EMPTY),
    ("POST /collections/{name}/points/vectors/delete", r#"{"points":[2],"vector":[@]}"#, &[r#""""#]),
    ("POST /collections/{name}/points/payload", r#"{"points":[2],"key":"a","payload":{"a":[@]}}"#, ANY),
    ("PUT /collections/{name}/points/payload", r#"{"points":[2],"payload":{"a":[@]}}"#, MAP),
    ("POST /collections/{name}/points/payload/delete", r#"{"points":[2],"keys":[@]}"#, PATH),
    ("POST /collections/{name}/points/payload/clear", r#"{"filter":{"must":[@]}}"#, TREE),
    (
        "POST /collections/{name}/points/batch",
        r#"{"operations":[@,{"delete":{}}]}"#,
        &[
            r#"{"delete":{"points":[1]}}"#,
            r#"{"upsert":{"points":[{"id":1,"vector":{}}]}}"#,
            r#"{"set_payload":{"points":[2],"payload":{"":{"":{"":0}}}}}"#,
        ],
    ),
    ("POST /collections/{name}/points/count", r#"{"filter":{"must":[{"has_id":[@]}]}}"#, NUMBER),
    (
        "POST /collections/{name}/points/count",
        r#"{"filter":{"must":{"key":"a","match":{"any":[@]}}}}"#,
        NUMBER,
    ),
    ("POST /collections/{name}/points/scroll", r#"{"order_by":{"key":"b","start_from":[@]}}"#, ANY),
    ("POST /collections/{name}/points/scroll", r#"{"with_payload":{"exclude":[@]}}"#, PATH),
    (
        "POST /collections/{name}/points/scroll",
        r#"{"filter":{"must":[@]}}"#,
        &[r#"{"key":"a.b.c.d","match":{"except":[1]}}"#],
    ),
    ("POST /collections/{name}/facet", r#"{"key":"a","filter":{"should":[@]}}"#, TREE),
    (
        "POST /collections/{name}/points/query",
        r#"{"prefetch":{},"query":{"formula":{"sum":[@]}}}"#,
        &["1", MAP[0]],
    ),
    ("POST /collections/{name}/points/query", r#"{"prefetch":[@],"query":{"fusion":"rrf"}}"#, EMPTY),
    ("POST /collections/{name}/points/query/batch", r#"{"searches":[@,{"query":[1]}]}"#, EMPTY),
    (
        "POST /collections/{name}/points/query/groups",
        r#"{"with_lookup":{"collection":"c","with_payload":[@]}}"#,
        PATH,
    ),
    (
        "POST /collections/{name}/points/search",
        r#"{"limit":1,"vector":{"name":"","vector":{"indices":[@],"values":[]}}}"#,
        NUMBER,
    ),
    ("POST /collections/{name}/points/search/batch", r#"{"searches":[@]}"#, &[r#"{"vector":[1],"limit":1}"#]),
    ("POST /collections/{name}/points/search/groups", r#"{"limit":1,"vector":[@]}"#, &["[1]"]),
    ("POST /collections/{name}/points/recommend", r#"{"positive":[@]}"#, &["1", "[1]"]),
    ("POST /collections/{name}/points/recommend", r#"{"filter":{"must":[@]}}"#, &["{}", TREE[0]]),
    ("POST /collections/{name}/points/recommend/batch", r#"{"searches":[@]}"#, EMPTY),
    ("POST /collections/{name}/points/recommend/groups", r#"{"query":{"formula":[@]}}"#, ANY),
    ("POST /collections/{name}/points/discover", r#"{"unknown":[@]}"#, ANY),
    (
        "POST /collections/{name}/points/discover/batch",
        r#"{"searches":[{"context":[@]}]}"#,
        &[r#"{"positive":1,"negative":1}"#],
    ),
    ("POST /collections/{name}/points/search/matrix/pairs", r#"{"filter":{"must_not":[@]}}"#, EMPTY),
    (
        "POST /collections/{name}/points/search/matrix/offsets",
        r#"{"filter":{"must":[@]}}"#,
        &[r#"{"is_null":{"key":"a"}}"#],
    ),
];

/// Returns the routes that have a body, according to the description of the API.
fn routes_with_body(description: &Value) -> BTreeSet<String> {
    let mut routes = BTreeSet::new();
    for (path, item) in description["paths"].as_object().unwrap() {
        let methods =
            item.as_object().unwrap().iter().filter(|(_, method)| method.get("requestBody").is_some());
        routes.extend(methods.map(|(method, _)| format!("{} {path}", method.to_uppercase())));
    }
    routes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn densest_bodies_of_all_routes_stay_within_the_limit() {
    check_routes(SMALL_BUDGET).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dense_bodies_cannot_fill_the_default_budget() {
    check_routes(DEFAULT_BUDGET).await;
}

async fn check_routes(load: DenseLoad) {
    let dir = crate::folder();
    let (server, _) = MeasuredServer::with_collection(dir.path(), load.settings).await;
    let (_, description) = Rest(server.address).send("GET /openapi.json", "");
    assert_eq!(
        routes_with_body(&description),
        BODIES.iter().map(|(route, ..)| (*route).to_owned()).collect()
    );
    let mut excesses = Vec::new();
    let mut highest = (0, String::new());
    for (route, template, elements) in BODIES {
        let request = route.replace("{name}", COLLECTION).replace("{vector}", "v");
        for element in *elements {
            let mut count = load.request_bytes / (element.len() + 1);
            // Halves the list until the server parses it.
            loop {
                let body = template.replace('@', &vec![*element; count].join(","));
                let limit = load.growth_bytes_max;
                let send = async { send_json(server.address, &request, "", body.as_bytes()) };
                let (response, growth) = server.peak_growth(send).await;
                let summary =
                    format!("{route} {template}: {count} times {element} took {growth} of {limit} bytes");
                assert!(!response.starts_with("HTTP/1.0 500"), "{summary}: {response:.500}");
                highest = highest.max((100 * growth / limit, summary.clone()));
                if growth > limit {
                    excesses.push(summary);
                }
                if !is_too_large(&response) {
                    break;
                }
                count = count.next_power_of_two() / 2;
            }
        }
    }
    println!("the highest is {} % of the limit: {}", highest.0, highest.1);
    assert!(excesses.is_empty(), "{excesses:#?}");
}
