//! Placement by key prefix, and scans with a key prefix.

use std::collections::BTreeSet;

use flotilla_model::schema::Strategy;

use super::*;

const FILES: usize = 40;
const SEGMENTS: usize = 25;

fn text(record: &v1::Record) -> String {
    match record.key.as_ref().unwrap().kind.clone() {
        Some(v1::key::Kind::Text(text)) => text,
        _ => panic!("not a text: {record:?}"),
    }
}

fn segment(file: usize, segment: usize) -> String {
    format!("file-{file:02}/{segment:03}")
}

/// Creates `vms` with this placement strategy, with records for the segments of some files and records with
/// numeric keys.
async fn new_harness(strategy: Strategy) -> TestRouter {
    let mut harness = TestRouter::new().await;
    let spec = CollectionSpec { strategy, ..spec("vms") };
    let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec)), exist_ok: false };
    harness.collections.create(request).await.unwrap();
    let keys = (0..FILES).flat_map(|file| (0..SEGMENTS).map(move |n| segment(file, n)));
    let keys: Vec<Key> = keys.map(Key::Text).chain((0..100).map(Key::Number)).collect();
    for keys in keys.chunks(500) {
        let records = keys.iter().map(|key| Record::new(key.clone()).field("cpu", 1));
        harness.records.upsert(upsert(records)).await.unwrap();
    }
    harness
}

fn prefix_scan(prefix: &str, limit: u32) -> v1::ScanRequest {
    v1::ScanRequest { key_prefix: Some(prefix.to_owned()), ..scan(limit) }
}

fn partition_counts(coverage: Option<v1::Coverage>) -> (u32, u32) {
    let coverage = coverage.unwrap();
    (coverage.partitions_total, coverage.partitions_answered)
}

/// Returns all keys with a prefix, read in pages, and how many partitions were called and answered.
async fn paged(harness: &mut TestRouter, prefix: &str, limit: u32) -> (Vec<String>, BTreeSet<(u32, u32)>) {
    let mut request = prefix_scan(prefix, limit);
    let mut keys = Vec::new();
    let mut coverages = BTreeSet::new();
    loop {
        let page = harness.records.scan(request.clone()).await.unwrap().into_inner();
        keys.extend(page.records.iter().map(text));
        coverages.insert(partition_counts(page.coverage));
        if page.next.is_empty() {
            return (keys, coverages);
        }
        assert_eq!(page.records.len(), limit as usize);
        request.next = page.next;
    }
}

#[tokio::test]
async fn prefix_scan_calls_only_the_owner() {
    let mut harness = new_harness(Strategy::ShardKey { delimiter: b'/' }).await;
    let map = harness.fake.map();
    let placement = map.collection("vms").unwrap();
    let mut owners = BTreeSet::new();
    for file in 0..FILES {
        let all: Vec<String> = (0..SEGMENTS).map(|n| segment(file, n)).collect();
        let partitions: BTreeSet<_> =
            all.iter().map(|key| placement.partition_of(&key.as_str().into()).unwrap().id).collect();
        assert_eq!(partitions.len(), 1, "{partitions:?}");
        owners.extend(partitions);
        let prefix = format!("file-{file:02}/");
        for limit in [7, 1_000] {
            assert_eq!(paged(&mut harness, &prefix, limit).await, (all.clone(), BTreeSet::from([(1, 1)])));
        }
    }
    assert_eq!(owners.len(), 3, "the files are distributed over all partitions");
    let before = harness.fake.seen("scan").len();
    let page = harness.records.scan(prefix_scan("file-07/02", 100)).await.unwrap().into_inner();
    assert_eq!(
        page.records.iter().map(text).collect::<Vec<_>>(),
        (20..25).map(|n| segment(7, n)).collect::<Vec<_>>()
    );
    assert_eq!(harness.fake.seen("scan").len(), before + 1, "only the owner is called");

    // Keys with a prefix without a delimiter may be in any partition.
    let tens: Vec<String> = (10..20).flat_map(|file| (0..SEGMENTS).map(move |n| segment(file, n))).collect();
    assert_eq!(paged(&mut harness, "file-1", 60).await, (tens, BTreeSet::from([(3, 3)])));
    assert_eq!(paged(&mut harness, "g", 60).await, (vec![], BTreeSet::from([(3, 3)])));
    assert_eq!(paged(&mut harness, "file-99/", 60).await, (vec![], BTreeSet::from([(1, 1)])));

    let mut stream = harness.records.scan_stream(prefix_scan("file-07/", 0)).await.unwrap().into_inner();
    let mut keys = Vec::new();
    while let Some(page) = stream.message().await.unwrap() {
        assert_eq!(partition_counts(page.coverage), (1, 1));
        keys.extend(page.records.iter().map(text));
    }
    assert_eq!(keys, (0..SEGMENTS).map(|n| segment(7, n)).collect::<Vec<_>>());
}

#[tokio::test]
async fn prefix_scan_without_delimiter_calls_all_partitions() {
    let all: Vec<String> = (0..SEGMENTS).map(|n| segment(7, n)).collect();
    let mut hashed = new_harness(Strategy::ConsistentHash).await;
    assert_eq!(paged(&mut hashed, "file-07/", 4).await, (all, BTreeSet::from([(3, 3)])));
}

#[tokio::test]
async fn invalid_prefix_or_token_is_rejected() {
    let mut harness = new_harness(Strategy::ShardKey { delimiter: b'/' }).await;
    let ordered = v1::ScanRequest { order_by: "cpu".into(), ..prefix_scan("file-07/", 5) };
    let next = harness.records.scan(prefix_scan("file-07/", 5)).await.unwrap().into_inner().next;
    let with_next = |request: v1::ScanRequest| v1::ScanRequest { next: next.clone(), ..request };
    for (request, message) in [
        (prefix_scan("", 5), "key_prefix: must have at least 1 byte"),
        (prefix_scan(&"f".repeat(1_025), 5), "key_prefix: 1025 bytes, the limit is 1024"),
        (ordered, "key_prefix: cannot be combined with order_by"),
        (
            with_next(prefix_scan("file-0", 5)),
            "next: is a token of a scan with another filter, order or key prefix",
        ),
        (with_next(scan(5)), "next: is a token of a scan with another filter, order or key prefix"),
    ] {
        let error = harness.records.scan(request.clone()).await.unwrap_err();
        assert!(error.message().starts_with(message), "{} is not {message}", error.message());
        assert_eq!(error.code(), tonic::Code::InvalidArgument);
        let error = harness.records.scan_stream(request).await.unwrap_err();
        assert!(error.message().starts_with(message), "{} is not {message}", error.message());
    }
}
