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
    }
    let negated = json!({"must_not": [{"key": "txet", "match": {"value": "a"}}]});
    let empty = json!({"must": [{"is_empty": {"key": "txet"}}]});
    let few = json!({"must": [{"key": "txet", "values_count": {"lt": 2}}]});
    for filter in [&negated, &empty, &few] {
        for (method, route, body) in [
            ("POST", "delete", json!({"filter": filter})),
            ("POST", "payload", json!({"filter": filter, "payload": {"a": 1}})),
            ("POST", "payload", json!({"filter": filter, "payload": {"txet": "b", "n": null}})),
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
    let matching = json!({"filter": "not exists is_done", "set": {"is_done": true}});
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
