//! Filters in text form. The fake node asserts that it receives only the structured form.

use flotilla_proto::v1::filter::Kind;
use tonic::Code;

use super::*;

fn expression(text: &str) -> Option<v1::Filter> {
    Some(v1::Filter { kind: Some(Kind::Expression(text.to_owned())) })
}

fn count(filter: Option<v1::Filter>) -> v1::CountRequest {
    v1::CountRequest { collection: "vms".into(), filter, ..Default::default() }
}

#[tokio::test]
async fn reads_accept_expressions() {
    let mut harness = TestRouter::with_records(40).await;
    let filters = [expression("cpu >= 1"), cpu(1)].into_iter().flatten().collect();
    let nested = v1::Filter { kind: Some(Kind::All(v1::filter::List { filters })) };
    assert_eq!(harness.records.count(count(Some(nested))).await.unwrap().into_inner().count, 10);

    let search = v1::SearchRequest { filter: expression("cpu = 1"), ..nearest(0.0, 20) };
    assert_eq!(harness.search.search(search).await.unwrap().into_inner().hits.len(), 10);

    let first = v1::ScanRequest { filter: expression("cpu = 1"), ..scan(2) };
    let next = harness.records.scan(first.clone()).await.unwrap().into_inner().next;
    let second = v1::ScanRequest { filter: cpu(1), next, ..scan(2) };
    let page = harness.records.scan(second).await.unwrap().into_inner();
    assert_eq!(page.records.iter().map(number).collect::<Vec<_>>(), [9, 13], "a token fits both forms");

    let mut pages = harness.records.scan_stream(first).await.unwrap().into_inner();
    let page = pages.message().await.unwrap().unwrap();
    assert_eq!(page.records.iter().map(number).collect::<Vec<_>>(), [1, 5]);
}

#[tokio::test]
async fn writes_accept_expressions() {
    let mut harness = TestRouter::with_records(40).await;
    let matching =
        v1::PatchMatching { filter: expression("cpu = 2"), unset: vec!["cpu".into()], ..Default::default() };
    let target = Some(v1::patch_request::Target::Matching(matching));
    let patch = v1::PatchRequest { collection: "vms".into(), target, ..Default::default() };
    assert_eq!(harness.records.patch(patch).await.unwrap().into_inner().patched, 10);

    let target = expression("cpu in (0, 1)").map(v1::delete_request::Target::Filter);
    let delete = v1::DeleteRequest { collection: "vms".into(), target, ..Default::default() };
    assert_eq!(harness.records.delete(delete).await.unwrap().into_inner().deleted, 20);
}

#[tokio::test]
async fn expressions_get_key_conversion_and_warnings() {
    let mut harness = TestRouter::with_collection().await;
    let record = Record::new("0191d2a4-7b3c-7def-8abc-0123456789ab").field("size", 1);
    harness.records.upsert(upsert([record].into_iter())).await.unwrap();
    let filter = expression("key = '0191D2A47B3C7DEF8ABC0123456789AB' or szie = 1");
    let response = harness.records.count(count(filter)).await.unwrap().into_inner();
    assert_eq!(response.count, 1);
    let warnings = response.coverage.unwrap().warnings;
    assert!(warnings[0].starts_with("unknown field `szie`"), "{warnings:?}");
}

#[tokio::test]
async fn syntax_error_contains_the_column() {
    let mut harness = TestRouter::with_collection().await;
    let status = harness.records.count(count(expression("cpu == 8"))).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_eq!(status.message(), "filter.expression: column 5: use `=` for equality");
    assert!(harness.fake.seen("count").is_empty());
}
