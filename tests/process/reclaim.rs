//! Deleted data leaves the disk: by itself after a pause, on a full disk, and completely with
//! `collections compact --wait`.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::disk::Disk;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use tonic::Code;

const DIMS: usize = 4;
const TEXT_BYTES: usize = 20_000;
const BATCH: usize = 50;
/// Without compression, a search in the files finds the payloads.
const SETTINGS: &str = "storage:\n  reclaim_seconds: 1\n  seal_rows: 200\n  compression: none\n";
/// With these settings, only a full disk or the command removes data.
const PATIENT_SETTINGS: &str = "storage:\n  reclaim_seconds: 100000\n  seal_rows: 200\n  compression: none\n";
/// The size of a folder without records, in bytes: mainly four lanes of the log.
const EMPTY_BYTES_MAX: u64 = 6 << 20;
const NO_FILES: [PathBuf; 0] = [];
const TIMEOUT: Duration = Duration::from_secs(120);

fn start(dir: &Path, data: &Path, settings: &str) -> Server {
    let file = dir.join("flotilla.yaml");
    std::fs::write(&file, settings).unwrap();
    Server::start(crate::binary(), data, &["--config", file.to_str().unwrap()]).unwrap()
}

fn flotilla(url: &str, args: &[&str]) -> Finished {
    let mut command = command(crate::binary(), args);
    command.env("FLOTILLA_URL", url);
    run(command).unwrap()
}

fn succeed(url: &str, args: &[&str]) {
    let finished = flotilla(url, args);
    assert_eq!(finished.code, Some(0), "{args:?}: {finished:?}");
}

