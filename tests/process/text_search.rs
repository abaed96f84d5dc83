//! Full-text and hybrid search with the real program: prefixes, and the weight of the text.

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::process::{command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;

fn run_ok(args: &[&str]) -> String {
    let finished = run(command(crate::binary(), args)).unwrap();
    assert_eq!(finished.code, Some(0), "{args:?}: {finished:?}");
    finished.stdout
}

/// `certificates` has the stem `certif`, and `certify` has `certifi`.
#[test]
fn beginnings_longer_than_the_stem_are_found() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    run_ok(&["collections", "create", "--to", &url, "notes", "--field", "text:text:english"]);
    let file = dir.path().join("notes.jsonl");
    let texts = [("tls", "Renew the certificates"), ("iso", "They certify it"), ("mood", "A happy host")];
    let record = |(key, text): &(&str, &str)| serde_json::json!({ "id": key, "text": text }).to_string();
    std::fs::write(&file, texts.iter().map(record).collect::<Vec<_>>().join("\n")).unwrap();
    let file = file.to_str().unwrap();
    run_ok(&["import", "--to", &url, "--collection", "notes", "--records", file, "--key", "id"]);
    let search = |words: &str, option: &str| {
        let target = ["search", "--to", &url, "--collection", "notes", "--text-field", "text"];
        run_ok(&[&target[..], &["--text", words, "--prefix", option]].concat())
    };
    for (words, option) in [("certific", "--fuzzy=0"), ("the certific", "--phrase")] {
        let found = search(words, option);
        assert!(found.contains("1 hit in") && found.contains("[certificates]"), "{words}: {found}");
    }
    assert!(search("certif", "--fuzzy=0").contains("2 hits"));
    assert!(search("happy", "--fuzzy=0").contains("[happy]"));
    assert!(search("hosp", "--fuzzy=0").contains("0 hits"));
    // One edit from the word, but four from its stem.
    assert!(search("certificats", "--fuzzy=1").contains("[certificates]"));
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_with_the_words_come_first_if_the_text_has_more_weight() {
    const ROWS: u64 = 600;
    const MATCHES: usize = 30;
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = api::collection("notes", 8, vec![("text", v1::FieldType::Text)]);
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    // The longer the text, the lower its score.
    let text = |row: u64| match row % 20 {
        0 => format!("disk {}", "fine ".repeat(row as usize / 20)),
        _ => "raid rebuild".to_owned(),
    };
    let record =
        |row| api::record(api::number_key(row), unit_vector(row, 8), vec![("text", api::text(text(row)))]);
    client.upsert_records("notes", (0..ROWS).map(record).collect()).await.unwrap();
    let mut request = api::search("notes", unit_vector(9_999, 8), 60);
    request.text = Some(v1::TextQuery { field: "text".into(), query: "disk".into(), ..Default::default() });
    request.fusion = Some(v1::Fusion {
        kind: v1::FusionKind::Weighted.into(),
        vector_weight: Some(1.0),
        text_weight: Some(1_000.0),
        ..Default::default()
    });
    let hits = client.search(request).await.unwrap().hits;
    let has_word = |hit: v1::Hit| api::sort_key(&hit.record.unwrap().key.unwrap()).1.is_multiple_of(20);
    let has_word: Vec<bool> = hits.into_iter().map(has_word).collect();
    assert_eq!(has_word, [vec![true; MATCHES], vec![false; 60 - MATCHES]].concat());
    server.terminate().unwrap();
}

/// One partition counts the statistics in its search, and several partitions in a call before it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_box_in_two_fields_is_independent_of_partitioning() {
    const TEXTS: [&str; 5] = ["disk full", "full moon", "the disk is fine", "raid rebuild", "disc"];
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    for (name, partitions) in [("one", 1), ("three", 3)] {
        let mut spec =
            api::collection(name, 8, vec![("title", v1::FieldType::Text), ("body", v1::FieldType::Text)]);
        spec.partitions = partitions;
        client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
        let records = (0..25).map(|row| {
            let fields = vec![("title", api::text(TEXTS[row % 5])), ("body", api::text(TEXTS[row / 5]))];
            api::record(api::number_key(row as u64), unit_vector(row as u64, 8), fields)
        });
        client.upsert_records(name, records.collect()).await.unwrap();
    }
    let keys = v1::filter::Keys { keys: (0..7).map(api::number_key).collect() };
    let some_records = v1::Filter { kind: Some(v1::filter::Kind::Keys(keys)) };
    for (query, matches) in [("disk -moon", 12), ("+title:raid \"disk full\"", 5), ("body:dis*", 15)] {
        for (combination, statistics_filter) in [(1, None), (2, None), (1, Some(some_records.clone()))] {
            let text =
                Some(v1::TextQuery { query: query.into(), syntax: true, combination, ..Default::default() });
            let request = v1::SearchRequest {
                text,
                statistics_filter,
                limit: Some(25),
                with_total: true,
                ..Default::default()
            };
            let mut scores: Vec<Vec<f32>> = Vec::new();
            for name in ["one", "three"] {
                let response = client
                    .search(v1::SearchRequest { collection: name.into(), ..request.clone() })
                    .await
                    .unwrap();
                assert_eq!(
                    (response.hits.len() as u64, response.total),
                    (matches, Some(matches)),
                    "{request:?}"
                );
                scores.push(response.hits.iter().map(|hit| hit.score).collect());
            }
            assert_eq!(scores[0], scores[1], "{request:?}");
        }
    }
    server.terminate().unwrap();
}
