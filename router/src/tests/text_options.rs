//! Full-text search in several fields, with stop words, synonyms, typing errors, and the syntax of a search
//! box.

use flotilla_model::fulltext::Language;
use flotilla_model::schema::{TextSettings, WordList};

use super::text_search::{keys, search_text};
use super::*;

const NOTES: [(&str, &str); 5] = [
    ("Disk full", "The upload failed"),
    ("Upload failed", "The disk is full"),
    ("Hard drive", "Replaced in the night"),
    ("Full moon", "A disk in the night"),
    ("Mail", "We receive error 4030"),
];

async fn with_notes(partitions: u32, notes: &[(&str, &str)]) -> TestRouter {
    let mut harness = TestRouter::new().await;
    let mut spec = spec("vms");
    spec.partitions = partitions;
    for name in ["title", "body"] {
        spec.fields.insert(name.into(), FieldType::text(Language::English));
        let synonyms = Some(WordList::new("disk, hard drive"));
        spec.text_settings.insert(name.into(), TextSettings { synonyms, ..Default::default() });
    }
    harness
        .collections
        .create(v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec)), exist_ok: false })
        .await
        .unwrap();
    let records =
        (0..).zip(notes).map(|(n, (title, body))| record(n).field("title", *title).field("body", *body));
    harness.records.upsert(upsert(records)).await.unwrap();
    harness
}

fn typed(query: &str) -> v1::TextQuery {
    v1::TextQuery { query: query.into(), syntax: true, ..Default::default() }
}

fn request(text: v1::TextQuery) -> v1::SearchRequest {
    v1::SearchRequest { explain: false, ..search_text(text, 100) }
}

async fn run(harness: &mut TestRouter, request: v1::SearchRequest) -> v1::SearchResponse {
    harness.search.search(request).await.unwrap().into_inner()
}

fn scores(response: &v1::SearchResponse) -> Vec<f32> {
    response.hits.iter().map(|hit| hit.score).collect()
}

#[tokio::test]
async fn hits_and_totals_agree_for_all_options() {
    let mut one = with_notes(1, &NOTES).await;
    let mut three = with_notes(3, &NOTES).await;
    for (text, expected) in [
        (typed("the upload"), &[0, 1][..]),
        (typed("in the"), &[0, 1, 2, 3]),
        (typed("disk -moon"), &[0, 1, 2]),
        (typed("+night upload"), &[2, 3]),
        (typed("title:disk"), &[0, 2]),
        (typed("full -\"disk full\""), &[1, 3]),
        (typed("full -upl*"), &[3]),
        (typed("-moon"), &[]),
        (typed("?!"), &[]),
        (v1::TextQuery { operator: 2, ..typed("hard drives full") }, &[0, 1, 3]),
        (v1::TextQuery { operator: 2, combination: 2, ..typed("disk full") }, &[0, 1]),
        (v1::TextQuery { operator: 2, combination: 2, ..typed("disk title:moon") }, &[3]),
        (v1::TextQuery { min_match: Some(0.7), ..typed("the full moon upload") }, &[0, 1, 3]),
        (v1::TextQuery { fuzzy_auto: true, ..typed("recieve") }, &[4]),
        (v1::TextQuery { fuzzy_auto: true, ..typed("4040") }, &[]),
    ] {
        let search = v1::SearchRequest { with_total: true, ..request(text.clone()) };
        let response = run(&mut three, search.clone()).await;
        assert_eq!(scores(&run(&mut one, search).await), scores(&response), "{text:?}");
        let mut found = keys(&response);
        found.sort_unstable();
        assert_eq!(found, expected, "{text:?}");
        assert_eq!(response.total, Some(found.len() as u64), "{text:?}");
        let grouped = v1::SearchRequest { group_by: "cpu".into(), ..request(text) };
        assert_eq!(run(&mut one, grouped).await.groups.is_empty(), found.is_empty());
    }
}

