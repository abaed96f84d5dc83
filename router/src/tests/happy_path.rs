//! All public calls without faults.

use flotilla_proto::api_error::ApiError;
use tonic::{Code, Status};

use super::*;

#[tokio::test]
async fn collection_lifecycle() {
    let mut harness = TestRouter::with_collection().await;
    let duplicate = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec("vms"))), exist_ok: false };
    assert_eq!(harness.collections.create(duplicate).await.unwrap_err().code(), Code::AlreadyExists);
    let listed = harness.collections.list(v1::ListCollectionsRequest::default()).await.unwrap().into_inner();
    assert_eq!(listed.collections.len(), 1);

    let fields = [("zone".to_owned(), v1::FieldType::Keyword.into())].into();
    let update = v1::UpdateCollectionRequest { name: "vms".into(), add_fields: fields, ..Default::default() };
    let updated = harness.collections.update(update).await.unwrap().into_inner().collection.unwrap();
    assert!(updated.spec.unwrap().fields.contains_key("zone"));
    let get = || v1::GetCollectionRequest { name: "vms".into() };
    let response = harness.collections.get(get()).await.unwrap().into_inner();
    assert!(response.collection.unwrap().spec.unwrap().fields.contains_key("zone"));
    let coverage = response.status.unwrap().coverage.unwrap();
    assert_eq!((coverage.partitions_total, coverage.partitions_answered), (3, 3));

    harness
        .collections
        .delete(v1::DeleteCollectionRequest { name: "vms".into(), ..Default::default() })
        .await
        .unwrap();
    assert_eq!(harness.collections.get(get()).await.unwrap_err().code(), Code::NotFound);
    let result =
        harness.records.count(v1::CountRequest { collection: "vms".into(), filter: None, read: None }).await;
    assert_eq!(result.unwrap_err().message(), "collection `vms` does not exist");
}

#[tokio::test]
async fn record_lifecycle() {
    let mut harness = TestRouter::with_collection().await;
    let written = harness.records.upsert(upsert((0..100).map(record))).await.unwrap().into_inner();
    assert_eq!((written.upserted, written.inserted), (100, 100));
    assert_eq!(written.coverage.unwrap().indexes.len(), 3);

    let get = v1::GetRequest {
        collection: "vms".into(),
        keys: vec![key(7), key(500), key(3), key(7)],
        with_payload: true,
        with_vectors: true,
        read: None,
        fields: Vec::new(),
    };
    let records = harness.records.get(get).await.unwrap().into_inner().records;
    assert_eq!(records.iter().map(number).collect::<Vec<u64>>(), [7, 3, 7]);
    assert_eq!(records[0].vectors["default"].values, [7.0, 0.0]);
    assert_eq!(records[1].payload.len(), 1);

    let count = |filter| v1::CountRequest { collection: "vms".into(), filter, read: None };
    assert_eq!(harness.records.count(count(None)).await.unwrap().into_inner().count, 100);
    assert_eq!(harness.records.count(count(cpu(1))).await.unwrap().into_inner().count, 25);

    let delete = |target| v1::DeleteRequest {
        permanent: false,
        sync_term: 0,
        undo_step: 0,
        collection: "vms".into(),
        target: Some(target),
        request: None,
    };
    let keys = v1::delete_request::Target::Keys(v1::KeyList { keys: vec![key(1), key(2), key(500)] });
    assert_eq!(harness.records.delete(delete(keys)).await.unwrap().into_inner().deleted, 2);
    let filter = v1::delete_request::Target::Filter(cpu(1).unwrap());
    assert_eq!(harness.records.delete(delete(filter)).await.unwrap().into_inner().deleted, 24);
    assert_eq!(harness.records.count(count(None)).await.unwrap().into_inner().count, 74);
    let none = v1::DeleteRequest { collection: "vms".into(), ..Default::default() };
    assert_eq!(harness.records.delete(none).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn records_of_one_partition_keep_the_requested_order() {
    let mut harness = TestRouter::new().await;
    let spec = CollectionSpec { partitions: 1, ..spec("vms") };
    let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec)), exist_ok: false };
    harness.collections.create(request).await.unwrap();
    harness.records.upsert(upsert((0..10).map(record))).await.unwrap();
    let keys = vec![key(7), key(500), key(3), key(7)];
    let get = v1::GetRequest { collection: "vms".into(), keys, ..Default::default() };
    let response = harness.records.get(get).await.unwrap().into_inner();
    assert_eq!(response.records.iter().map(number).collect::<Vec<u64>>(), [7, 3, 7]);
    assert_eq!(response.coverage.unwrap().partitions_answered, 1);
}

