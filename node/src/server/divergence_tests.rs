//! Three replicas stay equal under concurrent writes. If one skips a delete that it acknowledged, the leader
//! detects the difference, and the replica is rebuilt.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use flotilla_model::filter::{Filter, text};
use flotilla_model::patch::Patch;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::{Key, Record, Value};
use flotilla_model::schema::CollectionSpec;
use flotilla_port::{PortKind, PortLimits, Ports};
use flotilla_storage::test_data::TestRandom;
use tokio::net::TcpListener;

use super::*;
use crate::machine::RequestId;
use crate::machine::command::{UpsertConditions, WriteCondition};
use crate::partition::freshness::{Consistency, ReadFreshness};
use crate::partition::{ReadTerms, Replica, WriteOperation};

const TIMEOUT: Duration = Duration::from_secs(60);
const LINEARIZABLE: ReadFreshness =
    ReadFreshness { consistency: Consistency::Linearizable, log_index_min: 0, timeout: TIMEOUT };

struct Cluster {
    _dirs: Vec<tempfile::TempDir>,
    nodes: Vec<Arc<Node>>,
}

async fn start(dir: &std::path::Path, seeds: &[SocketAddr]) -> (Arc<Node>, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut options = Options::new(dir.to_owned());
    options.threads = 2;
    options.log.lanes = 1;
    options.log.segment_bytes = 1 << 20;
    options.raft.heartbeat_ms = 150;
    options.divergence.every = Duration::ZERO;
    options.cluster = Some(ClusterOptions {
        peer_address: address.to_string(),
        seeds: seeds.iter().map(ToString::to_string).collect(),
        join_timeout: TIMEOUT,
        ..Default::default()
    });
    let node = Arc::new(Node::open(options).await.unwrap());
    let routes = node.guarded_peer_routes();
    let port = Ports::new(PortLimits::default()).unwrap().port(PortKind::PEERS);
    task::spawn(
        async move { port.listen(listener, routes.into_axum_router(), std::future::pending()).await },
    );
    node.wait_ready(TIMEOUT).await.unwrap();
    (node, address)
}

/// Repeats `attempt` until it returns a value.
async fn eventually<T, F: Future<Output = Option<T>>>(description: &str, attempt: impl Fn() -> F) -> T {
    let attempts = async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            clock::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.unwrap_or_else(|_| panic!("timeout: {description}"))
}

impl Cluster {
    /// Starts three nodes and creates a collection of one partition with a replica on each.
    async fn new() -> Cluster {
        let dirs: Vec<tempfile::TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let (first, seed) = start(dirs[0].path(), &[]).await;
        let mut nodes = vec![first];
        for dir in &dirs[1..] {
            nodes.push(start(dir.path(), &[seed]).await.0);
        }
        let spec =
            CollectionSpec { name: "c".into(), partitions: 1, replication_factor: 3, ..Default::default() };
        let node_refs = &nodes;
        let spec = &spec;
        eventually("a collection of three replicas", || async move {
            let leader = node_refs.iter().find(|node| node.meta.group().is_leader())?;
            if leader.meta.reachable_nodes().len() < 3 {
                return None;
            }
            leader.meta.create(spec.clone(), None).await.ok()
        })
        .await;
        Cluster { _dirs: dirs, nodes }
    }

    /// Returns the leader of the partition and its replica, once all three replicas serve.
    async fn leader(&self) -> (Arc<Node>, Arc<Replica>) {
        let find = || async {
            let serving: Vec<_> =
                self.nodes.iter().filter_map(|node| node.registry.serving().pop()).collect();
            let index = serving.iter().position(|replica| replica.group().is_leader())?;
            let is_complete = serving.len() == 3 && serving[index].group().members().voters().len() == 3;
            is_complete.then(|| (self.nodes[index].clone(), serving[index].clone()))
        };
        eventually("a leader of three replicas", find).await
    }

