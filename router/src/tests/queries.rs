//! Queries of several stages. The records are those of [`new_harness`]: their vectors lie on a line, at the
//! position of their key.

use std::time::Duration;

use flotilla_proto::convert::value_to_wire;
use flotilla_proto::v1::query_request::Page;
use flotilla_proto::v1::query_stage::Kind;
use flotilla_proto::v1::source::Kind as SourceKind;
use tonic::Code;

use super::text_search::{new_harness, rrf, search_text, text_query};
use super::*;
use crate::tests::fake_node::Fault;

fn stage(kind: Kind, limit: impl Into<Option<u32>>) -> v1::QueryStage {
    v1::QueryStage { kind: Some(kind), limit: limit.into(), ..Default::default() }
}

fn source(kind: SourceKind, limit: impl Into<Option<u32>>) -> v1::QueryStage {
    stage(Kind::Source(v1::Source { kind: Some(kind) }), limit)
}

fn near(x: f32) -> SourceKind {
    SourceKind::Nearest(v1::Nearest { vector: nearest(x, 1).vector, ..Default::default() })
}

fn words(query: &str) -> SourceKind {
    SourceKind::Text(text_query(query))
}

fn order_by(field: &str, descending: bool) -> SourceKind {
    SourceKind::Scan(v1::ScanOrder { order_by: field.into(), descending, ..Default::default() })
}

fn fuse(inputs: Vec<v1::QueryStage>, limit: u32) -> v1::QueryStage {
    stage(Kind::Fuse(v1::Fuse { inputs, method: None }), limit)
}

fn formula(inputs: Vec<v1::QueryStage>, expression: &str, limit: u32) -> v1::QueryStage {
    stage(Kind::Formula(v1::Formula { inputs, expression: expression.into(), ..Default::default() }), limit)
}

fn rescore(inputs: Vec<v1::QueryStage>, by: SourceKind, limit: u32) -> v1::QueryStage {
    stage(Kind::Rescore(v1::Rescore { inputs, by: Some(v1::Source { kind: Some(by) }), filter: None }), limit)
}

fn diversify(input: v1::QueryStage, limit: u32) -> v1::QueryStage {
    stage(
        Kind::Diversify(Box::new(v1::Diversify {
            input: Some(Box::new(input)),
            diversity: Some(0.9),
            ..Default::default()
        })),
        limit,
    )
}

fn best_score(positive: u64, negative: u64) -> SourceKind {
    let [positive, negative] =
        [positive, negative].map(|n| vec![v1::Example { kind: Some(v1::example::Kind::Key(key(n))) }]);
    let recommend = v1::Recommend { positive, negative, strategy: v1::RecommendStrategy::BestScore.into() };
    SourceKind::Examples(v1::Examples {
        objective: Some(v1::examples::Objective::Recommend(recommend)),
        ..Default::default()
    })
}

fn query(stage: v1::QueryStage) -> v1::QueryRequest {
    v1::QueryRequest { collection: "vms".into(), stage: Some(stage), ..Default::default() }
}

fn grouped(stage: v1::QueryStage, field: &str, size: u32) -> v1::QueryRequest {
    let page = Some(Page::Group(v1::Grouping { field: field.into(), size, ..Default::default() }));
    v1::QueryRequest { page, ..query(stage) }
}

async fn run(harness: &mut TestRouter, request: v1::QueryRequest) -> v1::SearchResponse {
    harness.search.query(request).await.unwrap().into_inner()
}

fn keys(hits: &[v1::Hit]) -> Vec<u64> {
    hits.iter().map(|hit| number(hit.record.as_ref().unwrap())).collect()
}

