//! Single cases of erasures, promotions, rights, the server's own work, and scarce resources.

use flotilla_tests::cluster::disk::Disk;

use super::*;
use crate::feature_pairs::endpoint::ModelEndpoint;

fn with_records(name: &str) -> Database {
    let database = Database::server();
    database.create(name, 2);
    database.fill(name, 0..10, "first");
    database
}

#[test]
fn patched_copy_prevents_an_erasure_and_own_records_do_not() {
    let database = with_records("prod");
    database.branch("prod", "try");
    database.fill("try", 20..30, "own");
    database.patch("try", 0, json!({"a": 1}));
    database.fill("try", 9..15, "mixed");
    database.patch("try", 20, json!({"a": 1}));
    // In the second round, no history reaches back to the branch.
    for key in [7, 8] {
        database.patch("try", key, json!({"a": 1}));
        let moment = database.delete("prod", &[key]);
        assert_eq!(database.erase(ADMIN, "prod").unwrap(), ["try"]);
        assert_eq!(database.erase(ADMIN, "").unwrap(), ["prod", "try"]);
        assert!(database.read(&format!("prod@{moment}")).contains_key(&key));
        database.delete("try", &[key]);
        database.assert_erases("prod", &format!("first-{key}-end"));
    }
}

#[test]
fn erasure_of_a_branch_reaches_its_sibling_and_its_deleted_parent() {
    let database = with_records("prod");
    database.branch("prod", "a");
    database.branch("prod", "b");
    let moment = database.delete("prod", &[1]);
    database.fill("a", 20..21, "own");
    database.delete("a", &[20]);
    database.patch("a", 0, json!({"a": 1}));
    database.assert_erases("a", "own-20-end");
    assert_eq!(database.read(&format!("prod@{moment}")).len(), 10);

    database.delete("a", &[7]);
    assert_eq!(database.erase(ADMIN, "a").unwrap(), ["b", "prod"]);
    database.call("collections/delete", json!({"name": "prod"}));
    assert_eq!(database.erase(ADMIN, "").unwrap(), ["a", "b"]);
    database.delete("b", &[7]);
    database.assert_erases("a", "first-7-end");
}

#[test]
#[ignore = "slow"]
fn relatives_stay_known_after_many_undos() {
    let database = with_records("prod");
    database.branch("prod", "early");
    database.delete("prod", &[1]);
    database.undo("prod");
    database.branch("prod", "late");
    (0..34).for_each(|_| database.undo("prod"));
    database.delete("prod", &[7]);
    assert_eq!(database.erase(ADMIN, "prod").unwrap(), ["early", "late"]);
    database.delete("early", &[7]);
    database.delete("late", &[7]);
    database.assert_erases("prod", "first-7-end");
    assert_eq!(database.call("collections/history", json!({"name": "late"}))["parent"], "prod");
}

#[test]
fn permanent_delete_is_complete_in_a_new_collection_and_a_new_branch() {
    let mut database = with_records("prod");
    database.create("other", 1);
    database.branch("other", "try");
    database.fill("try", 0..10, "own");
    for (name, marker) in [("prod", "first-7-end"), ("try", "own-7-end")] {
        let moment = format!("{name}@{}", database.delete(name, &[1]));
        database.call("records/delete", json!({"collection": name, "keys": [7], "permanent": true}));
        database.read_as(ADMIN, &moment).unwrap_err();
        database.crash();
        database.read_as(ADMIN, &moment).unwrap_err();
        assert_eq!(database.files_with(marker), [] as [&Path; 0]);
    }
}

#[test]
fn dropped_vectors_reloaded_records_and_deleted_collections_count() {
    let database = with_records("prod");
    database.branch("prod", "try");
    database.call("collections/update", json!({"name": "prod", "drop_vectors": ["v"]}));
    assert_eq!(database.erase(ADMIN, "prod").unwrap(), ["try"]);
    database.undo("prod");
    database.delete("try", &[7]);
    database.fill("try", 7..8, "reloaded");
    database.delete("prod", &[7]);
    assert_eq!(database.erase(ADMIN, "prod").unwrap(), ["try"]);
    assert_eq!(
        database.call("collections/delete", json!({"name": "try", "permanent": true}))["pending"],
        json!([])
    );
    assert_eq!(database.files_with("reloaded-7-end"), [] as [&Path; 0]);
}

#[test]
fn promotion_replaces_only_the_parent() {
    let database = with_records("prod");
    database.branch("prod", "staging");
    database.branch("staging", "feature");
    let promotion = json!({"name": "feature", "force": true});
    database.call("collections/delete", json!({"name": "staging"}));
    database.create("staging", 1);
    database.refusal(ADMIN, "collections/promote", promotion.clone(), "rename it instead");
    database.call("collections/delete", json!({"name": "staging"}));
    assert_eq!(database.erase(ADMIN, ""), Ok(Vec::new()));
    database.refusal(ADMIN, "collections/promote", promotion, "rename it instead");
}

