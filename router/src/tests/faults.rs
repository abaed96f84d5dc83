//! Calls to nodes that refuse, disconnect or do not respond.

use std::time::Duration;

use flotilla_model::ids::Epoch;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{decode_key, placement_to_wire};
use futures::StreamExt as _;
use tonic::Code;

use super::*;
use crate::records::read::scan::scan_stream;
use crate::tests::fake_node::Fault;

fn count() -> v1::CountRequest {
    v1::CountRequest { collection: "vms".into(), filter: None, read: None }
}

fn unavailable() -> Fault {
    Fault::Refuse(ApiError::Unavailable("not now".into()))
}

/// Moves every slot of `vms` to its first partition, at a new epoch that the node does not send to the
/// router.
fn concentrate(fake: &FakeNode) {
    fake.change(false, |map| {
        map.epoch.0 += 1;
        map.collections.first_mut().unwrap().epoch = map.epoch;
        map.collections.first_mut().unwrap().slots.fill(0);
    });
    fake.move_records_to_owners("vms");
}

#[tokio::test]
async fn stale_read_restarts_with_newer_map() {
    let mut harness = TestRouter::with_records(100).await;
    concentrate(&harness.fake);
    assert_eq!(harness.records.count(count()).await.unwrap().into_inner().count, 100);
    concentrate(&harness.fake);
    let hits = harness.search.search(nearest(5.0, 100)).await.unwrap().into_inner().hits;
    assert_eq!(hits.len(), 100);
    concentrate(&harness.fake);
    let page = harness.records.scan(scan(1_000)).await.unwrap().into_inner();
    assert_eq!(page.records.len(), 100);
    concentrate(&harness.fake);
    let get = v1::GetRequest { collection: "vms".into(), keys: vec![key(3)], ..Default::default() };
    assert_eq!(harness.records.get(get).await.unwrap().into_inner().records.len(), 1);
    let epochs: Vec<u64> = harness.fake.seen("get").iter().map(|s| s.epoch).collect();
    assert_eq!(epochs.last(), Some(&harness.fake.map().epoch.0));
}

#[tokio::test]
async fn stale_write_is_split_again() {
    let mut harness = TestRouter::with_collection().await;
    concentrate(&harness.fake);
    let written = harness.records.upsert(upsert((0..50).map(record))).await.unwrap().into_inner();
    assert_eq!(written.upserted, 50);
    assert_eq!(written.coverage.unwrap().indexes.len(), 1, "one partition owns all keys now");
    assert_eq!(harness.fake.len(), 50);
}

#[tokio::test]
async fn scan_stream_survives_map_change() {
    let mut harness = TestRouter::with_records(5_000).await;
    let mut stream = harness.records.scan_stream(scan(0)).await.unwrap().into_inner();
    let mut keys = Vec::new();
    while let Some(page) = stream.message().await.unwrap() {
        if keys.is_empty() {
            concentrate(&harness.fake);
        }
        keys.extend(page.records.iter().map(number));
    }
    assert_eq!(keys, (0..5_000).collect::<Vec<u64>>());
}

#[tokio::test]
async fn scan_keeps_its_views_until_keys_move() {
    let mut harness = TestRouter::with_records(300).await;
    let mut request = scan(50);
    let mut keys = Vec::new();
    let mut changes = Vec::new();
    for page in 0.. {
        match page {
            // A replacement begins a new epoch and moves no keys.
            1 => harness.fake.change(false, |map| {
                map.epoch.0 += 1;
                map.collections.first_mut().unwrap().epoch = map.epoch;
            }),
            3 => concentrate(&harness.fake),
            _ => {}
        }
        let response = harness.records.scan(request.clone()).await.unwrap().into_inner();
        keys.extend(response.records.iter().map(number));
        changes.push(response.state_changed);
        request.next = response.next;
        if request.next.is_empty() {
            break;
        }
        if page == 2 {
            let views: Vec<u64> = harness.fake.seen("scan").iter().map(|call| call.view).collect();
            let (first, further) = views.split_at(3);
            assert!(first.iter().all(|view| *view == 0) && further.iter().all(|view| *view > 0), "{views:?}");
        }
    }
    assert_eq!(keys, (0..300).collect::<Vec<u64>>());
    assert!(changes.len() >= 6 && changes[..3].iter().all(|changed| !changed), "{changes:?}");
    assert!(changes[3..].iter().all(|changed| *changed), "all further pages report it: {changes:?}");
}

