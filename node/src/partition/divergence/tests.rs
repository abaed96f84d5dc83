//! Tests the comparison of replicas: the verdict, and the quarantine of divergent replicas.

use std::collections::BTreeMap;

use flotilla_model::record::Key;
use flotilla_storage::quarantine::QUARANTINE_FILE;

use super::*;
use crate::partition::WriteOperation;
use crate::partition::test_node::{
    FRESH, ReplicaTestNode, SELF, TEST_TIMEOUT, all_keys, linearizable_terms, upsert, wait_stopped,
};

fn comparison(leader: u64, digests: &[(u64, &str)]) -> DigestComparison {
    let digest = |(node, digest): &(u64, &str)| match *digest {
        "" => (NodeId(*node), Err("gone".to_owned())),
        digest => (NodeId(*node), Ok(digest.to_owned())),
    };
    DigestComparison {
        digests: digests.iter().map(digest).collect(),
        ..DigestComparison::new(9, NodeId(leader))
    }
}

#[test]
fn divergence_is_decided_by_majority_or_leader() {
    let divergent = |leader, digests: &[(u64, &str)]| -> Vec<u64> {
        comparison(leader, digests).divergent().into_iter().map(|node| node.0).collect()
    };
    assert_eq!(divergent(1, &[(1, "a"), (2, "a"), (3, "a")]), [0; 0]);
    assert_eq!(divergent(1, &[(1, "a"), (2, "a"), (3, "b")]), [3]);
    assert_eq!(divergent(3, &[(1, "a"), (2, "a"), (3, "b")]), [3], "the leader can be divergent too");
    assert_eq!(divergent(2, &[(1, "a"), (2, "b")]), [1]);
    assert_eq!(divergent(2, &[(1, "a"), (2, "b"), (3, "c")]), [1, 3]);
    assert_eq!(divergent(2, &[(1, "a"), (2, "b"), (3, "a"), (4, "b")]), [1, 3]);
    assert_eq!(divergent(1, &[(1, "a"), (2, ""), (3, "b")]), [3], "replicas without an answer have no vote");
    assert_eq!(
        divergent(1, &[(1, ""), (2, "a"), (3, "b")]),
        [0; 0],
        "without a majority and a leader there is no verdict"
    );
    assert!(comparison(1, &[(1, "a"), (2, "a")]).is_equal());
    assert!(!comparison(1, &[(1, "a"), (2, "")]).is_equal(), "a missing answer is not equality");
}

async fn count(test_node: &ReplicaTestNode, id: u64) -> u64 {
    test_node.replica(id).await.unwrap().count(None, linearizable_terms()).await.unwrap().0
}

/// Answer of a fake replica; `None` returns the digest of the real one.
type FakeDigest = Option<Result<&'static str, &'static str>>;

/// Fake replicas of a partition that this node leads.
struct FakeReplicas {
    replica: Arc<Replica>,
    digests: BTreeMap<NodeId, FakeDigest>,
    requests: Mutex<Vec<(NodeId, DigestQuery)>>,
}

impl FakeReplicas {
    fn new(replica: &Arc<Replica>, digests: &[(u64, FakeDigest)]) -> Arc<FakeReplicas> {
        let digests = digests.iter().map(|(node, digest)| (NodeId(*node), *digest)).collect();
        Arc::new(FakeReplicas { replica: replica.clone(), digests, requests: Mutex::default() })
    }

    /// Returns the divergent replicas that received the majority's digest, as (node, majority).
    fn notified(&self) -> Vec<(NodeId, String)> {
        let requests = self.requests.lock();
        requests.iter().filter_map(|(node, query)| Some((*node, query.majority.clone()?))).collect()
    }
}

