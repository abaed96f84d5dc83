//! Growth from one process to a cluster: the data folder of `flotilla up` becomes the first node, and its
//! data gets replicas on the other nodes.

use std::sync::Arc;

use flotilla_proto::v1;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::load::{self, Client, WorkloadOptions};
use flotilla_tests::seed::Seed;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, PARTITIONS, PROGRESS_TIMEOUT};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn embedded_folder_becomes_first_cluster_node() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let recorder = Arc::default();
    let server = Server::start(crate::binary(), &data, &[]).unwrap();
    let spec = Some(load::collection(COLLECTION, PARTITIONS));
    server
        .client()
        .await
        .unwrap()
        .create(v1::CreateCollectionRequest { spec, exist_ok: false })
        .await
        .unwrap();
    let seed = Seed::for_test("cluster::folder::");
    let mut client =
        Client::new(&recorder, &[server.url()], &seed, &WorkloadOptions::on_collection(COLLECTION))
            .await
            .unwrap();
    client.upsert_all().await;
    for _ in 0..100 {
        client.step().await;
    }
    server.terminate().unwrap();

    let options = ClusterOptions { first_folder: Some(data), ..ClusterOptions::with_members(3, 1, 2) };
    let mut test = ClusterTest { recorder, ..ClusterTest::start("cluster::folder::", options).await };
    test.one_client().await.get_all().await;
    let load = test.load().await;
    test.wait_for_calls(&load, 200).await;
    let replicated = eventually("each partition has three replicas", PROGRESS_TIMEOUT, async || {
        let partitions = test.cluster.placement(COLLECTION).await.ok()?.partitions;
        partitions.iter().all(|partition| partition.replicas.len() == 3).then_some(())
    });
    replicated.await.unwrap();
    test.wait_for_calls(&load, 200).await;
    // The data survives the loss of the node that created it.
    test.cluster.kill9(0);
    test.wait_for_calls(&load, 200).await;
    test.cluster.restart(0).await.unwrap();
    test.finish(load).await;
}
