//! Full-text search, hybrid search and highlights, with one partition and with several.

use flotilla_model::record::Value;
use flotilla_proto::convert::value_to_wire;
use tonic::{Code, Status};

use super::*;
use crate::tests::fake_node::Fault;

const SUBJECTS: [&str; 7] = [
    "Disk full",
    "Upload failed: disk full on host",
    "Disk swapped, disk fine",
    "Raid rebuild",
    "Diskette found",
    "disc full of music",
    "Full backup of the host, and of another host",
];

fn texts(n: u64) -> Value {
    let subject = SUBJECTS[(n % 7) as usize];
    if n.is_multiple_of(5) { Value::List(vec![subject.into(), "host".into()]) } else { subject.into() }
}

/// Creates a collection with this number of partitions and `count` records with texts.
pub(super) async fn new_harness(partitions: u32, count: u64) -> TestRouter {
    let mut harness = TestRouter::new().await;
    let mut spec = spec("vms");
    spec.partitions = partitions;
    spec.fields.insert("subject".into(), FieldType::TEXT);
    harness
        .collections
        .create(v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec)), exist_ok: false })
        .await
        .unwrap();
    let records = (0..count).map(|n| record(n).field("subject", texts(n)));
    harness.records.upsert(upsert(records)).await.unwrap();
    harness
}

pub(super) fn text_query(query: &str) -> v1::TextQuery {
    v1::TextQuery { field: "subject".into(), query: query.into(), ..Default::default() }
}

pub(super) fn search_text(text: v1::TextQuery, limit: u32) -> v1::SearchRequest {
    let collection = "vms".into();
    let text = Some(text);
    v1::SearchRequest { collection, text, limit: Some(limit), explain: true, ..Default::default() }
}

/// Returns the keys and the bits of the scores.
fn keys_and_scores(response: &v1::SearchResponse) -> Vec<(u64, u32)> {
    response.hits.iter().map(|hit| (number(hit.record.as_ref().unwrap()), hit.score.to_bits())).collect()
}

pub(super) fn keys(response: &v1::SearchResponse) -> Vec<u64> {
    keys_and_scores(response).into_iter().map(|(key, _)| key).collect()
}

#[tokio::test]
async fn scores_are_independent_of_partitioning() {
    let mut one = new_harness(1, 200).await;
    let mut four = new_harness(4, 200).await;
    let queries = [
        text_query("disk"),
        text_query("disk full host"),
        v1::TextQuery { operator: 2, ..text_query("full host") },
        v1::TextQuery { phrase: true, ..text_query("disk full") },
        v1::TextQuery { phrase: true, prefix_last: true, ..text_query("disk f") },
        v1::TextQuery { prefix_last: true, ..text_query("full dis") },
        v1::TextQuery { fuzzy_edits: 1, ..text_query("disk") },
        v1::TextQuery { fuzzy_edits: 2, prefix_last: true, operator: 2, ..text_query("fill dis") },
        text_query("nothing here"),
    ];
    for query in queries {
        let mut request = search_text(query.clone(), 50);
        request.filter = Some(filter_to_wire(&Filter::Range(
            "cpu".into(),
            flotilla_model::filter::Bounds { lt: Some(3.into()), ..Default::default() },
        )));
        let single = one.search.search(request.clone()).await.unwrap().into_inner();
        let partitioned = four.search.search(request.clone()).await.unwrap().into_inner();
        assert_eq!(keys_and_scores(&partitioned), keys_and_scores(&single), "{query:?}");
        assert_eq!(partitioned.text_plan, single.text_plan, "{query:?}");
        assert_eq!(single.hits.is_empty(), query.query == "nothing here", "{query:?}");
        assert!(single.hits.is_sorted_by(|a, b| a.score >= b.score));
        // A threshold equal to a score keeps the hit, and a page is a part of the whole list.
        let Some(middle) = single.hits.get(20) else { continue };
        let above = v1::SearchRequest { score_threshold: Some(middle.score), ..request.clone() };
        let above = four.search.search(above).await.unwrap().into_inner();
        assert_eq!(keys_and_scores(&above), keys_and_scores(&single)[..above.hits.len()]);
        assert!(above.hits.len() > 20 && above.hits.iter().all(|hit| hit.score >= middle.score));
        let page = v1::SearchRequest { offset: 10, limit: Some(5), ..request };
        let page = four.search.search(page).await.unwrap().into_inner();
        assert_eq!(keys_and_scores(&page), keys_and_scores(&single)[10..15]);
    }
    let views: Vec<u64> = four.fake.seen("search").iter().map(|call| call.view).collect();
    assert!(views.iter().all(|view| *view > 0), "the search uses the views of the first phase");
}

