//! Test fixture: complete replicas with real files. Each Raft group has one voter.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use flotilla_log;
use flotilla_model::ids::{CollectionId, Epoch, NodeId, PartitionId};
use flotilla_model::key_set::KeySet;
use flotilla_model::placement::{CollectionPlacement, Partition, PlacementMap};
use flotilla_model::record::Record;
use flotilla_model::schema::{CollectionSpec, Distance, Hnsw, IndexKind, Strategy, VectorSpec};
use flotilla_raft::peers::Peers;
use uuid::Uuid;

use super::freshness::{Consistency, ReadFreshness};
use super::registry::Registry;
use super::*;

pub const SELF: NodeId = NodeId(1);
pub const COLLECTION: CollectionId = CollectionId::from_u128(5);
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);
pub const FRESH: ReadFreshness =
    ReadFreshness { consistency: Consistency::Linearizable, log_index_min: 0, timeout: TEST_TIMEOUT };

/// Maximum number of vectors of a partition that wait for their index.
pub const BACKLOG_MAX: usize = 150;

/// Returns the ownership of all keys. Every partition uses it, because these tests choose the partition of
/// each record.
pub fn all_keys() -> Ownership {
    Ownership {
        epoch: Epoch(1),
        area: KeySet::of(&Strategy::ConsistentHash, 0..1024),
        ..Ownership::default()
    }
}

/// Returns the terms of a linearizable read that can see every key of a partition.
pub fn linearizable_terms() -> ReadTerms<'static> {
    static ALL_KEYS: LazyLock<Ownership> = LazyLock::new(all_keys);
    ReadTerms { at: 0, fresh: FRESH, ownership: &ALL_KEYS }
}

/// The log and the replicas of a node.
pub struct ReplicaTestNode {
    pub lanes: Arc<Lanes>,
    pub registry: Arc<Registry>,
    pub permits: worker::WorkPermits,
    pub resources: Arc<ResourceLimits>,
    pub query_cache: Arc<QueryCache>,
}

pub fn placement(partitions: u64) -> PlacementMap {
    let vector = VectorSpec::new(2, Distance::Cosine, IndexKind::Hnsw(Hnsw::default()));
    let spec = CollectionSpec {
        name: "c".into(),
        vectors: [("default".into(), vector)].into(),
        partitions: partitions as u32,
        ..Default::default()
    };
    let partitions = (1..=partitions).map(|id| Partition::new(PartitionId(id), vec![SELF])).collect();
    let collection = CollectionPlacement {
        spec,
        id: COLLECTION,
        epoch: Epoch(1),
        partitions,
        slots: vec![0; 1024].into(),
        slot_move: None,
        replacements: Default::default(),
        tenancy: None,
    };
    PlacementMap { epoch: Epoch(1), collections: [collection].into(), ..Default::default() }
}

fn log_options() -> flotilla_log::Options {
    flotilla_log::Options { lanes: 2, segment_bytes: 64 << 10, ..flotilla_log::Options::default() }
}

impl ReplicaTestNode {
    /// Opens the data in `dir`, with partitions 1 to `partitions`.
    pub async fn open(dir: &Path, partitions: u64) -> ReplicaTestNode {
        ReplicaTestNode::open_with(dir, partitions, worker::Options::default()).await
    }

    pub async fn open_with(dir: &Path, partitions: u64, worker: worker::Options) -> ReplicaTestNode {
        let node = ReplicaTestNode::empty(dir, worker);
        node.registry.mark_map_current();
        node.registry.reconcile(&placement(partitions), true).await;
        for replica in node.registry.serving() {
            // A replica that is found to be damaged never becomes ready.
            let ready = replica.group.wait_ready(TEST_TIMEOUT).await;
            assert!(ready.is_ok() || replica.quarantine_reason().is_some(), "{ready:?}");
        }
        node
    }

    /// Opens only the log, without a placement map.
    pub fn empty(dir: &Path, worker: worker::Options) -> ReplicaTestNode {
        ReplicaTestNode::with_limits(dir, worker, OpenLimits::default())
    }

    pub fn with_limits(dir: &Path, worker: worker::Options, open_limits: OpenLimits) -> ReplicaTestNode {
        let lanes = Lanes::open(&dir.join("log"), log_options()).unwrap().0;
        let resources = Arc::<ResourceLimits>::default();
        let permits = worker::WorkPermits::new(resources.clone());
        let query_cache = Arc::new(QueryCache::new(query_cache::Options::default(), resources.clone()));
        let shared = ReplicaContext {
            device: Arc::new(flotilla_index::Processor),
            store: store::Options {
                seal_rows: 50,
                graph_rows_min: 25,
                index_threads: 1,
                backlog_max: BACKLOG_MAX,
                ..Default::default()
            },
            home: flotilla_raft::NodeContext {
                peers: Arc::new(Peers::new(SELF, Uuid::nil(), Default::default())),
                throttle: Arc::default(),
                options: flotilla_raft::Options { heartbeat_ms: 80, ..Default::default() },
            },
            work_permits: permits.clone(),
            worker,
            recall: recall::RecallSampling::new(Duration::from_nanos(1)),
            query_cache: query_cache.clone(),
            resources: resources.clone(),
            quotas: Arc::default(),
            read_indexes: Arc::default(),
            patch_memory: Default::default(),
            open_limits,
        };
        let registry = Arc::new(Registry::new(dir.join("partitions"), lanes.clone(), shared));
        ReplicaTestNode { lanes, registry, permits, resources, query_cache }
    }

    pub async fn replica(&self, id: u64) -> Result<Arc<Replica>, ApiError> {
        let found = self.registry.replica(PartitionId(id), Epoch(1), TEST_TIMEOUT).await?;
        Ok(found.unwrap())
    }

    pub async fn close(self) {
        self.registry.stop().await;
        self.lanes.close().await;
    }
}

pub async fn upsert(replica: &Replica, keys: std::ops::Range<u64>) -> Result<WriteResult, ApiError> {
    let record = |key: u64| Record::new(key).field("n", key as i64).vector("default", vec![key as f32, 1.0]);
    replica
        .write(None, WriteOperation::Upsert(keys.map(record).collect::<Vec<_>>().into(), None), &all_keys())
        .await
}

/// Waits until the group has stopped because of a quarantine.
pub async fn wait_stopped(replica: &Replica) {
    let stopped = async {
        while replica.group.propose(bytes::Bytes::new()).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, stopped).await.unwrap();
}
