//! No part of a query is dropped silently: long words, texts without words, misnamed members, and patterns of
//! other languages.

use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;
use serde_json::{Value, json};

use crate::qdrant::Rest;

const HASH: &str = "0123456789abcdef0123456789abcdef01234567";

/// A server with the collection `c`, which has a vector with 2 dimensions.
pub(crate) struct Fixture {
    pub(crate) server: Server,
    pub(crate) rest: Rest,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Declares the fields with their types in Qdrant, and writes the payloads with the ids 1, 2 and so on.
    pub(crate) fn start(fields: &[(&str, &str)], payloads: &[Value]) -> Fixture {
        let dir = crate::folder();
        let settings = crate::small_settings(dir.path());
        let server =
            Server::start(crate::binary(), &dir.path().join("data"), &["--config", &settings]).unwrap();
        let rest = Rest(server.address());
        rest.result(
            "PUT /collections/c",
            json!({"vectors": {"size": 2, "distance": "Euclid"}, "shard_number": 2}),
        );
        for (name, kind) in fields {
            rest.write("PUT /collections/c/index", json!({"field_name": name, "field_schema": kind}));
        }
        let point = |(id, payload): (u32, &Value)| json!({"id": id, "vector": [f64::from(id) / 7.0, 1], "payload": payload});
        let points: Vec<Value> = (1..).zip(payloads).map(point).collect();
        rest.write("PUT /collections/c/points", json!({"points": points}));
        Fixture { server, rest, _dir: dir }
    }

    /// Stops the server and starts it again.
    pub(crate) fn restart(self) -> Fixture {
        let data = self.server.data().to_owned();
        self.server.terminate().unwrap();
        let server = Server::start(crate::binary(), &data, &[]).unwrap();
        Fixture { rest: Rest(server.address()), server, _dir: self._dir }
    }

    /// Runs a command on the collection.
    pub(crate) fn run(&self, args: &[&str]) -> Finished {
        let url = self.server.url();
        run(command(crate::binary(), &[args, &["--to", &url, "--collection", "c"]].concat())).unwrap()
    }

    /// Runs a command that succeeds.
    pub(crate) fn run_ok(&self, args: &[&str]) -> Finished {
        let finished = self.run(args);
        assert_eq!(finished.code, Some(0), "{args:?}: {finished:?}");
        finished
    }

    /// Returns the keys of the hits of a search, and its standard error.
    fn search(&self, args: &[&str]) -> (Vec<u64>, String) {
        let finished = self.run_ok(&[&["search", "--output", "json", "--text-field", "t"], args].concat());
        let result: Value = serde_json::from_str(&finished.stdout).unwrap();
        let hits = result["hits"].as_array().unwrap();
        (hits.iter().map(|hit| hit["key"].as_u64().unwrap()).collect(), finished.stderr)
    }
}

fn commits() -> Fixture {
    let texts = [format!("commit {HASH}"), "commit early".to_owned(), format!("commit {}", "é".repeat(127))];
    Fixture::start(&[("t", "text")], &texts.map(|text| json!({"t": text})))
}