#[tokio::test]
async fn each_stage_returns_its_hits_with_any_number_of_partitions() {
    let cases = [
        (source(near(9.2), 3), vec![9, 10, 8]),
        (source(order_by("", false), 3), vec![0, 1, 2]),
        (source(order_by("cpu", true), 17), (3..60).step_by(4).chain([2, 6]).collect()),
        (source(best_score(10, 12), 3), vec![9, 8, 7]),
        (fuse(vec![source(near(9.2), 2), source(near(10.6), 2)], 9), vec![10, 9, 11]),
        (formula(vec![source(near(9.2), 4)], "10 * cpu + $score", 3), vec![11, 10, 9]),
        (rescore(vec![source(words("raid"), 100)], near(30.0), 3), vec![31, 24, 38]),
        (rescore(vec![source(near(9.2), 5)], words("raid"), 9), vec![10]),
        (rescore(vec![source(near(9.2), 4)], order_by("cpu", false), 9), vec![8, 9, 10, 11]),
        // The examples take no places in the input.
        (rescore(vec![source(near(10.9), 2)], best_score(10, 12), 9), vec![9, 11]),
        (diversify(source(near(9.2), 9), 3), vec![9, 13, 5]),
        // A filter applies to the inputs.
        (
            v1::QueryStage {
                filter: Some(v1::Filter { kind: Some(v1::filter::Kind::Expression("cpu = 1".into())) }),
                ..fuse(vec![source(near(9.2), 2)], 9)
            },
            vec![9, 13],
        ),
        (v1::QueryStage { filter: cpu(0), ..fuse(vec![source(near(9.2), 2)], 9) }, vec![8, 12]),
        (
            v1::QueryStage { score_threshold: Some(2.0), ..formula(vec![source(near(9.2), 4)], "cpu", 9) },
            vec![11, 10],
        ),
    ];
    for partitions in [1, 3] {
        let mut harness = new_harness(partitions, 60).await;
        for (stage, expected) in &cases {
            let request = v1::QueryRequest { with_payload: true, ..query(stage.clone()) };
            let response = run(&mut harness, request.clone()).await;
            assert_eq!(keys(&response.hits), *expected, "{stage:?}");
            assert!(response.hits.iter().all(|hit| hit.record.as_ref().unwrap().payload.len() == 2));
            if expected.len() > 1 {
                let page =
                    run(&mut harness, v1::QueryRequest { page: Some(Page::Offset(1)), ..request }).await;
                assert_eq!(keys(&page.hits)[..expected.len() - 1], expected[1..], "{stage:?}");
            }
        }
    }
}

#[tokio::test]
async fn hybrid_search_is_the_short_form_of_a_fusion() {
    let mut harness = new_harness(3, 300).await;
    for offset in [0, 95, 250] {
        let fusion = Some(rrf());
        let search =
            v1::SearchRequest { text: Some(text_query("disk host")), fusion, offset, ..nearest(60.2, 10) };
        let expected = harness.search.search(search).await.unwrap().into_inner().hits;
        let fused = fuse(vec![source(near(60.2), None), source(words("disk host"), None)], 10);
        let response =
            run(&mut harness, v1::QueryRequest { page: Some(Page::Offset(offset)), ..query(fused) }).await;
        assert_eq!((response.hits.len(), response.hits), (10, expected));
    }
}

#[tokio::test]
async fn stages_read_the_views_of_the_first_call_and_fetch_records_once() {
    let mut harness = new_harness(3, 60).await;
    let fused = fuse(vec![source(near(9.2), 60), source(near(40.0), 60)], 60);
    let request =
        v1::QueryRequest { with_payload: true, explain: true, ..query(rescore(vec![fused], near(20.0), 60)) };
    let response = run(&mut harness, request).await;
    assert!(
        harness.fake.seen("search_batch").iter().map(|call| call.view).eq([0; 3]),
        "the inputs share a call"
    );
    let later_calls =
        harness.fake.seen("search").into_iter().filter(|call| call.view > 0).chain(harness.fake.seen("get"));
    let indexes = response.coverage.unwrap().indexes;
    let pinned = later_calls.map(|call| {
        indexes.iter().any(|index| (index.partition, index.log_index) == (call.partition, call.view))
    });
    assert_eq!(pinned.collect::<Vec<_>>(), [true; 6]);
    let tree: Vec<_> =
        response.stages.iter().map(|stage| (stage.kind.as_str(), stage.depth, stage.hits)).collect();
    assert_eq!(tree, [("rescore", 0, 60), ("fuse", 1, 60), ("nearest", 2, 60), ("nearest", 2, 60)]);
}