#[tokio::test]
async fn rare_completion_is_found_after_other_words() {
    let frequent: String = (0..1_100).map(|n| format!("r{n} ")).collect();
    let notes = [("Lord of the rings", ""), ("Lord of the flies", ""), (&frequent, ""), (&frequent, "")];
    let mut harness = with_notes(2, &notes).await;
    for (operator, phrase) in [(2, false), (0, true)] {
        let text =
            v1::TextQuery { operator, phrase, prefix_last: true, syntax: false, ..typed("lord of the r") };
        let response = run(&mut harness, request(text)).await;
        assert_eq!(keys(&response), [0]);
        assert!(response.coverage.unwrap().warnings.is_empty());
    }
}

#[tokio::test]
async fn weights_decide_between_fields() {
    let mut harness = with_notes(2, &NOTES).await;
    for combination in [1, 2] {
        for (weight, expected) in [(3.0, [1, 0]), (0.3, [0, 1])] {
            let fields = [("title", Some(weight)), ("body", None)].map(|(name, weight)| v1::SearchedField {
                name: name.into(),
                weight,
                ..Default::default()
            });
            let text = v1::TextQuery { fields: fields.into(), combination, ..typed("upload") };
            assert_eq!(keys(&run(&mut harness, request(text)).await), expected);
        }
    }
}

#[tokio::test]
async fn typed_word_precedes_similar_words_and_synonyms() {
    let counts = [("wine", 1), ("nine", 50), ("red", 5), ("disk", 43), ("hard drive", 1)];
    let notes: Vec<_> = counts.into_iter().flat_map(|(title, count)| vec![(title, ""); count]).collect();
    let mut harness = with_notes(2, &notes).await;
    let exact = run(&mut harness, request(typed("red wine"))).await;
    let fuzzy = run(&mut harness, request(v1::TextQuery { fuzzy_edits: 1, ..typed("red wine") })).await;
    assert_eq!((keys(&fuzzy)[0], fuzzy.hits.len()), (0, 56));
    assert_eq!(fuzzy.hits[..6], exact.hits);
    let response = run(&mut harness, request(typed("disk"))).await;
    assert!(keys(&response)[43] == 99 && response.hits[43].score < response.hits[42].score);
}

#[tokio::test]
async fn one_partition_returns_highlights_of_each_field_with_one_call() {
    let mut harness = with_notes(1, &NOTES).await;
    let highlight = Some(v1::Highlight::default());
    let search = v1::SearchRequest { highlight, ..request(typed("the disk in the night -full")) };
    let hit = run(&mut harness, search).await.hits.remove(0);
    assert_eq!(hit.highlights, ["<em>Hard</em> <em>drive</em>", "Replaced in the <em>night</em>"]);
    assert_eq!(hit.highlight_fields, ["title", "body"]);
    assert_eq!(["text_stats", "search", "get"].map(|call| harness.fake.seen(call).len()), [0, 1, 0]);
}

#[tokio::test]
async fn statistics_filter_ignores_the_other_records() {
    let expected = run(&mut with_notes(1, &NOTES[..2]).await, request(typed("disk upload"))).await;
    let filter = Some(filter_to_wire(&Filter::Keys(vec![0.into(), 1.into()])));
    for partitions in [1, 3] {
        let mut harness = with_notes(partitions, &NOTES).await;
        let search = v1::SearchRequest { filter: filter.clone(), ..request(typed("disk upload")) };
        assert_ne!(scores(&run(&mut harness, search.clone()).await), scores(&expected));
        let search = v1::SearchRequest { statistics_filter: filter.clone(), ..search };
        assert_eq!(scores(&run(&mut harness, search).await), scores(&expected));
        let dense = v1::SearchRequest { statistics_filter: filter.clone(), ..nearest(1.0, 1) };
        assert!(
            harness
                .search
                .search(dense)
                .await
                .unwrap_err()
                .message()
                .starts_with("statistics_filter: requires")
        );
    }
}