#[tokio::test]
async fn invalid_record_rejects_whole_batch() {
    let mut harness = TestRouter::with_collection().await;
    let invalid = Record::new(98).vector("default", vec![f32::NAN, 1.0]);
    let records = (0..98).map(record).chain([invalid, record(99)]);
    let error = harness.records.upsert(upsert(records)).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(error.message().starts_with("records[98].vectors[default]"), "{}", error.message());
    let error = harness.records.upsert(upsert((0..1_001).map(record))).await.unwrap_err();
    assert_eq!(error.message(), "records: 1001 records, the limit is 1000");
    assert_eq!((harness.fake.seen("write").len(), harness.fake.len()), (0, 0));
}

#[tokio::test]
async fn upsert_stream_reports_progress_on_error() {
    let mut harness = TestRouter::with_collection().await;
    let batches = (0..5u64).map(|b| upsert((b * 10..b * 10 + 10).map(record)));
    let stream = tokio_stream::iter(batches.clone().collect::<Vec<_>>());
    let response = harness.records.upsert_stream(stream).await.unwrap().into_inner();
    assert_eq!((response.upserted, response.inserted, response.batches), (50, 50, 5));
    assert_eq!(response.coverage.unwrap().partitions_answered, 3);

    let unknown_collection = v1::UpsertRequest { collection: "none".into(), ..Default::default() };
    let mut requests: Vec<_> = batches.take(2).collect();
    requests.push(unknown_collection);
    let error = harness.records.upsert_stream(tokio_stream::iter(requests)).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert_eq!(
        error.message(),
        "2 batches with 20 records were acknowledged before this error: collection `none` does not exist"
    );
}

#[tokio::test]
async fn search_returns_nearest_with_requested_fields() {
    let mut harness = TestRouter::with_records(200).await;
    let plain = harness.search.search(nearest(50.2, 3)).await.unwrap().into_inner();
    let keys =
        |hits: &[v1::Hit]| hits.iter().map(|h| number(h.record.as_ref().unwrap())).collect::<Vec<u64>>();
    assert_eq!(keys(&plain.hits), [50, 51, 49]);
    assert!(plain.hits[0].record.as_ref().unwrap().payload.is_empty());
    assert!((plain.hits[1].score + 0.8).abs() < 1e-4, "the score is the negative distance");
    assert_eq!(plain.coverage.unwrap().partitions_answered, 3);

    let full = v1::SearchRequest {
        offset: 1,
        filter: cpu(2),
        with_payload: true,
        with_vectors: true,
        explain: true,
        ..nearest(50.2, 2)
    };
    let full = harness.search.search(full).await.unwrap().into_inner();
    assert_eq!(keys(&full.hits), [54, 46]);
    assert_eq!(full.hits[0].record.as_ref().unwrap().vectors["default"].values, [54.0, 0.0]);
    assert_eq!(full.plans.len(), 3);
    assert!(
        harness.fake.seen("get").iter().all(|call| call.view > 0),
        "winners are read in the searched view"
    );

    let near = v1::SearchRequest { score_threshold: Some(-1.0), ..nearest(50.2, 10) };
    assert_eq!(keys(&harness.search.search(near).await.unwrap().into_inner().hits), [50, 51]);
}