/// The fake node keeps no views, so a write between two stages changes the state.
#[tokio::test(start_paused = true)]
async fn query_restarts_if_its_stages_read_different_states() {
    for changed_attempts in [1, 2] {
        let mut harness = new_harness(1, 10).await;
        for _ in 0..changed_attempts {
            harness.fake.fault("search_batch", Fault::Slow(Duration::from_secs(1)));
        }
        let mut request = query(fuse(vec![source(words("disk"), 5), source(near(0.0), 5)], 5));
        // Without a plan, a single partition answers the whole query in one call.
        request.explain = true;
        let writes = async {
            for key in 0..changed_attempts {
                tokio::time::sleep(Duration::from_millis(700)).await;
                harness.records.upsert(upsert([record(100 + key)].into_iter())).await.unwrap();
            }
        };
        let (response, ()) = tokio::join!(harness.search.query(request), writes);
        let warnings = response.unwrap().into_inner().coverage.unwrap().warnings;
        assert_eq!(harness.fake.seen("text_stats").len(), 2);
        assert_eq!(
            warnings.iter().any(|warning| warning.contains("newer state")),
            changed_attempts == 2,
            "{warnings:?}"
        );
    }
}

#[tokio::test]
async fn groups_multiply_the_limits_of_the_inputs_by_their_size() {
    let mut harness = new_harness(3, 1).await;
    let records = (0..4)
        .map(|n| record(n).field("file", "a"))
        .chain((4..30).map(|n| record(n).field("file", n as i64)));
    harness.records.upsert(upsert(records)).await.unwrap();
    let inputs = vec![source(near(0.0), 1)];
    for root in
        [fuse(inputs.clone(), 10), formula(inputs.clone(), "$score", 10), rescore(inputs, near(0.0), 10)]
    {
        let groups = run(&mut harness, grouped(root, "file", 3)).await.groups;
        assert_eq!(groups.iter().map(|group| keys(&group.hits)).collect::<Vec<_>>(), [[0, 1, 2]]);
    }
    // Groups of one hit have the records and the scores of the plain query.
    let fused = fuse(vec![source(near(10.2), 5), source(near(13.2), 5)], 6);
    let groups = run(&mut harness, grouped(fused.clone(), "file", 1)).await.groups;
    let hits: Vec<v1::Hit> = groups.into_iter().flat_map(|group| group.hits).collect();
    assert_eq!(hits, run(&mut harness, query(fused)).await.hits);
}

/// The first file has more chunks than the first part of the ranking.
#[tokio::test]
async fn hybrid_search_returns_the_best_chunks_of_the_best_files() {
    let mut harness = new_harness(3, 1).await;
    let records =
        (0..500).map(|n| record(n).field("subject", "disk").field("file", (n as i64 - 450).max(0) / 10));
    harness.records.upsert(upsert(records)).await.unwrap();
    let search = v1::SearchRequest {
        text: Some(text_query("disk")),
        fusion: Some(v1::Fusion::default()),
        highlight: Some(v1::Highlight::default()),
        group_by: "file".into(),
        group_size: 2,
        ..nearest(0.0, 3)
    };
    let response = harness.search.search(search).await.unwrap().into_inner();
    let groups: Vec<_> = response.groups.iter().map(|group| keys(&group.hits)).collect();
    assert_eq!(
        (groups, response.groups_truncated),
        (vec![vec![0, 1], vec![460, 461], vec![470, 471]], false)
    );
    assert_eq!(response.groups[2].hits[1].highlights, ["<em>disk</em>"]);
}

/// The second hit of each group is behind the limits of the inputs.
#[tokio::test]
async fn groups_that_may_lack_hits_are_reported() {
    let mut harness = new_harness(3, 1).await;
    harness.records.upsert(upsert((0..600).map(|n| record(n).field("file", n as i64 % 300)))).await.unwrap();
    let response = run(&mut harness, grouped(fuse(vec![source(near(0.0), None)], 2), "file", 2)).await;
    let groups: Vec<_> = response.groups.iter().map(|group| keys(&group.hits)).collect();
    assert_eq!((groups, response.groups_truncated), (vec![vec![0], vec![1]], true));
}

