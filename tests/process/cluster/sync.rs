//! Failing and slow syncs: nodes acknowledge nothing that is not on disk, and a slow disk delays calls
//! without unbounded memory.
//!
//! `strace` injects the faults into running nodes (`flotilla_tests::cluster::tracer`).

use std::time::Duration;

use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::cluster::disk::Disk;
use flotilla_tests::cluster::tracer::{SYNCS, Tracer};
use flotilla_tests::wait::eventually;
use rand::RngExt as _;

use super::{COLLECTION, ClusterTest, assert_no_failures};

/// The next sync of each thread fails. Later ones succeed.
const FAIL_ONCE: &str = "error=EIO:when=1";
const INJECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Additional duration of each sync on a slow disk, in microseconds.
const SLOW_SYNC_US: std::ops::Range<u64> = 50_000..300_000;
/// Maximum memory growth of a node with a slow disk.
const GROWTH_MIB_MAX: u64 = 128;
const DISK_MIB: u64 = 1_024;

/// Attaches a tracer to a node.
fn inject_sync_fault(test: &ClusterTest, index: usize, fault: &str) -> Tracer {
    let process = test.cluster.node(index).process().unwrap();
    Tracer::attach(process, SYNCS, fault).unwrap()
}

async fn wait_for_injection(tracer: &Tracer) {
    let injected = eventually("a system call got an injected fault", INJECTION_TIMEOUT, async || {
        Some(tracer.injected_calls()).filter(|injected| *injected > 0)
    });
    injected.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_with_failed_sync_steps_down() {
    let mut test = ClusterTest::start("cluster::sync::leader", ClusterOptions::with_members(3, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let victim = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let tracer = inject_sync_fault(&test, victim, FAIL_ONCE);
    wait_for_injection(&tracer).await;
    test.cluster.wait_for_leaders(COLLECTION, &[victim]).await.unwrap();
    println!("{} calls of the leader failed, and other nodes lead", tracer.detach().unwrap());
    // Later syncs succeed. They do not prove that the earlier data is on disk, so the node must not lead
    // again before it has verified its log.
    test.wait_for_calls(&load, 300).await;
    let is_leader =
        test.cluster.leaders().await.into_values().any(|node| node == test.cluster.node(victim).id());
    assert!(!is_leader, "the node leads again without verifying its log");
    let log = test.cluster.node(victim).log();
    assert!(log.contains("Input/output error"), "the node did not log the failed sync: {log}");
    test.cluster.kill9(victim);
    test.cluster.restart(victim).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
}

/// A power cut after the failed syncs discards all data that was not written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_write_is_acknowledged_without_a_disk() {
    let disk = Disk::new(DISK_MIB).unwrap();
    let data_folders = (0..3).map(|index| (index, disk.path().join(format!("node-{index}")))).collect();
    let mut test = ClusterTest::start(
        "cluster::sync::no_write",
        ClusterOptions { data_folders, ..ClusterOptions::with_members(3, 0, 2) },
    )
    .await;
    test.work.deadline = Duration::from_secs(2);
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let tracers: Vec<Tracer> = (0..3).map(|index| inject_sync_fault(&test, index, "error=EIO")).collect();
    // With two failed nodes the quorum is lost. The third node may then have nothing to write.
    eventually("two nodes have failed calls", INJECTION_TIMEOUT, async || {
        let injected = tracers.iter().filter(|tracer| tracer.injected_calls() > 0).count();
        (injected >= 2).then_some(())
    })
    .await
    .unwrap();
    // From now on no disk stores new writes, so every acknowledgement is a violation.
    eventually("calls fail", INJECTION_TIMEOUT, async || {
        let failed = test.recorder.update(|history| history.failures().count());
        (failed >= test.work.clients).then_some(())
    })
    .await
    .unwrap();
    disk.cut_after(|| Ok(())).unwrap();
    (0..3).for_each(|index| test.cluster.kill9(index));
    let injected: usize = tracers.into_iter().map(|tracer| tracer.detach().unwrap()).sum();
    println!("{injected} calls failed");
    disk.restore_power().unwrap();
    test.cluster.restart_all().await.unwrap();
    test.cluster.wait_for_leaders(COLLECTION, &[]).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    test.finish(load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_disks_delay_writes_with_bounded_memory() {
    let mut test = ClusterTest::start("cluster::sync::slow", ClusterOptions::with_members(3, 0, 2)).await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let before: Vec<u64> = (0..3).map(|index| resident_mib(&test, index)).collect();
    // With two slow nodes out of three, every write has to wait for one of them.
    let mut tracers = Vec::new();
    for index in [0, 1] {
        let delay = test.rng.random_range(SLOW_SYNC_US);
        let tracer = inject_sync_fault(&test, index, &format!("delay_exit={delay}"));
        println!("node {index}: each sync takes {delay} us longer");
        tracers.push(tracer);
    }
    test.wait_for_calls(&load, 150).await;
    for (index, before) in before.into_iter().enumerate() {
        let now = resident_mib(&test, index);
        assert!(now < before + GROWTH_MIB_MAX, "node {index} grew from {before} to {now} MiB");
    }
    for tracer in tracers {
        let injected = tracer.detach().unwrap();
        println!("{injected} calls were slow");
        assert!(injected > 0);
    }
    test.wait_for_calls(&load, 200).await;
    let history = test.finish(load).await;
    let other = history
        .failures()
        .find(|call| !call.error.as_ref().is_some_and(|error| error.starts_with("DeadlineExceeded")));
    assert!(other.is_none(), "{}", other.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_with_a_slow_disk_hands_over_and_is_reported() {
    let test = ClusterTest::start("cluster::sync::handover", ClusterOptions::with_members(3, 0, 1)).await;
    let load = test.load().await;
    let slow = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let id = test.cluster.node(slow).id();
    let tracer = inject_sync_fault(&test, slow, "delay_exit=400000");
    let client = test.cluster.client().await.unwrap();
    let has_handed_over = async || {
        let nodes = client.nodes(Default::default()).await.ok()?.nodes;
        nodes.into_iter().find(|node| node.node == id && node.leaders == 0 && !node.slow_reason.is_empty())
    };
    eventually("the slow node leads nothing", 6 * INJECTION_TIMEOUT, has_handed_over).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    tracer.detach().unwrap();
    test.finish(load).await;
}

/// Returns the resident memory of a node's process, in MiB.
fn resident_mib(test: &ClusterTest, index: usize) -> u64 {
    let process = test.cluster.node(index).process().unwrap();
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
}
