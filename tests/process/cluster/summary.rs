//! The summary of a cluster with two routers, while it loses its nodes.

use flotilla_proto::v1;
use flotilla_tests::api::Api;
use flotilla_tests::cluster::ClusterOptions;

use super::{COLLECTION, ClusterTest, PARTITIONS};
use crate::summary::{has_notice, request_counts, wait_for_summary};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn summary_covers_all_routers_and_needs_no_quorum() {
    let mut test = ClusterTest::start("summary", ClusterOptions::with_members(3, 0, 2)).await;
    let client = Api::connect(&test.cluster.router(0).url()).await.unwrap();
    let other = Api::connect(&test.cluster.router(1).url()).await.unwrap();
    // Only failed reads are compared, because the start of the cluster can send other requests.
    for router in [&client, &other, &other] {
        router.count_matching("absent", None).await.unwrap_err();
    }
    for router in [&client, &other] {
        wait_for_summary(router, "both routers count", |summary| request_counts(summary)[1] == 3).await;
    }

    let lost = test.cluster.node(0).id();
    test.cluster.kill9(0);
    test.cluster.kill9_router(1);
    let summary = wait_for_summary(&client, "the other nodes lead", |summary| {
        has_notice(summary, "under_replicated") && summary.totals.unwrap().partitions_without_leader == 0
    })
    .await;
    let silent = summary.notices.iter().find(|notice| notice.code == "node_silent").unwrap();
    assert!(silent.remedy.contains(&format!("flotilla ctl replace {lost}")), "{silent:?}");
    assert_eq!(request_counts(&summary)[1], 3);

    // A frozen process keeps its connections open, so calls to it end only by their timeout.
    test.cluster.pause(1).unwrap();
    let summary =
        wait_for_summary(&client, "the quorum is lost", |summary| has_notice(summary, "quorum_lost")).await;
    assert_eq!(summary.notices[0].severity(), v1::Severity::Critical);
    assert!(has_notice(&summary, "meta_quorum_lost"));
    assert_eq!(summary.totals.unwrap().partitions_without_leader, u64::from(PARTITIONS));
    let request = v1::PartitionsRequest { collection: COLLECTION.into(), partition: 0 };
    for partition in client.partitions(request).await.unwrap().partitions {
        let states = partition.replicas.iter().map(v1::ReplicaDetail::state);
        assert_eq!(
            states.filter(|state| *state == v1::ReplicaState::Unavailable).count(),
            2,
            "{partition:?}"
        );
    }

    test.cluster.resume(1).unwrap();
    test.cluster.restart(0).await.unwrap();
    // The free space belongs to the machine that runs the test.
    wait_for_summary(&client, "the notices end", |summary| {
        summary.notices.iter().all(|notice| notice.code == "disk_low")
    })
    .await;
}
