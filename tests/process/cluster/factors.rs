//! Replication factors: each partition gets the requested number of equal replicas on different nodes. With
//! five replicas the collection stays available while two of five nodes are dead.

use flotilla_proto::v1;
use flotilla_tests::api::Api;
use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::load;

use super::ClusterTest;

const RECORDS: u64 = 200;

async fn write(client: &Api, name: &str, first: u64) {
    let records = (first..first + RECORDS).map(|key| load::record(key, key)).collect();
    client.upsert_records(name, records).await.unwrap_or_else(|error| panic!("{name}: {error}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn collection_has_requested_number_of_replicas() {
    let mut test = ClusterTest::start("cluster::factors::", ClusterOptions::with_members(5, 0, 1)).await;
    let client = test.cluster.client().await.unwrap();
    for factor in [1, 2, 5] {
        let name = format!("factor-{factor}");
        test.create(v1::CollectionSpec { replication_factor: factor, ..load::collection(&name, 2) }).await;
        write(&client, &name, 0).await;
        test.cluster.wait_until_caught_up(&name).await.unwrap_or_else(|error| panic!("{name}: {error:?}"));
        test.cluster.verify_replicas(&name).await.unwrap_or_else(|error| panic!("{name}: {error:?}"));
        for partition in test.cluster.placement(&name).await.unwrap().partitions {
            let mut nodes = partition.replicas.clone();
            nodes.sort_unstable();
            nodes.dedup();
            assert_eq!((nodes.len(), partition.replicas.len()), (factor as usize, factor as usize), "{name}");
        }
    }
    test.create(load::collection("default", 0)).await;
    let partitions = test.cluster.placement("default").await.unwrap().partitions.len();
    assert_eq!(partitions, 1, "the number of nodes does not count");
    test.cluster.kill9(3);
    test.cluster.kill9(4);
    test.cluster.wait_for_leaders("factor-5", &[3, 4]).await.unwrap();
    write(&client, "factor-5", RECORDS).await;
    let all = v1::CountRequest { collection: "factor-5".into(), ..Default::default() };
    assert_eq!(client.count(all).await.unwrap().count, 2 * RECORDS);
}