#[test]
fn long_words_are_found_and_longer_ones_are_errors() {
    let fixture = commits();
    assert_eq!(fixture.search(&["--text", &format!("commit {HASH}"), "--text-operator", "all"]).0, [1]);
    assert_eq!(fixture.search(&["--text", &"É".repeat(127)]).0, [3]);
    let too_long = format!("commit {}", "x".repeat(256));
    let (keys, warning) = fixture.search(&["--text", &too_long]);
    assert!(keys.len() == 3 && warning.contains("more than 255 bytes"), "{keys:?} {warning}");
    let all = fixture.run(&["search", "--text-field", "t", "--text", &too_long, "--text-operator", "all"]);
    assert!(all.code != Some(0) && all.stderr.contains("at most 255 bytes, got one of 256"), "{all:?}");
    for test in ["match", "match any", "phrase"] {
        for filter in [format!("t {test} '{too_long}'"), format!("t not {test} '{too_long}'")] {
            let refused = fixture.run(&["delete", "--yes", "--filter", &filter]);
            assert!(refused.code != Some(0) && refused.stderr.contains("at most 255 bytes"), "{refused:?}");
        }
    }
    let deleted = fixture.run_ok(&["delete", "--yes", "--filter", &format!("t match 'commit {HASH}'")]);
    assert_eq!(deleted.stdout.trim(), r#"{"deleted":1}"#);
    assert_eq!(fixture.rest.count("c"), 2);
}

#[test]
fn qdrant_conditions_without_a_meaning_delete_nothing() {
    let fixture = commits();
    let mut conditions =
        vec![json!({"has_id": null}), json!({"is_empty": null}), json!({"key": null, "match": null})];
    let mut without_words = Vec::new();
    for test in ["text", "text_any", "phrase"] {
        without_words.extend(["", "???"].map(|text| json!({"key": "t", "match": {test: text}})));
        for text in ["x".repeat(256), format!("commit {}", "x".repeat(256))] {
            conditions.push(json!({"key": "t", "match": {test: text}}));
        }
    }
    for condition in conditions.iter().chain(&without_words) {
        for clause in ["must", "must_not"] {
            // As in Qdrant, a text without words matches no point of an index.
            let expected = if clause == "must" && without_words.contains(condition) { 200 } else { 400 };
            let body = json!({"filter": {clause: [condition]}}).to_string();
            let (code, response) = fixture.rest.send("POST /collections/c/points/delete", &body);
            assert_eq!(code, expected, "{body}: {response}");
        }
    }
    assert_eq!(fixture.rest.count("c"), 3);
    let first = json!({"must": [{"has_id": [1]}]});
    for (endpoint, member) in [("query", "query_filter"), ("scroll", "scroll_filter"), ("count", "filters")] {
        let body = json!({member: first}).to_string();
        let (code, response) = fixture.rest.send(&format!("POST /collections/c/points/{endpoint}"), &body);
        assert!(code == 400 && response.to_string().contains("has the name `filter`"), "{body}: {response}");
    }
}

#[test]
fn with_vectors_is_another_name_of_with_vector() {
    let fixture = commits();
    for (endpoint, mut body, first) in [
        ("", json!({"ids": [1]}), "/0"),
        ("/scroll", json!({}), "/points/0"),
        ("/query", json!({"query": [0, 1]}), "/points/0"),
        ("/search", json!({"vector": [0, 1], "top": 1}), "/0"),
        ("/recommend", json!({"positive": [2]}), "/0"),
        ("/discover", json!({"target": 2}), "/0"),
        ("/query/groups", json!({"query": [0, 1], "group_by": "t"}), "/groups/0/hits/0"),
    ] {
        body["with_vectors"] = true.into();
        let result = fixture.rest.result(&format!("POST /collections/c/points{endpoint}"), body);
        assert_eq!(result.pointer(first).unwrap()["vector"][1], 1.0, "{endpoint}: {result}");
    }
}

#[test]
fn hybrid_search_without_a_word_uses_the_vector() {
    let fixture = commits();
    for fusion in ["rrf", "weighted"] {
        let (keys, warning) = fixture.search(&["--vector", "[1, 1]", "--text", "???", "--fusion", fusion]);
        assert_eq!(keys, [3, 2, 1], "{fusion}");
        assert!(warning.contains("contains no word"), "{warning}");
    }
    let misspelled = fixture.run(&["search", "--vector", "[1, 1]", "--text", "???", "--text-field", "u"]);
    assert!(misspelled.stderr.contains("`u` is not declared"), "{misspelled:?}");
    // The field has Qdrant's rules, under which such a search is valid.
    let (keys, warning) = fixture.search(&["--text", "???"]);
    assert!(keys.is_empty() && warning.contains("contains no word"), "{keys:?}: {warning}");
}

#[test]
fn pattern_with_percent_signs_has_a_hint() {
    let fixture = commits();
    let counted = fixture.run_ok(&["count", "--filter", "t ~ '%early%'"]);
    assert!(counted.stderr.contains("as in \"*early*\""), "{counted:?}");
    let refused = fixture.run(&["delete", "--yes", "--filter", "t !~ '%early%'"]);
    assert!(refused.stderr.contains("nothing was changed"), "{refused:?}");
}

#[test]
fn groups_of_a_list_field_count_memberships() {
    let lists = [json!(["a", "b", "c"]), json!(["a", "b", "d"])];
    let fixture = Fixture::start(&[], &lists.map(|tags| json!({"tags": tags})));
    let table = fixture.run_ok(&["aggregate", "--by", "tags", "--limit", "1"]).stdout;
    assert!(
        table.contains("2 records match") && table.contains("4 memberships are in groups not shown"),
        "{table}"
    );
}