#[tokio::test]
async fn fusion_grows_only_within_the_limit_for_all_inputs() {
    let mut harness = new_harness(1, 1).await;
    for first in (0..4_000).step_by(1_000) {
        harness.records.upsert(upsert((first..first + 1_000).map(record))).await.unwrap();
    }
    let request = query(fuse(vec![source(near(0.0), None); 64], 10_000));
    let response = run(&mut harness, v1::QueryRequest { explain: true, ..request }).await;
    assert_eq!(response.stages.last().unwrap().hits, 200_000 / 65);
}

#[tokio::test]
async fn formula_orders_times_that_a_score_cannot_distinguish() {
    let mut harness = new_harness(3, 1).await;
    let records = (0..5).map(|n| record(n).field("at", format!("2026-12-01T00:00:{n}0Z")));
    harness.records.upsert(upsert(records)).await.unwrap();
    let response = run(&mut harness, query(formula(vec![source(near(0.0), 5)], "datetime(at)", 5))).await;
    assert_eq!(keys(&response.hits), [4, 3, 2, 1, 0]);
}

#[tokio::test]
async fn highlights_work_with_any_stage() {
    let mut harness = new_harness(3, 7).await;
    let two_texts = query(fuse(vec![source(words("raid"), 5), source(words("rebuild"), 5)], 1));
    let response =
        run(&mut harness, v1::QueryRequest { highlight: Some(v1::Highlight::default()), ..two_texts }).await;
    assert_eq!(response.hits[0].highlights, ["<em>Raid</em> <em>rebuild</em>"]);
    let boosted = formula(vec![source(words("raid"), 5)], "$score + cpu", 1);
    let by_vector = source(near(3.0), 1);
    for (stage, text) in [(boosted, None), (by_vector, Some(text_query("raid")))] {
        let highlight = Some(v1::Highlight { text, ..Default::default() });
        let hit = run(&mut harness, v1::QueryRequest { highlight, ..query(stage) }).await.hits.remove(0);
        assert_eq!(hit.highlights, ["<em>Raid</em> rebuild"]);
        assert!(hit.record.unwrap().payload.is_empty());
    }
}

#[tokio::test]
async fn total_and_aggregations_cover_all_matches() {
    let mut harness = new_harness(3, 700).await;
    let kind = Some(v1::aggregation::Kind::Metric(v1::aggregation::Metric::Count.into()));
    let aggregations = std::collections::BTreeMap::from([(
        "count".to_owned(),
        v1::Aggregation { kind, ..Default::default() },
    )]);
    let prefix = SourceKind::Text(v1::TextQuery { prefix_last: true, ..text_query("dis") });
    for (stage, total) in [
        (source(words("disk"), 9), 300),
        (source(SourceKind::Text(v1::TextQuery { phrase: true, ..text_query("disk full") }), 9), 200),
        (source(prefix.clone(), 9), 500),
        (v1::QueryStage { filter: cpu(1), ..source(near(0.0), 9) }, 175),
        (source(best_score(1, 2), 9), 698),
        (
            v1::QueryStage {
                score_threshold: Some(12.0),
                ..formula(vec![source(near(0.0), 701)], "4 * cpu", 9)
            },
            175,
        ),
        (rescore(vec![source(near(0.0), 40)], prefix.clone(), 9), 500),
        (fuse(vec![source(words("disk"), 9), source(words("raid"), 9)], 9), 400),
        (rescore(vec![source(words("full"), 200)], words("disk"), 9), 200),
    ] {
        for (scope, counted) in [(v1::AggregationScope::Unspecified, total), (v1::AggregationScope::Hits, 9)]
        {
            let request = v1::QueryRequest {
                aggregations: aggregations.clone(),
                aggregation_scope: scope.into(),
                with_total: true,
                ..query(stage.clone())
            };
            let response = run(&mut harness, request).await;
            assert_eq!(
                (response.hits.len(), response.total, response.matches_truncated),
                (9, Some(total), false),
                "{stage:?}"
            );
            let counted = v1::aggregation_result::Kind::Value(value_to_wire(&(counted as i64).into()));
            assert_eq!(response.results["count"].kind, Some(counted), "{stage:?}");
        }
    }
    let search = v1::SearchRequest { with_total: true, ..search_text(text_query("raid"), 1) };
    assert_eq!(harness.search.search(search).await.unwrap().into_inner().total, Some(100));
    let cut =
        v1::QueryStage { score_threshold: Some(12.0), ..formula(vec![source(near(0.0), 40)], "4 * cpu", 9) };
    let response = run(&mut harness, v1::QueryRequest { with_total: true, ..query(cut) }).await;
    assert_eq!((response.total, response.matches_truncated), (Some(10), true));
}

