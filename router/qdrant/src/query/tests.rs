//! Tests how queries are read and divided into calls.

use flotilla_proto::v1::RecommendStrategy::{AverageVector, BestScore, SumScores};

use super::examples::{Example, ExampleKind};
use super::input::{Fusion, QueryInput};
use super::request::{DiscoverRequest, RecommendRequest, SearchRequest};
use super::stage::ScoreForm;
use super::*;
use crate::list_encoder::ListForm;

fn request(json: &str) -> QueryRequest {
    serde_json::from_str(json).unwrap()
}

#[test]
fn all_forms_of_a_query_are_read() {
    for json in [
        r#"{"query": [1, 0], "using": ""}"#,
        r#"{"query": {"nearest": [1.0, 0.0]}}"#,
        r#"{"query": {"nearest": {"indices": [7], "values": [1]}}}"#,
        r#"{"query": {"indices": [7], "values": [1]}}"#,
        r#"{"query": {"text": "fox", "model": "Qdrant/bm25", "options": null}}"#,
        r#"{"query": {"nearest": {"text": "fox", "model": "qdrant/BM25", "options": {"k": 1}}}}"#,
    ] {
        assert!(matches!(request(json).query, Some(QueryInput::Vector(_))), "{json}");
    }
    for json in [r#"{"query": 7}"#, r#"{"query": {"nearest": "file-17"}}"#] {
        assert!(matches!(request(json).query, Some(QueryInput::Point(_))), "{json}");
    }
    assert!(matches!(request(r#"{"query": {"order_by": "n"}}"#).query, Some(QueryInput::OrderBy(_))));
    for json in [r#"{"query": {"text": "fox"}}"#, r#"{"query": {"text": {"query": "fox"}}}"#] {
        assert!(matches!(request(json).query, Some(QueryInput::Text(_))), "{json}");
    }
    let diverse = request(r#"{"query": {"nearest": 7, "mmr": {"diversity": 0.5}}}"#).query;
    assert!(matches!(diverse, Some(QueryInput::Diverse(Example::Point(_), _))));
    for (json, k, weights) in [
        (r#"{"query": {"fusion": "rrf"}}"#, 2, &[][..]),
        (r#"{"query": {"rrf": {}}}"#, 2, &[]),
        (r#"{"query": {"rrf": {"k": 60, "weights": [1, 0.5]}}}"#, 60, &[1.0, 0.5]),
    ] {
        let expected = Fusion::ReciprocalRank { k, weights: weights.to_vec() };
        assert!(
            matches!(request(json).query, Some(QueryInput::Fusion(fusion)) if fusion == expected),
            "{json}"
        );
    }
    for (json, kind, examples) in [
        (
            r#"{"recommend": {"positive": [7], "strategy": "best_score"}}"#,
            ExampleKind::Recommend(BestScore, 1),
            1,
        ),
        (
            r#"{"recommend": {"positive": [7], "negative": [[1, 0]], "strategy": "sum_scores"}}"#,
            ExampleKind::Recommend(SumScores, 1),
            2,
        ),
        (
            r#"{"discover": {"target": 7, "context": [{"positive": 8, "negative": 9}]}}"#,
            ExampleKind::Discovery,
            3,
        ),
        (r#"{"context": {"positive": "a", "negative": [1, 0]}}"#, ExampleKind::Context, 2),
    ] {
        let query = request(&format!("{{\"query\": {json}}}")).query;
        let Some(QueryInput::Examples(query)) = query else { panic!("{json}") };
        assert_eq!((query.kind, query.examples.len()), (kind, examples), "{json}");
    }
    let mean = request(r#"{"query": {"recommend": {"positive": [7]}}}"#).query;
    assert!(
        matches!(mean, Some(QueryInput::Examples(query)) if query.kind == ExampleKind::Recommend(AverageVector, 1))
    );
    let boost = request(r#"{"query": {"formula": {"sum": ["$score", 1]}, "defaults": {"a": 1}}}"#).query;
    assert!(matches!(boost, Some(QueryInput::Formula { defaults: Some(_), .. })));
    assert!(matches!(request(r#"{"query": {"sample": "random"}}"#).query, Some(QueryInput::Sample)));
    for kind in ["object", "image"] {
        let query = request(&format!(r#"{{"query": {{"{kind}": {{"x": 1}}}}}}"#)).query;
        assert!(matches!(query, Some(QueryInput::Unsupported(feature)) if feature.contains(kind)), "{kind}");
    }
    assert!(request("{}").query.is_none());
    for json in [
        r#"{"query": {}}"#,
        r#"{"query": true}"#,
        r#"{"query": {"indices": [1]}}"#,
        r#"{"query": {"fusion": "sum"}}"#,
        r#"{"query": {"nearest": {"order_by": "n"}}}"#,
        r#"{"prefetch": [7]}"#,
    ] {
        assert!(serde_json::from_str::<QueryRequest>(json).is_err(), "{json}");
    }
}

#[test]
fn prefetches_are_queries() {
    let query =
        request(r#"{"prefetch": {"prefetch": [{"limit": 3}, {"query": 7}], "limit": 2}, "limit": 1}"#);
    let outer = &query.prefetch.unwrap().0[0];
    let inner = &outer.prefetch.as_ref().unwrap().0;
    assert_eq!((outer.limit, inner.len(), inner[0].limit), (Some(2), 2, Some(3)));
}

#[test]
fn results_have_the_requested_form() {
    let selection = Selection::new(None, None, false);
    for (form, expected) in [
        (ListForm::Query, r#"{"points":[]}"#),
        (ListForm::Search, "[]"),
        (ListForm::Retrieve, "[]"),
        (ListForm::Scroll, r#"{"points":[],"next_page_offset":null}"#),
    ] {
        let format = ListFormat { form, messages: None };
        assert_eq!(format.encode(&[], &selection).unwrap(), expected.as_bytes());
    }
}

#[test]
fn older_searches_become_queries() {
    for (json, name) in [
        (r#"{"vector": [1, 0], "limit": 3}"#, ""),
        (r#"{"vector": {"name": "image", "vector": [1, 0]}, "limit": 3}"#, "image"),
    ] {
        let query = QueryRequest::from(serde_json::from_str::<SearchRequest>(json).unwrap());
        assert_eq!((query.using.as_deref(), query.limit), (Some(name), Some(3)));
    }
    let recommend = r#"{"positive": [7, [1, 0.5]], "limit": 3, "using": "image", "filter": {"must": []}}"#;
    let query = QueryRequest::from(serde_json::from_str::<RecommendRequest>(recommend).unwrap());
    assert!(
        matches!(query.query, Some(QueryInput::Examples(query)) if query.kind == ExampleKind::Recommend(AverageVector, 2))
    );
    assert_eq!((query.using.as_deref(), query.limit), (Some("image"), Some(3)));
    let discover = r#"{"context": [{"positive": 7, "negative": 8}], "limit": 3, "shard_key": null}"#;
    let query = QueryRequest::from(serde_json::from_str::<DiscoverRequest>(discover).unwrap());
    assert!(matches!(query.query, Some(QueryInput::Examples(query)) if query.kind == ExampleKind::Context));
    let error = serde_json::from_str::<SearchRequest>(r#"{"vector": [1]}"#).unwrap_err().to_string();
    assert!(error.contains("missing field `limit`"), "{error}");
}

fn plan(call: PlannedCall<'_>) -> QueryPlan<'_> {
    QueryPlan { call, scores: ScoreForm::Same, selection: Selection::new(None, None, false) }
}

#[test]
fn searches_are_split_by_count_and_hits() {
    let search = |limit| {
        plan(PlannedCall::Search(v1::SearchRequest { limit: Some(limit), ..Default::default() }.into()))
    };
    let sizes = |limits: &[u32]| -> Vec<usize> {
        split_queries(limits.iter().map(|limit| search(*limit)).collect()).iter().map(Vec::len).collect()
    };
    assert_eq!(sizes(&[]), Vec::<usize>::new());
    assert_eq!(sizes(&[5_000, 5_000, 1, 9_999, 2]), [2, 2, 1]);
    assert_eq!(sizes(&[1; 1_001]), [1_000, 1]);
    let mixed = vec![search(1), search(1), plan(PlannedCall::None), plan(PlannedCall::None), search(1)];
    assert_eq!(split_queries(mixed).iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1, 1]);
}
