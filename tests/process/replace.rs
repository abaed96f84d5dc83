//! Atomic replacement of record sets during reads: every answer contains exactly one generation, across
//! partitions and after crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use futures::{StreamExt as _, stream};
use tonic::{Code, Status};

pub(crate) const COLLECTION: &str = "vms";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the records of a generation. Consecutive generations have different sizes.
pub(crate) fn records_of(generation: i64) -> Vec<v1::Record> {
    let size = 1_000 + 100 * (generation % 5);
    // Some keys also exist in the previous generation.
    let first = 250 * generation;
    let record = |n: i64| v1::Record {
        key: Some(api::key(format!("vm-{}", first + n))),
        payload: [("of", 17), ("gen", generation)].map(|(f, v)| (f.to_owned(), api::int(v))).into(),
        ..Default::default()
    };
    (0..size).map(record).collect()
}

fn set_filter() -> v1::Filter {
    api::equal("of", api::int(17))
}

pub(crate) fn messages(id: v1::RequestId, records: &[v1::Record]) -> Vec<v1::ReplaceRequest> {
    let first = v1::ReplaceRequest {
        collection: COLLECTION.into(),
        filter: Some(set_filter()),
        request: Some(id),
        records: Vec::new(),
        ..Default::default()
    };
    let batch =
        |records: &[v1::Record]| v1::ReplaceRequest { records: records.to_vec(), ..Default::default() };
    std::iter::once(first).chain(records.chunks(150).map(batch)).collect()
}

pub(crate) async fn replace(
    api: &Api,
    messages: Vec<v1::ReplaceRequest>,
) -> Result<v1::ReplaceResponse, Status> {
    let mut records = v1::records_client::RecordsClient::new(api.channel());
    Ok(records.replace(stream::iter(messages)).await?.into_inner())
}

pub(crate) fn id(serial: u64) -> v1::RequestId {
    v1::RequestId { client: 77, serial }
}

/// Returns the number of records of each generation, from one answer.
async fn generation_counts(api: &Api) -> Vec<(i64, u64)> {
    generation_counts_with(api, None).await.unwrap()
}

/// Returns the same counts, with read options.
pub(crate) async fn generation_counts_with(
    api: &Api,
    read: Option<v1::ReadOptions>,
) -> Result<Vec<(i64, u64)>, Status> {
    let terms = v1::aggregation::Terms { size: 100, ..Default::default() };
    let terms = v1::Aggregation {
        field: "gen".into(),
        kind: Some(v1::aggregation::Kind::Terms(terms)),
        ..Default::default()
    };
    let request = v1::AggregateRequest {
        collection: COLLECTION.into(),
        filter: Some(set_filter()),
        aggregations: [("gen".to_owned(), terms)].into(),
        read,
    };
    let response = api.aggregate(request).await?;
    let Some(v1::aggregation_result::Kind::Buckets(buckets)) = &response.results["gen"].kind else {
        panic!("{response:?}")
    };
    let number = |value: &Option<v1::Value>| match value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Integer(number)) => *number,
        other => panic!("{other:?}"),
    };
    Ok(buckets.buckets.iter().map(|bucket| (number(&bucket.value), bucket.count)).collect())
}

pub(crate) fn spec() -> v1::CollectionSpec {
    let fields = vec![("of", v1::FieldType::Integer), ("gen", v1::FieldType::Integer)];
    let mut spec = api::collection(COLLECTION, 2, fields);
    spec.vectors.clear();
    spec.partitions = 4;
    spec
}

