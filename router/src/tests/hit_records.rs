//! The records of hits: a single partition returns them with the search. The responses equal those of several
//! partitions.

use flotilla_proto::v1::aggregation::{Kind, Metric};

use super::text_search::{new_harness, search_text, text_query};
use super::*;
use crate::tests::fake_node::HIT_RECORDS_MAX;

/// Returns requests for different parts of the records, with at most [`HIT_RECORDS_MAX`] hits.
fn requests() -> Vec<v1::SearchRequest> {
    let limit = HIT_RECORDS_MAX as u32;
    let with_payload = v1::SearchRequest { with_payload: true, ..nearest(9.2, limit) };
    let sum = Some(Kind::Metric(Metric::Sum.into()));
    let sum = v1::Aggregation { field: "cpu".into(), kind: sum, ..Default::default() };
    vec![
        nearest(9.2, limit),
        v1::SearchRequest { offset: 7, with_vectors: true, ..with_payload.clone() },
        v1::SearchRequest { with_payload: false, with_vectors: true, ..with_payload.clone() },
        v1::SearchRequest { fields: vec!["subject".into(), "none".into()], ..with_payload.clone() },
        v1::SearchRequest { score_threshold: Some(-1.0), ..with_payload.clone() },
        v1::SearchRequest { filter: cpu(2), offset: 9, ..with_payload.clone() },
        v1::SearchRequest { aggregations: [("sum".to_owned(), sum)].into(), ..with_payload.clone() },
        v1::SearchRequest { with_payload: true, ..search_text(text_query("disk host"), limit) },
        v1::SearchRequest {
            highlight: Some(v1::Highlight::default()),
            fields: vec!["cpu".into()],
            ..search_text(text_query("disk host"), limit)
        },
    ]
}

/// Returns the response without the parts that depend on the partitions.
async fn search(harness: &mut TestRouter, request: v1::SearchRequest) -> v1::SearchResponse {
    let mut response = harness.search.search(request).await.unwrap().into_inner();
    for record in response.hits.iter_mut().filter_map(|hit| hit.record.as_mut()) {
        assert!(record.version > 0);
        record.version = 0;
    }
    v1::SearchResponse { coverage: None, plans: Vec::new(), stages: Vec::new(), cost: None, ..response }
}

#[tokio::test]
async fn single_partition_returns_records_with_hits() {
    let mut one = new_harness(1, 60).await;
    let mut three = new_harness(3, 60).await;
    for request in requests() {
        let single = search(&mut one, request.clone()).await;
        assert!(!single.hits.is_empty(), "{request:?}");
        assert_eq!(single, search(&mut three, request.clone()).await, "{request:?}");
        assert_eq!(one.fake.seen("get").len(), 0, "{request:?}");
    }
    assert!(!three.fake.seen("get").is_empty());
}

#[tokio::test]
async fn records_omitted_by_the_search_are_fetched() {
    let mut one = new_harness(1, 60).await;
    let mut three = new_harness(3, 60).await;
    for (calls, request) in (1..).zip(requests().into_iter().skip(1)) {
        let request = v1::SearchRequest { limit: Some(25), score_threshold: None, ..request };
        let single = search(&mut one, request.clone()).await;
        assert!(single.hits.len() > HIT_RECORDS_MAX, "{request:?}");
        assert_eq!(single, search(&mut three, request.clone()).await, "{request:?}");
        assert_eq!(one.fake.seen("get").len(), calls, "{request:?}");
    }
}
