//! Several searches in one call.

use flotilla_proto::api_error::ApiError;
use tonic::{Code, Status};

use super::*;
use crate::tests::fake_node::Fault;

impl TestRouter {
    async fn search_batch(
        &mut self,
        searches: Vec<v1::SearchRequest>,
    ) -> Result<Vec<v1::SearchResponse>, Status> {
        let response = self.search.search_batch(v1::SearchBatchRequest { searches }).await?;
        Ok(response.into_inner().responses)
    }
}

#[tokio::test]
async fn batch_returns_responses_in_order_of_searches() {
    let mut harness = TestRouter::with_records(60).await;
    let searches: Vec<v1::SearchRequest> = (0..40).map(|n| nearest(n as f32 + 0.1, 1 + n % 3)).collect();
    let responses = harness.search_batch(searches.clone()).await.unwrap();
    assert_eq!(responses.len(), searches.len());
    for (search, response) in searches.into_iter().zip(responses) {
        assert_eq!(harness.search.search(search).await.unwrap().into_inner(), response);
    }
}

#[tokio::test]
async fn batch_fails_with_position_of_failed_search() {
    let mut harness = TestRouter::with_records(10).await;
    let missing = v1::SearchRequest { collection: "none".into(), ..nearest(1.0, 1) };
    let error = harness.search_batch(vec![nearest(1.0, 1), missing]).await.unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (Code::NotFound, "searches[1]: collection `none` does not exist")
    );
    for (searches, reason) in [
        (vec![], "must be 1 to 1000 searches, got 0"),
        (vec![nearest(1.0, 1); 1_001], "must be 1 to 1000 searches, got 1001"),
        (vec![nearest(1.0, 5_001); 2], "can return 10002 hits together, but at most 10000 are allowed"),
    ] {
        let error = harness.search_batch(searches).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().contains(reason), "{error:?}");
    }
}

#[tokio::test]
async fn searches_of_a_batch_share_calls_to_partitions() {
    let mut harness = TestRouter::with_records(60).await;
    let searches: Vec<v1::SearchRequest> = (0..16).map(|n| nearest(n as f32, 2)).collect();
    let partitions = harness.fake.map().collections.first().unwrap().partitions.len();
    let responses = harness.search_batch(searches.clone()).await.unwrap();
    // The fake node also records each search of a shared call.
    let calls = |harness: &TestRouter| {
        ["search_batch", "search"].map(|name| harness.fake.seen(name).len() / partitions)
    };
    assert_eq!(calls(&harness), [2, 16]);
    harness.fake.fault("search_batch", Fault::Refuse(ApiError::Internal("too large".into())));
    assert_eq!(
        harness.search_batch(searches).await.unwrap(),
        responses,
        "after a failed call, each search has its own"
    );
}

#[tokio::test]
async fn large_batches_share_their_calls_and_do_not_fill_the_queue() {
    let limits = crate::request::admission::Limits { core: 1, running_max: 2, waiting_max: 40 };
    let mut harness = TestRouter::with_options(Options { limits, ..Options::default() }).await;
    harness.create().await;
    harness.records.upsert(upsert((0..60).map(record))).await.unwrap();
    let searches: Vec<v1::SearchRequest> = (0..256).map(|n| nearest((n % 60) as f32, 1)).collect();
    let batches = (0..4).map(|_| {
        let mut client = harness.search.clone();
        let batch = v1::SearchBatchRequest { searches: searches.clone() };
        async move { client.search_batch(batch).await.unwrap().into_inner().responses }
    });
    let batches = futures::future::join_all(batches).await;
    let partitions = harness.fake.map().collections.first().unwrap().partitions.len();
    // The scheduler can interrupt the start of a group, which then needs a second call.
    let plain_calls = harness.fake.seen("search_batch").len();
    assert!(plain_calls <= 4 * 256 / 16 * partitions, "at least 16 searches in a call: {plain_calls}");
    let deep = searches.iter().map(|search| v1::SearchRequest { offset: 9_000, ..search.clone() });
    harness.search_batch(deep.collect()).await.unwrap();
    let calls = harness.fake.seen("search_batch").len() - plain_calls;
    assert!(calls >= 32 * partitions, "searches that need much memory run in small groups: {calls}");
    for position in [0, 1, 63, 64, 255] {
        let alone = harness.search.search(searches[position].clone()).await.unwrap().into_inner();
        assert!(batches.iter().all(|responses| responses[position] == alone));
    }
}

#[tokio::test]
async fn partitions_of_a_node_share_a_call_and_are_called_again_if_their_hits_end() {
    let mut harness = TestRouter::new().await;
    let mut indexed = spec("vms");
    indexed.vectors.values_mut().for_each(|vector| vector.index = IndexKind::default());
    harness
        .collections
        .create(v1::CreateCollectionRequest { spec: Some(spec_to_wire(&indexed)), exist_ok: false })
        .await
        .unwrap();
    // The index of the fake node misses the other keys.
    harness.records.upsert(upsert((0..70).filter(|n| n % 7 != 3).map(record))).await.unwrap();
    harness.search.search(v1::SearchRequest { with_payload: true, ..nearest(0.0, 3) }).await.unwrap();
    assert!(harness.fake.seen("get").is_empty(), "the call has returned the records");
    harness.search_batch(vec![nearest(0.0, 3); 8]).await.unwrap();
    assert_eq!(["search_batch", "search"].map(|name| harness.fake.seen(name).len()), [2, 27]);

    let read = Some(v1::ReadOptions { partial: v1::PartialResults::Allow.into(), ..Default::default() });
    harness.search.search(v1::SearchRequest { read, ..nearest(0.0, 30) }).await.unwrap();
    assert_eq!(harness.fake.seen("search").len(), 30, "a search with partial results has one round");

    // Most distances occur twice.
    let searches: Vec<_> = (1..=12).chain([60, 70]).map(|limit| nearest(limit as f32, limit)).collect();
    let exact = searches.iter().map(|search| v1::SearchRequest { exact: true, ..search.clone() });
    let expected = harness.search_batch(exact.collect()).await.unwrap();
    assert_eq!(harness.search_batch(searches.clone()).await.unwrap(), expected);
    harness.fake.fault("search_batch", Fault::Refuse(ApiError::Internal("too large".into())));
    assert_eq!(harness.search_batch(searches).await.unwrap(), expected);
}