/// The router calls a partition with buffered records only so that its node keeps the view.
#[tokio::test]
async fn stream_continues_if_a_partition_with_buffered_records_fails() {
    const LAST: u64 = 10_000;
    let mut harness = TestRouter::with_collection().await;
    let map = harness.fake.map();
    let owner = |key: u64| map.collections.first().unwrap().partition_of(&Key::Number(key)).unwrap().id;
    // One partition contains only the last record, which the router reads with the first page.
    let keys: Vec<u64> = (0..3_000).filter(|key| owner(*key) != owner(LAST)).chain([LAST]).collect();
    for keys in keys.chunks(500) {
        harness.records.upsert(upsert(keys.iter().map(|key| record(*key)))).await.unwrap();
    }
    let mut pages = Box::pin(
        scan_stream(harness.router.clone(), crate::RecordRequest::new("vms", None, Default::default()))
            .await
            .unwrap(),
    );
    harness.fake.refuse_views(owner(LAST));
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(30)).await;
    tokio::time::resume();
    let mut found = Vec::new();
    while let Some(page) = pages.next().await {
        found.extend(page.unwrap().records.iter().map(|record| decode_key("key", record).unwrap()));
    }
    assert_eq!(found, keys.into_iter().map(Key::Number).collect::<Vec<Key>>());
    let calls = harness.fake.seen("scan").into_iter().filter(|call| call.partition == owner(LAST).0);
    assert_eq!(calls.map(|call| call.view > 0).collect::<Vec<bool>>(), [false, true]);
}

#[tokio::test]
async fn stale_refusal_without_placement_triggers_refresh() {
    let mut harness = TestRouter::with_records(10).await;
    harness.fake.fault("count", Fault::Refuse(ApiError::StaleEpoch { seen: 1, current: 9, placement: None }));
    assert_eq!(harness.records.count(count()).await.unwrap().into_inner().count, 10);
    harness.fake.change(false, |map| {
        map.epoch.0 += 1;
        map.collections = Default::default();
    });
    assert_eq!(harness.records.count(count()).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn moves_response_waits_for_its_map() {
    let mut harness = TestRouter::with_collection().await;
    concentrate(&harness.fake);
    let response = harness.cluster.moves(v1::MovesRequest {}).await.unwrap().into_inner();
    let described = harness.cluster.describe(v1::DescribeRequest::default()).await.unwrap().into_inner();
    assert_eq!(response.epoch, harness.fake.map().epoch.0);
    assert_eq!(described.placement.unwrap().epoch, response.epoch);
}

#[tokio::test]
async fn unavailable_call_is_retried_if_idempotent() {
    let mut harness = TestRouter::with_records(10).await;
    harness.fake.fault("count", unavailable());
    assert_eq!(harness.records.count(count()).await.unwrap().into_inner().count, 10);
    assert_eq!(harness.fake.seen("count").len(), 4);

    let id = Some(v1::RequestId { client: 5, serial: 1 });
    harness.fake.fault("write", unavailable());
    let request = v1::UpsertRequest { request: id, ..upsert((10..11).map(record)) };
    assert_eq!(harness.records.upsert(request.clone()).await.unwrap().into_inner().upserted, 1);
    assert_eq!(harness.records.upsert(request).await.unwrap().into_inner().upserted, 0, "applied once");

    harness.fake.fault("write", unavailable());
    let without_id = harness.records.upsert(upsert((11..12).map(record))).await.unwrap().into_inner();
    assert_eq!(without_id.upserted, 1, "the router added an id");
    assert!(harness.router.metrics.retries.get() >= 2);
}

#[tokio::test]
async fn deadline_is_passed_to_nodes() {
    let mut harness = TestRouter::with_records(10).await;
    harness.fake.fault("count", Fault::Hang);
    let mut request = tonic::Request::new(count());
    request.set_timeout(Duration::from_millis(300));
    let error = harness.records.count(request).await.unwrap_err();
    assert!(matches!(error.code(), Code::DeadlineExceeded), "{error:?}");
    tokio::time::timeout(crate::tests::fake_node::SOON, harness.fake.cancelled()).await.unwrap();
    for call in harness.fake.seen("count") {
        let timeout = call.timeout.unwrap();
        assert!(timeout < Duration::from_millis(290), "{timeout:?} leaves no margin");
    }
}

#[tokio::test]
async fn only_writes_report_an_unknown_outcome() {
    let mut harness = TestRouter::with_records(10).await;
    for operation in ["count", "write"] {
        (0..3).for_each(|_| harness.fake.fault(operation, Fault::Hang));
    }
    let mut read = tonic::Request::new(count());
    read.set_timeout(Duration::from_millis(300));
    let error = harness.records.count(read).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);
    assert!(!error.message().contains("applied"), "{error:?}");
    let mut write = tonic::Request::new(upsert((10..11).map(record)));
    write.set_timeout(Duration::from_millis(300));
    let error = harness.records.upsert(write).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);
    assert!(error.message().ends_with("; the write may still be applied"), "{error:?}");
}

