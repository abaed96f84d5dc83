//! Low memory and low disk space: the server refuses writes with a retry delay, answers reads, accepts
//! deletes, is not killed, and accepts writes again once resources are available.
//!
//! A control group limits the memory (`flotilla_tests::cluster::memory`), and a small file system limits the
//! disk (`flotilla_tests::cluster::disk`). Without control groups the test sets the memory limit in the
//! configuration. The test of a changed limit requires a control group, and the disk test a separate disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::disk::Disk;
use flotilla_tests::cluster::memory::MemoryGroup;
use flotilla_tests::http;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

const COLLECTION: &str = "room";
const MEMORY_MIB: u64 = 512;
const DIMS: usize = 256;
const BATCH: u64 = 100;
const WRITERS: u64 = 4;
/// Enough writers to allocate memory faster than early seals release it.
const MANY_WRITERS: u64 = 24;
/// Text length per record, for about 4 KiB per record.
const PAD_CHARS: usize = 3_000;
/// The server must refuse a write before this number of rows, which needs several times the available memory
/// and disk space.
const ROWS_MAX: u64 = 600_000;
const DISK_MIB: u64 = 1_536;
const TIMEOUT: Duration = Duration::from_secs(120);

fn start(dir: &Path, data: &Path, settings: &str) -> Server {
    let file = dir.join("flotilla.yaml");
    std::fs::write(&file, settings).unwrap();
    Server::start(crate::binary(), data, &["--config", file.to_str().unwrap()]).unwrap()
}

async fn create(client: &Api) {
    let mut spec = v1::CollectionSpec { partitions: 2, ..api::collection(COLLECTION, DIMS as u32, vec![]) };
    for vector in spec.vectors.values_mut() {
        vector.index = v1::IndexKind::Flat.into();
    }
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
}

fn batch(from: u64) -> Vec<v1::Record> {
    let pad = || vec![("pad", api::text("x".repeat(PAD_CHARS)))];
    (from..from + BATCH).map(|n| api::record(api::number_key(n), unit_vector(n % 97, DIMS), pad())).collect()
}

/// Writes concurrently until a write is refused. Returns the number of offered records and the refusal.
async fn write_until_refused(client: &Api, writers: u64) -> (u64, Status) {
    let next = Arc::new(AtomicU64::new(0));
    let writer = |_| {
        let client = client.clone();
        let next = next.clone();
        tokio::spawn(async move {
            loop {
                let from = next.fetch_add(BATCH, Ordering::SeqCst);
                assert!(from < ROWS_MAX, "no write was refused");
                if let Err(status) = client.upsert_records(COLLECTION, batch(from)).await {
                    return status;
                }
            }
        })
    };
    let mut refused = None;
    for writer in (0..writers).map(writer).collect::<Vec<_>>() {
        refused = Some(writer.await.unwrap());
    }
    (next.load(Ordering::SeqCst), refused.unwrap())
}

fn assert_refusal(status: &Status, message: &str) {
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert!(status.message().contains(message), "{}", status.message());
    let retry = status.get_details_retry_info().and_then(|info| info.retry_delay);
    assert!(
        retry.is_some_and(|delay| delay > Duration::ZERO),
        "the status contains no retry delay: {status:?}"
    );
}

async fn assert_readable(client: &Api) {
    let response = client.search(api::search(COLLECTION, unit_vector(3, DIMS), 5)).await.unwrap();
    assert_eq!(response.hits.len(), 5);
    assert!(client.count_matching(COLLECTION, None).await.unwrap() > 0);
}

