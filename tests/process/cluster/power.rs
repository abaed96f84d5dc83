//! Power cuts, dead disks and full disks: acknowledged writes survive, and nodes acknowledge nothing else.
//!
//! Each disk is a separate file system (`flotilla_tests::cluster::disk`).

use std::time::Duration;

use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::cluster::disk::Disk;
use flotilla_tests::load;
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, PARTITIONS, PROGRESS_TIMEOUT, assert_no_failures};

const DISK_MIB: u64 = 1_024;
/// Small log files fill the disk early, and small segments are sealed during the test. Without a reserve the
/// disk can fill completely.
const SETTINGS: &str =
    "storage:\n  seal_rows: 200\n  reserve_bytes: 0\nlog:\n  lanes: 2\n  segment_bytes: 262144\n";
const VICTIM: usize = 2;
/// A second collection that the clients do not use.
const OTHER_COLLECTION: &str = "other";

fn with_disk(disk: &Disk) -> ClusterOptions {
    let data_folders = [(VICTIM, disk.path().join("node"))].into();
    ClusterOptions { settings: SETTINGS, data_folders, ..ClusterOptions::with_members(3, 0, 2) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_keeps_acknowledged_writes_after_power_cut() {
    let disk = Disk::new(DISK_MIB).unwrap();
    let mut test = ClusterTest::start("cluster::power::node", with_disk(&disk)).await;
    let load = test.load().await;
    for _ in 0..crate::kills(1, 3) {
        test.wait_for_calls(&load, 200).await;
        test.cluster.power_cut(&disk, &[VICTIM]).unwrap();
        test.cluster.restart(VICTIM).await.unwrap();
    }
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_nodes_keep_acknowledged_writes_after_power_cut() {
    let disk = Disk::new(DISK_MIB).unwrap();
    let data_folders = (0..3).map(|index| (index, disk.path().join(format!("node-{index}")))).collect();
    let options =
        ClusterOptions { settings: SETTINGS, data_folders, ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::power::all", options).await;
    test.work.deadline = Duration::from_secs(2);
    let load = test.load().await;
    for _ in 0..crate::kills(1, 3) {
        test.wait_for_calls(&load, 300).await;
        test.cluster.power_cut(&disk, &[0, 1, 2]).unwrap();
        test.cluster.restart_all().await.unwrap();
        test.cluster.wait_for_leaders(COLLECTION, &[]).await.unwrap();
    }
    test.wait_for_calls(&load, 200).await;
    test.finish(load).await;
}

/// The process keeps running. It must not acknowledge writes that it cannot sync, and the other nodes must
/// not wait for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_disk_fails_no_call() {
    let disk = Disk::new(DISK_MIB).unwrap();
    let mut test = ClusterTest::start("cluster::power::dead_disk", with_disk(&disk)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    test.cluster.fail_disk(&disk, VICTIM).unwrap();
    test.cluster.wait_for_leaders(COLLECTION, &[VICTIM]).await.unwrap();
    test.wait_for_calls(&load, 300).await;
    test.cluster.kill9(VICTIM);
    disk.restore_power().unwrap();
    test.cluster.restart(VICTIM).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn full_disk_refuses_writes_until_space_is_free() {
    let disk = Disk::new(64).unwrap();
    let test = ClusterTest::start("cluster::power::full", with_disk(&disk)).await;
    test.create(load::collection(OTHER_COLLECTION, PARTITIONS)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    disk.fill().unwrap();
    // More data than the existing log files can hold. On a busy machine, this takes longer than one timeout.
    for _ in 0..6 {
        test.wait_for_calls(&load, 500).await;
    }
    // Leadership moves to nodes with free space, so every partition accepts writes although one disk is still
    // full.
    let client = test.cluster.client().await.unwrap();
    eventually("every partition accepts writes", PROGRESS_TIMEOUT, async || {
        client
            .upsert_records(OTHER_COLLECTION, (0..100).map(|key| load::record(key, key)).collect())
            .await
            .ok()
    })
    .await
    .unwrap();
    let log = test.cluster.node(VICTIM).log();
    assert!(log.contains("waits for free disk space"), "{log}");
    assert!(!log.contains("is quarantined"), "a replica without disk space must not be quarantined: {log}");
    // The node continues by itself once space is available.
    disk.free().unwrap();
    test.wait_for_calls(&load, 200).await;
    let history = test.finish(load).await;
    // Until then writes may fail with a message about disk space. No other call may fail.
    let is_disk_full_error =
        |error: &String| error.contains("ResourceExhausted") && error.contains("No space left");
    let other = history
        .failures()
        .find(|call| call.freshness.is_some() || !call.error.as_ref().is_some_and(is_disk_full_error));
    assert!(other.is_none(), "{}", other.unwrap());
}

/// The groups of the first full lane cannot store the votes for their new leaders.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leaders_leave_a_lane_that_fills_after_another_one() {
    let disk = Disk::new(64).unwrap();
    let settings = "storage:\n  reserve_bytes: 0\nlog:\n  lanes: 2\n  segment_bytes: 262144\n";
    let options = ClusterOptions { settings, ..with_disk(&disk) };
    let test = ClusterTest::start("cluster::power::leaders", options).await;
    // Consecutive partitions alternate between the lanes, and each node leads some in both.
    let names: Vec<String> = (0..12).map(|index| format!("single-{index}")).collect();
    for name in &names {
        test.create(load::collection(name, 1)).await;
    }
    disk.fill().unwrap();
    let client = test.cluster.client().await.unwrap();
    for lane in 0..2 {
        for name in names.iter().skip(lane).step_by(2).cycle().take(60) {
            let condition = format!("{name} accepts writes");
            let written = eventually(&condition, PROGRESS_TIMEOUT, async || {
                client.upsert_records(name, (0..500).map(|key| load::record(key, key)).collect()).await.ok()
            });
            written.await.unwrap();
        }
    }
    let log = test.cluster.node(VICTIM).log();
    assert!(log.matches("the log waits for free disk space").count() >= 2, "{log}");
}
