//! Partitions that begin while a node is down survive the later loss of another node.

use flotilla_client::{Client, Record};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::process::{command, run};
use flotilla_tests::wait::eventually;

use super::PROGRESS_TIMEOUT;
use crate::backups::TestRepository;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn returned_node_replaces_a_lost_one_in_all_new_partitions() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(3, 0, 1)).await.unwrap();
    let url = cluster.router(0).url();
    let client = Client::connect(&url).await.unwrap();
    let succeed = |line: &str| {
        let arguments: Vec<&str> = line.split(' ').chain(["--to", &url]).collect();
        let finished = run(command(crate::binary(), &arguments)).unwrap();
        assert!(
            finished.code == Some(0) && !finished.stderr.contains("replicas, because"),
            "{line}: {finished:?}"
        );
    };
    let write = async |name: &str, keys: std::ops::Range<u64>| {
        let upsert = async || client.upsert(name, keys.clone().map(Record::new).collect()).await.ok();
        eventually(name, PROGRESS_TIMEOUT, upsert).await.unwrap();
    };
    for name in ["source", "undone", "grown", "promoted"] {
        succeed(&format!("collections create {name}"));
        write(name, 0..20).await;
        cluster.wait_until_caught_up(name).await.unwrap();
    }
    succeed("collections create raised --replicas 1");
    repository.run(&url, "backup create --collection source");
    succeed("collections delete undone --yes");
    let has_three_voters =
        async || (cluster.client().await.ok()?.placement().await.ok()?.meta.len() == 3).then_some(());
    eventually("the meta group has three voters", PROGRESS_TIMEOUT, has_three_voters).await.unwrap();
    let single = cluster.placement("raised").await.unwrap().partitions[0].replicas[0];
    let survivor = cluster.index_of(single).unwrap();
    let [absent, lost] = [1, 2].map(|step| (survivor + step) % 3);

    cluster.terminate(absent).await.unwrap();
    succeed("collections create created");
    succeed("collections create fixed --replicas 3");
    succeed("collections update raised --replicas 3");
    for name in ["created", "fixed", "raised"] {
        write(name, 0..20).await;
    }
    succeed("grow grown --partitions 2");
    repository.run(&url, "restore --collection source --as restored");
    let is_raised = async || (client.get_collection("raised").await.ok()?.0.replicas == 3).then_some(());
    eventually("the absent node votes", PROGRESS_TIMEOUT, is_raised).await.unwrap();
    succeed("branch promoted candidate");
    succeed("promote candidate");
    succeed("undo undone --yes");
    succeed("branch source branched");

    cluster.kill9(lost);
    cluster.restart(absent).await.unwrap();
    let names = ["created", "fixed", "raised", "grown", "restored", "promoted", "undone", "branched"];
    for name in names {
        write(name, 20..21).await;
        let api = cluster.client().await.unwrap();
        let count = async || api.count_matching(name, None).await.ok();
        assert_eq!(eventually(name, PROGRESS_TIMEOUT, count).await.unwrap(), 21, "{name}");
    }
    cluster.restart(lost).await.unwrap();
    for name in names {
        cluster.wait_until_caught_up(name).await.unwrap();
        cluster.verify_replicas(name).await.unwrap();
    }
    assert_eq!(cluster.panics(), Vec::<String>::new());
}