async fn create_collection(api: &Api) {
    api.create(v1::CreateCollectionRequest { spec: Some(spec()), exist_ok: false }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_see_exactly_one_generation() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let server = Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();
    let api = Api::connect(&server.url()).await.unwrap();
    create_collection(&api).await;
    let other = v1::Record {
        key: Some(api::key("other")),
        payload: [("of".to_owned(), api::int(18))].into(),
        ..Default::default()
    };
    let upsert =
        v1::UpsertRequest { collection: COLLECTION.into(), records: vec![other], ..Default::default() };
    api.upsert(upsert).await.unwrap();
    let first = replace(&api, messages(id(1), &records_of(1))).await.unwrap();
    assert_eq!((first.written, first.removed), (1_100, 0));

    let is_stopped = Arc::new(AtomicBool::new(false));
    let reads = Arc::new(AtomicU64::new(0));
    let readers: Vec<_> = (0..2)
        .map(|_| {
            let api = api.clone();
            let is_stopped = is_stopped.clone();
            let reads = reads.clone();
            tokio::spawn(async move {
                let mut last = 1;
                while !is_stopped.load(Ordering::SeqCst) {
                    let counts = generation_counts(&api).await;
                    let [(generation, count)] = counts[..] else { panic!("{counts:?}") };
                    assert!(generation >= last, "generation {generation} was read after {last}");
                    assert_eq!(
                        count as usize,
                        records_of(generation).len(),
                        "size of generation {generation}"
                    );
                    last = generation;
                    reads.fetch_add(1, Ordering::SeqCst);
                }
            })
        })
        .collect();
    for generation in 2..=12 {
        let before = reads.load(Ordering::SeqCst);
        let response = replace(&api, messages(id(generation as u64), &records_of(generation))).await.unwrap();
        assert_eq!(response.written as usize, records_of(generation).len());
        assert_eq!(
            generation_counts(&api).await,
            [(generation, response.written)],
            "an acknowledged generation is visible"
        );
        // Waits until the readers have read at least twice.
        while reads.load(Ordering::SeqCst) < before + 2 && readers.iter().all(|reader| !reader.is_finished())
        {
            tokio::task::yield_now().await;
        }
    }
    is_stopped.store(true, Ordering::SeqCst);
    for reader in readers {
        reader.await.unwrap();
    }
    let total =
        api.count(v1::CountRequest { collection: COLLECTION.into(), ..Default::default() }).await.unwrap();
    assert_eq!(total.count as usize, records_of(12).len() + 1, "records outside the filter remain");

    // A repeated request returns the first response. An invalid request changes nothing.
    let repeated = replace(&api, messages(id(1), &records_of(1))).await.unwrap();
    assert_eq!((repeated.written, repeated.removed), (1_100, 0));
    let mut invalid_records = records_of(13);
    invalid_records[700].payload.insert("of".into(), api::int(18));
    let error = replace(&api, messages(id(13), &invalid_records)).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(error.message().contains("records[700]"), "{error}");
    assert_eq!(generation_counts(&api).await, [(12, records_of(12).len() as u64)]);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_id_identifies_one_set() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let api = Api::connect(&server.url()).await.unwrap();
    create_collection(&api).await;
    let first = replace(&api, messages(id(1), &records_of(1))).await.unwrap();
    let mut same_set = records_of(1);
    same_set.reverse();
    let retry = replace(&api, messages(id(1), &same_set)).await.unwrap();
    assert_eq!((retry.written, retry.inserted), (first.written, first.inserted));
    let error = replace(&api, messages(id(1), &records_of(2))).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(error.message().contains("request.serial: client 77 has already used the number 1"), "{error}");
    assert_eq!(generation_counts(&api).await, [(1, first.written)]);

    // The client repeats a request with another set while the first attempt still runs. The two sets never
    // mix.
    let (end_sender, end) = tokio::sync::oneshot::channel::<()>();
    let (started_sender, mut started) = tokio::sync::mpsc::channel(1);
    let begin = stream::iter(messages(id(2), &records_of(2)).into_iter().take(6));
    let rest = stream::once(async move {
        started_sender.send(()).await.unwrap();
        end.await.unwrap();
        v1::ReplaceRequest::default()
    });
    let mut records = v1::records_client::RecordsClient::new(api.channel());
    let first_attempt = tokio::spawn(async move { records.replace(begin.chain(rest)).await });
    started.recv().await.unwrap();
    // The server can open the first attempt after the second one, and then cancels the second one.
    let committed = eventually("a later attempt is committed", TIMEOUT, async || {
        replace(&api, messages(id(2), &records_of(3))).await.ok()
    });
    let committed = committed.await.unwrap();
    end_sender.send(()).unwrap();
    let error = first_attempt.await.unwrap().unwrap_err();
    assert!(matches!(error.code(), Code::Aborted | Code::InvalidArgument), "{error}");
    assert_eq!(committed.written as usize, records_of(3).len());
    assert_eq!(generation_counts(&api).await, [(3, committed.written)]);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_replacement_has_no_effect() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let start = || Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();
    let server = start();
    let api = Api::connect(&server.url()).await.unwrap();
    create_collection(&api).await;
    replace(&api, messages(id(1), &records_of(1))).await.unwrap();

    // A client disconnects in the middle of its stream.
    let (started_sender, mut started) = tokio::sync::mpsc::channel(1);
    let incomplete_stream = move || {
        let started_sender = started_sender.clone();
        let batches = messages(id(2), &records_of(2)).into_iter().take(6);
        stream::iter(batches).chain(stream::once(async move {
            started_sender.send(()).await.unwrap();
            std::future::pending().await
        }))
    };
    let mut records = v1::records_client::RecordsClient::new(api.channel());
    tokio::select! {
        response = records.replace(incomplete_stream()) => panic!("{response:?}"),
        _ = started.recv() => {}
    }
    assert_eq!(generation_counts(&api).await, [(1, 1_100)]);
    let response = replace(&api, messages(id(3), &records_of(3))).await.unwrap();
    assert_eq!((generation_counts(&api).await, response.removed), (vec![(3, 1_300)], 500));

    // The process is killed during one replacement and after another.
    tokio::select! {
        response = records.replace(incomplete_stream()) => panic!("{response:?}"),
        _ = started.recv() => {}
    }
    server.kill9();
    let server = start();
    let api = Api::connect(&server.url()).await.unwrap();
    assert_eq!(generation_counts(&api).await, [(3, 1_300)]);
    let repeated = replace(&api, messages(id(3), &records_of(3))).await.unwrap();
    assert_eq!((repeated.written, repeated.removed), (1_300, 500), "the repeat returns the first response");
    let response = replace(&api, messages(id(4), &records_of(4))).await.unwrap();
    assert_eq!((generation_counts(&api).await, response.written), (vec![(4, 1_400)], 1_400));
    server.terminate().unwrap();
}

/// Returns the number of segment folders of all partitions.
fn segment_folders(data: &std::path::Path) -> usize {
    let partitions = std::fs::read_dir(data.join("partitions")).unwrap().flatten();
    let entries =
        partitions.flat_map(|partition| std::fs::read_dir(partition.path()).into_iter().flatten().flatten());
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("seg-")).count()
}

