//! Summaries, partitions and lists reveal nothing about the collections of other callers.

use flotilla_tests::http;
use flotilla_tests::wait::eventually;
use serde_json::{Value, json};

use super::*;

fn call(server: &Process, key: &str, method: &str, request: Value) -> (u16, Value) {
    let header = format!("api-key: {key}\r\n");
    let path = format!("/v1/{method}");
    let page = http::send_json(server.address(), "POST", &path, &header, &request.to_string()).unwrap();
    (page.status, serde_json::from_str(&page.body).unwrap())
}

/// Creates a collection with 1,000 records, and waits until the summary contains a slow query with its
/// filter.
async fn run_slow_query(server: &Process, key: &str, name: &str) {
    assert_eq!(call(server, key, "collections/create", json!({"spec": {"name": name}})).0, 200);
    let records: Value =
        (0..1_000).map(|n| json!({"key": n, "payload": {"note": "note ".repeat(600)}})).collect();
    assert_eq!(call(server, key, "records/upsert", json!({"collection": name, "records": records})).0, 200);
    let mut attempt = 0;
    let listed = eventually("the slow query is listed", Duration::from_secs(60), async || {
        let (_, summary) = call(server, key, "cluster/summary", json!({}));
        if let Some(query) = summary["slow_queries"]
            .as_array()?
            .iter()
            .find(|query| query["collection"] == name && query["operation"] == "count")
        {
            return Some(query["filter"].to_string());
        }
        // The caches contain no result for a new filter.
        attempt += 1;
        let request = json!({"collection": name, "filter": format!("note ~ \"*n?te*private{attempt}*\"")});
        assert_eq!(call(server, key, "records/count", request).0, 200);
        None
    });
    assert_eq!(listed.await.unwrap(), r#""note ~ ?""#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn limited_keys_and_tenants_see_only_their_collections() {
    for has_tenants in [false, true] {
        let dir = crate::folder();
        let keys = dir.path().join("keys.json");
        let [own, other]: [&[&str]; 2] =
            if has_tenants { [&["--tenant", "acme"], &["--tenant", "beta"]] } else { [&[], &[]] };
        let owner = create_key(&keys, "owner", &["admin"], own);
        let reader = create_key(&keys, "reader", &["read:secret"], own);
        let stranger =
            create_key(&keys, "stranger", &[if has_tenants { "admin" } else { "admin:docs" }], other);
        let settings = format!(
            "security:\n  api_keys_file: {}\nlog:\n  slow_ms: 1\nhub:\n  enabled: {has_tenants}\n  \
             tenant_isolation: collection\n  tenant_limits:\n    default:\n      \
             max_requests_per_minute: 100000000\n",
            path_str(&keys)
        );
        let server = Process::up(dir.path(), &settings);
        assert_eq!(call(&server, &stranger, "collections/create", json!({"spec": {"name": "docs"}})).0, 200);
        run_slow_query(&server, &owner, "secret").await;

        let (_, summary) = call(&server, &reader, "cluster/summary", json!({}));
        assert_eq!(summary["totals"]["size"]["records"], 1_000);
        assert_eq!(summary["slow_queries"][0]["filter"], "", "only admins see filters");
        assert_eq!(summary["slow_queries"][0]["caller"], "", "only admins see other callers");

        let (_, summary) = call(&server, &stranger, "cluster/summary", json!({}));
        assert!(summary["is_limited"] == true && !summary.to_string().contains("secret"), "{summary}");
        assert!(
            summary["totals"]["collections"] == 1 && summary["totals"]["size"]["records"] == 0,
            "{summary}"
        );
        let node = &summary["nodes"][0];
        assert!(
            node["replicas"] == 1 && node["status"]["leaders"] == 1 && node["resources"].is_null(),
            "{node}"
        );
        assert_eq!(summary["traffic"], json!([]));
        let (_, list) = call(&server, &stranger, "collections/list", json!({"with_sizes": true}));
        assert_eq!(list["total"], 1);
        assert_eq!(list["sizes"].as_object().unwrap().keys().collect::<Vec<_>>(), ["docs"]);

        let (_, placed) = call(&server, &reader, "cluster/partitions", json!({"collection": "secret"}));
        assert_eq!(placed["placement"]["collection"]["spec"]["name"], "secret");
        let by_id = json!({"partition": placed["partitions"][0]["id"]});
        assert_eq!(call(&server, &reader, "cluster/partitions", by_id.clone()).0, 200);
        assert_eq!(call(&server, &stranger, "cluster/partitions", by_id).0, 404);
    }
}
