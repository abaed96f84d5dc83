//! `flotilla ctl recover`: a cluster loses most of its nodes for good, and continues with the survivors.

use flotilla_node::log;
use flotilla_proto::v1;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::cluster::member::Role;
use flotilla_tests::load;
use flotilla_tests::process::{self, Finished};
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, PROGRESS_TIMEOUT};

const RECORDS: u64 = 100;

/// Writes one batch of records. Retries while the router looks for the new leaders.
async fn write(test: &ClusterTest, collection: &str, batch: u64) {
    let client = test.cluster.client().await.unwrap();
    let written = eventually("the write is acknowledged", PROGRESS_TIMEOUT, async || {
        let records = (batch * RECORDS..(batch + 1) * RECORDS).map(|key| load::record(key, key)).collect();
        client.upsert_records(collection, records).await.ok()
    });
    written.await.unwrap();
}

async fn count(test: &ClusterTest, collection: &str) -> u64 {
    let client = test.cluster.client().await.unwrap();
    let counted = eventually("all partitions answer", PROGRESS_TIMEOUT, async || {
        client.count_matching(collection, None).await.ok()
    });
    counted.await.unwrap()
}

async fn wait_for_nodes(test: &ClusterTest, nodes: usize) {
    let client = test.cluster.client().await.unwrap();
    let has_nodes = eventually("the map contains only the living nodes", PROGRESS_TIMEOUT, async || {
        (client.placement().await.ok()?.nodes.len() == nodes).then_some(())
    });
    has_nodes.await.unwrap();
}

/// Returns the ids of the nodes with these indexes, as a value for `--lost`.
fn ids(test: &ClusterTest, indexes: &[usize]) -> String {
    indexes.iter().map(|index| test.cluster.node(*index).id().to_string()).collect::<Vec<_>>().join(",")
}

pub(super) fn recover(test: &ClusterTest, index: usize, lost: &str, options: &[&str]) -> Finished {
    let data = test.cluster.node(index).data().to_str().unwrap();
    let args = [&["ctl", "recover", "--data-dir", data, "--lost", lost][..], options].concat();
    process::run(process::command(crate::binary(), &args)).unwrap()
}

/// Removes the log and the files of a replica from a stopped node, as if it had not received an entry yet.
/// The folder stays, so the node opens the replica at its start, before the map lacks the lost nodes.
async fn erase_replica(test: &ClusterTest, index: usize, partition: u64) {
    let data = test.cluster.node(index).data();
    let (lanes, _) = log::Lanes::open(&data.join("log"), log::Options::default()).unwrap();
    lanes.remove_group(partition).await.unwrap();
    lanes.close().await;
    let folder = data.join(format!("partitions/{partition}"));
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::create_dir(folder).unwrap();
}