/// Returns records of 100 kB.
fn large_records(keys: std::ops::Range<u64>, generation: i64) -> Vec<v1::Record> {
    let record = |key| v1::Record {
        key: Some(api::number_key(key)),
        payload: [
            ("of", api::int(17)),
            ("gen", api::int(generation)),
            ("text", api::text("x".repeat(100_000))),
        ]
        .map(|(field, value)| (field.to_owned(), value))
        .into(),
        ..Default::default()
    };
    keys.map(record).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_replacement_is_staged_on_disk() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let start = || Server::start(crate::binary(), &data, &[]).unwrap();
    let server = start();
    let api = Api::connect(&server.url()).await.unwrap();
    api.create(v1::CreateCollectionRequest {
        spec: Some(v1::CollectionSpec { partitions: 1, ..spec() }),
        exist_ok: false,
    })
    .await
    .unwrap();
    replace(&api, messages(id(1), &large_records(0..3, 1))).await.unwrap();

    // A change of the schema cancels a replacement that has staged a segment.
    let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
    let end = stream::once(receiver).filter_map(async |_| None);
    let mut records = v1::records_client::RecordsClient::new(api.channel());
    let cancelled = records.replace(stream::iter(messages(id(2), &large_records(0..400, 2))).chain(end));
    let cancel = async {
        eventually("a segment is staged", TIMEOUT, async || (segment_folders(&data) > 0).then_some(()))
            .await
            .unwrap();
        let add_fields = [("new".to_owned(), v1::FieldType::Integer.into())].into();
        let update =
            v1::UpdateCollectionRequest { name: COLLECTION.into(), add_fields, ..Default::default() };
        api.update(update).await.unwrap();
        drop(sender);
    };
    let (result, ()) = tokio::join!(cancelled, cancel);
    let status = result.unwrap_err();
    assert!(status.code() == Code::Aborted && status.message().contains("the schema"), "{status}");
    assert_eq!(generation_counts(&api).await, [(1, 3)]);
    eventually("only the old records remain", TIMEOUT, async || (segment_folders(&data) == 1).then_some(()))
        .await
        .unwrap();

    let mut set = large_records(1..801, 3);
    let first = replace(&api, messages(id(3), &set)).await.unwrap();
    assert_eq!((first.written, first.inserted, first.removed, first.unchanged), (800, 798, 1, 0));
    server.kill9();
    let server = start();
    let api = Api::connect(&server.url()).await.unwrap();
    assert_eq!(generation_counts(&api).await, [(3, 800)]);
    set.splice(..2, large_records(2..3, 4));
    let second = replace(&api, messages(id(4), &set)).await.unwrap();
    assert_eq!((second.written, second.removed, second.unchanged), (1, 1, 798));
    assert_eq!(generation_counts(&api).await, [(3, 798), (4, 1)]);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growth_keeps_versions() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let api = Api::connect(&server.url()).await.unwrap();
    api.create(v1::CreateCollectionRequest {
        spec: Some(v1::CollectionSpec { partitions: 1, ..spec() }),
        exist_ok: false,
    })
    .await
    .unwrap();
    let upsert = async |records: &[v1::Record], mode: v1::WriteMode| {
        let records = records.to_vec();
        let request = v1::UpsertRequest {
            collection: COLLECTION.into(),
            records,
            mode: mode.into(),
            ..Default::default()
        };
        api.upsert(request).await.unwrap().upserted
    };
    let scan = async || {
        let request =
            v1::ScanRequest { collection: COLLECTION.into(), with_payload: true, ..Default::default() };
        api.scan(request).await.unwrap().records
    };
    // The log of the new partition stays shorter than this one.
    for record in &records_of(1)[..60] {
        upsert(std::slice::from_ref(record), v1::WriteMode::Upsert).await;
    }
    let before = scan().await;
    grow(&api, 2).await;
    assert_eq!(scan().await, before);
    assert_eq!(upsert(&before, v1::WriteMode::IfVersion).await, 60);
    assert!(scan().await.iter().zip(&before).all(|(new, old)| new.version > old.version));
    assert_eq!(upsert(&before, v1::WriteMode::IfVersion).await, 0);
    server.terminate().unwrap();
}

