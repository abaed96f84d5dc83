//! Scans in the order of several fields.

use std::cmp::Reverse;

use tonic::Code;

use super::*;

fn ordered(order_by: &str, then_by: &[(&str, bool)]) -> v1::ScanRequest {
    let then_by = then_by
        .iter()
        .map(|(field, descending)| v1::SortField { field: (*field).into(), descending: *descending });
    v1::ScanRequest { order_by: order_by.into(), then_by: then_by.collect(), ..scan(7) }
}

#[tokio::test]
async fn pages_follow_the_order_of_several_fields() {
    let mut harness = TestRouter::with_collection().await;
    harness.records.upsert(upsert((0..60).map(|n| record(n).field("size", n as i64 % 3)))).await.unwrap();
    let mut request = ordered("cpu", &[("size", true)]);
    let mut keys = Vec::new();
    loop {
        let page = harness.records.scan(request.clone()).await.unwrap().into_inner();
        keys.extend(page.records.iter().map(number));
        if page.next.is_empty() {
            break;
        }
        request.next = page.next;
    }
    let mut expected: Vec<u64> = (0..60).collect();
    expected.sort_by_key(|n| (n % 4, Reverse(n % 3)));
    assert_eq!(keys, expected);

    let other_order = v1::ScanRequest { next: request.next, ..ordered("cpu", &[("size", false)]) };
    let status = harness.records.scan(other_order).await.unwrap_err();
    assert!(status.message().contains("another filter, order"), "{status}");
}

#[tokio::test]
async fn invalid_further_fields_are_rejected() {
    let mut harness = TestRouter::with_collection().await;
    for (request, expected) in [
        (ordered("", &[("cpu", false)]), "then_by: requires order_by"),
        (ordered("cpu", &[("size", false); 8]), "then_by: 8 fields, the limit is 7"),
        (ordered("cpu", &[("size", false), ("a..b", false)]), "then_by[1].field: "),
    ] {
        let status = harness.records.scan(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().starts_with(expected), "{status}");
    }
}
