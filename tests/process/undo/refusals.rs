//! Undos, permanent deletes and writes by filter do what was meant, or fail and change nothing.

use super::*;

fn with_records(partitions: u32) -> Database {
    let database = Database::server();
    database.create("docs", partitions);
    database.fill("docs", 0..10, "first");
    database
}

fn permanent(name: &str, target: &str, value: Value) -> Value {
    json!({"collection": name, target: value, "permanent": true})
}

#[test]
fn permanent_delete_fails_while_a_relative_has_the_record() {
    let database = with_records(2);
    database.branch("docs", "docs@release");
    database.branch("docs", "try");
    database.patch("docs", 7, json!({"owner": "ada"}));
    database.fill("docs", 20..21, "late");
    for request in
        [permanent("docs", "keys", json!([7])), permanent("docs", "filter", json!("owner = 'ada'"))]
    {
        database.refusal(ADMIN, "records/delete", request, "in `docs@release`, `try`");
    }
    database.refusal(
        ADMIN,
        "records/delete",
        permanent("try", "keys", json!([7])),
        "in `docs`, `docs@release`",
    );
    database.refusal(
        ADMIN,
        "collections/delete",
        json!({"name": "docs", "permanent": true}),
        "`docs@release`, `try`",
    );
    assert_eq!(["docs", "try"].map(|name| database.read(name).len()), [11, 10]);

    database.call("records/delete", permanent("docs", "filter", json!("n >= 20")));
    assert_eq!(database.files_with("late-20-end"), [] as [&Path; 0]);

    // The history of the parent ends, although it has a live copy of another record of the branch.
    database.call("collections/delete", json!({"name": "docs@release"}));
    database.delete("docs", &[7]);
    database.delete("try", &[8]);
    database.call("records/delete", permanent("try", "keys", json!([7])));
    assert_eq!(database.files_with("first-7-end"), [] as [&Path; 0]);
}

#[test]
fn erasures_fail_while_a_snapshot_has_the_collection() {
    let database = with_records(1);
    let snapshots = ["/collections/docs/snapshots", "/snapshots"].map(|path| {
        (
            path,
            database.call(&format!("POST {path}"), json!({}))["result"]["name"].as_str().unwrap().to_owned(),
        )
    });
    database.call("collections/rename", json!({"name": "docs", "to": "renamed"}));
    database.create("later", 1);
    database.call("records/delete", permanent("later", "keys", json!([7])));
    for (path, name) in snapshots {
        database.refusal(ADMIN, "records/delete", permanent("renamed", "keys", json!([7])), &name);
        database.refusal(ADMIN, "collections/delete", json!({"name": "renamed", "permanent": true}), &name);
        assert!(database.erase(ADMIN, "renamed").unwrap().contains(&format!("snapshot {name}")));
        database.call(&format!("DELETE {path}/{name}"), json!({}));
    }
    assert_eq!(database.call("records/delete", permanent("renamed", "keys", json!([7])))["deleted"], 1);
    assert_eq!(database.files_with("first-7-end"), [] as [&Path; 0]);
}

#[test]
fn undo_takes_back_no_other_call() {
    for partitions in [1, 3] {
        let database = with_records(partitions);
        let undo = json!({"name": "docs"});
        let upsert = |key: u64, step: u64| {
            database.call(
                "records/upsert",
                json!({"collection": "docs", "records": [{"key": key}], "undo_step": step}),
            );
        };
        database.delete("docs", &[0, 1]);
        upsert(20, 0);
        let refusal = database.refusal(ADMIN, "collections/undo", undo.clone(), "other calls (upsert)");
        let done = database.call("collections/undo", json!({"name": "docs", "to": advised_moment(&refusal)}));
        assert_eq!([&done["added"], &done["changed"], &done["removed"]], [2, 0, 1]);

        // The first of two steps continues after the start of the second one.
        [(20, 1), (21, 2), (20, 1)].into_iter().for_each(|(key, step)| upsert(key, step));
        database.refusal(ADMIN, "collections/undo", undo.clone(), "other calls (upsert)");

        database.call("collections/delete", undo.clone());
        database.create("docs", partitions);
        upsert(30, 0);
        database.refusal(ADMIN, "collections/undo", undo, "other calls (upsert)");
        assert_eq!(database.read("docs").len(), 1);
    }
}