async fn grow(api: &Api, partitions: u32) {
    let goal = v1::AddPartitions { collection: COLLECTION.into(), partitions };
    let goal = Some(v1::plan_request::Goal::AddPartitions(goal));
    api.apply(v1::ApplyRequest { plan: Some(v1::PlanRequest { goal }), epoch: 0 }).await.unwrap();
    let moved = eventually("all slots have moved", TIMEOUT, async || {
        let moves = api.moves(v1::MovesRequest {}).await.ok()?.moves;
        moves.iter().all(|m| m.state() == v1::MoveState::Done).then_some(moves.len())
    });
    assert!(moved.await.unwrap() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replacements_and_growth_do_not_block_each_other() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let api = Api::connect(&server.url()).await.unwrap();
    create_collection(&api).await;
    let is_grown = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|writer: u64| {
            let api = api.clone();
            let is_grown = is_grown.clone();
            tokio::spawn(async move {
                let mut serial = 1_000 * writer;
                while !is_grown.load(Ordering::SeqCst) {
                    serial += 1;
                    replace(&api, messages(id(serial), &records_of(serial as i64))).await.unwrap();
                }
            })
        })
        .collect();
    grow(&api, 8).await;
    is_grown.store(true, Ordering::SeqCst);
    for writer in writers {
        writer.await.unwrap();
    }
    let counts = generation_counts(&api).await;
    let [(generation, count)] = counts[..] else { panic!("{counts:?}") };
    assert_eq!(count as usize, records_of(generation).len());
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn scan_pages_show_one_state_despite_writes() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let server = Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();
    let api = Api::connect(&server.url()).await.unwrap();
    create_collection(&api).await;
    for batch in records_of(1).chunks(500) {
        let collection = COLLECTION.to_owned();
        let request = v1::UpsertRequest { collection, records: batch.to_vec(), ..Default::default() };
        api.upsert(request).await.unwrap();
    }
    for order_by in ["", "gen"] {
        let mut request = v1::ScanRequest {
            collection: COLLECTION.into(),
            filter: Some(set_filter()),
            limit: 90,
            with_payload: true,
            order_by: order_by.into(),
            ..Default::default()
        };
        let before: u64 = generation_counts(&api).await.iter().map(|(_, count)| count).sum();
        let mut scanned = Vec::new();
        let mut pages = 0;
        loop {
            let page = api.scan(request.clone()).await.unwrap();
            assert!(!page.state_changed, "page {pages}");
            scanned
                .extend(page.records.iter().map(|record| (record.key.clone(), api::int_of(record, "gen"))));
            pages += 1;
            if page.next.is_empty() {
                break;
            }
            request.next = page.next;
            // Overwrites all records with another generation and adds new ones.
            for batch in records_of(1 + pages).chunks(500) {
                let collection = COLLECTION.to_owned();
                let records = batch.to_vec();
                api.upsert(v1::UpsertRequest { collection, records, ..Default::default() }).await.unwrap();
            }
        }
        let keys: std::collections::BTreeSet<_> =
            scanned.iter().map(|(key, _)| api::sort_key(key.as_ref().unwrap())).collect();
        assert_eq!((scanned.len() as u64, keys.len() as u64), (before, before), "ordered by `{order_by}`");
        assert!(pages > 9, "{pages} pages");
        if order_by.is_empty() {
            assert!(scanned.iter().all(|(_, generation)| *generation == Some(1)));
        }
    }
    server.terminate().unwrap();
}