async fn create(client: &Api, name: &str) {
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection(name, DIMS as u32, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
}

fn record(key: u64, text: &str) -> v1::Record {
    api::record(api::number_key(key), unit_vector(key, DIMS), vec![("text", api::text(text))])
}

async fn write(client: &Api, name: &str, keys: Range<u64>, text: &str) {
    let records: Vec<v1::Record> = keys.map(|key| record(key, text)).collect();
    for batch in records.chunks(BATCH) {
        client.upsert_records(name, batch.to_vec()).await.unwrap();
    }
}

async fn delete(client: &Api, name: &str, keys: impl Iterator<Item = u64>) {
    let keys: Vec<v1::Key> = keys.map(api::number_key).collect();
    for batch in keys.chunks(1_000) {
        client.delete_keys(name, batch.to_vec()).await.unwrap();
    }
}

/// Lists the files below a folder. Ignores those that the server removes meanwhile.
pub fn files(folder: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

pub fn files_containing(folder: &Path, text: &str) -> Vec<PathBuf> {
    let contains = |path: &PathBuf| {
        std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
    };
    files(folder).into_iter().filter(contains).collect()
}

/// Waits until the folder has at most 1.3 times the size of the live records, plus that of an empty folder.
async fn wait_until_reclaimed(data: &Path, live_bytes: usize) {
    let bytes_max = live_bytes as u64 * 13 / 10 + EMPTY_BYTES_MAX;
    // The reserve file depends on the free space of the machine.
    let sizes = || -> Vec<(PathBuf, u64)> {
        let files = files(data).into_iter().filter(|path| !path.ends_with("RESERVE"));
        files.filter_map(|path| Some((path.clone(), path.metadata().ok()?.len()))).collect()
    };
    let shrunk = eventually("the folder shrinks", TIMEOUT, async || {
        (sizes().iter().map(|(_, bytes)| bytes).sum::<u64>() <= bytes_max).then_some(())
    });
    shrunk.await.unwrap_or_else(|error| panic!("{error}: expected {bytes_max} bytes: {:#?}", sizes()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_data_of_an_earlier_process_is_reclaimed() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let server = start(dir.path(), &data, PATIENT_SETTINGS);
    let client = server.client().await.unwrap();
    let text = "x".repeat(TEXT_BYTES);
    for name in ["idle", "thinned", "skewed", "replaced", "dropped"] {
        create(&client, name).await;
        succeed(&server.url(), &["history", name, "--keep", "1s"]);
    }
    // Its entry stays in the oldest file of a lane.
    write(&client, "idle", 0..1, "small").await;
    write(&client, "thinned", 0..600, &text).await;
    delete(&client, "thinned", (0..600).filter(|key| key % 10 != 0)).await;
    // A tenth of the records has nearly all bytes.
    write(&client, "skewed", 0..20, &text.repeat(20)).await;
    write(&client, "skewed", 20..200, "small").await;
    delete(&client, "skewed", 0..20).await;
    // Too few rows for a seal.
    for _ in 0..20 {
        write(&client, "replaced", 0..1, &text.repeat(20)).await;
    }
    write(&client, "dropped", 0..20, &text.repeat(20)).await;
    succeed(&server.url(), &["collections", "delete", "dropped", "--yes"]);
    server.kill9();

    let server = start(dir.path(), &data, SETTINGS);
    wait_until_reclaimed(&data, (60 + 20) * TEXT_BYTES).await;
    server.kill9();
    let server = start(dir.path(), &data, SETTINGS);
    let client = server.client().await.unwrap();
    for (name, records) in [("idle", 1), ("thinned", 60), ("skewed", 180), ("replaced", 1)] {
        assert_eq!(client.count_matching(name, None).await.unwrap(), records, "{name}");
    }
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_vector_is_reclaimed_without_further_writes() {
    const WIDE_DIMS: usize = 4_096;
    let dir = crate::folder();
    let data = dir.path().join("data");
    let server = start(dir.path(), &data, SETTINGS);
    let client = server.client().await.unwrap();
    succeed(&server.url(), &["collections", "create", "wide", "--vector", "default:4096:dot:flat"]);
    succeed(&server.url(), &["history", "wide", "--keep", "1s"]);
    for batch in 0..12_u64 {
        let record = |key: u64| api::record(api::number_key(batch * 50 + key), vec![0.5; WIDE_DIMS], vec![]);
        client.upsert_records("wide", (0..50).map(record).collect()).await.unwrap();
    }
    succeed(&server.url(), &["collections", "update", "wide", "--drop-vector", "default", "--yes"]);
    wait_until_reclaimed(&data, 0).await;
    assert_eq!(client.count_matching("wide", None).await.unwrap(), 600);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deletes_free_a_full_disk() {
    let disk = Disk::new(96).unwrap();
    let dir = crate::folder();
    let data = disk.path().join("data");
    let server = start(dir.path(), &data, PATIENT_SETTINGS);
    let client = server.client().await.unwrap();
    create(&client, "docs").await;
    let text = "x".repeat(TEXT_BYTES);
    let mut written = 0;
    let refusal = loop {
        let batch = (written..written + BATCH as u64).map(|key| record(key, &text)).collect();
        match client.upsert_records("docs", batch).await {
            Ok(_) => written += BATCH as u64,
            Err(status) => break status,
        }
    };
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal:?}");
    // Another program uses the rest.
    disk.fill().unwrap();
    delete(&client, "docs", (0..written).filter(|key| key % 10 != 0)).await;
    let resumed = eventually("writes resume", TIMEOUT, async || {
        client.upsert_records("docs", vec![record(0, &text)]).await.ok()
    });
    resumed.await.unwrap_or_else(|error| panic!("{error}: {}", server.log()));
    server.kill9();
    let server = start(dir.path(), &data, PATIENT_SETTINGS);
    assert_eq!(server.client().await.unwrap().count_matching("docs", None).await.unwrap(), written / 10);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compact_removes_deleted_data_from_files_and_new_backups() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let server = start(dir.path(), &data, PATIENT_SETTINGS);
    let client = server.client().await.unwrap();
    let url = server.url();
    for name in ["docs", "dropped"] {
        create(&client, name).await;
    }
    write(&client, "docs", 0..2, "secret-sealed").await;
    write(&client, "docs", 2..300, "public").await;
    write(&client, "docs", 300..301, "secret-unsealed").await;
    write(&client, "dropped", 0..1, "secret-dropped").await;
    // The server keeps the view of a read.
    assert_eq!(client.count_matching("docs", None).await.unwrap(), 301);
    delete(&client, "docs", [0, 300].into_iter()).await;
    write(&client, "docs", 1..2, "public").await;
    assert_ne!(files_containing(&data, "secret-sealed"), NO_FILES);

    succeed(&url, &["collections", "compact", "docs", "--wait"]);
    let backups = dir.path().join("backups");
    succeed(&url, &["backup", "create", "--into", backups.to_str().unwrap()]);
    for folder in [&data, &backups] {
        assert_eq!(files_containing(folder, "secret-sealed"), NO_FILES);
        assert_eq!(files_containing(folder, "secret-unsealed"), NO_FILES);
        assert_ne!(files_containing(folder, "public"), NO_FILES);
    }

    succeed(&url, &["collections", "delete", "dropped", "--yes"]);
    let missing = flotilla(&url, &["collections", "compact", "dropped", "--wait"]);
    assert!(missing.code == Some(1) && missing.stderr.contains("omit the name"), "{missing:?}");
    succeed(&url, &["collections", "compact", "--wait"]);
    assert_eq!(files_containing(&data, "secret"), NO_FILES);
    server.kill9();
    let server = start(dir.path(), &data, PATIENT_SETTINGS);
    assert_eq!(server.client().await.unwrap().count_matching("docs", None).await.unwrap(), 299);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_an_emptied_collection_contains_no_payloads() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let server = start(dir.path(), &data, PATIENT_SETTINGS);
    let client = server.client().await.unwrap();
    create(&client, "docs").await;
    write(&client, "docs", 0..200, "secret").await;
    let sealed = eventually("the records are sealed", TIMEOUT, async || {
        let collection =
            client.collection(v1::GetCollectionRequest { name: "docs".to_owned() }).await.ok()?;
        (collection.status?.growing_records == 0).then_some(())
    });
    sealed.await.unwrap();
    delete(&client, "docs", 0..200).await;
    let backups = dir.path().join("backups");
    succeed(&server.url(), &["backup", "create", "--into", backups.to_str().unwrap()]);
    assert_eq!(files_containing(&backups, "secret"), NO_FILES);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_replicas_reclaim_and_compact() {
    let options = ClusterOptions { settings: SETTINGS, ..ClusterOptions::with_members(3, 0, 1) };
    let mut cluster = Cluster::start(crate::binary(), options).await.unwrap();
    let client = cluster.client().await.unwrap();
    let url = cluster.router(0).url();
    create(&client, "docs").await;
    cluster.wait_for_leaders("docs", &[]).await.unwrap();
    succeed(&url, &["history", "docs", "--keep", "1s"]);
    // The entries that the replicas keep for each other contain all records.
    write(&client, "docs", 0..400, &"x".repeat(TEXT_BYTES)).await;
    write(&client, "docs", 400..401, "secret").await;
    delete(&client, "docs", 40..400).await;
    for node in cluster.nodes() {
        wait_until_reclaimed(node.data(), 40 * TEXT_BYTES).await;
    }

    cluster.kill9(2);
    cluster.wait_for_leaders("docs", &[2]).await.unwrap();
    delete(&client, "docs", 400..401).await;
    let failed = flotilla(&url, &["collections", "compact", "docs", "--wait"]);
    let unreachable = format!("node {} at", cluster.node(2).id());
    assert_eq!(failed.code, Some(1), "{failed:?}");
    assert!(failed.stderr.contains(&unreachable) && failed.stderr.contains("is unavailable"), "{failed:?}");
    assert_ne!(files_containing(cluster.node(2).data(), "secret"), NO_FILES);

    cluster.restart(2).await.unwrap();
    // The router connects again after a pause.
    let compacted = eventually("the compaction succeeds", TIMEOUT, async || {
        (flotilla(&url, &["collections", "compact", "docs", "--wait"]).code == Some(0)).then_some(())
    });
    compacted.await.unwrap();
    for node in cluster.nodes() {
        assert_eq!(files_containing(node.data(), "secret"), NO_FILES);
    }
    assert_eq!(client.count_matching("docs", None).await.unwrap(), 40);
    cluster.verify_replicas("docs").await.unwrap();
    assert!(cluster.panics().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_deletion_ends_beside_other_deletions_and_creations() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = &server.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection("c", DIMS as u32, vec![]) };
    let delete = async |permanent| {
        let request = v1::DeleteCollectionRequest { name: "c".into(), permanent, ..Default::default() };
        if let Err(status) = client.drop_collection(request).await {
            assert_eq!(status.code(), Code::NotFound, "{status:?}");
        }
    };
    let create = async || {
        let request = v1::CreateCollectionRequest { spec: Some(spec.clone()), exist_ok: true };
        client.create(request).await.unwrap();
    };
    for _ in 0..20 {
        create().await;
        // The permanent deletion first removes the history of the last round, so the others can overtake it.
        tokio::join!(delete(true), async {
            delete(false).await;
            create().await;
        });
        delete(false).await;
    }
}