#[tokio::test]
async fn cancelled_call_stops_work() {
    let harness = TestRouter::with_records(10).await;
    harness.fake.fault("count", Fault::Hang);
    let mut records = harness.records.clone();
    let call = tokio::spawn(async move { records.count(count()).await });
    while harness.fake.seen("count").len() < 3 {
        tokio::task::yield_now().await;
    }
    call.abort();
    tokio::time::timeout(crate::tests::fake_node::SOON, harness.fake.cancelled()).await.unwrap();
}

#[tokio::test]
async fn local_node_behaves_like_remote() {
    let mut harness = TestRouter::with_local_node().await;
    harness.create().await;
    harness.records.upsert(upsert((0..10).map(record))).await.unwrap();
    concentrate(&harness.fake);
    harness.fake.fault("count", unavailable());
    assert_eq!(harness.records.count(count()).await.unwrap().into_inner().count, 10);
    harness.fake.fault("count", Fault::Hang);
    let mut request = tonic::Request::new(count());
    // On a busy machine, the response to a shorter call arrives after the client's own timeout.
    request.set_timeout(Duration::from_secs(1));
    assert_eq!(harness.records.count(request).await.unwrap_err().code(), Code::DeadlineExceeded);
    tokio::time::timeout(crate::tests::fake_node::SOON, harness.fake.cancelled()).await.unwrap();
    assert!(harness.fake.seen("count").iter().all(|call| call.timeout.is_some()));
}

#[tokio::test]
async fn search_is_repeated_when_winners_vanish() {
    let mut harness = TestRouter::with_records(30).await;
    let request = v1::SearchRequest { with_payload: true, ..nearest(5.0, 3) };
    harness.fake.fault("get", Fault::Refuse(ApiError::Aborted("the view is gone".into())));
    assert_eq!(harness.search.search(request.clone()).await.unwrap().into_inner().hits.len(), 3);
    for _ in 0..9 {
        harness.fake.fault("get", Fault::Refuse(ApiError::Aborted("the view is gone".into())));
    }
    assert_eq!(harness.search.search(request).await.unwrap_err().code(), Code::Aborted);
}

#[tokio::test]
async fn data_loss_is_reported() {
    let mut harness = TestRouter::with_records(10).await;
    harness.fake.fault("search", Fault::Refuse(ApiError::DataLoss("segment 4: bad check sum".into())));
    let error = harness.search.search(nearest(1.0, 1)).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::DataLoss, "segment 4: bad check sum"));
    let retry_after = Duration::from_millis(250);
    harness.fake.fault("write", Fault::Refuse(ApiError::Exhausted { what: "memory".into(), retry_after }));
    let error = harness.records.upsert(upsert((0..1).map(record))).await.unwrap_err();
    let details = has_retry_info(&error);
    assert_eq!((error.code(), details), (Code::ResourceExhausted, true));
}

#[tokio::test]
async fn stream_waits_for_an_overloaded_node() {
    let mut harness = TestRouter::with_collection().await;
    let refusal = |retry_after| Fault::Refuse(ApiError::Exhausted { what: "memory".into(), retry_after });
    let batches = || tokio_stream::iter([upsert((0..30).map(record))]);
    (0..4).for_each(|_| harness.fake.fault("write", refusal(Duration::from_millis(1))));
    let response = harness.records.upsert_stream(batches()).await.unwrap().into_inner();
    assert_eq!((response.upserted, response.inserted), (30, 30));
    harness.fake.fault("write", refusal(Duration::from_secs(3_600)));
    let error = harness.records.upsert_stream(batches()).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
}