fn assert_refused(finished: &Finished, reason: &str) {
    assert!(finished.code == Some(1) && finished.stderr.contains(reason), "{reason}: {finished:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_of_three_nodes_continues_alone() {
    let mut test = ClusterTest::start("cluster::recover::", ClusterOptions::with_members(3, 0, 1)).await;
    write(&test, COLLECTION, 0).await;
    test.cluster.wait_until_caught_up(COLLECTION).await.unwrap();
    let lost = ids(&test, &[1, 2]);
    test.cluster.kill9(1);
    assert_refused(&recover(&test, 0, &lost, &["--yes"]), "in use by another process");
    test.cluster.kill9(0);
    assert_refused(&recover(&test, 0, &lost, &["--yes"]), "still accepts connections");
    test.cluster.kill9(2);
    assert_refused(&recover(&test, 0, &ids(&test, &[0, 1]), &["--yes"]), "is not lost");
    assert_refused(&recover(&test, 0, &format!("{lost},9"), &["--yes"]), "does not contain node 9");
    assert_refused(&recover(&test, 0, &ids(&test, &[1]), &["--yes"]), "no group has lost its quorum");
    let report = recover(&test, 0, &lost, &[]);
    assert_refused(&report, "--yes");
    for text in ["meta", "partition 1", COLLECTION, "Writes that may be missing"] {
        assert!(report.stdout.contains(text), "{text}: {report:?}");
    }
    assert!(!test.cluster.node(0).data().join("LOST").exists());

    // The second run changes nothing.
    for _ in 0..2 {
        let recovered = recover(&test, 0, &lost, &["--yes"]);
        assert_eq!(recovered.code, Some(0), "{recovered:?}");
    }
    test.cluster.restart(0).await.unwrap();
    wait_for_nodes(&test, 1).await;
    assert_eq!(count(&test, COLLECTION).await, RECORDS);
    write(&test, COLLECTION, 1).await;
    test.cluster.kill9(0);
    test.cluster.restart(0).await.unwrap();
    assert_eq!(count(&test, COLLECTION).await, 2 * RECORDS);

    // A lost node that returns stops by itself.
    test.cluster.spawn_node(1).unwrap();
    let cluster = &mut test.cluster;
    let stopped =
        eventually("the lost node stops", PROGRESS_TIMEOUT, async || cluster.has_exited(1).then_some(()));
    stopped.await.unwrap();
    test.cluster.kill9(1);

    test.cluster.add(&[Role::Node, Role::Node]).await.unwrap();
    let replicated = eventually("each partition has three replicas", PROGRESS_TIMEOUT, async || {
        let partitions = test.cluster.placement(COLLECTION).await.ok()?.partitions;
        partitions.iter().all(|partition| partition.replicas.len() == 3).then_some(())
    });
    replicated.await.unwrap();
    assert_eq!(count(&test, COLLECTION).await, 2 * RECORDS);
    test.cluster.verify_replicas(COLLECTION).await.unwrap();
    assert_eq!(test.cluster.panics(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn survivor_replaces_a_claim_that_its_catalogue_lacks() {
    let store = tempfile::tempdir().unwrap();
    let environment = vec![
        ("FLOTILLA_STORAGE_OBJECTS", store.path().display().to_string()),
        ("FLOTILLA_STORAGE_UPLOAD_SECONDS", "1".to_owned()),
    ];
    let options = ClusterOptions { environment, ..ClusterOptions::with_members(3, 0, 1) };
    let mut test = ClusterTest::start("cluster::recover::", options).await;
    let claims = store.path().join("claims");
    let first = async || std::fs::read_dir(&claims).ok()?.next()?.ok()?.file_name().into_string().ok();
    let name = eventually("the cluster claims the store", PROGRESS_TIMEOUT, first).await.unwrap();
    test.cluster.wait_until_caught_up(COLLECTION).await.unwrap();
    let lost = ids(&test, &[1, 2]);
    (0..3).for_each(|index| test.cluster.kill9(index));
    // The lost nodes have committed this one.
    let later = claims.join(format!("{}.1000000.1", name.split_once('.').unwrap().0));
    std::fs::write(&later, "").unwrap();
    assert_eq!(recover(&test, 0, &lost, &["--yes"]).code, Some(0));
    test.cluster.restart(0).await.unwrap();
    let is_replaced = async || (!later.exists()).then_some(());
    eventually("the survivor replaces the claim", PROGRESS_TIMEOUT, is_replaced).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn newest_log_of_two_survivors_wins() {
    const EVERYWHERE: &str = "five-replicas";
    const SINGLE: &str = "one-replica";
    let mut test = ClusterTest::start("cluster::recover::", ClusterOptions::with_members(5, 0, 1)).await;
    test.create(v1::CollectionSpec { replication_factor: 5, ..load::collection(EVERYWHERE, 1) }).await;
    test.create(v1::CollectionSpec { replication_factor: 1, ..load::collection(SINGLE, 5) }).await;
    write(&test, EVERYWHERE, 0).await;
    write(&test, SINGLE, 0).await;
    test.cluster.wait_until_caught_up(EVERYWHERE).await.unwrap();
    test.cluster.wait_until_caught_up(SINGLE).await.unwrap();
    let behind = 4;
    let ahead = 3;
    test.cluster.kill9(behind);
    write(&test, EVERYWHERE, 1).await;
    let has_all_records = eventually("one survivor has the second batch", PROGRESS_TIMEOUT, async || {
        let status = test.cluster.node(ahead).status().await?;
        status.replicas.iter().any(|replica| replica.records == 2 * RECORDS).then_some(())
    });
    has_all_records.await.unwrap();
    (0..=ahead).for_each(|index| test.cluster.kill9(index));

    let lost = ids(&test, &[0, 1, 2]);
    for index in [behind, ahead] {
        let recovered = recover(&test, index, &lost, &["--yes"]);
        assert_eq!(recovered.code, Some(0), "{recovered:?}");
        assert!(recovered.stdout.contains(&format!("of `{SINGLE}` are lost")), "{recovered:?}");
    }
    test.cluster.spawn_node(behind).unwrap();
    test.cluster.restart(ahead).await.unwrap();
    wait_for_nodes(&test, 2).await;
    assert_eq!(count(&test, EVERYWHERE).await, 2 * RECORDS);
    test.cluster.verify_replicas(EVERYWHERE).await.unwrap();
    assert!(count(&test, SINGLE).await < RECORDS);
    write(&test, SINGLE, 0).await;
    assert_eq!(count(&test, SINGLE).await, RECORDS);
    assert_eq!(test.cluster.panics(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn survivors_without_a_log_elect_a_leader_but_never_replace_data() {
    const NO_LOG: &str = "no-log";
    const ONE_LOG: &str = "one-log";
    let mut test = ClusterTest::start("cluster::recover::", ClusterOptions::with_members(2, 2, 1)).await;
    let mut partitions = Vec::new();
    for name in [NO_LOG, ONE_LOG] {
        test.create(v1::CollectionSpec { replication_factor: 2, ..load::collection(name, 1) }).await;
        write(&test, name, 0).await;
        test.cluster.wait_until_caught_up(name).await.unwrap();
        partitions.push(test.cluster.placement(name).await.unwrap().partitions[0].id);
    }
    (0..4).for_each(|index| test.cluster.kill9(index));
    // Both read replicas survive. They only join groups, and never create one.
    erase_replica(&test, 2, partitions[0]).await;
    erase_replica(&test, 3, partitions[0]).await;
    erase_replica(&test, 2, partitions[1]).await;

    let lost = ids(&test, &[0, 1]);
    for index in [2, 3] {
        let recovered = recover(&test, index, &lost, &["--yes"]);
        assert!(
            recovered.code == Some(0) && recovered.stdout.contains(&format!("`{NO_LOG}` may be lost")),
            "{recovered:?}"
        );
    }
    test.cluster.spawn_node(2).unwrap();
    test.cluster.restart(3).await.unwrap();
    wait_for_nodes(&test, 2).await;
    assert_eq!(count(&test, NO_LOG).await, 0);
    assert_eq!(count(&test, ONE_LOG).await, RECORDS);
    for (name, records) in [(NO_LOG, RECORDS), (ONE_LOG, 2 * RECORDS)] {
        write(&test, name, 1).await;
        assert_eq!(count(&test, name).await, records);
        test.cluster.verify_replicas(name).await.unwrap();
    }
    assert_eq!(test.cluster.panics(), Vec::<String>::new());
}
