//! Bit rot on one node's disk, in each class of files: the node detects it, the other nodes keep serving, and
//! the node is repaired.

use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::wait::eventually;

use super::{ClusterTest, assert_no_failures};

const BULK: &str = "bulk";
const DIMS: usize = 16;
const RECORDS: u64 = 1_500;
/// Number of attempts per file class. A damaged file may no longer be in use.
const ATTEMPTS: usize = 4;
/// Timeout until a node has detected a damaged file and rebuilt its replica.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// Small segments that the node verifies continuously.
const SETTINGS: &str = "storage:\n  seal_rows: 200\n  verify_seconds: 1\nreplication:\n  compare_seconds: 2\n\
                        log:\n  lanes: 2\n  segment_bytes: 1048576\nraft:\n  entries_kept: 20\n";

/// A class of files, selected by path.
#[derive(Clone, Copy, Debug)]
enum FileClass {
    Vectors,
    Keys,
    Payload,
    Manifest,
    Log,
    Catalogue,
}

impl FileClass {
    fn contains(self, path: &str) -> bool {
        match self {
            FileClass::Vectors => path.contains("/seg-") && path.ends_with("vectors.0.f32"),
            FileClass::Keys => path.contains("/seg-") && path.ends_with("/keys"),
            FileClass::Payload => path.contains("/seg-") && path.ends_with("/payload/rows"),
            FileClass::Manifest => path.contains("/partitions/") && path.contains("MANIFEST"),
            // Lane 1 contains the odd groups. The meta group uses lane 0.
            FileClass::Log => path.contains("/lane-1/") && path.ends_with(".wal"),
            FileClass::Catalogue => path.contains("/meta/") && path.ends_with("/db"),
        }
    }
}

fn list_files(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { list_files(&path, found) } else { found.push(path) }
    }
}

/// Flips one bit in the middle of the used part of one file of the class. Skips files without data. Returns
/// the path.
fn flip_bit(folder: &Path, class: FileClass) -> PathBuf {
    let mut all = Vec::new();
    list_files(folder, &mut all);
    all.retain(|path| class.contains(&path.display().to_string()));
    all.sort();
    let target = all.into_iter().find_map(|path| {
        let bytes = std::fs::read(&path).unwrap();
        let last = bytes.iter().rposition(|byte| *byte != 0)?;
        Some((path, bytes, last + 1))
    });
    let (path, mut bytes, used) = target.unwrap_or_else(|| panic!("no file of class {class:?}"));
    bytes[used / 2] ^= 0x10;
    std::fs::write(&path, bytes).unwrap();
    path
}

/// Returns whether the file belonged to a segment that was not in the manifest when the node was killed. No
/// node reads such files.
fn is_orphaned(log: &str, path: &Path) -> bool {
    let is_segment =
        |folder: &&Path| folder.file_name().is_some_and(|name| name.to_string_lossy().starts_with("seg-"));
    let Some(segment) = path.ancestors().find(is_segment).map(|folder| folder.display().to_string()) else {
        return false;
    };
    let message = "removing a segment that is not in the manifest";
    log.lines().any(|line| line.contains(message) && line.trim_end().ends_with(&segment))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_node_is_repaired_from_other_replicas() {
    let options = ClusterOptions { settings: SETTINGS, ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::damage::", options).await;
    let spec = api::collection(BULK, DIMS as u32, vec![("row", v1::FieldType::Integer)]);
    test.create(v1::CollectionSpec { partitions: 3, ..spec }).await;
    let client = test.cluster.client().await.unwrap();
    let row =
        |n: u64| api::record(api::number_key(n), unit_vector(n, DIMS), vec![("row", api::int(n as i64))]);
    for first in (0..RECORDS).step_by(100) {
        client.upsert_records(BULK, (first..first + 100).map(row).collect()).await.unwrap();
    }
    let load = test.load().await;
    let index = 2;
    for class in [
        FileClass::Vectors,
        FileClass::Keys,
        FileClass::Payload,
        FileClass::Manifest,
        FileClass::Log,
        FileClass::Catalogue,
    ] {
        // The node detects the damage when it reads the file next. Until then its digest must differ.
        let repaired = eventually("the damaged replica is repaired", REPAIR_TIMEOUT, async || {
            test.cluster
                .verify_replicas(BULK)
                .await
                .inspect_err(|error| println!("before {class:?}: {error:?}"))
                .ok()
        });
        repaired.await.unwrap_or_else(|error| panic!("before {class:?}: {error:?}"));
        for _ in 0..ATTEMPTS {
            test.cluster.kill9(index);
            let path = flip_bit(test.cluster.node(index).data(), class);
            println!("{class:?}: {}", path.display());
            test.cluster.restart(index).await.unwrap_or_else(|error| panic!("after {class:?}: {error:?}"));
            test.wait_for_calls(&load, 100).await;
            if !is_orphaned(&test.cluster.node(index).log(), &path) {
                break;
            }
        }
    }
    test.cluster.wait_until_caught_up(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
    test.cluster.verify_replicas(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
    assert_eq!(client.count_matching(BULK, None).await.unwrap(), RECORDS);
    let log = test.cluster.node(index).log();
    let quarantined = log.matches("quarantine").count();
    println!("the log of the node contains `quarantine` {quarantined} times");
    assert!(quarantined >= 4, "{log}");
    assert_no_failures(&test.finish(load).await);
}
