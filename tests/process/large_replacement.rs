//! A replacement that is larger than the memory of the server.

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::cluster::memory::MemoryGroup;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::size::default_or_long;
use futures::stream;

const COLLECTION: &str = "passages";
const DIMS: usize = 1_536;
const BATCH: u64 = 500;

/// Replaces all records. Only the first batch depends on `edition`.
async fn replace(server: &Server, count: u64, edition: i64) -> v1::ReplaceResponse {
    let first = v1::ReplaceRequest {
        collection: COLLECTION.into(),
        filter: Some(api::exists("edition")),
        ..Default::default()
    };
    let record = move |key| {
        let edition = api::int(if key < BATCH { edition } else { 0 });
        api::record(api::number_key(key), unit_vector(key, DIMS), vec![("edition", edition)])
    };
    let batches = (0..count / BATCH).map(move |batch| v1::ReplaceRequest {
        records: (batch * BATCH..(batch + 1) * BATCH).map(record).collect(),
        ..Default::default()
    });
    // The channel of `Api` has a timeout for the whole stream.
    let mut records = v1::records_client::RecordsClient::connect(server.url()).await.unwrap();
    records.replace(stream::iter(std::iter::once(first).chain(batches))).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replacement_can_exceed_the_memory() {
    // Each record has 6 KiB.
    let count = default_or_long(70_000, 350_000);
    let memory_mib: u64 = default_or_long(384, 1_024);
    let dir = crate::folder();
    let group = MemoryGroup::new();
    let settings = dir.path().join("flotilla.yaml");
    let heap_mib = if group.is_ok() { 0 } else { memory_mib };
    std::fs::write(&settings, format!("memory:\n  max_heap_mb: {heap_mib}\n")).unwrap();
    let start = async || {
        let arguments = ["--config", settings.to_str().unwrap()];
        let server = Server::start(crate::binary(), &dir.path().join("data"), &arguments).unwrap();
        if let Ok(group) = &group {
            group.add_process(server.process()).unwrap();
            group.limit(memory_mib << 20).unwrap();
        }
        let api = server.client().await.unwrap();
        (server, api)
    };
    let (server, api) = start().await;
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection(COLLECTION, DIMS as u32, vec![]) };
    api.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    assert_eq!(replace(&server, count, 1).await.inserted, count);
    server.kill9();
    let (server, api) = start().await;
    assert_eq!(api.count_matching(COLLECTION, None).await.unwrap(), count);
    let second = replace(&server, count - BATCH, 2).await;
    assert_eq!((second.written, second.removed, second.unchanged), (BATCH, BATCH, count - 2 * BATCH));
    server.terminate().unwrap();
}
