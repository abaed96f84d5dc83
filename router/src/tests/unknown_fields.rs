//! Warnings about fields that neither the schema nor any record has.

use flotilla_model::filter::text;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1::aggregation::{Kind, Metric};

use super::*;
use crate::tests::fake_node::Fault;

const SIZE: &str = "unknown field `szie`: neither the schema nor any record has it; did you mean `size`?";

/// Creates records with the undeclared field `size`.
async fn router() -> TestRouter {
    let mut harness = TestRouter::with_collection().await;
    harness.records.upsert(upsert((0..30).map(|n| record(n).field("size", 1)))).await.unwrap();
    harness
}

fn filter(text: &str) -> Option<v1::Filter> {
    Some(filter_to_wire(&text::parse(text).unwrap()))
}

fn warnings(coverage: Option<v1::Coverage>) -> Vec<String> {
    coverage.unwrap().warnings
}

fn count(text: &str) -> v1::CountRequest {
    v1::CountRequest { collection: "vms".into(), filter: filter(text), ..Default::default() }
}

#[tokio::test]
async fn reads_warn_about_unknown_fields() {
    let mut harness = router().await;
    let response = harness.records.count(count("szie = 1")).await.unwrap().into_inner();
    assert_eq!((response.count, warnings(response.coverage)), (0, vec![SIZE.to_owned()]));
    let response = harness.records.count(count("cpuu != 7 and size = 1")).await.unwrap().into_inner();
    let negated = "unknown field `cpuu`: neither the schema nor any record has it, so its negated condition matches every \
                   record; did you mean `cpu`?";
    assert_eq!((response.count, warnings(response.coverage)), (30, vec![negated.to_owned()]));

    let sum = v1::Aggregation {
        field: "szie".into(),
        kind: Some(Kind::Metric(Metric::Sum.into())),
        ..Default::default()
    };
    let aggregations = [("sum".to_owned(), sum)].into();
    let request = v1::AggregateRequest { collection: "vms".into(), aggregations, ..Default::default() };
    assert_eq!(warnings(harness.records.aggregate(request).await.unwrap().into_inner().coverage), [SIZE]);
    let request = v1::SearchRequest { group_by: "szie".into(), ..nearest(1.0, 3) };
    assert_eq!(warnings(harness.search.search(request).await.unwrap().into_inner().coverage), [SIZE]);
    for request in [
        v1::ScanRequest { order_by: "szie".into(), ..scan(5) },
        v1::ScanRequest { fields: vec!["szie".into()], ..scan(5) },
    ] {
        let page = harness.records.scan(request.clone()).await.unwrap().into_inner();
        assert_eq!(warnings(page.coverage), [SIZE]);
        let next_page = v1::ScanRequest { next: page.next, ..request };
        assert_eq!(warnings(harness.records.scan(next_page).await.unwrap().into_inner().coverage), [""; 0]);
    }
}

#[tokio::test]
async fn writes_warn_about_fields_that_were_unknown_before() {
    let mut harness = router().await;
    let matching =
        v1::PatchMatching { filter: filter("szie = 1"), unset: vec!["cpu".into()], ..Default::default() };
    let target = Some(v1::patch_request::Target::Matching(matching));
    let request = v1::PatchRequest { collection: "vms".into(), target, ..Default::default() };
    let response = harness.records.patch(request).await.unwrap().into_inner();
    assert_eq!((response.patched, warnings(response.coverage)), (0, vec![SIZE.to_owned()]));
    let mut delete = async |text: &str| {
        let target = filter(text).map(v1::delete_request::Target::Filter);
        let request = v1::DeleteRequest { collection: "vms".into(), target, ..Default::default() };
        let response = harness.records.delete(request).await.unwrap().into_inner();
        (response.deleted, warnings(response.coverage))
    };
    assert_eq!(delete("szie = 1").await, (0, vec![SIZE.to_owned()]));
    assert_eq!(delete("size = 1").await, (30, vec![]), "the last record with the field is deleted");
    assert_eq!(delete("szie = 1").await, (0, vec![]), "a collection without records has no unknown fields");
}

#[tokio::test]
async fn declared_and_cached_fields_need_no_call() {
    let mut harness = router().await;
    harness.records.count(count("cpu = 1")).await.unwrap();
    assert!(harness.fake.seen("unknown_fields").is_empty());
    for _ in 0..3 {
        let response = harness.records.count(count("size = 1")).await.unwrap().into_inner();
        assert_eq!((response.count, warnings(response.coverage)), (30, vec![]));
    }
    assert_eq!(harness.fake.seen("unknown_fields").len(), 3, "one call to each partition");
}

#[tokio::test]
async fn frequent_requests_repeat_the_last_warning() {
    const REQUESTS: usize = 100;
    let mut harness = router().await;
    for _ in 0..REQUESTS {
        let response = harness.records.count(count("szie = 1")).await.unwrap().into_inner();
        assert_eq!(warnings(response.coverage), [SIZE]);
    }
    assert!(
        harness.fake.seen("unknown_fields").len() < 3 * REQUESTS,
        "not each request calls the partitions"
    );
}

#[tokio::test]
async fn failed_check_does_not_fail_the_request() {
    let mut harness = router().await;
    harness.fake.fault("unknown_fields", Fault::Refuse(ApiError::DataLoss("gone".into())));
    let response = harness.records.count(count("szie = 1")).await.unwrap().into_inner();
    assert_eq!((response.count, warnings(response.coverage)), (0, vec![]));
}