#[tokio::test]
async fn explain_lists_expansions_and_weights() {
    let mut harness = new_harness(3, 70).await;
    let query = v1::TextQuery { prefix_last: true, ..text_query("full dis") };
    let plan = harness.search.search(search_text(query, 5)).await.unwrap().into_inner().text_plan.unwrap();
    assert_eq!((plan.records, plan.truncated), (70, false));
    let words: Vec<(&str, u32, u64)> =
        plan.words.iter().map(|word| (word.word.as_str(), word.matching_words, word.records)).collect();
    // The expansions of `dis`: dis, disc, disk, diskette. The most frequent one determines the weight.
    assert_eq!(words, [("full", 1, 40), ("dis", 4, 30)]);
    assert_eq!(harness.fake.seen("text_stats").len(), 3, "the expansions come with their counts");
}

#[tokio::test]
async fn hybrid_search_fuses_both_lists() {
    let mut harness = new_harness(3, 120).await;
    let vector = nearest(60.2, 100);
    let text = search_text(text_query("disk host"), 100);
    let by_vector = keys(&harness.search.search(vector.clone()).await.unwrap().into_inner());
    let by_text = keys(&harness.search.search(text.clone()).await.unwrap().into_inner());
    let hybrid = v1::SearchRequest { vector: vector.vector, fusion: Some(rrf()), limit: Some(20), ..text };
    let response = harness.search.search(hybrid.clone()).await.unwrap().into_inner();
    let share = |list: &[u64], key| {
        list.iter().position(|other| *other == key).map_or(0.0, |position| 1.0 / (61.0 + position as f64))
    };
    let mut expected: Vec<(u64, f32)> =
        (0..120).map(|key| (key, (share(&by_vector, key) + share(&by_text, key)) as f32)).collect();
    expected.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    let expected: Vec<(u64, u32)> = expected.into_iter().map(|(key, score)| (key, score.to_bits())).collect();
    assert_eq!(keys_and_scores(&response), expected[..20]);
    assert!(response.plans.iter().all(|plan| plan.plan == "exact,exact"), "{:?}", response.plans);
    let page = v1::SearchRequest { offset: 5, limit: Some(4), with_payload: true, ..hybrid.clone() };
    let page = harness.search.search(page).await.unwrap().into_inner();
    assert_eq!(keys_and_scores(&page), expected[5..9]);
    assert!(page.hits.iter().all(|hit| hit.record.as_ref().unwrap().payload.contains_key("subject")));
    let few = v1::Fusion { candidates: 30, ..Default::default() };
    let few = v1::SearchRequest { fusion: Some(few), limit: Some(30), ..hybrid };
    assert_eq!(harness.search.search(few).await.unwrap().into_inner().hits.len(), 30);
}

pub(super) fn rrf() -> v1::Fusion {
    v1::Fusion { kind: 1, ..Default::default() }
}

fn weighted(vector: f32, text: f32) -> v1::Fusion {
    v1::Fusion { kind: 2, vector_weight: Some(vector), text_weight: Some(text), ..Default::default() }
}

#[tokio::test]
async fn default_fusion_is_weighted() {
    let mut harness = new_harness(3, 50).await;
    let mut rankings = Vec::new();
    for fusion in [Some(weighted(1.0, 1.0)), Some(v1::Fusion::default()), None] {
        let search = v1::SearchRequest { text: Some(text_query("disk")), fusion, ..nearest(9.2, 10) };
        rankings.push(harness.search.search(search).await.unwrap().into_inner().hits);
    }
    assert!(rankings.iter().all(|hits| *hits == rankings[0]));
}

