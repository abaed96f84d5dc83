//! Random faults: `FLOTILLA_TEST_STORM=200` injects 200 faults that follow from the seed. The default is 6.
//!
//! Afterwards all processes run again and the cluster must make progress, because a valid history without
//! operations proves nothing.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::load::{self, Workload};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::{COLLECTION, ClusterTest};

const FAULTS: usize = 6;
const GROUPS: &str = "groups";
const NODES: usize = 4;
const ROUTERS: usize = 2;
/// Duration of a pause in milliseconds: shorter or longer than an election.
const PAUSE_MS: std::ops::Range<u64> = 50..5_000;
/// Number of acknowledged calls between two faults.
const CALLS_BETWEEN_FAULTS: std::ops::Range<usize> = 0..120;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    KillLeader,
    KillTwo,
    Pause,
    Drain,
    KillRouter,
    MoveReplica,
}

const ALL_FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::KillLeader,
    Fault::KillTwo,
    Fault::Pause,
    Fault::Drain,
    Fault::KillRouter,
    Fault::MoveReplica,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn random_faults_keep_history_consistent() {
    let faults = std::env::var("FLOTILLA_TEST_STORM").ok().and_then(|n| n.parse().ok()).unwrap_or(FAULTS);
    let mut test =
        ClusterTest::start("cluster::storm::", ClusterOptions::with_members(NODES, 1, ROUTERS)).await;
    test.work.deadline = Duration::from_secs(3);
    test.create(load::group_collection(GROUPS, 2)).await;
    test.work.groups = Some(GROUPS.into());
    let load = test.load().await;
    for n in 0..faults {
        let calls = test.rng.random_range(CALLS_BETWEEN_FAULTS);
        test.wait_for_calls(&load, calls).await;
        let fault = *ALL_FAULTS.choose(&mut test.rng).unwrap();
        println!("fault {n}: {fault:?}");
        inject(&mut test, fault, &load).await;
    }
    test.cluster.wait_for_leaders(COLLECTION, &[]).await.unwrap();
    test.wait_for_calls(&load, 300).await;
    test.finish(load).await;
    test.cluster.wait_until_caught_up(GROUPS).await.unwrap_or_else(|error| panic!("{error:?}"));
    test.cluster.verify_replicas(GROUPS).await.unwrap_or_else(|error| panic!("{error:?}"));
}

async fn inject(test: &mut ClusterTest, fault: Fault, load: &Workload) {
    let index = test.rng.random_range(0..NODES);
    match fault {
        Fault::Kill => {
            test.cluster.kill9(index);
            let calls = test.rng.random_range(CALLS_BETWEEN_FAULTS);
            test.wait_for_calls(load, calls).await;
            test.cluster.restart(index).await.unwrap();
        }
        Fault::KillLeader => {
            let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
            test.cluster.kill9(leader);
            test.cluster.restart(leader).await.unwrap();
        }
        Fault::KillTwo => {
            test.cluster.kill9(index);
            test.cluster.kill9((index + 1) % NODES);
            test.cluster.restart_all().await.unwrap();
        }
        Fault::Pause => {
            test.cluster.pause(index).unwrap();
            let time = Duration::from_millis(test.rng.random_range(PAUSE_MS));
            // A fixed delay on purpose: the duration of the pause is an input of this test.
            tokio::time::sleep(time).await;
            test.cluster.resume(index).unwrap();
        }
        Fault::Drain => {
            test.cluster.terminate(index).await.unwrap();
            test.cluster.restart(index).await.unwrap();
        }
        Fault::KillRouter => {
            let router = test.rng.random_range(0..ROUTERS);
            test.cluster.kill9_router(router);
            test.cluster.restart_router(router).await.unwrap();
        }
        Fault::MoveReplica => move_random_replica(test).await,
    }
}

/// Moves a replica to the only node without a replica of its partition.
async fn move_random_replica(test: &mut ClusterTest) {
    let partitions = test.cluster.placement(COLLECTION).await.unwrap().partitions;
    let partition = partitions.choose(&mut test.rng).unwrap();
    let from = *partition.replicas.choose(&mut test.rng).unwrap();
    let shards: Vec<u64> = test.cluster.nodes()[..NODES].iter().map(|node| node.id()).collect();
    let to = *shards.iter().find(|node| !partition.replicas.contains(node)).unwrap();
    let goal = v1::MoveReplica { partition: partition.id, from, to };
    test.cluster.apply_and_wait(Goal::MoveReplica(goal)).await.unwrap_or_else(|error| panic!("{error:?}"));
}
