//! A node handles a placement map that may be older than its replicas.

use flotilla_env::fs;
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::PlacementMap;
use flotilla_model::tenant::{Isolation, Tenancy, TenantClass};
use flotilla_test_env::{Disk, PowerCut};

use crate::partition::test_node::{ReplicaTestNode, TEST_TIMEOUT, linearizable_terms, placement, upsert};
use crate::worker;

/// After a restart, the first map is that of the last checkpoint. It may lack a collection that was created
/// and written to since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_map_removes_no_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    upsert(&node.replica(1).await.unwrap(), 0..10).await.unwrap();
    node.close().await;

    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    node.registry.reconcile(&PlacementMap::default(), false).await;
    node.registry.reconcile(&placement(1), true).await;
    let replica = node.replica(1).await.unwrap();
    replica.group().wait_ready(TEST_TIMEOUT).await.unwrap();
    assert_eq!(replica.count(None, linearizable_terms()).await.unwrap().0, 10);
    node.registry.reconcile(&PlacementMap::default(), true).await;
    assert_eq!(std::fs::read_dir(dir.path().join("partitions")).unwrap().count(), 0);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_determines_the_folder_after_an_interrupted_removal() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("partitions/1.dropped")).unwrap();
    let node = ReplicaTestNode::empty(dir.path(), worker::Options::default());
    let class = TenantClass::Default;
    let isolation = Isolation::Storage;
    let tenancy = Tenancy { tenant: "acme".into(), class, isolation, limits: class.limits(), is_full: false };
    let mut map = placement(1);
    map.collections.first_mut().unwrap().tenancy = Some(tenancy);
    node.registry.reconcile(&map, true).await;
    assert_eq!(node.registry.folder_of(PartitionId(1)), dir.path().join("tenants/acme/1"));
    assert!(dir.path().join("tenants/acme/1").exists() && !dir.path().join("partitions/1.dropped").exists());
    node.close().await;
}

/// Cuts the power at each sync during the removal of a replica. With a map from before the removal, the node
/// must find the replica either complete or absent. It must never find it without its log, which contains the
/// acknowledged writes and the votes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_replica_never_reopens_without_log() {
    for (sync, is_done) in (1..).flat_map(|sync| [(sync, false), (sync, true)]) {
        let disk = Disk::mount("/simulated/given-up", sync);
        let node = ReplicaTestNode::open(disk.root(), 2).await;
        upsert(&node.replica(2).await.unwrap(), 0..10).await.unwrap();
        disk.stop_at_sync(sync, is_done);
        node.registry.reconcile(&placement(1), true).await;
        let is_complete = disk.stopped_at().is_none();
        disk.cut_power(PowerCut::Clean);
        node.close().await;

        let node = ReplicaTestNode::empty(disk.root(), worker::Options::default());
        node.registry.reconcile(&placement(2), false).await;
        for replica in node.registry.serving().iter().filter(|replica| replica.id().0 == 2) {
            replica.group().wait_ready(TEST_TIMEOUT).await.unwrap();
            let found = replica.count(None, linearizable_terms()).await.unwrap().0;
            assert_eq!(found, 10, "sync {sync}, done: {is_done}");
        }
        node.registry.reconcile(&placement(1), true).await;
        assert_eq!(fs::read_dir(&disk.root().join("partitions")).unwrap(), ["1"]);
        assert!(!node.lanes.groups().contains(&2), "its log was not removed");
        node.close().await;
        disk.remove();
        if is_complete {
            assert!(sync > 2, "the test covers the syncs of the folder and of the log");
            return;
        }
    }
}