/// Returns the request for the first page of the replaced set.
fn first_page() -> v1::ScanRequest {
    let collection = COLLECTION.to_owned();
    let filter = Some(set_filter());
    v1::ScanRequest { collection, filter, limit: 190, with_payload: true, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn scan_pages_show_the_set_before_a_replacement() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let start = || Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();
    let server = start();
    let api = Api::connect(&server.url()).await.unwrap();
    create_collection(&api).await;
    replace(&api, messages(id(1), &records_of(1))).await.unwrap();
    for order_by in ["", "gen"] {
        let before = generation_counts(&api).await;
        let mut request = v1::ScanRequest { order_by: order_by.into(), ..first_page() };
        let mut generations = std::collections::BTreeMap::new();
        loop {
            let page = api.scan(request.clone()).await.unwrap();
            assert!(!page.state_changed, "ordered by `{order_by}`");
            for record in &page.records {
                *generations.entry(api::int_of(record, "gen").unwrap()).or_insert(0) += 1;
            }
            if page.next.is_empty() {
                break;
            }
            request.next = page.next;
            let next = generation_counts(&api).await[0].0 + 1;
            replace(&api, messages(id(next as u64), &records_of(next))).await.unwrap();
        }
        assert_eq!(generations.into_iter().collect::<Vec<_>>(), before, "ordered by `{order_by}`");
    }

    // After a restart, the server has only the new state. All further pages report this.
    let mut request = first_page();
    request.next = api.scan(request.clone()).await.unwrap().next;
    server.terminate().unwrap();
    let server = start();
    let api = Api::connect(&server.url()).await.unwrap();
    // The keys of this set follow those of the first page.
    replace(&api, messages(id(38), &records_of(38))).await.unwrap();
    for _ in 0..2 {
        let page = api.scan(request.clone()).await.unwrap();
        assert!(page.state_changed);
        request.next = page.next;
    }
    server.terminate().unwrap();
}
