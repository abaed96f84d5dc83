//! Classifies each RPC, route and tool by its effect on an undo.

use std::collections::BTreeSet;

use flotilla_proto::access::{RULES, Right};

use super::*;

/// Calls that are one step, each with an example. `MANY` becomes a list of ids that needs several batches.
const STEPS: &[(&str, &str)] = &[
    ("records/delete", r#"{"collection": "c", "keys": [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]}"#),
    ("records/delete", r#"{"collection": "c", "keys": [1]}"#),
    ("records/delete", r#"{"collection": "c", "filter": "n < 5"}"#),
    ("records/patch", r#"{"collection": "c", "matching": {"filter": "n < 5", "set": {"a": 1}}}"#),
    ("records/replace", r#"{"collection": "c", "filter": "n < 5"}"#),
    ("collections/update", r#"{"name": "c", "drop_vectors": ["v"]}"#),
    ("collections/update", r#"{"name": "c*", "drop_vectors": ["v"]}"#),
    ("collections/undo", r#"{"name": "c", "to": "kept"}"#),
    ("collections/promote", r#"{"name": "branch", "force": true}"#),
    ("collections/delete", r#"{"name": "c"}"#),
    ("POST /collections/{name}/points/delete", r#"{"points": MANY}"#),
    ("POST /collections/{name}/points/delete", r#"{"filter": {}}"#),
    ("POST /collections/{name}/points/payload", r#"{"filter": {}, "payload": {"a": 1}}"#),
    ("PUT /collections/{name}/points/payload", r#"{"filter": {}, "payload": {"a": 1}}"#),
    ("POST /collections/{name}/points/payload/delete", r#"{"filter": {}, "keys": ["n"]}"#),
    ("POST /collections/{name}/points/payload/clear", r#"{"filter": {}}"#),
    ("POST /collections/{name}/points/vectors/delete", r#"{"filter": {}, "vector": ["v"]}"#),
    (
        "POST /collections/{name}/points/batch",
        r#"{"operations": [{"upsert": {"points": [{"id": 1, "vector": {}}]}}, {"delete": {"points": [2]}}, {"delete": {"points": [3]}}]}"#,
    ),
    ("PUT /collections/{name}/index", r#"{"field_name": "a", "field_schema": "integer"}"#),
    ("DELETE /collections/{name}/index/{field}", "{}"),
    ("PUT /collections/{name}/vectors/{vector}", r#"{"dense": {"size": 2, "distance": "Dot"}}"#),
    ("DELETE /collections/{name}/vectors/{vector}", "{}"),
    ("PATCH /collections/{name}", r#"{"metadata": {"a": 1}}"#),
    ("DELETE /collections/{name}", "{}"),
];
/// Restores in the place of a collection, which `tests/clients/test_snapshots.py` undoes, and tools that make
/// one call of [`STEPS`].
const OTHER_STEPS: &str =
    "backups/commit, POST /collections/{name}/snapshots/upload, PUT /collections/{name}/snapshots/recover,
    delete_records, add_documents";
/// Writes by key that are no step.
const PLAIN_WRITES: &[(&str, &str)] = &[
    ("records/upsert", r#"{"collection": "c", "records": [{"key": 1}]}"#),
    ("records/upsert_stream", r#"{"collection": "c", "records": [{"key": 2}]}"#),
    ("records/patch", r#"{"collection": "c", "patches": {"patches": [{"key": 1, "set": {"a": 1}}]}}"#),
    ("PUT /collections/{name}/points", r#"{"points": [{"id": 3, "vector": {}}]}"#),
    ("PUT /collections/{name}/points/vectors", r#"{"points": [{"id": 3, "vector": {"v": [5, 5]}}]}"#),
    ("POST /collections/{name}/points/payload", r#"{"points": [1, 2], "payload": {"b": 1}}"#),
];
const PLAIN_TOOLS: &str = "upsert_records, patch_records";
/// Calls that change no live record. Those that need at most the right to read are not listed.
const OTHERS: &str = "backups/create, backups/cut, backups/describe, backups/jobs, backups/keep, backups/list, backups/read,
    backups/restore, backups/stage, cluster/apply, cluster/cancel_request, cluster/control, cluster/create_key,
    cluster/list_keys, cluster/list_syncs, cluster/operate, cluster/plan, cluster/revoke_key, cluster/scale,
    cluster/update_sync, cluster/verify, collections/branch, collections/compact, collections/create,
    collections/rename, collections/update_aliases, PUT /collections/{name}, POST /collections/aliases,
    POST /collections/{name}/snapshots, GET /collections/{name}/snapshots, GET /collections/{name}/snapshots/{snapshot},
    DELETE /collections/{name}/snapshots/{snapshot}, POST /snapshots, GET /snapshots, GET /snapshots/{snapshot},
    DELETE /snapshots/{snapshot}, POST /cluster/recover, DELETE /cluster/peer/{id}, DELETE /issues,
    list_collections, describe_collection, search, find_records, get_records, aggregate, create_collection";

/// The HTTP API has a route for each RPC, and each RPC of the Qdrant API calls one of its routes.
#[test]
fn each_call_is_classified() {
    let rules =
        RULES.iter().filter(|(_, right)| matches!(right, Right::Write | Right::Admin | Right::Backup));
    let methods = rules.filter_map(|(name, _)| name.strip_prefix("flotilla.v1."));
    let routes = include_str!("../../../router/qdrant/src/endpoints.rs").lines();
    let routes = routes.filter(|line| {
        ["Write", "Admin", "Backup"].iter().any(|right| line.contains(&format!("\", {right} =>")))
    });
    let tools = include_str!("../../../router/mcp/src/tools.rs").split("ToolEntry::new").skip(1);
    let calls = methods.chain(routes.chain(tools).map(|text| text.split('"').nth(1).unwrap()));
    let listed = [OTHER_STEPS, PLAIN_TOOLS, OTHERS].into_iter().flat_map(|list| list.split(','));
    let classified = STEPS.iter().chain(PLAIN_WRITES).map(|(name, _)| *name).chain(listed);
    let normalized = |name: &str| name.trim().to_lowercase().replace('_', "");
    let calls: BTreeSet<_> = calls.map(normalized).collect();
    let classified: BTreeSet<_> = classified.map(normalized).collect();
    assert_eq!(Vec::from_iter(calls.symmetric_difference(&classified)), [""; 0]);
}

fn send(database: &Database, (route, body): (&str, &str)) {
    let vector = if route.starts_with("PUT") { "new" } else { "v" };
    let route = route.replace("{name}", "c").replace("{field}", "n").replace("{vector}", vector);
    database.call(
        &route,
        serde_json::from_str(&body.replace("MANY", &Value::from_iter(0..2_500).to_string())).unwrap(),
    );
}

#[test]
#[ignore = "slow"]
fn undo_takes_back_exactly_the_last_step() {
    for partitions in [1, 3] {
        let database = Database::server();
        database.create("c*", partitions);
        database.fill("c", 2_000..2_010, "far");
        database.call("collections/update", json!({"name": "c", "add_fields": {"n": "integer"}}));
        database.branch("c", "branch");
        database.branch("c", "c@kept");
        for step in STEPS {
            // An undo that misses the step returns to this older one.
            database.fill("c", 0..10, "old");
            database.call("records/delete", json!({"collection": "c", "keys": Vec::from_iter(8..18)}));
            database.fill("c", 0..20, "new");
            let expected = database.dump("c");
            send(&database, *step);
            if step.1.contains("MANY") {
                PLAIN_WRITES.iter().for_each(|write| send(&database, *write));
                let refusal =
                    database.refusal(ADMIN, "collections/undo", json!({"name": "c"}), "other calls");
                database.call("collections/undo", json!({"name": "c", "to": advised_moment(&refusal)}));
            } else {
                database.undo("c");
            }
            assert_eq!(database.dump("c"), expected, "{step:?} with {partitions} partitions");
        }
    }
}