#[tonic::async_trait]
impl DigestSource for FakeReplicas {
    async fn request_digest(&self, node: NodeId, query: DigestQuery) -> Result<DigestResponse, ApiError> {
        self.requests.lock().push((node, query.clone()));
        match self.digests[&node] {
            None => self.replica.report_digest(query.index, query.deep, "").await,
            Some(Ok(digest)) => Ok(DigestResponse { digest: digest.to_owned(), ..Default::default() }),
            Some(Err(reason)) => Err(ApiError::Unavailable(reason.to_owned())),
        }
    }
}

fn start_checker(test_node: &ReplicaTestNode, others: &Arc<FakeReplicas>) -> DivergenceChecker {
    DivergenceChecker::new(test_node.registry.clone(), others.clone(), Options::default())
}

fn counted(checker: &DivergenceChecker) -> u64 {
    checker.divergences().unwrap().with_label_values(&["1"]).get()
}

fn holders(n: u64) -> Vec<NodeId> {
    (1..=n).map(NodeId).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_replicas_are_compared_again_only_after_write() {
    let dir = tempfile::tempdir().unwrap();
    let test_node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = test_node.replica(1).await.unwrap();
    upsert(&replica, 0..120).await.unwrap();
    let others = FakeReplicas::new(&replica, &[(2, None), (3, None)]);
    let checker = start_checker(&test_node, &others);
    for _ in 0..3 {
        assert_eq!(checker.check_partition(&replica, holders(3)).await.unwrap(), []);
    }
    assert_eq!((others.requests.lock().len(), counted(&checker)), (2, 0));
    upsert(&replica, 0..1).await.unwrap();
    checker.check_partition(&replica, holders(3)).await.unwrap();
    assert_eq!(others.requests.lock().len(), 4);
    // A single replica has no others to compare with, so nothing is proposed.
    let written = upsert(&replica, 0..1).await.unwrap();
    checker.check_partition(&replica, holders(1)).await.unwrap();
    assert_eq!(replica.store.view().at, written.log_index);
    test_node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divergent_replica_is_counted_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let test_node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = test_node.replica(1).await.unwrap();
    upsert(&replica, 0..20).await.unwrap();
    let others =
        FakeReplicas::new(&replica, &[(2, None), (3, Some(Ok("bad"))), (4, Some(Err("it is down")))]);
    let checker = start_checker(&test_node, &others);
    let reported = checker.check_partition(&replica, holders(4)).await.unwrap();
    let digest = replica.store.digest().to_string();
    assert_eq!((counted(&checker), reported), (1, vec![NodeId(3)]));
    assert_eq!(others.notified(), [(NodeId(3), digest)]);
    assert_eq!(replica.quarantine_reason(), None);
    test_node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divergent_leader_stays_quarantined_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let test_node = ReplicaTestNode::open(dir.path(), 2).await;
    let replica = test_node.replica(1).await.unwrap();
    upsert(&replica, 0..20).await.unwrap();
    let others = FakeReplicas::new(&replica, &[(2, Some(Ok("good"))), (3, Some(Ok("good")))]);
    let checker = start_checker(&test_node, &others);
    let reported = checker.check_partition(&replica, holders(3)).await.unwrap();
    assert_eq!(reported, [NodeId(1)]);
    assert!(replica.quarantine_reason().unwrap().contains("differs from the other replicas"));
    // A quarantined replica rejects every request, the registry does not return it, and its group stops.
    for result in [
        upsert(&replica, 0..1).await.map(drop),
        replica.count(None, linearizable_terms()).await.map(drop),
        replica.view_at(3, FRESH).await.map(drop),
        replica.digest_at(3, false).await.map(drop),
        test_node.replica(1).await.map(drop),
    ] {
        assert!(
            matches!(&result, Err(ApiError::DataLoss(reason)) if reason.contains("rebuilt")),
            "{result:?}"
        );
    }
    wait_stopped(&replica).await;
    assert_eq!(test_node.registry.serving().len(), 1, "the other partition serves");
    upsert(&test_node.replica(2).await.unwrap(), 0..1).await.unwrap();
    drop((replica, checker, others));
    test_node.close().await;

    let test_node = ReplicaTestNode::open(dir.path(), 2).await;
    assert!(matches!(test_node.replica(1).await, Err(ApiError::DataLoss(_))));
    assert_eq!(test_node.registry.quarantined()[0].0, PartitionId(1));
    assert_eq!(count(&test_node, 2).await, 1);
    test_node.close().await;
    // An operator can lift the quarantine by hand.
    std::fs::remove_file(dir.path().join("partitions/1").join(QUARANTINE_FILE)).unwrap();
    let test_node = ReplicaTestNode::open(dir.path(), 2).await;
    assert_eq!(count(&test_node, 1).await, 20);
    test_node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_minority_digest_quarantines_itself() {
    let dir = tempfile::tempdir().unwrap();
    let test_node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = test_node.replica(1).await.unwrap();
    let comparison = replica.compare_digests(false, TEST_TIMEOUT).await.unwrap();
    let own = comparison.digests[&SELF].clone().unwrap();
    replica.digest_or_quarantine(comparison.index, false, "").await.unwrap();
    replica.digest_or_quarantine(comparison.index, false, &own).await.unwrap();
    assert_eq!(replica.quarantine_reason(), None);
    assert!(test_node.registry.quarantined().is_empty());
    let digest = replica.digest_or_quarantine(comparison.index, false, "other").await.unwrap();
    assert_eq!(digest.to_string(), own, "it still returns its digest");
    assert!(replica.quarantine_reason().is_some());
    assert!(test_node.registry.serving().is_empty());
    test_node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deep_digest_is_stable_during_writes() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let mut deep = Vec::new();
    for dir in &dirs {
        let test_node = ReplicaTestNode::open(dir.path(), 1).await;
        let replica = test_node.replica(1).await.unwrap();
        upsert(&replica, 0..120).await.unwrap();
        replica.write(None, WriteOperation::Delete(vec![Key::Number(3)]), &all_keys()).await.unwrap();
        let comparison = replica.compare_digests(true, TEST_TIMEOUT).await.unwrap();
        upsert(&replica, 0..50).await.unwrap();
        let digest = comparison.digests[&SELF].clone().unwrap();
        let again = replica.digest_at(comparison.index, true).await.unwrap();
        assert_eq!(again.to_string(), digest, "the digest of the earlier state");
        assert_ne!(replica.digest_at(comparison.index, false).await.unwrap(), again);
        let unknown = replica.digest_at(comparison.index - 1, false).await.unwrap_err();
        assert!(matches!(unknown, ApiError::Aborted(_)), "{unknown:?}");
        deep.push((comparison.index, digest));
        test_node.close().await;
    }
    assert_eq!(deep[0], deep[1], "equal logs result in equal digests");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn injected_divergence_is_detected() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let test_nodes =
        [ReplicaTestNode::open(dirs[0].path(), 1).await, ReplicaTestNode::open(dirs[1].path(), 1).await];
    let [one, other] = [test_nodes[0].replica(1).await.unwrap(), test_nodes[1].replica(1).await.unwrap()];
    for replica in [&one, &other] {
        upsert(replica, 0..20).await.unwrap();
    }
    other.lose_record(8);
    for replica in [&one, &other] {
        let deleted =
            replica.write(None, WriteOperation::Delete(vec![Key::Number(7)]), &all_keys()).await.unwrap();
        assert_eq!(deleted.affected, 1);
    }
    for deep in [false, true] {
        let digests = [
            one.compare_digests(deep, TEST_TIMEOUT).await.unwrap(),
            other.compare_digests(deep, TEST_TIMEOUT).await.unwrap(),
        ];
        assert_eq!(digests[0].index, digests[1].index);
        assert_ne!(digests[0].digests, digests[1].digests);
    }
    for test_node in test_nodes {
        test_node.close().await;
    }
}