#[tokio::test]
async fn invalid_search_is_rejected() {
    let mut harness = TestRouter::with_collection().await;
    let vector = |values: Vec<f32>| Some(v1::Vector { values, ..Default::default() });
    let invalid_requests = [
        (v1::SearchRequest { limit: Some(0), ..nearest(1.0, 1) }, "limit: must be 1 to 10000, got 0"),
        (nearest(1.0, 10_001), "limit: must be 1 to 10000, got 10001"),
        (
            v1::SearchRequest { offset: 1, ..nearest(1.0, 10_000) },
            "offset + limit: must be 1 to 10000, got 10001",
        ),
        (v1::SearchRequest { ef: 65_537, ..nearest(1.0, 1) }, "ef: must be 0 to 65536, got 65537"),
        (
            v1::SearchRequest { vector: vector(vec![1.0]), ..nearest(1.0, 1) },
            "vector: expected 2 dimensions, got 1",
        ),
        (
            v1::SearchRequest { vector: None, ..nearest(1.0, 1) },
            "vector: is missing: a search needs vector, near_text, text or recommend",
        ),
        (nearest(f32::NAN, 1), "vector: component 0 is NaN"),
        (v1::SearchRequest { vector_name: "x".into(), ..nearest(1.0, 1) }, "vector_name: collection `vms`"),
        (v1::SearchRequest { score_threshold: Some(f32::NAN), ..nearest(1.0, 1) }, "score_threshold: is NaN"),
        (v1::SearchRequest { filter: Some(v1::Filter::default()), ..nearest(1.0, 1) }, "filter: "),
    ];
    for (request, message) in invalid_requests {
        let error: Status = harness.search.search(request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{message}");
        assert!(error.message().starts_with(message), "{} is not {message}", error.message());
    }
    let none = v1::SearchRequest { collection: "none".into(), ..nearest(1.0, 1) };
    let error = harness.search.search(none).await.unwrap_err();
    assert_eq!(error.message(), ApiError::NotFound("collection", "none".into()).to_string());
    assert!(harness.fake.seen("search").is_empty(), "no node was called");
}

#[tokio::test]
async fn scan_pages_and_stream_return_all_records() {
    let mut harness = TestRouter::with_records(2_500).await;
    let mut request = v1::ScanRequest { with_payload: true, ..scan(400) };
    let mut keys = Vec::new();
    loop {
        let page = harness.records.scan(request.clone()).await.unwrap().into_inner();
        keys.extend(page.records.iter().map(number));
        if page.next.is_empty() {
            break;
        }
        assert_eq!(page.records.len(), 400);
        request.next = page.next;
    }
    assert_eq!(keys, (0..2_500).collect::<Vec<u64>>());

    let filtered = v1::ScanRequest { filter: cpu(3), ..scan(0) };
    let mut stream = harness.records.scan_stream(filtered).await.unwrap().into_inner();
    let mut keys = Vec::new();
    while let Some(page) = stream.message().await.unwrap() {
        keys.extend(page.records.iter().map(number));
    }
    assert_eq!(keys, (0..625).map(|n| n * 4 + 3).collect::<Vec<u64>>());

    let mut stream = harness.records.scan_stream(scan(1_234)).await.unwrap().into_inner();
    let mut count = 0;
    let mut last = String::new();
    while let Some(page) = stream.message().await.unwrap() {
        count += page.records.len();
        last = page.next;
    }
    assert_eq!(count, 1_234);
    let rest = v1::ScanRequest { next: last, ..scan(1) };
    let page = harness.records.scan(rest).await.unwrap().into_inner();
    assert_eq!(number(&page.records[0]), 1_234);
}

#[tokio::test]
async fn foreign_or_garbled_scan_token_is_rejected() {
    let mut harness = TestRouter::with_records(300).await;
    assert_eq!(
        harness.records.scan(scan(10_001)).await.unwrap_err().message(),
        "limit: must be 1 to 10000, got 10001"
    );
    let page = harness.records.scan(scan(5)).await.unwrap().into_inner();
    for (next, filter) in [("garbage".to_owned(), None), (page.next, cpu(1))] {
        let request = v1::ScanRequest { next, filter, ..scan(5) };
        let error = harness.records.scan(request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().starts_with("next: "));
    }
}

#[tokio::test]
async fn watch_sends_each_newer_map() {
    let mut harness = TestRouter::new().await;
    let response = harness.cluster.describe(v1::DescribeRequest::default()).await.unwrap().into_inner();
    assert_eq!(response.placement.unwrap().epoch, 1);
    let mut maps = harness.cluster.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    assert_eq!(maps.message().await.unwrap().unwrap().epoch, 1);
    let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec("vms"))), exist_ok: false };
    harness.collections.create(request).await.unwrap();
    let newer = maps.message().await.unwrap().unwrap();
    assert_eq!((newer.epoch, newer.collections.len()), (2, 1));
}