#[tokio::test]
async fn partition_that_fails_in_a_later_stage_has_no_hits() {
    let mut harness = new_harness(3, 60).await;
    harness.fake.fault("get", Fault::Refuse(flotilla_proto::api_error::ApiError::DataLoss("gone".into())));
    let read = Some(v1::ReadOptions { partial: v1::PartialResults::Allow.into(), ..Default::default() });
    let request =
        v1::QueryRequest { read, with_total: true, ..query(formula(vec![source(near(0.0), 60)], "cpu", 60)) };
    let response = run(&mut harness, request).await;
    assert_eq!(response.coverage.unwrap().missing.len(), 1);
    assert!(
        response.hits.len() < 60 && response.total == Some(response.hits.len() as u64),
        "{:?}",
        response.total
    );
}

#[tokio::test]
async fn invalid_tree_is_rejected_with_its_path_before_any_call() {
    let mut harness = new_harness(2, 5).await;
    let leaf = source(near(0.0), 1);
    let deep = (0..32).fold(leaf.clone(), |input, _| fuse(vec![input], 1));
    let deep_error = format!("stage{}: 33 levels of stages, the limit is 32", ".fuse.inputs[0]".repeat(32));
    let wide = fuse(vec![leaf.clone(); 64], 1);
    let weighted = v1::fuse::Method::Weighted(v1::WeightedFusion { weights: vec![1.0, 2.0] });
    let flat = SourceKind::Nearest(v1::Nearest {
        vector: Some(v1::Vector { values: vec![1.0], ..Default::default() }),
        ..Default::default()
    });
    let unparsable = v1::Filter { kind: Some(v1::filter::Kind::Expression("cpu == 1".into())) };
    let method = Some(v1::fuse::Method::Weighted(v1::WeightedFusion::default()));
    let many_scores = stage(Kind::Fuse(v1::Fuse { inputs: vec![source(near(0.0), 600); 64], method }), 1);
    // With a short name, the message would exceed its limit of decoded memory first.
    let many_conditions = filter_to_wire(&Filter::All(vec![Filter::Exists("cpu".repeat(10)); 32_600]));
    let filtered = v1::QueryStage { filter: Some(many_conditions), ..leaf.clone() };
    let counted = v1::QueryRequest { with_total: true, ..query(fuse(vec![filtered.clone(); 2], 1)) };
    let error = harness.search.query(counted).await.unwrap_err();
    assert!(
        error.message().starts_with("with_total: the filters of all stages are too large together"),
        "{error}"
    );
    for (stage, message) in [
        (deep, deep_error.as_str()),
        (fuse(vec![leaf.clone(); 65], 1), "stage.fuse.inputs: must be 1 to 64 stages, got 65"),
        (fuse(Vec::new(), 1), "stage.fuse.inputs: must be 1 to 64 stages, got 0"),
        (
            fuse(vec![v1::QueryStage { filter: Some(unparsable), ..leaf.clone() }], 1),
            "stage.fuse.inputs[0].filter.expression: column 5",
        ),
        (many_scores, "stage: 2457600 hits and weighted scores of all inputs, the limit is 200000"),
        (
            fuse(vec![wide; 4], 1),
            "stage.fuse.inputs[3].fuse.inputs[59]: 257 stages in the query, the limit is 256",
        ),
        (
            fuse(vec![source(near(0.0), 10_000); 21], 1),
            "stage.fuse.inputs[20].limit: 210000 hits of all inputs, the limit is 200000",
        ),
        (
            fuse(vec![leaf.clone(), source(near(0.0), 0)], 1),
            "stage.fuse.inputs[1].limit: must be 1 to 10000, got 0",
        ),
        (fuse(vec![v1::QueryStage::default()], 1), "stage.fuse.inputs[0]: is empty"),
        (
            fuse(vec![source(flat.clone(), 1)], 1),
            "stage.fuse.inputs[0].source.nearest.vector: expected 2 dimensions, got 1",
        ),
        (
            rescore(vec![leaf.clone()], flat, 1),
            "stage.rescore.by.nearest.vector: expected 2 dimensions, got 1",
        ),
        (
            formula(vec![leaf.clone()], "$score[1]", 1),
            "stage.formula.expression: character 9: expected the index of an input",
        ),
        (diversify(source(near(0.0), 1_001), 1), "stage.diversify.input.limit: must be 1 to 1000, got 1001"),
        (
            self::stage(Kind::Fuse(v1::Fuse { inputs: vec![leaf.clone()], method: Some(weighted) }), 1),
            "stage.fuse.weighted.weights: must contain one weight for each of 1 inputs, got 2",
        ),
        (
            v1::QueryStage { filter: filtered.filter.clone(), ..fuse(vec![filtered], 1) },
            "stage.fuse.inputs[0].filter: 65001 conditions, the limit is 65000",
        ),
    ] {
        let error = harness.search.query(query(stage)).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{message}");
        assert!(error.message().starts_with(message), "{} is not {message}", error.message());
    }
    for operation in ["search", "search_batch", "text_stats", "get"] {
        assert!(harness.fake.seen(operation).is_empty(), "{operation}");
    }
}