#[test]
fn erasure_needs_the_rights_for_all_affected_collections() {
    let database = with_records("scratch-1");
    database.branch("scratch-1", "prod");
    database.delete("prod", &[1]);
    database.undo("prod");
    for (route, body) in [
        ("collections/compact", json!({"name": "scratch-1", "force": true})),
        ("records/delete", json!({"collection": "scratch-1", "keys": [7], "permanent": true})),
        ("collections/delete", json!({"name": "scratch-1", "permanent": true})),
    ] {
        assert!(!database.refusal(SCRATCH, route, body, "permission_denied").contains("prod"));
    }
    database.undo("prod");
    assert_eq!(["prod", "scratch-1"].map(|name| database.read(name).len()), [9, 10]);
}

#[test]
fn alias_reads_only_the_past_that_it_has_stood_for() {
    let database = with_records("docs");
    let secret = database.delete("docs", &[1]);
    database.branch("docs", "docs@kept");
    database.call("collections/delete", json!({"name": "docs"}));
    let removed_ms = database.call("collections/history", json!({}))["events"][0]["time_ms"].take();
    database.create("docs", 2);
    database.fill("docs", 0..5, "second");
    let draft = database.delete("docs", &[1]);
    database.set_alias("live", "docs");
    for moment in [secret, "kept".to_owned(), format!("~{removed_ms}"), draft] {
        database.read(&format!("docs@{moment}"));
        database.read_as(LIVE, &format!("live@{moment}")).unwrap_err();
        database.call_as(ADMIN, "collections/undo", json!({"name": "live", "to": moment})).unwrap_err();
    }
    let published = database.delete("live", &[2]);
    database.undo("live");
    assert_eq!(database.read_as(LIVE, &format!("live@{published}")).unwrap().len(), 4);
}

#[test]
fn drafts_stay_hidden_after_a_new_alias_a_promotion_and_a_rename() {
    let database = with_records("docs");
    database.branch("docs", "docs@kept");
    database.delete("docs", &[1]);
    database.set_alias("live", "docs");
    let published = format!("live@{}", now_ms());
    database.branch("docs", "try");
    database.patch("docs", 0, json!({"a": 1}));
    assert!(!database.read_as(LIVE, &published).is_ok_and(|records| records.contains_key(&1)));

    let id = database.call("collections/get", json!({"name": "try"}))["collection"]["id"].take();
    let draft = format!("{}~{}", database.delete("try", &[2]), id.as_str().unwrap());
    database.call("collections/promote", json!({"name": "try", "force": true}));
    database.read(&format!("docs@{draft}"));
    database.read_as(LIVE, &format!("live@{draft}")).unwrap_err();

    database.call("collections/delete", json!({"name": "docs"}));
    database.create("docs", 1);
    database.call("collections/rename", json!({"name": "docs", "to": "live"}));
    database.read_as(LIVE, "live@kept").unwrap_err();
}

