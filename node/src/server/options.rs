//! The settings of a node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_index::{Device, Processor};
use flotilla_meta::growth::GrowthThresholds;
use flotilla_meta::{autoscale, healing};
use flotilla_model::ids::NodeId;
use flotilla_model::placement::{Node as Member, NodeKind};
use flotilla_model::tenant::ClassLimits;
use flotilla_security::ClusterTrust;
use flotilla_storage::vector_cache;

use super::join::Bootstrap;
use crate::partition::closing::OpenLimits;
use crate::partition::{divergence, lag, query_cache};
use crate::service::CollectionDefaults;
use crate::{objects, resources, worker};

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct Options {
    /// Data folder; created if it is missing.
    pub data_dir: PathBuf,
    /// Address for routers: `host:port`, or `inproc` for a router in the same process.
    pub address: String,
    /// Cluster settings. `None`: the node runs alone.
    pub cluster: Option<ClusterOptions>,
    /// Number of cores for reads and background work (at least 1).
    pub threads: usize,
    /// Computes scans and the matrix products of index builds (default: the processor).
    pub device: Arc<dyn Device>,
    /// Addresses (`host:port`) of the [builders](crate::builders).
    pub builders: Vec<String>,
    /// Write-ahead log.
    pub log: flotilla_log::Options,
    /// Partition stores.
    pub store: flotilla_storage::store::Options,
    /// The object store for sealed segments.
    pub objects: objects::Options,
    /// Raft groups.
    pub raft: flotilla_raft::Options,
    /// Measurement of the replication lag, and the default limit for bounded reads.
    pub lag: lag::Options,
    /// Background work of the partitions.
    pub worker: worker::Options,
    /// Interval at which each replica compares one search of each vector with an exact search, to measure
    /// recall. Zero disables it.
    pub recall_interval: Duration,
    /// When replicas close.
    pub open_limits: OpenLimits,
    /// Comparison of replicas by digest.
    pub divergence: divergence::Options,
    /// Partitions, replicas and index of new collections that do not specify them.
    pub defaults: CollectionDefaults,
    /// Sizes at which a collection gets more partitions.
    pub growth: GrowthThresholds,
    /// Thresholds for the recommended number of shard nodes.
    pub autoscale: autoscale::Options,
    /// When the cluster moves replicas by itself.
    pub healing: healing::Options,
    /// Batch sizes of slot moves.
    pub slots: worker::slot_moves::MoveLimits,
    /// Memory limit and disk reserve.
    pub resources: resources::Options,
    /// Size and lifetime of cached search results.
    pub query_cache: query_cache::Options,
    /// Cache for vectors that stay on disk, at most 1/8 of the memory limit. The first node of a process
    /// configures it.
    pub vector_cache: vector_cache::Options,
    /// Whether to memory-map sealed files instead of reading them into memory (default true). Applies to the
    /// whole process.
    pub is_mmap_enabled: bool,
    /// Limits per tenant class for the whole cluster. `None` keeps the present limits.
    pub tenant_classes: Option<ClassLimits>,
}

/// Cluster settings of a node.
#[derive(Clone, Debug, Default)]
pub struct ClusterOptions {
    /// Address for other nodes, as `host:port`.
    pub peer_address: String,
    /// Peer addresses (`host:port`) of existing members. With an empty list, a new folder bootstraps a
    /// cluster.
    pub seeds: Vec<String>,
    /// Availability zone; may be empty.
    pub zone: String,
    /// Relative share of the replicas, above 0; 0 counts as 1.
    pub weight: f64,
    /// Whether the node holds only learners (role `replica`).
    pub is_replica: bool,
    /// Ordinal within its StatefulSet.
    pub ordinal: Option<u32>,
    /// How long a new node retries to join (default 0: it calls each seed once).
    pub join_timeout: Duration,
    /// Whether a new node with seeds may create a cluster.
    pub bootstrap: Bootstrap,
    /// Key and certificates for calls between members. Default: neither.
    pub trust: ClusterTrust,
}

impl Options {
    /// Default options for a folder; uses all cores.
    pub fn new(data_dir: PathBuf) -> Options {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Options {
            data_dir,
            address: "inproc".to_owned(),
            cluster: None,
            threads,
            device: Arc::new(Processor),
            builders: Vec::new(),
            // Entries are applied as soon as they are durable, so the log needs little cache.
            log: flotilla_log::Options { cache_bytes: 8 << 20, ..flotilla_log::Options::default() },
            store: flotilla_storage::store::Options { index_threads: threads, ..Default::default() },
            objects: objects::Options::default(),
            raft: flotilla_raft::Options::default(),
            lag: lag::Options::default(),
            worker: worker::Options::default(),
            recall_interval: Duration::from_secs(30),
            open_limits: OpenLimits::default(),
            divergence: divergence::Options::default(),
            defaults: CollectionDefaults::default(),
            growth: GrowthThresholds::default(),
            autoscale: autoscale::Options::default(),
            healing: healing::Options::default(),
            slots: worker::slot_moves::MoveLimits::default(),
            resources: resources::Options::default(),
            query_cache: query_cache::Options::default(),
            vector_cache: vector_cache::Options::default(),
            is_mmap_enabled: true,
            tenant_classes: None,
        }
    }

    pub(super) fn member(&self, uuid: uuid::Uuid, id: NodeId) -> Member {
        let mut member = Member::new(id, uuid, self.address.clone());
        if let Some(cluster) = &self.cluster {
            member.peer_address = cluster.peer_address.clone();
            member.zone = cluster.zone.clone();
            member.weight = if cluster.weight > 0.0 { cluster.weight } else { 1.0 };
            member.role = if cluster.is_replica { NodeKind::Replica } else { NodeKind::Shard };
            member.ordinal = cluster.ordinal;
        }
        member
    }
}
