//! Backups of a cluster under load, restores with replicas, and the schedule across a change of the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flotilla_client::{Client, CollectionSpec, Record};
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, PROGRESS_TIMEOUT};
use crate::backups::damaged_files::{damage, verify_deep};
use crate::backups::{TestRepository, records};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cut_keeps_the_order_of_writes_across_partitions() {
    let mut test = ClusterTest::start("cluster::backups::cut", ClusterOptions::with_members(3, 1, 1)).await;
    let dir = crate::folder();
    let url = test.cluster.urls().remove(0);
    let repository = TestRepository::in_folder(dir.path());
    let client = Client::connect(&url).await.unwrap();
    client
        .create_collection(&CollectionSpec { name: "order".into(), partitions: 4, ..Default::default() })
        .await
        .unwrap();
    let load = test.load().await;
    // Each key is written after the previous one was acknowledged, so each state of the collection contains
    // the first n keys.
    let acknowledged = Arc::new(AtomicU64::new(0));
    let is_stopped = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let client = client.clone();
        let acknowledged = acknowledged.clone();
        let is_stopped = is_stopped.clone();
        async move {
            while !is_stopped.load(Ordering::SeqCst) {
                client.upsert("order", vec![Record::new(acknowledged.load(Ordering::SeqCst))]).await.unwrap();
                acknowledged.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    let mut backups = Vec::new();
    for round in 0..4 {
        test.wait_for_calls(&load, 30).await;
        if round == 3 {
            test.cluster.kill9(1);
        }
        let before = acknowledged.load(Ordering::SeqCst);
        let backup = repository.run(&url, "backup create");
        backups.push((
            backup["id"].as_str().unwrap().to_owned(),
            before..=acknowledged.load(Ordering::SeqCst) + 1,
        ));
    }
    test.cluster.restart(1).await.unwrap();
    is_stopped.store(true, Ordering::SeqCst);
    writer.await.unwrap();
    test.finish(load).await;

    for (n, (id, counts)) in backups.into_iter().enumerate() {
        repository.run(
            &url,
            &format!("restore --backup {id} --collection order --as order{n} --partitions 1 --no-wait"),
        );
        let restored = records(&client, &format!("order{n}")).await;
        assert!(counts.contains(&(restored.len() as u64)), "{} records, expected {counts:?}", restored.len());
        assert_eq!(restored, (0..restored.len() as u64).map(Record::new).collect::<Vec<_>>());
    }

    // The restored data reaches the other replicas, and survives the loss of any node.
    repository.run(&url, &format!("backup create --collection {COLLECTION}"));
    repository.run(&url, &format!("restore --collection {COLLECTION} --as copy"));
    assert_eq!(client.get_collection("copy").await.unwrap().0.replicas, 3);
    test.cluster.wait_until_caught_up("copy").await.unwrap();
    test.cluster.verify_replicas("copy").await.unwrap();
    test.cluster.kill9(0);
    assert_eq!(records(&client, "copy").await, records(&client, COLLECTION).await);
    assert_eq!(test.cluster.panics(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn schedule_runs_once_per_cluster_on_the_leader() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let mut options = ClusterOptions::with_members(3, 0, 1);
    options.environment = vec![("FLOTILLA_BACKUP_TO", repository.url())];
    let mut test = ClusterTest::start("cluster::backups::schedule", options).await;
    let exporters = |test: &ClusterTest| -> Vec<usize> {
        let exports_age = |index: &usize| {
            let page = flotilla_tests::http::get(test.cluster.node(*index).address(), "/metrics");
            page.is_ok_and(|page| page.body.contains("\nflotilla_backup_age_seconds "))
        };
        (0..3).filter(exports_age).collect()
    };
    let first =
        eventually("a backup", PROGRESS_TIMEOUT, async || repository.objects("backups").pop()).await.unwrap();
    let only_exporter = async |test: &ClusterTest| {
        let probe = async || <[usize; 1]>::try_from(exporters(test)).ok();
        eventually("one node exports the age", PROGRESS_TIMEOUT, probe).await.unwrap()[0]
    };
    let leader = only_exporter(&test).await;
    let has_three_voters =
        async || (test.cluster.client().await.ok()?.placement().await.ok()?.meta.len() == 3).then_some(());
    eventually("the meta group has three voters", PROGRESS_TIMEOUT, has_three_voters).await.unwrap();
    assert_eq!(repository.objects("backups"), std::slice::from_ref(&first));

    // The new leader finds no backup, so it creates one.
    std::fs::remove_file(first).unwrap();
    test.cluster.kill9(leader);
    assert_ne!(only_exporter(&test).await, leader);
    eventually("a backup by the new leader", PROGRESS_TIMEOUT, async || repository.objects("backups").pop())
        .await
        .unwrap();
    assert_eq!(repository.run("", "backup show")["collections"][0]["name"], COLLECTION);
    assert_eq!(repository.objects("backups").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn markers_continue_when_each_node_is_killed_in_turn() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let mut options = ClusterOptions::with_members(3, 0, 1);
    options.environment =
        vec![("FLOTILLA_BACKUP_TO", repository.url()), ("FLOTILLA_BACKUP_CONTINUOUS", "true".to_owned())];
    let mut test = ClusterTest::start("cluster::backups::markers", options).await;
    let url = test.cluster.urls().remove(0);
    let client = Client::connect(&url).await.unwrap();
    let spec =
        CollectionSpec { name: "log".into(), partitions: 6, replication_factor: 3, ..Default::default() };
    client.create_collection(&spec).await.unwrap();
    let write = async |keys: std::ops::Range<u64>, round: i64| {
        client.upsert("log", keys.map(|key| Record::new(key).field("round", round)).collect()).await.unwrap();
    };
    write(0..600, 0).await;
    let has_three_voters = async || (client.describe().await.ok()?.0.meta.len() == 3).then_some(());
    eventually("the meta group has three voters", PROGRESS_TIMEOUT, has_three_voters).await.unwrap();
    eventually("a backup", PROGRESS_TIMEOUT, async || repository.objects("backups").pop()).await.unwrap();
    repository.wait_for_marker().await;
    let backups = repository.objects("backups");
    let mut states = Vec::new();
    for node in 0..3 {
        let first = node as u64 * 100;
        client.delete_keys("log", first..first + 50).await.unwrap();
        write(first + 40..first + 90, node as i64 + 1).await;
        test.cluster.kill9(node);
        states.push((repository.wait_for_marker().await, records(&client, "log").await));
        test.cluster.restart(node).await.unwrap();
        test.cluster.wait_until_caught_up("log").await.unwrap();
    }
    assert_eq!(repository.objects("backups"), backups);
    for (n, (time, expected)) in states.into_iter().enumerate() {
        repository.run(&url, &format!("restore --at {time} --collection log --as log{n} --no-wait"));
        assert_eq!(records(&client, &format!("log{n}")).await, expected);
    }
    assert_eq!(test.cluster.panics(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn collection_without_a_leader_does_not_stop_the_others() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let mut options = ClusterOptions::with_members(3, 0, 1);
    options.environment =
        vec![("FLOTILLA_BACKUP_TO", repository.url()), ("FLOTILLA_BACKUP_CONTINUOUS", "true".to_owned())];
    let mut test = ClusterTest::start("cluster::backups::omitted", options).await;
    let url = test.cluster.urls().remove(0);
    let client = Client::connect(&url).await.unwrap();
    // Each node has the only replica of one partition of `single`.
    for (name, partitions, replication_factor) in [("single", 3, 1), ("safe", 1, 3)] {
        let spec = CollectionSpec { name: name.into(), partitions, replication_factor, ..Default::default() };
        client.create_collection(&spec).await.unwrap();
    }
    let write = async |name: &str, keys: std::ops::Range<u64>| {
        client.upsert(name, keys.map(Record::new).collect()).await.unwrap();
    };
    let restore = async |name: &str, copy: &str| {
        let restored = repository.run(&url, &format!("restore --collection {name} --as {copy} --no-wait"));
        let is_earlier = restored["collections"][0]["earlier_state"].is_string();
        let count = records(&client, copy).await.len();
        client.delete_collection(copy).await.unwrap();
        (count, is_earlier)
    };
    let has_three_voters = async || (client.describe().await.ok()?.0.meta.len() == 3).then_some(());
    eventually("the meta group has three voters", PROGRESS_TIMEOUT, has_three_voters).await.unwrap();
    write("single", 0..30).await;
    repository.wait_for_marker().await;

    test.cluster.kill9(2);
    write("safe", 0..10).await;
    repository.wait_for_marker().await;
    assert_eq!(restore("safe", "copy1").await, (10, false));
    assert_eq!(restore("single", "copy2").await, (30, true));
    let is_counted = async || {
        let is_reported = |index: usize| {
            let node = test.cluster.node(index);
            let metrics = flotilla_tests::http::get(node.address(), "/metrics").unwrap().body;
            node.log().contains("`single` lacks its present state")
                && !metrics.contains("flotilla_backup_failures_total 0\n")
        };
        (0..2).any(is_reported).then_some(())
    };
    eventually("the leader counts a failure", PROGRESS_TIMEOUT, is_counted).await.unwrap();
    repository.fail(&url, "backup create", "`single` lacks its present state");
    assert_eq!(repository.run("", "backup show")["omitted"][0]["name"], "single");

    test.cluster.restart(2).await.unwrap();
    client.delete_keys("single", 0..20_u64).await.unwrap();
    write("single", 30..35).await;
    repository.wait_for_marker().await;
    assert_eq!(restore("single", "copy3").await, (15, false));
    assert_eq!(test.cluster.panics(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deep_verification_rebuilds_a_replica_with_damaged_records() {
    let options =
        ClusterOptions { settings: "storage:\n  seal_rows: 200\n", ..ClusterOptions::with_members(3, 0, 1) };
    let test = ClusterTest::start("cluster::backups::verify", options).await;
    let url = test.cluster.urls().remove(0);
    let client = Client::connect(&url).await.unwrap();
    client
        .create_collection(&CollectionSpec { name: "docs".into(), partitions: 1, ..Default::default() })
        .await
        .unwrap();
    client.upsert("docs", (0..200_u64).map(Record::new).collect()).await.unwrap();
    let id = test.cluster.placement("docs").await.unwrap().partitions[0].id;
    let folder = |index: usize| test.cluster.node(index).data().join(format!("partitions/{id}"));
    let has_segment = |index: usize| {
        let Ok(state) = flotilla_node::storage::read_machine_state(&folder(index)) else { return false };
        !state.is_empty()
    };
    eventually("the records are sealed", PROGRESS_TIMEOUT, async || (0..3).all(has_segment).then_some(()))
        .await
        .unwrap();
    let leader = test.cluster.node_with_most_leaders("docs").await.unwrap();
    damage(&folder((leader + 1) % 3), "versions");
    damage(&folder((leader + 2) % 3), "bloom");

    let verified = verify_deep(&url);
    assert!(verified.stderr.contains("1 replicas are damaged"), "{verified:?}");
    assert!(
        verified.stdout.contains("versions: damaged") && verified.stdout.contains("bloom: damaged"),
        "{verified:?}"
    );
    let is_rebuilt = async || test.cluster.verify_replicas("docs").await.ok();
    eventually("the replica is rebuilt", PROGRESS_TIMEOUT, is_rebuilt).await.unwrap();
    assert_eq!(records(&client, "docs").await.len(), 200);
}
