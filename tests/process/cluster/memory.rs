//! A node that the kernel kills because of low memory loses no data and restarts.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::cluster::memory::MemoryGroup;
use flotilla_tests::seed::unit_vector;

use super::{ClusterTest, assert_no_failures};

const BULK: &str = "bulk";
const DIMS: usize = 256;
const BATCH: u64 = 200;
/// Initial memory that the node may allocate beyond its current usage. The limit shrinks with each batch.
const INITIAL_HEADROOM_BYTES: u64 = 24 << 20;
/// Percentage of the limit that remains after each batch.
const SHRINK_PERCENT: u64 = 85;
const BATCHES_MAX: u64 = 60;
/// A limit in the configuration that is far too high. With the real limit, the node would refuse writes and
/// survive.
const SETTINGS: &str = "memory:\n  max_heap_mb: 1048576\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn out_of_memory_kill_loses_nothing() {
    let memory = MemoryGroup::new().unwrap();
    let options = ClusterOptions { settings: SETTINGS, ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::memory::", options).await;
    test.create(v1::CollectionSpec { partitions: 2, ..api::collection(BULK, DIMS as u32, vec![]) }).await;
    let client = test.cluster.client().await.unwrap().with_deadline(Duration::from_secs(30));
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let victim = 1;
    memory.add_process(test.cluster.node(victim).process().unwrap()).unwrap();
    let mut limit = memory.used_bytes().unwrap() + INITIAL_HEADROOM_BYTES;
    let mut written = 0;
    while !test.cluster.has_exited(victim) {
        assert!(written < BATCH * BATCHES_MAX, "the node still runs with a limit of {limit} bytes");
        // Fails if the kernel kills the node in the meantime.
        let _ = memory.limit(limit);
        let record = |row: u64| api::record(api::number_key(row), unit_vector(row, DIMS), vec![]);
        client.upsert_records(BULK, (written..written + BATCH).map(record).collect()).await.unwrap();
        written += BATCH;
        limit = limit * SHRINK_PERCENT / 100;
    }
    println!("the node was killed after {written} more records");
    test.cluster.kill9(victim);
    test.wait_for_calls(&load, 200).await;
    drop(memory);
    test.cluster.restart(victim).await.unwrap();
    test.wait_for_calls(&load, 200).await;
    assert_no_failures(&test.finish(load).await);
    test.cluster.wait_until_caught_up(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
    test.cluster.verify_replicas(BULK).await.unwrap_or_else(|error| panic!("{error:?}"));
    assert_eq!(client.count_matching(BULK, None).await.unwrap(), written);
}
