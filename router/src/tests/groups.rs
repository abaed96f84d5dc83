//! Grouped searches over three partitions.

use flotilla_model::record::Value;
use flotilla_proto::convert::value_from_wire;
use tonic::{Code, Status};

use super::*;

/// Creates a record with a vector on a line, in the groups `tags`.
fn tagged(n: u64, tags: Vec<Value>) -> Record {
    Record::new(n).field("tags", Value::List(tags)).vector("default", vec![n as f32, 0.0])
}

/// Frequent and rare groups, and records in several groups.
fn tags(n: u64) -> Vec<Value> {
    let mut tags = vec![Value::from((n * n % 7) as i64)];
    if n.is_multiple_of(11) {
        tags.push("eleven".into());
    }
    if n.is_multiple_of(31) {
        tags = vec![];
    }
    tags
}

fn grouped(x: f32, groups: u32, size: u32) -> v1::SearchRequest {
    v1::SearchRequest { group_by: "tags".into(), group_size: size, ..nearest(x, groups) }
}

/// Returns the value of each group, with its records.
type Groups = Vec<(String, Vec<u64>)>;

fn groups_of(response: &v1::SearchResponse) -> Groups {
    let value =
        |group: &v1::Group| format!("{:?}", value_from_wire("value", group.value.clone().unwrap()).unwrap());
    let keys = |hits: &[v1::Hit]| hits.iter().map(|hit| number(hit.record.as_ref().unwrap())).collect();
    response.groups.iter().map(|group| (value(group), keys(&group.hits))).collect()
}

fn expected_groups(count: u64, x: f32, groups: usize, size: usize) -> Groups {
    let mut order: Vec<u64> = (0..count).collect();
    order.sort_by(|a, b| (*a as f32 - x).abs().total_cmp(&(*b as f32 - x).abs()).then(a.cmp(b)));
    let mut found: Groups = Vec::new();
    for n in order {
        let mut tags = tags(n);
        tags.sort_by_key(|tag| matches!(tag, Value::Text(_)));
        for tag in tags {
            let tag = format!("{tag:?}");
            match found.iter_mut().find(|(other, _)| *other == tag) {
                Some((_, keys)) => keys.push(n),
                None => found.push((tag, vec![n])),
            }
        }
    }
    found.truncate(groups);
    found.iter_mut().for_each(|(_, keys)| keys.truncate(size));
    found
}

async fn new_harness(count: u64) -> TestRouter {
    let mut harness = TestRouter::with_collection().await;
    harness.records.upsert(upsert((0..count).map(|n| tagged(n, tags(n))))).await.unwrap();
    harness
}

#[tokio::test]
async fn grouped_search_matches_reference() {
    let mut harness = new_harness(400).await;
    for (x, groups, size) in [
        (50.3, 2, 3),
        (0.0, 1, 100),
        (399.0, 5, 5),
        (123.4, 9, 2),
        (77.7, 3, 40),
        (250.1, 100, 100),
        (11.0, 4, 1),
    ] {
        let response = harness.search.search(grouped(x, groups, size)).await.unwrap().into_inner();
        assert_eq!(
            groups_of(&response),
            expected_groups(400, x, groups as usize, size as usize),
            "{x} {groups} {size}"
        );
        assert!(response.hits.is_empty() && !response.groups_truncated);
    }
    let second: Vec<_> = harness.fake.seen("search").into_iter().filter(|call| call.view > 0).collect();
    assert!(!second.is_empty(), "a partition was called again in its view");
}

#[tokio::test]
async fn pages_contain_each_group_once() {
    let mut harness = new_harness(400).await;
    for (limit, exact) in [(1, false), (2, false), (2, true)] {
        let mut groups = Vec::new();
        for offset in (0..8).step_by(limit as usize) {
            let request = v1::SearchRequest { offset, exact, ..grouped(22.0, limit, 3) };
            groups.extend(groups_of(&harness.search.search(request).await.unwrap().into_inner()));
        }
        assert_eq!(groups, expected_groups(400, 22.0, 8, 3), "{limit} {exact}");
    }
}

#[tokio::test]
async fn record_in_two_groups_is_fetched_once() {
    let mut harness = new_harness(60).await;
    let request = v1::SearchRequest { with_payload: true, explain: true, ..grouped(22.0, 3, 2) };
    let response = harness.search.search(request).await.unwrap().into_inner();
    assert_eq!(groups_of(&response), expected_groups(60, 22.0, 3, 2));
    let with_22: Vec<&v1::Record> = response
        .groups
        .iter()
        .flat_map(|group| &group.hits)
        .filter_map(|hit| hit.record.as_ref())
        .filter(|record| number(record) == 22)
        .collect();
    assert_eq!(with_22.len(), 2, "record 22 is in two groups");
    assert!(with_22.iter().all(|record| record.payload.contains_key("tags")));
    assert!(response.plans.iter().all(|plan| plan.rounds >= 1) && response.plans.len() == 3);
}

#[tokio::test]
async fn invalid_grouping_is_rejected() {
    let mut harness = new_harness(10).await;
    let grouped_by = |field: &str| v1::SearchRequest { group_by: field.into(), ..nearest(1.0, 5) };
    let invalid_requests = [
        (grouped_by("a..b"), "group_by: `a..b` is not a dotted path"),
        (grouped_by(&"x".repeat(256)), "group_by: 256 bytes, the limit is 255"),
        (grouped(1.0, 5, 101), "group_size: must be 1 to 100, got 101"),
        (grouped(1.0, 101, 100), "limit * group_size: must be 1 to 10000, got 10100"),
        (
            v1::SearchRequest { offset: 96, ..grouped(1.0, 5, 100) },
            "(offset + limit) * group_size: must be 1 to 10000, got 10100",
        ),
        (v1::SearchRequest { group_size: 2, ..nearest(1.0, 5) }, "group_size: is 2, but requires group_by"),
    ];
    for (request, message) in invalid_requests {
        let error: Status = harness.search.search(request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{message}");
        assert!(error.message().starts_with(message), "{} is not {message}", error.message());
    }
    assert!(harness.fake.seen("search").is_empty(), "no node was called");
}