/// Whether the status contains the details, recognized by the reason.
fn has_retry_info(status: &tonic::Status) -> bool {
    String::from_utf8_lossy(status.details()).contains("google.rpc.RetryInfo")
}

/// Returns two nodes over TCP, and a client of a router that uses them. Both nodes have a replica of the only
/// partition of `vms`.
async fn two_nodes() -> ([FakeNode; 2], RecordsClient<Channel>) {
    let listeners = [
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
    ];
    let addresses: Vec<String> = listeners.iter().map(|l| l.local_addr().unwrap().to_string()).collect();
    let names: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let first = FakeNode::new(1, &names);
    let fakes = [first.clone(), first.another_node(2)];
    for (fake, listener) in fakes.iter().zip(listeners) {
        fake.serve(tokio_stream::wrappers::TcpListenerStream::new(listener));
    }
    let options = Options { nodes: vec![addresses[0].clone()], ..Options::default() };
    let router = Router::start(options, None, Registry::new()).unwrap();
    let channel = server::in_process(router, server::Options::default());
    let mut collection_spec = spec("vms");
    collection_spec.partitions = 1;
    let create = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&collection_spec)), exist_ok: false };
    CollectionsClient::new(channel.clone()).create(create).await.unwrap();
    (fakes, RecordsClient::new(channel))
}

#[tokio::test]
async fn named_leader_is_cached() {
    let (fakes, mut records) = two_nodes().await;
    assert_eq!(fakes[1].id().0, 2);
    fakes[0].fault("count", Fault::Refuse(ApiError::NotLeader { partition: 200, leader: Some(2) }));
    for _ in 0..3 {
        records.count(count()).await.unwrap();
    }
    assert_eq!((fakes[0].seen("count").len(), fakes[1].seen("count").len()), (1, 3));
}

/// For example, a node that has lost its data folder and now has another id.
#[tokio::test]
async fn node_without_newer_placement_is_skipped() {
    let (fakes, mut records) = two_nodes().await;
    let placement = fakes[0].map().collections.first().unwrap().clone();
    let seen = placement.epoch.0;
    let current = placement.epoch.0;
    let placement = Some(Box::new(placement_to_wire(&placement)));
    let refusal = ApiError::StaleEpoch { seen, current, placement };
    (0..100).for_each(|_| fakes[0].fault("count", Fault::Refuse(refusal.clone())));
    for _ in 0..3 {
        records.count(count()).await.unwrap();
    }
    assert_eq!((fakes[0].seen("count").len(), fakes[1].seen("count").len()), (1, 3));
}

#[tokio::test]
async fn map_epoch_never_decreases() {
    let harness = TestRouter::with_collection().await;
    let placement = harness.router.placement();
    let current = placement.map().unwrap();
    placement.install(flotilla_model::placement::PlacementMap { epoch: Epoch(1), ..(*current).clone() });
    assert_eq!(placement.map().unwrap().epoch, current.epoch);
    let mut newer = current.collections.first().unwrap().clone();
    newer.epoch = Epoch(50);
    placement.install_collection(placement_to_wire(&newer)).unwrap();
    let mut newer_map = (*current).clone();
    newer_map.epoch = Epoch(current.epoch.0 + 1);
    placement.install(newer_map);
    let installed = placement.map().unwrap();
    assert_eq!(
        (installed.epoch.0, installed.collections.first().unwrap().epoch.0),
        (current.epoch.0 + 1, 50)
    );
}

#[tokio::test]
async fn creation_is_repeated_if_the_existing_collection_is_deleted_meanwhile() {
    let mut harness = TestRouter::new().await;
    harness.fake.fault("create", Fault::Refuse(ApiError::AlreadyExists("collection", "new".into())));
    let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec("new"))), exist_ok: true };
    let created = harness.collections.create(request.clone()).await.unwrap().into_inner();
    assert_eq!(harness.collections.create(request).await.unwrap().into_inner(), created);
}