/// All records from 2,001 on have the score 0, so more candidates add smaller keys at the start of the
/// ranking.
#[tokio::test]
async fn pages_groups_and_total_of_examples_agree() {
    let mut harness = new_harness(2, 1).await;
    for first in (0..4_000).step_by(1_000) {
        harness
            .records
            .upsert(upsert((first..first + 1_000).map(|n| record(n).field("file", n as i64))))
            .await
            .unwrap();
    }
    let [positive, negative] =
        [3_999, 2].map(|n| Some(v1::Example { kind: Some(v1::example::Kind::Key(key(n))) }));
    let context = vec![v1::discover::Pair { positive, negative }; 6];
    let objective = Some(v1::examples::Objective::Discover(v1::Discover { target: None, context }));
    let stage = source(SourceKind::Examples(v1::Examples { objective, ..Default::default() }), 50);
    let mut found = Vec::new();
    for offset in [0, 50, 100, 150] {
        let request = v1::QueryRequest { page: Some(Page::Offset(offset)), ..query(stage.clone()) };
        found.extend(keys(&run(&mut harness, request).await.hits));
    }
    // The first 100 hits come from 1,000 candidates, and the next ones from 1,666.
    assert_eq!(found, (2_999..3_099).chain(2_333..2_433).collect::<Vec<_>>());
    let groups = run(&mut harness, grouped(stage.clone(), "file", 1)).await.groups;
    assert_eq!(groups.iter().flat_map(|group| keys(&group.hits)).collect::<Vec<_>>(), found[..50]);
    let mut files = std::collections::BTreeSet::new();
    for offset in (0..600).step_by(50) {
        let page =
            Some(Page::Group(v1::Grouping { field: "file".into(), size: 1, offset, ..Default::default() }));
        let groups = run(&mut harness, v1::QueryRequest { page, ..query(stage.clone()) }).await.groups;
        files.extend(groups.iter().flat_map(|group| keys(&group.hits)));
    }
    assert_eq!(files.len(), 600, "a group is on two pages");
    let stage = v1::QueryStage { score_threshold: Some(0.0), ..stage };
    let response = run(&mut harness, v1::QueryRequest { with_total: true, ..query(stage) }).await;
    assert_eq!((response.total, response.matches_truncated), (Some(1_666), true));
}
