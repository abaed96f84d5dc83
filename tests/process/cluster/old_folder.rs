//! Nodes start from old copies of their data folders, as after the restore of a volume snapshot.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::load;
use flotilla_tests::wait::eventually;

use super::recover::recover;
use super::{COLLECTION, ClusterTest, PROGRESS_TIMEOUT};
use crate::restart::copy_folder;

const RECORDS: u64 = 100;

impl ClusterTest {
    /// Writes the next records. The router has then seen the resulting state of each running node.
    async fn write_batch(&self, batch: u64) {
        let client = self.cluster.client().await.unwrap();
        let records = (batch * RECORDS..(batch + 1) * RECORDS).map(|key| load::record(key, key)).collect();
        client.upsert_records(COLLECTION, records).await.unwrap();
        client.nodes(v1::NodesRequest {}).await.unwrap();
    }

    fn snapshot_path(&self, index: usize) -> PathBuf {
        self.cluster.node(index).data().with_extension("snapshot")
    }

    /// Stops a node, and copies its folder file by file.
    async fn copy_files(&mut self, index: usize) {
        self.cluster.terminate(index).await.unwrap();
        copy_folder(self.cluster.node(index).data(), &self.snapshot_path(index));
    }

    /// Like [`ClusterTest::copy_files`], but the marks keep their inode, as in the snapshot of a volume.
    async fn take_snapshot(&mut self, index: usize) {
        self.copy_files(index).await;
        let marks = self.snapshot_path(index).join("MARKS");
        std::fs::remove_file(&marks).unwrap();
        std::fs::hard_link(self.cluster.node(index).data().join("MARKS"), marks).unwrap();
    }

    fn restore_snapshot(&self, index: usize) {
        std::fs::remove_dir_all(self.cluster.node(index).data()).unwrap();
        std::fs::rename(self.snapshot_path(index), self.cluster.node(index).data()).unwrap();
    }

    /// Asserts that the first successful linearizable count returns `batches`, and that the replicas become
    /// equal.
    async fn assert_batches(&self, batches: u64) {
        let client = self.cluster.client().await.unwrap().with_deadline(Duration::from_secs(5));
        let count = eventually("a count", PROGRESS_TIMEOUT, async || {
            client.count_matching(COLLECTION, None).await.ok()
        });
        assert_eq!(count.await.unwrap(), batches * RECORDS);
        for index in 0..3 {
            self.wait_for_readiness(index, "ready\n").await;
        }
        self.cluster.wait_until_caught_up(COLLECTION).await.unwrap();
        self.cluster.verify_replicas(COLLECTION).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn old_copy_and_lagging_node_elect_no_leader() {
    let mut test =
        ClusterTest::start("cluster::old_folder::lagging", ClusterOptions::with_members(3, 0, 1)).await;
    test.write_batch(0).await;
    test.take_snapshot(1).await;
    // Node 2 sees no later state of node 1. So only the router can detect the copy.
    test.cluster.kill9(2);
    test.cluster.restart(1).await.unwrap();
    test.write_batch(1).await;
    test.cluster.kill9(0);
    test.cluster.kill9(1);
    test.restore_snapshot(1);
    test.cluster.spawn_node(2).unwrap();
    test.cluster.spawn_node(1).unwrap();

    let client = test.cluster.client().await.unwrap().with_deadline(Duration::from_secs(6));
    let count = client.count_matching(COLLECTION, None).await;
    assert!(count.is_err(), "both nodes lack acknowledged records, but returned {count:?}");
    test.wait_for_readiness(1, "old copy").await;
    test.cluster.restart(0).await.unwrap();
    test.assert_batches(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn copied_files_are_detected_without_a_witness() {
    let mut test =
        ClusterTest::start("cluster::old_folder::files", ClusterOptions::with_members(3, 0, 1)).await;
    test.write_batch(0).await;
    test.copy_files(1).await;
    test.cluster.kill9(2);
    test.cluster.restart(1).await.unwrap();
    test.write_batch(1).await;
    // No process that has seen the second batch remains.
    test.cluster.kill9_router(0);
    test.cluster.kill9(0);
    test.cluster.kill9(1);
    test.restore_snapshot(1);
    test.cluster.spawn_node(2).unwrap();
    test.cluster.spawn_node(1).unwrap();

    test.wait_for_readiness(1, "old copy").await;
    test.cluster.restart(0).await.unwrap();
    test.cluster.restart_router(0).await.unwrap();
    test.assert_batches(2).await;

    // All folders move to new disks. They are copies, but none lacks a write.
    for index in 0..3 {
        test.copy_files(index).await;
        test.restore_snapshot(index);
    }
    test.cluster.restart_all().await.unwrap();
    test.assert_batches(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_or_all_nodes_recover_from_old_copies() {
    let mut test =
        ClusterTest::start("cluster::old_folder::all", ClusterOptions::with_members(3, 0, 1)).await;
    test.write_batch(0).await;
    test.take_snapshot(1).await;
    test.cluster.restart(1).await.unwrap();
    test.write_batch(1).await;
    test.cluster.wait_until_caught_up(COLLECTION).await.unwrap();
    test.cluster.kill9(1);
    test.restore_snapshot(1);
    test.cluster.restart(1).await.unwrap();
    test.assert_batches(2).await;
    assert!(test.cluster.node(1).log().contains("old copy of its data folder"));

    for index in 0..3 {
        test.take_snapshot(index).await;
    }
    test.cluster.restart_all().await.unwrap();
    test.write_batch(2).await;
    for index in 0..3 {
        test.cluster.kill9(index);
        test.restore_snapshot(index);
    }
    test.cluster.restart_all().await.unwrap();
    test.assert_batches(2).await;
    test.write_batch(2).await;
    test.assert_batches(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn old_copy_continues_without_a_lost_node_after_a_recovery() {
    let mut test =
        ClusterTest::start("cluster::old_folder::lost", ClusterOptions::with_members(3, 0, 1)).await;
    test.write_batch(0).await;
    test.take_snapshot(0).await;
    test.cluster.restart(0).await.unwrap();
    test.write_batch(1).await;
    test.cluster.wait_until_caught_up(COLLECTION).await.unwrap();
    test.cluster.kill9(0);
    test.cluster.kill9(1);
    test.restore_snapshot(0);
    test.cluster.spawn_node(0).unwrap();
    test.wait_for_readiness(0, "old copy").await;
    test.cluster.terminate(0).await.unwrap();

    let lost = test.cluster.node(1).id();
    let recovered = recover(&test, 0, &lost.to_string(), &["--yes"]);
    assert!(recovered.code == Some(0) && recovered.stdout.contains("old copy"), "{recovered:?}");
    test.cluster.restart(0).await.unwrap();
    test.wait_for_removal(lost).await;
    test.write_batch(2).await;
    let client = test.cluster.client().await.unwrap();
    assert_eq!(client.count_matching(COLLECTION, None).await.unwrap(), 3 * RECORDS);
}