#[tokio::test]
async fn hybrid_pages_are_parts_of_one_ranking() {
    let mut harness = new_harness(3, 400).await;
    for fusion in [rrf(), weighted(1.0, 1.0), weighted(1.0, 0.05), weighted(0.0, 1.0)] {
        let hybrid = v1::SearchRequest {
            vector: nearest(150.2, 1).vector,
            fusion: Some(fusion),
            ..search_text(text_query("disk host"), 400)
        };
        let all = harness.search.search(hybrid.clone()).await.unwrap().into_inner();
        assert!(all.hits.is_sorted_by(|a, b| a.score >= b.score), "{fusion:?}");
        let all = keys_and_scores(&all);
        let different: std::collections::BTreeSet<u64> = all.iter().map(|(key, _)| *key).collect();
        assert_eq!((all.len(), different.len()), (400, 400), "{fusion:?}");
        let mut pages = Vec::new();
        for offset in (0..420).step_by(35) {
            let page = v1::SearchRequest { offset, limit: Some(35), ..hybrid.clone() };
            pages.extend(keys_and_scores(&harness.search.search(page).await.unwrap().into_inner()));
        }
        assert_eq!(pages, all, "{fusion:?}");
    }
}

/// All vectors are equal, and more records contain the word than a search merges.
#[tokio::test]
async fn weighted_fusion_ranks_matching_records_before_equal_ones() {
    let mut harness = new_harness(3, 1).await;
    let subject = |n: u64| if n.is_multiple_of(2) { "Raid rebuild" } else { "Disk full" };
    let records =
        (0..300).map(|n| Record::new(n).vector("default", vec![1.0, 0.0]).field("subject", subject(n)));
    harness.records.upsert(upsert(records)).await.unwrap();
    for (vector, text) in [(1.0, 1.0), (1_000.0, 0.01), (0.0, 1.0)] {
        let hybrid = v1::SearchRequest {
            vector: nearest(1.0, 1).vector,
            fusion: Some(weighted(vector, text)),
            ..search_text(text_query("disk"), 300)
        };
        let ranked = keys(&harness.search.search(hybrid).await.unwrap().into_inner());
        let expected: Vec<u64> =
            (0..300).filter(|n| n % 2 == 1).chain((0..300).filter(|n| n % 2 == 0)).collect();
        assert_eq!(ranked, expected, "{vector} {text}");
    }
}

#[tokio::test]
async fn highlights_do_not_add_payload() {
    let mut harness = new_harness(3, 7).await;
    let highlight =
        Some(v1::Highlight { before: Some("[".into()), after: Some("]".into()), ..Default::default() });
    let request = v1::SearchRequest { highlight, ..search_text(text_query("disk swapped"), 1) };
    let hit = harness.search.search(request.clone()).await.unwrap().into_inner().hits.remove(0);
    assert_eq!(hit.highlights, ["[Disk] [swapped], [disk] fine"]);
    assert!(hit.record.unwrap().payload.is_empty());
    let request = v1::SearchRequest { with_payload: true, ..request };
    let hit = harness.search.search(request).await.unwrap().into_inner().hits.remove(0);
    let payload = hit.record.unwrap().payload;
    assert_eq!(payload.get("subject"), Some(&value_to_wire(&SUBJECTS[2].into())));
    // Hits of the vector search alone have no highlights.
    let hybrid = v1::SearchRequest {
        fusion: Some(v1::Fusion::default()),
        highlight: Some(v1::Highlight::default()),
        text: Some(text_query("raid")),
        ..nearest(0.0, 7)
    };
    let response = harness.search.search(hybrid).await.unwrap().into_inner();
    let highlight_counts: Vec<usize> = response.hits.iter().map(|hit| hit.highlights.len()).collect();
    assert_eq!((highlight_counts.len(), highlight_counts.iter().sum::<usize>()), (7, 1));
}

#[tokio::test]
async fn unresponsive_partition_is_missing_from_text_search() {
    let mut harness = new_harness(3, 60).await;
    harness
        .fake
        .fault("text_stats", Fault::Refuse(flotilla_proto::api_error::ApiError::DataLoss("gone".into())));
    let mut request = search_text(text_query("disk"), 60);
    request.read = Some(v1::ReadOptions { partial: v1::PartialResults::Allow.into(), ..Default::default() });
    let response = harness.search.search(request).await.unwrap().into_inner();
    let coverage = response.coverage.unwrap();
    assert_eq!((coverage.partitions_total, coverage.missing.len()), (3, 1));
    assert!(response.text_plan.unwrap().records < 60);
}

