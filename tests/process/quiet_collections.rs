//! Collections without data or requests need next to no disk space, memory and CPU time.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;

/// Returns the disk space of all files in a folder, in bytes.
fn disk_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap());
    let bytes = |entry: std::fs::DirEntry| {
        let metadata = entry.metadata().unwrap();
        let below = if metadata.is_dir() { disk_bytes(&entry.path()) } else { 0 };
        below + metadata.blocks() * 512
    };
    entries.map(bytes).sum()
}

#[test]
fn new_data_folder_needs_less_than_16_mb() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let server = Server::start(crate::binary(), &data, &[]).unwrap();
    server.terminate().unwrap();
    let bytes = disk_bytes(&data);
    assert!(bytes < 16_000_000, "{bytes} bytes");
}

/// Returns the number of partitions with files.
fn partition_folders(data: &Path) -> usize {
    std::fs::read_dir(data.join("partitions")).map_or(0, Iterator::count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collections_without_requests_have_no_files() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let start = || Server::start(crate::binary(), &data, &["--config", &crate::small_settings(dir.path())]);
    let record = || vec![api::record(api::number_key(1), unit_vector(1, 4), vec![])];
    let server = start().unwrap();
    let client = server.client().await.unwrap();
    for n in 0..30 {
        let spec = Some(api::collection(&format!("c{n}"), 4, vec![]));
        client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
    }
    assert_eq!(partition_folders(&data), 0);
    client.upsert_records("c7", record()).await.unwrap();
    let used = partition_folders(&data);
    assert!(used > 0);
    server.kill9();

    let server = start().unwrap();
    let client = server.client().await.unwrap();
    assert_eq!(partition_folders(&data), used);
    assert_eq!(client.count_matching("c7", None).await.unwrap(), 1);
    assert_eq!(client.count_matching("c8", None).await.unwrap(), 0);
    client.upsert_records("c8", record()).await.unwrap();
    assert_eq!(client.count_matching("c8", None).await.unwrap(), 1);
    server.terminate().unwrap();
}

#[test]
#[ignore = "slow"]
#[cfg(target_os = "linux")]
fn idle_server_returns_the_memory_of_its_patches() {
    use std::time::Duration;

    use flotilla_tests::wait::eventually_blocking;
    use serde_json::{Value, json};

    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = crate::qdrant::Rest(server.address());
    let memory_kb = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", server.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };
    let patch = |change: Value| {
        let request = json!({"collection": "c", "patches": {"patches": [change]}});
        let (status, response) = rest.send("POST /v1/records/patch", &request.to_string());
        assert_eq!(status, 200, "{response}");
    };
    rest.result("PUT /collections/c", json!({"vectors": {"size": 2, "distance": "Dot"}}));
    rest.write("PUT /collections/c/points", json!({"points": [{"id": 1, "vector": [1, 2]}]}));
    let before = memory_kb();
    (0..300).for_each(|n| patch(json!({"key": 1, "add": {"list": [format!("{n:01000}")]}})));
    println!("{before} kB before the patches, {} kB after them", memory_kb());
    let is_returned = || (memory_kb() < before + 30_000).then_some(());
    eventually_blocking("the memory is returned", Duration::from_secs(300), is_returned).unwrap();
    println!("{} kB when idle", memory_kb());
}