fn metric(server: &Server, name: &str) -> f64 {
    let page = http::get(server.address(), "/metrics").unwrap();
    let lines = page.body.lines().filter(|line| line.starts_with(name));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

async fn wait_until_writable(client: &Api, from: u64) {
    let result = eventually("writes succeed again", TIMEOUT, async || {
        client.upsert_records(COLLECTION, batch(from)).await.ok()
    });
    result.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn low_memory_refuses_writes_temporarily() {
    let dir = crate::folder();
    let group = MemoryGroup::new()
        .inspect_err(|reason| println!("no control group, limit set in configuration: {reason}"));
    let heap_mib = if group.is_ok() { 0 } else { MEMORY_MIB };
    // Settings without early seals, so that segments grow until memory is low.
    let settings = format!(
        "storage:\n  seal_rows: 1000000\n  seal_bytes: 4294967296\nindex:\n  backlog_max: 1000000\nmemory:\n  max_heap_mb: {heap_mib}\n"
    );
    let server = start(dir.path(), &dir.path().join("data"), &settings);
    if let Ok(group) = &group {
        group.add_process(server.process()).unwrap();
        group.limit(MEMORY_MIB << 20).unwrap();
    }
    let client = server.client().await.unwrap();
    create(&client).await;
    let (offered, refused) = write_until_refused(&client, MANY_WRITERS).await;
    assert_refusal(&refused, "short of memory");
    println!(
        "refused after {offered} records, at a pressure of {}",
        metric(&server, "flotilla_memory_pressure")
    );
    assert_eq!(metric(&server, "flotilla_memory_limit_bytes"), (MEMORY_MIB << 20) as f64);
    assert_readable(&client).await;
    let deleted = client.delete_keys(COLLECTION, (0..BATCH).map(api::number_key).collect()).await.unwrap();
    assert!(deleted > 0, "deletes are accepted");
    wait_until_writable(&client, offered).await;
    assert_readable(&client).await;
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn large_requests_follow_a_changed_memory_limit() {
    let dir = crate::folder();
    let group = MemoryGroup::new().unwrap();
    let server = start(dir.path(), &dir.path().join("data"), "memory:\n  max_heap_mb: 0\n");
    let client = server.client().await.unwrap();
    create(&client).await;
    group.add_process(server.process()).unwrap();
    let upsert_with_limit = async |bytes: u64| {
        group.limit(bytes).unwrap();
        let is_logged = |line: &str| line.contains("limit has changed") && line.contains(&bytes.to_string());
        let is_known = async || server.log().lines().any(is_logged).then_some(());
        eventually("the server reads the new limit", TIMEOUT, is_known).await.unwrap();
        // The server needs three times the size of the request.
        let pad = || vec![("pad", api::text("x".repeat(1_000_000)))];
        let records = (0..65).map(|n| api::record(api::number_key(n), unit_vector(n, DIMS), pad()));
        client.upsert_records(COLLECTION, records.collect()).await
    };
    assert_refusal(&upsert_with_limit(192 << 20).await.unwrap_err(), "the server is short of memory");
    upsert_with_limit(1 << 30).await.unwrap();
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn low_disk_space_refuses_writes_temporarily() {
    let disk = Disk::new(DISK_MIB).unwrap();
    let dir = crate::folder();
    let settings = "storage:\n  seal_rows: 2000\nlog:\n  lanes: 1\n  segment_bytes: 1048576\n";
    let server = start(dir.path(), &disk.path().join("data"), settings);
    let client = server.client().await.unwrap();
    create(&client).await;
    client.upsert_records(COLLECTION, batch(0)).await.unwrap();
    let ballast = disk.path().join("data/ballast");
    let free = metric(&server, "flotilla_disk_free_bytes");
    let reserve = metric(&server, "flotilla_disk_reserve_bytes");
    assert!(0.0 < reserve && reserve < free, "{reserve} of {free}");
    // Fills most of the disk at once. The writers fill the rest.
    std::fs::write(&ballast, vec![0xA5; (free - 4.0 * reserve) as usize]).unwrap();
    let (offered, refused) = write_until_refused(&client, WRITERS).await;
    assert_refusal(&refused, "short of disk");
    assert!(refused.message().contains("storage.reserve_bytes"), "{}", refused.message());
    println!(
        "refused after {offered} records, with {} bytes free",
        metric(&server, "flotilla_disk_free_bytes")
    );
    assert_readable(&client).await;
    let deleted = client.delete_keys(COLLECTION, (0..BATCH).map(api::number_key).collect()).await.unwrap();
    assert!(deleted > 0, "deletes are accepted");
    assert_eq!(
        metric(&server, "flotilla_log{figure=\"lanes_full\"}"),
        0.0,
        "the disk reserve is exhausted: {}",
        server.log()
    );
    std::fs::remove_file(&ballast).unwrap();
    wait_until_writable(&client, offered).await;
    assert_readable(&client).await;
    server.terminate().unwrap();
}

/// While records are written, the memory accounting explains most of the growth of the process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn memory_accounting_matches_process_growth() {
    // `FLOTILLA_TEST_GROWTH`, or enough data to make the memory that the process releases after its start
    // negligible.
    let growth = std::env::var("FLOTILLA_TEST_GROWTH").unwrap_or_else(|_| "20000x1024".to_owned());
    let (rows, width) = growth.split_once('x').unwrap();
    let rows: u64 = rows.parse().unwrap();
    let width: usize = width.parse().unwrap();
    let dir = crate::folder();
    let settings = "storage:\n  seal_rows: 1000000\n  seal_bytes: 4294967296\n";
    let server = start(dir.path(), &dir.path().join("data"), settings);
    let client = server.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection(COLLECTION, width as u32, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let measure =
        || [metric(&server, "flotilla_memory_usage_bytes"), metric(&server, "flotilla_memory_bytes{")];
    let first = measure();
    let mut last = first;
    for from in (0..rows).step_by(BATCH as usize) {
        let record = |n| api::record(api::number_key(n), unit_vector(n, width), vec![]);
        client.upsert_records(COLLECTION, (from..from + BATCH).map(record).collect()).await.unwrap();
        // A growing segment is sealed when the writer is slow, so the comparison uses the maximum of the
        // accounted memory.
        let current = measure();
        if current[1] > last[1] {
            last = current;
        }
    }
    let values = (rows as usize * width * 4) as f64;
    let [_, accounted] = [0, 1].map(|i| last[i] - first[i]);
    assert!(accounted > values, "{accounted} bytes are accounted, expected more than {values}");
    // The allocator returns the memory of the write path with a delay. A segment without writes is sealed and
    // no longer counted.
    let explained = eventually("the accounted memory matches the process growth", TIMEOUT, async || {
        let overwritten = api::record(api::number_key(0), unit_vector(0, width), vec![]);
        client.upsert_records(COLLECTION, vec![overwritten]).await.unwrap();
        let current = measure();
        let [grown, explained] = [0, 1].map(|i| current[i] - first[i]);
        println!("the process grew by {grown} bytes, {explained} bytes are accounted");
        (explained > values && (0.5..=1.5).contains(&(explained / grown))).then_some(())
    });
    explained.await.unwrap();
    server.terminate().unwrap();
}