#[tokio::test]
async fn grouped_text_search() {
    let mut harness = new_harness(3, 100).await;
    let request =
        v1::SearchRequest { group_by: "cpu".into(), group_size: 2, ..search_text(text_query("disk"), 4) };
    let response = harness.search.search(request).await.unwrap().into_inner();
    assert_eq!(response.groups.len(), 4);
    assert!(response.groups.iter().all(|group| group.hits.len() == 2 && group.hits[0].score > 0.0));
}

#[tokio::test]
async fn long_query_has_a_warning() {
    let mut harness = new_harness(2, 20).await;
    let words = |count: usize| (1..count).map(|n| format!("w{n} ")).collect::<String>() + "raid";
    for (count, hits, warnings) in [(64, 3, 0), (65, 0, 1)] {
        let request = search_text(text_query(&words(count)), 20);
        let response = harness.search.search(request).await.unwrap().into_inner();
        let coverage = response.coverage.unwrap();
        assert_eq!((response.hits.len(), coverage.warnings.len()), (hits, warnings), "{coverage:?}");
        assert!(coverage.warnings.iter().all(|warning| warning.contains("more than 64 different words")));
    }
}

#[tokio::test]
async fn invalid_text_search_is_rejected() {
    let mut harness = new_harness(2, 5).await;
    let with = |text: v1::TextQuery| search_text(text, 5);
    let both = || v1::SearchRequest { text: Some(text_query("disk")), ..nearest(1.0, 5) };
    let weighted = |weight| v1::Fusion { kind: 2, vector_weight: Some(weight), ..Default::default() };
    let invalid_requests = [
        (with(text_query("")), "text.query: at least one word is needed"),
        (with(text_query("?!")), "text.query: at least one word is needed"),
        (
            with(v1::TextQuery { phrase: true, ..text_query(&"a ".repeat(100)) }),
            "text.query: 100 words, the limit is 64",
        ),
        (with(text_query(&"a".repeat(100_000))), "text.query: 100000 bytes, the limit is 4096"),
        (
            with(v1::TextQuery { field: "cpu".into(), ..text_query("a") }),
            "text.field: `cpu` is declared as integer",
        ),
        (
            with(v1::TextQuery { fuzzy_edits: 3, ..text_query("a") }),
            "text.fuzzy_edits: must be 0 to 2, got 3",
        ),
        (
            v1::SearchRequest { fusion: Some(v1::Fusion::default()), ..with(text_query("a")) },
            "fusion: requires text and also vector",
        ),
        (
            v1::SearchRequest { fusion: Some(v1::Fusion::default()), ..nearest(1.0, 5) },
            "fusion: requires text and also vector",
        ),
        (
            v1::SearchRequest { fusion: Some(weighted(f32::NAN)), ..both() },
            "fusion.vector_weight: must be 0 to 1000000, got NaN",
        ),
        (
            v1::SearchRequest {
                fusion: Some(v1::Fusion { text_weight: Some(0.0), ..weighted(0.0) }),
                ..both()
            },
            "fusion.text_weight: is 0, and so is vector_weight",
        ),
        (
            v1::SearchRequest {
                fusion: Some(v1::Fusion { text_weight: Some(1e9), ..weighted(1.0) }),
                ..both()
            },
            "fusion.text_weight: must be 0 to 1000000, got 1000000000",
        ),
        (
            v1::SearchRequest { fusion: Some(v1::Fusion { kind: 1, ..weighted(1.0) }), ..both() },
            "fusion.vector_weight: is 1, but is only valid with the kind weighted",
        ),
        (
            v1::SearchRequest { fusion: Some(v1::Fusion { kind: 7, ..Default::default() }), ..both() },
            "fusion.kind: must be 0 to 2, got 7",
        ),
        (
            v1::SearchRequest { fusion: Some(v1::Fusion { candidates: 4, ..Default::default() }), ..both() },
            "fusion.candidates: must be 5 to 10000, got 4",
        ),
        (
            v1::SearchRequest { highlight: Some(v1::Highlight::default()), ..nearest(1.0, 5) },
            "highlight: requires text",
        ),
    ];
    for (request, message) in invalid_requests {
        let error: Status = harness.search.search(request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{message}");
        assert!(error.message().starts_with(message), "{} is not {message}", error.message());
    }
    assert!(
        harness.fake.seen("search").is_empty() && harness.fake.seen("text_stats").is_empty(),
        "no node was called"
    );
}