#[test]
fn retry_returns_the_first_moment() {
    for partitions in [1, 3] {
        let database = with_records(partitions);
        let writes = [
            ("records/patch", json!({"matching": {"filter": "n < 8", "set": {"a": 1}}})),
            ("records/delete", json!({"filter": "n < 2"})),
            ("records/delete", json!({"keys": [2]})),
            ("records/replace", json!({"filter": "n < 6"})),
        ];
        for (serial, (route, mut body)) in (1..).zip(writes) {
            body["collection"] = json!("docs");
            body["request"] = json!({"client": 5, "serial": serial});
            let before = database.read("docs");
            let first = database.call(route, body.clone())["undo"].take();
            database.fill("docs", 20 + serial..21 + serial, "later");
            assert_eq!(database.call(route, body)["undo"], first, "{route}");
            assert_eq!(database.read(&format!("docs@{}", first.as_str().unwrap())), before, "{route}");
        }
    }
}

#[test]
fn write_fails_if_it_matches_only_by_a_negated_unknown_field() {
    let database = with_records(3);
    let moment = database.delete("docs", &[9]);
    // The router must not rely on an earlier sight of the field.
    database.patch("docs", 0, json!({"txet": "a"}));
    database.call("records/count", json!({"collection": "docs", "filter": "txet = 'a'"}));
    database.delete("docs", &[0]);
    let before = database.dump("docs");
    let refuse = |route: &str, body| database.refusal(ADMIN, route, body, "negates the unknown field `txet");
    for filter in ["txet != 'a'", "n < 3 and not exists txet", "n < 3 or not (txet.a > 1 and n > 0)"] {
        refuse("records/delete", json!({"collection": "docs", "filter": filter}));
        refuse("records/replace", json!({"collection": "docs", "filter": filter}));
        refuse(
            "records/patch",
            json!({"collection": "docs", "matching": {"filter": filter, "set": {"a": 1}}}),
        );
        refuse("collections/undo", json!({"name": "docs", "to": moment, "filter": filter}));
    }
    for filter in ["txet != 'a'", "txet != 'a' and n != 1"] {
        let matching = json!({"filter": filter, "set": {"txet": "b"}, "unset": ["n"]});
        refuse("records/patch", json!({"collection": "docs", "matching": matching}));
        let matching = json!({"filter": filter, "set": {"txet": "b", "n": 0}});
        refuse("records/patch", json!({"collection": "docs", "matching": matching}));
    }
    let negated = json!({"must_not": [{"key": "txet", "match": {"value": "a"}}]});
    let empty = json!({"must": [{"is_empty": {"key": "txet"}}]});
    let few = json!({"must": [{"key": "txet", "values_count": {"lt": 2}}]});
    for filter in [&negated, &empty, &few] {
        for (method, route, body) in [
            ("POST", "delete", json!({"filter": filter})),
            ("POST", "payload", json!({"filter": filter, "payload": {"a": 1}})),
            ("POST", "payload", json!({"filter": filter, "payload": {"txet": "b", "n": null}})),
            ("POST", "payload", json!({"filter": filter, "payload": {"txet": "b", "n": 0}})),
            ("PUT", "payload", json!({"filter": filter, "payload": {"txet": "b"}})),
            ("POST", "payload/clear", json!({"filter": filter})),
            ("POST", "vectors/delete", json!({"filter": filter, "vector": ["v"]})),
        ] {
            refuse(&format!("{method} /collections/docs/points/{route}"), body);
        }
    }
    assert_eq!(database.dump("docs"), before);

    let delete = |filter: &str| {
        database.call("records/delete", json!({"collection": "docs", "filter": filter}))["deleted"].take()
    };
    assert_eq!(delete("n > 50 and txet != 'a'"), 0);
    assert_eq!(delete("n = 1 and not (txet = 'a' and n = 2)"), 1);
    assert_eq!(delete("n = 2 and text != 'a'"), 1);
    let matching = json!({"filter": "not exists is_done", "set": {"is_done": true, "done.by": "me"}});
    assert_eq!(
        database.call("records/patch", json!({"collection": "docs", "matching": matching}))["patched"],
        6
    );
    database.call("collections/update", json!({"name": "docs", "add_fields": {"pinned": "keyword"}}));
    assert_eq!(delete("n = 3 and pinned != 'yes'"), 1);
    database
        .call("POST /collections/docs/points/payload", json!({"filter": negated, "payload": {"txet": "a"}}));
    assert_eq!(delete("txet = 'a'"), 5);
}