    async fn write(&self, write: impl Fn() -> WriteOperation) {
        eventually("a write", || async {
            let (_, replica) = self.leader().await;
            replica.write(None, write(), &replica.ownership()).await.ok()
        })
        .await;
    }

    /// Waits until all three replicas have equal digests.
    async fn wait_equal(&self) {
        eventually("three equal replicas", || async {
            let (_, replica) = self.leader().await;
            let comparison = replica.compare_digests(true, Duration::from_secs(5)).await.ok()?;
            (comparison.digests.len() == 3 && comparison.is_equal()).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divergent_replica_is_detected_and_rebuilt() {
    let cluster = Cluster::new().await;
    cluster
        .write(|| WriteOperation::Upsert((0..50_u64).map(Record::new).collect::<Vec<_>>().into(), None))
        .await;
    cluster.wait_equal().await;
    for (round, is_leader) in [(1, false), (2, true)] {
        let leader_id = cluster.leader().await.0.id();
        let divergent = cluster.nodes.iter().find(|other| (other.id() == leader_id) == is_leader).unwrap();
        divergent.registry.serving()[0].lose_record(10 + round);
        cluster.write(|| WriteOperation::Delete(vec![Key::Number(round)])).await;
        // The leader may have changed: ask the current one.
        eventually("a detected difference", || async {
            let (node, leader) = cluster.leader().await;
            for deep in [false, true] {
                let comparison = leader.compare_digests(deep, TIMEOUT).await.ok()?;
                assert_eq!(comparison.divergent(), [divergent.id()], "{comparison:?}");
            }
            node.divergence_checker.check_partition(&leader, leader.group().replica_nodes()).await.ok()?;
            let quarantined = divergent.registry.quarantined();
            assert!(quarantined[0].1.contains("differs from the other replicas"), "{quarantined:?}");
            let result = divergent.registry.replica(leader.id(), Default::default(), TIMEOUT).await;
            assert!(matches!(result, Err(ApiError::DataLoss(_))));
            Some(())
        })
        .await;
        let counted =
            |node: &Arc<Node>| node.divergence_checker.divergences().unwrap().with_label_values(&["1"]).get();
        assert_eq!(cluster.nodes.iter().map(counted).sum::<u64>(), round);
        cluster.wait_equal().await;
        assert!(divergent.registry.quarantined().is_empty(), "the replica is rebuilt");
        let count = eventually("a count", || async {
            let (_, replica) = cluster.leader().await;
            let read_terms = ReadTerms { at: 0, fresh: LINEARIZABLE, ownership: &replica.ownership() };
            replica.count(None, read_terms).await.ok()
        })
        .await;
        assert_eq!(count.0, 50 - round);
    }
    for node in &cluster.nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_program_cannot_recover_an_old_copy() {
    let cluster = Cluster::new().await;
    let peers = &cluster.nodes[1].peers;
    let first = cluster.nodes[0].id();
    let to = Some(peers.recipient(first, flotilla_model::ids::META_GROUP));
    let request = flotilla_proto::peer::ContactRequest { to, seen: None, wants_logs: true };
    let status = peers.peer(first).unwrap().contact(request).await.unwrap_err();
    assert!(status.message().contains("upgrade the node"), "{status}");
    for node in &cluster.nodes {
        node.stop().await;
    }
}

/// A write of the field `n`. All filters select the records with `n < 3`.
#[derive(Clone, Copy, Debug)]
enum ModelWrite {
    Upsert(u64, i64),
    UpsertMatching(u64, i64),
    PatchIf(u64, i64),
    PatchMatching(i64),
    DeleteMatching,
}

impl ModelWrite {
    const KEYS: u64 = 6;

    fn random(rng: &mut TestRandom) -> ModelWrite {
        let key = rng.below(ModelWrite::KEYS as usize) as u64;
        let n = rng.below(5) as i64;
        match rng.below(8) {
            0 => ModelWrite::DeleteMatching,
            1 => ModelWrite::PatchMatching(n),
            2 | 3 => ModelWrite::UpsertMatching(key, n),
            4 => ModelWrite::PatchIf(key, n),
            _ => ModelWrite::Upsert(key, n),
        }
    }

    fn operation(self) -> WriteOperation {
        // With a filter of this size, the replicas test small rows themselves, and leave large ones to the
        // leader.
        let mut filters = vec![text::parse(&format!("absent = '{}'", "x".repeat(200))).unwrap(); 20];
        filters.push(text::parse("n < 3").unwrap());
        let filter = Filter::Any(filters);
        let records = |key: u64, n: i64| {
            vec![Record::new(key).field("n", n).field("text", "x".repeat(key as usize * 1_000))]
        };
        match self {
            ModelWrite::Upsert(key, n) => WriteOperation::Upsert(records(key, n).into(), None),
            ModelWrite::UpsertMatching(key, n) => {
                let conditions = UpsertConditions {
                    by_row: vec![WriteCondition::Any],
                    filter: Some(filter),
                    ..Default::default()
                };
                WriteOperation::Upsert(records(key, n).into(), Some(conditions))
            }
            ModelWrite::PatchIf(key, n) => {
                let options = PatchOptions { condition: Some(filter), change: None };
                WriteOperation::Patch(vec![Patch::new(key).set("n", n)], options, Default::default())
            }
            ModelWrite::PatchMatching(n) => {
                WriteOperation::PatchMatching(filter, Patch::new(0).set("n", n).edit)
            }
            ModelWrite::DeleteMatching => WriteOperation::DeleteFilter(filter),
        }
    }

    /// Returns the number of affected records.
    fn apply(self, model: &mut BTreeMap<u64, i64>) -> u64 {
        let matches = model.values().filter(|n| **n < 3).count() as u64;
        match self {
            ModelWrite::UpsertMatching(key, _) if model.get(&key).is_some_and(|n| *n >= 3) => return 0,
            ModelWrite::PatchIf(key, _) if model.get(&key).is_none_or(|n| *n >= 3) => return 0,
            ModelWrite::Upsert(key, n) | ModelWrite::UpsertMatching(key, n) | ModelWrite::PatchIf(key, n) => {
                model.insert(key, n);
                return 1;
            }
            ModelWrite::PatchMatching(new) => model.values_mut().filter(|n| **n < 3).for_each(|n| *n = new),
            ModelWrite::DeleteMatching => model.retain(|_, n| *n >= 3),
        }
        matches
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_with_filters_have_the_results_of_their_log_order() {
    let cluster = &Cluster::new().await;
    let clients = (1..=6).map(|client| async move {
        let mut rng = TestRandom::new(client);
        let mut history = Vec::new();
        for serial in 1..=30 {
            let write = ModelWrite::random(&mut rng);
            let request = Some(RequestId::new(client, serial));
            let result = eventually("a write", || async move {
                let (_, replica) = cluster.leader().await;
                replica.write(request, write.operation(), &replica.ownership()).await.ok()
            })
            .await;
            history.push((result.log_index, write, result.affected));
            if serial == 4 * client {
                // The writes of the other clients are between their evaluation and their reply.
                let _ = cluster.leader().await.1.group().transfer_to_best_follower().await;
            }
        }
        history
    });
    let mut history = futures::future::join_all(clients).await.concat();
    history.sort_by_key(|(log_index, ..)| *log_index);
    let mut model = BTreeMap::new();
    for (log_index, write, affected) in history {
        assert_eq!(affected, write.apply(&mut model), "{write:?} at log index {log_index}");
    }
    cluster.wait_equal().await;
    for node in &cluster.nodes {
        let view = node.registry.serving()[0].store.view();
        for key in 0..ModelWrite::KEYS {
            let row = view.copy_of(&Key::Number(key).to_bytes()).unwrap();
            let n = row.and_then(|row| row.decode().unwrap().remove("n"));
            assert_eq!(n, model.get(&key).copied().map(Value::Int), "key {key}");
        }
        node.stop().await;
    }
}