fn derived_vector(model: &str, replaces: Option<&str>) -> Value {
    json!({"v": {"embedding": {"model": model, "fields": ["text"], "replaces": replaces}}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_with_a_filter_keeps_supplied_vectors() {
    let endpoint = ModelEndpoint::start().await;
    let database = Database::with_settings(&format!("models: {{endpoints: {}}}", endpoint.setting()));
    database.call(
        "collections/create",
        json!({"spec": {"name": "c", "vectors": derived_vector("model-0", None)}}),
    );
    let records = (0..6).map(|n| json!({"key": n, "vectors": {"v": [0.3, 7, n, 1]}, "payload": {"n": n, "text": (n % 2 == 0).then_some("a")}}));
    database.call("records/upsert", json!({"collection": "c", "records": Value::from_iter(records)}));
    let expected = database.dump("c");
    let moment = database.delete("c", &[0, 1]);
    database.patch("c", 2, json!({"text": "b"}));
    for dry_run in [true, false] {
        let response = database.call(
            "collections/undo",
            json!({"name": "c", "to": moment, "filter": "n >= 0", "dry_run": dry_run}),
        );
        assert_eq!([&response["added"], &response["changed"], &response["removed"]], [2, 1, 0]);
    }
    let restored = database.dump("c");
    assert_eq!(items(&restored)[3..], items(&expected)[3..]);
    (0..3).for_each(|key| assert_eq!(restored[key]["vectors"], expected[key]["vectors"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn fills_and_expiries_are_history() {
    let endpoint = ModelEndpoint::start().await;
    let database = Database::with_settings(&format!("models: {{endpoints: {}}}", endpoint.setting()));
    let mut moments = Vec::new();
    for (name, partitions) in [("one", 1), ("three", 3)] {
        database.call("collections/create", json!({"spec": {"name": name, "partitions": partitions, "vectors": derived_vector("model-0", None)}}));
        let records =
            Vec::from_iter((0..400).map(|n| json!({"key": n, "payload": {"text": format!("text {n}")}})));
        database.call("records/upsert", json!({"collection": name, "records": records[..200]}));
        database
            .call("records/upsert", json!({"collection": name, "records": records[200..], "ttl_ms": 5_000}));
        let update = database.call(
            "collections/update",
            json!({"name": name, "add_vectors": derived_vector("model-1", Some("v"))}),
        );
        database.branch(name, &format!("{name}@kept"));
        moments.push((
            name,
            format!("{name}@{}", update["undo"].as_str().unwrap()),
            database.read(&format!("{name}@kept")),
        ));
    }
    let is_quiet = |name: &str| {
        let collection = database.call("collections/get", json!({"name": name}));
        collection["collection"]["spec"]["vectors"]["v"]["embedding"]["model"] == "model-1"
            && database.read(name).len() == 200
    };
    eventually_blocking("the server's work ends", TIMEOUT, || {
        (is_quiet("one") && is_quiet("three")).then_some(())
    })
    .unwrap();
    // A time rounds down by up to 4 s.
    let quiet_ms = now_ms() + 6_000;
    eventually_blocking("the time has passed", TIMEOUT, || (now_ms() > quiet_ms).then_some(())).unwrap();
    for (name, before_change, kept) in moments {
        let expected = database.dump(name);
        database.patch(name, 0, json!({"a": 1}));
        assert_eq!(database.dump(&format!("{name}@{quiet_ms}")), expected);
        assert_eq!(database.read(&format!("{name}@kept")), kept);
        for (route, mut body) in [
            ("records/scan", json!({"with_vectors": true})),
            ("records/get", json!({"keys": [1], "with_vectors": true})),
            ("records/count", json!({"filter": "has_vector(\"v\")"})),
            ("search/search", json!({"vector": [1, 1, 1, 1], "vector_name": "v"})),
        ] {
            body["collection"] = json!(before_change);
            database.refusal(ADMIN, route, body, "branch the moment");
        }
    }
}

#[test]
#[ignore = "slow"]
fn diff_advances_after_large_records_have_become_small() {
    let database = Database::with_settings("memory: {max_heap_mb: 256}");
    database.create("c", 1);
    let text = "x".repeat(150_000);
    for first in (0..600).step_by(10) {
        let records =
            Value::from_iter((first..first + 10).map(|n| json!({"key": n, "payload": {"text": text}})));
        let write =
            || database.call_as(ADMIN, "records/upsert", json!({"collection": "c", "records": records})).ok();
        eventually_blocking("the server accepts the records", TIMEOUT, write).unwrap();
    }
    let moment = database.delete("c", &[0]);
    database.fill("c", 0..600, "small");
    let mut request = json!({"collection": "c", "from": format!("c@{moment}")});
    let mut keys = Vec::new();
    while request["next"] != "" {
        let mut page = database.call("collections/changes", request.clone());
        keys.extend(items(&page["changes"]).iter().map(|change| change["record"]["key"].clone()));
        request["next"] = page["next"].take();
    }
    assert_eq!(keys, Vec::from_iter(0..600));
}

#[test]
#[ignore = "slow"]
fn largest_history_ends_first() {
    let disk = Disk::new(80).unwrap();
    let settings = "storage: {compression: none, reclaim_seconds: 1, seal_rows: 100}\nlog: {lanes: 1, segment_bytes: 1048576}";
    let database = Database::in_folder(&disk.path().join("data"), crate::folder(), settings);
    let moments = ["quiet", "deleted", "busy"].map(|name| {
        database.create(name, 1);
        database.fill(name, 0..100, &"x".repeat(1_000));
        format!("{name}@{}", database.delete(name, &Vec::from_iter(0..90)))
    });
    database.call("collections/delete", json!({"name": "deleted"}));
    // A write of the stored text would add almost nothing to the history.
    let mut texts = ["y", "z"].into_iter().cycle().map(|letter| letter.repeat(10_000));
    let overwrite = || {
        let text = texts.next();
        let records = Value::from_iter((0..100).map(|n| json!({"key": n, "payload": {"text": text}})));
        // A full disk can reject the write.
        let _ = database.call_as(ADMIN, "records/upsert", json!({"collection": "busy", "records": records}));
        database.read_as(ADMIN, &moments[2]).err()
    };
    eventually_blocking("the large history ends", TIMEOUT, overwrite).unwrap();
    assert_eq!([0, 1].map(|n| database.read(&moments[n]).len()), [100, 100]);
}