#[test]
fn write_by_key_fails_if_its_condition_negates_a_misspelled_field() {
    let database = with_records(3);
    database.patch("docs", 5, json!({"meta": {"a": 1, "locked": false}}));
    let before = database.dump("docs");
    let upsert = |condition: &str, key: u64, payload: Value| json!({"collection": "docs", "condition": condition, "records": [{"key": key, "payload": payload}]});
    let patch = |condition: &str, patch: Value| json!({"collection": "docs", "patches": {"condition": condition, "patches": [patch]}});
    let negated = json!({"must_not": [{"key": "txet", "match": {"value": "a"}}]});
    let points = json!({"points": [{"id": 1, "vector": {"v": [5, 5]}}], "update_filter": negated});
    let matching = json!({"filter": "txet != 'a'", "set": {"txet": "b", "meta": 1}});
    for (route, body) in [
        ("records/upsert", upsert("txet != 'a'", 1, json!({"n": 0}))),
        ("records/upsert", upsert("txet != 'a'", 1, json!({"txet": "b"}))),
        ("records/upsert", upsert("meta.lokced != true", 5, json!({"meta": {"a": 2}}))),
        ("records/patch", patch("Text != 'a'", json!({"key": 1, "set": {"n": 0}}))),
        ("records/patch", patch("txet != 'a'", json!({"key": 1, "set": {"txet": "b", "n": 0}}))),
        (
            "records/patch",
            patch("txet != 'a'", json!({"key": 1, "set": {"txet": "b"}, "increment": {"n": 1}})),
        ),
        ("records/patch", json!({"collection": "docs", "matching": matching})),
        ("PUT /collections/docs/points", points.clone()),
        ("PUT /collections/docs/points/vectors", points),
    ] {
        database.refusal(ADMIN, route, body, "negates the unknown field");
    }
    assert_eq!(database.dump("docs"), before);

    // A new record needs no condition, and a write can set the first lock or revision.
    assert_eq!(database.call("records/upsert", upsert("txet != 'a'", 20, json!({})))["upserted"], 1);
    let claim = patch("not exists owner", json!({"key": 1, "set": {"owner": "me", "n": 0}}));
    assert_eq!(
        [1, 0].map(Value::from),
        [(); 2].map(|()| database.call("records/patch", claim.clone())["patched"].take())
    );
    for condition in ["not exists lease", "next != 'a'"] {
        let unless_marked = patch(condition, json!({"key": 3, "set": {"n": 0}}));
        assert_eq!(database.call("records/patch", unless_marked)["patched"], 1);
    }
    let revised = upsert("revision < 1 or not exists revision", 2, json!({"revision": 1}));
    assert_eq!(database.call("records/upsert", revised)["upserted"], 1);

    // The first page of matches removes the field from the last record that has it.
    database.fill("docs", 100..1_100, "more");
    let unowned = json!({"must_not": [{"key": "owner", "match": {"value": "you"}}]});
    database.call("POST /collections/docs/points/payload/clear", json!({"filter": unowned}));
    assert_eq!(
        database.call("records/count", json!({"collection": "docs", "filter": "exists n"}))["count"],
        0
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_removes_the_keys_of_rejected_records() {
    for is_cluster in [false, true] {
        let database = Database::with_objects(is_cluster).await;
        database.create("docs", 2);
        database.fill("docs", 0..10, "first");
        let records = json!([{"key": "ada@example.org", "payload": {"a": 1}}]);
        database.call("records/upsert", json!({"collection": "docs", "records": records}));
        let mut writes = [
            ("records/upsert", json!({"mode": "insert_only", "records": records})),
            ("records/patch", json!({"matching": {"filter": "a = 1", "set": {"a.b": 1}}})),
        ];
        let first = [0, 1].map(|n| {
            let (route, body) = &mut writes[n];
            body["collection"] = json!("docs");
            body["request"] = json!({"client": 5, "serial": n + 1});
            database.call(route, body.clone())
        });
        assert!(first.iter().all(|response| response["conflicts"][0]["key"] == "ada@example.org"));
        database.call("records/delete", json!({"collection": "docs", "keys": ["ada@example.org"]}));
        database.assert_erases("docs", "ada@example.org");
        let second = writes.map(|(route, body)| database.call(route, body));
        assert_eq!(second[0]["conflicts"], first[0]["conflicts"]);
        assert_eq!((&second[1]["conflict_count"], &second[1]["conflicts"]), (&json!(1), &json!([])));
        assert_eq!(database.call("records/count", json!({"collection": "docs"}))["count"], 10);
    }
}

#[test]
fn qdrant_write_fails_instead_of_ignoring_a_condition() {
    let database = with_records(1);
    let before = database.dump("docs");
    for (route, mut body) in [
        ("delete", json!({})),
        ("payload", json!({"payload": {"a": 1}})),
        ("payload/delete", json!({"keys": ["n"]})),
        ("payload/clear", json!({})),
        ("vectors/delete", json!({"vector": ["v"]})),
    ] {
        body["points"] = json!([1]);
        for (member, reason) in
            [("filter", "both `points` and `filter`"), ("fliter", "unknown field `fliter`")]
        {
            let mut body = body.clone();
            body[member] = json!({"must": [{"has_id": [2]}]});
            database.refusal(ADMIN, &format!("POST /collections/docs/points/{route}"), body, reason);
        }
    }
    let point = json!({"id": 1, "vector": {"v": [1, 1]}});
    let columns = json!({"ids": [1], "vectors": {"v": [[1, 1]]}, "payload": [{"n": 1}]});
    for (route, body, member) in [
        ("PUT /collections/docs/points", json!({"points": [point], "filter": {}}), "filter"),
        ("PUT /collections/docs/points", json!({"points": [point], "mode": "insert_only"}), "mode"),
        (
            "PUT /collections/docs/points",
            json!({"points": [{"id": 1, "vector": {}, "paylod": {}}]}),
            "paylod",
        ),
        ("PUT /collections/docs/points", json!({"batch": columns}), "payload"),
        (
            "POST /collections/docs/points/batch",
            json!({"operations": [], "update_filter": {}}),
            "update_filter",
        ),
    ] {
        database.refusal(ADMIN, route, body, &format!("unknown field `{member}`"));
    }
    let found =
        json!({"id": 30, "vector": {}, "version": 3, "score": 0.5, "shard_key": null, "order_value": 1});
    database.call("PUT /collections/docs/points", json!({"points": [found], "wait": true}));
    database.call("POST /collections/docs/points/delete", json!({"points": [30], "wait": true}));
    let batch = |second, reason| {
        let first = json!({"delete": {"points": [1], "filter": null}});
        let body = json!({"operations": [first, {"delete": second}]});
        database.refusal(ADMIN, "POST /collections/docs/points/batch", body, reason);
    };
    batch(json!({"points": [2], "if_version": 9}), "unknown field `if_version`");
    assert_eq!(database.dump("docs"), before);

    let negated = json!({"filter": {"must_not": [{"key": "txet", "match": {"value": "a"}}]}});
    batch(
        negated,
        "this filter has changed no record (in operations[1]; the earlier operations have been applied)",
    );
    assert_eq!(database.call("records/count", json!({"collection": "docs"}))["count"], 9);
}
