//! Search by examples.

use flotilla_proto::api_error::ApiError;
use tonic::{Code, Status};

use super::*;
use crate::tests::fake_node::Fault;

fn by_key(n: u64) -> v1::Example {
    v1::Example { kind: Some(v1::example::Kind::Key(key(n))) }
}

fn by_vector(values: Vec<f32>) -> v1::Example {
    v1::Example { kind: Some(v1::example::Kind::Vector(v1::Vector { values, ..Default::default() })) }
}

fn like(positive: Vec<v1::Example>, negative: Vec<v1::Example>) -> v1::SearchRequest {
    let recommend = Some(v1::Recommend { positive, negative, strategy: 0 });
    v1::SearchRequest { vector: None, recommend, ..nearest(0.0, 4) }
}

async fn search_keys(harness: &mut TestRouter, request: v1::SearchRequest) -> Vec<u64> {
    let response = harness.search.search(request).await.unwrap().into_inner();
    response.hits.iter().map(|hit| number(hit.record.as_ref().unwrap())).collect()
}

#[tokio::test]
async fn examples_are_excluded_from_hits() {
    let mut harness = TestRouter::with_records(200).await;
    let keys = search_keys(&mut harness, like(vec![by_key(50), by_key(53)], vec![])).await;
    assert_eq!(keys, [51, 52, 49, 54], "nearest to 51.5, without the examples 50 and 53");
    let keys = search_keys(&mut harness, like(vec![by_key(50)], vec![by_key(40), by_key(44)])).await;
    assert_eq!(keys, [58, 57, 59, 56], "nearest to 50 + (50 - 42)");
    let keys = search_keys(&mut harness, like(vec![by_key(50), by_vector(vec![56.0, 0.0])], vec![])).await;
    assert_eq!(keys, [53, 52, 54, 51]);
    let keys = search_keys(&mut harness, like(vec![by_vector(vec![7.0, 0.0])], vec![])).await;
    assert_eq!(keys, [7, 6, 8, 5], "only examples that are records are excluded");
    let twice = like(vec![by_key(50), by_key(50), by_key(53), by_key(53)], vec![]);
    assert_eq!(search_keys(&mut harness, twice).await, [51, 52, 49, 54]);
    let page = v1::SearchRequest { offset: 1, limit: Some(2), ..like(vec![by_key(50), by_key(53)], vec![]) };
    assert_eq!(search_keys(&mut harness, page).await, [52, 49]);
}

#[tokio::test]
async fn all_examples_are_required_in_partial_search() {
    let mut harness = TestRouter::with_records(50).await;
    let read = v1::ReadOptions {
        consistency: v1::Consistency::Bounded.into(),
        max_lag_ms: 700,
        partial: v1::PartialResults::Allow.into(),
        ..Default::default()
    };
    let request = v1::SearchRequest { read: Some(read), ..like(vec![by_key(9)], vec![]) };
    search_keys(&mut harness, request.clone()).await;
    let freshness = harness.fake.seen("get")[0].fresh.unwrap();
    assert_eq!((freshness.consistency(), freshness.max_lag_ms), (v1::Consistency::Bounded, 700));
    harness.fake.fault("get", Fault::Refuse(ApiError::DataLoss("gone".into())));
    let error = harness.search.search(request).await.unwrap_err();
    assert_eq!(error.code(), Code::DataLoss, "{error}");
}

#[tokio::test]
async fn invalid_examples_are_rejected() {
    let mut harness = TestRouter::with_records(10).await;
    let without_vector = flotilla_model::record::Record::new(77);
    harness.records.upsert(upsert([without_vector].into_iter())).await.unwrap();
    let empty_example = v1::Example { kind: None };
    let empty = v1::Key { kind: Some(v1::key::Kind::Text(String::new())) };
    let empty = v1::Example { kind: Some(v1::example::Kind::Key(empty)) };
    let unknown_strategy = v1::SearchRequest {
        recommend: Some(v1::Recommend { positive: vec![by_key(1)], strategy: 9, ..Default::default() }),
        ..like(vec![], vec![])
    };
    let both = v1::SearchRequest { vector: nearest(1.0, 1).vector, ..like(vec![by_key(1)], vec![]) };
    let invalid_requests = [
        (like(vec![], vec![]), "recommend.positive: at least 1 example is required, got 0"),
        (like(vec![], vec![by_key(1)]), "recommend.positive: at least 1 example is required, got 0"),
        (like(vec![by_key(1); 60], vec![by_key(2); 41]), "recommend: 101 examples, the limit is 100"),
        (
            like(vec![by_key(1), empty_example], vec![]),
            "recommend.positive[1]: is empty: set a key or a vector",
        ),
        (like(vec![by_key(1)], vec![empty]), "recommend.negative[0]: a text key has at least 1 byte"),
        (like(vec![by_vector(vec![1.0])], vec![]), "recommend.positive[0]: expected 2 dimensions, got 1"),
        (like(vec![by_vector(vec![1.0, f32::NAN])], vec![]), "recommend.positive[0]: component 1 is NaN"),
        (
            like(vec![by_key(1), by_key(77)], vec![]),
            "recommend.positive[1]: record `77` has no vector `default`",
        ),
        (unknown_strategy, "recommend.strategy: must be 0 to 3, got 9"),
        (both, "recommend: cannot be combined with vector"),
    ];
    for (request, message) in invalid_requests {
        let error: Status = harness.search.search(request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{message}");
        assert!(error.message().starts_with(message), "{} is not {message}", error.message());
    }
    let error = harness.search.search(like(vec![by_key(1)], vec![by_key(999)])).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::NotFound, "record `999` does not exist"));
    assert!(harness.fake.seen("search").is_empty(), "no node was called");
}
