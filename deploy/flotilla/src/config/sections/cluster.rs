//! Sections for the cluster: replication, placement, scaling and backups.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_backup::{Retention, Schedule};
use flotilla_node::meta::autoscale;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use crate::config::units::{GIB, UNLIMITED};

/// `raft.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Raft {
    /// Interval between a leader's heartbeats. The replicas elect a new leader after 5 to 6 intervals without
    /// one.
    #[default(400)]
    #[schemars(range(min = 50, max = 10_000), extend("unit" = "ms"))]
    pub heartbeat_ms: u64,
    /// Log entries per partition that a cluster node keeps for lagging replicas. Replicas further behind
    /// receive files.
    #[default(1_000)]
    #[schemars(range(max = 1_000_000), extend("unit" = "entries"))]
    pub entries_kept: u64,
}

/// `replication.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Replication {
    /// Whether `flotilla up` starts a member of a cluster; the same as cluster.enabled.
    pub enabled: bool,
    /// master: the node holds voting replicas. replica: the node only copies data and serves reads.
    pub(crate) role: ReplicationRole,
    /// Address for connections of other members, as ADDRESS:PORT. Default: server.bind with port 15003.
    pub bind_address: Option<String>,
    /// Member through which a new node joins, as HOST:PORT of its peer port.
    pub master_address: Option<String>,
    /// Default maximum lag behind the leader for bounded reads.
    #[default(5_000)]
    #[schemars(range(min = 1, max = 3_600_000), extend("unit" = "ms"))]
    pub max_lag_ms: u64,
    /// Interval at which a node measures the lag of its replicas.
    #[default(100)]
    #[schemars(range(min = 10, max = 60_000), extend("unit" = "ms"))]
    pub sync_interval_ms: u64,
    /// Interval at which the replicas of each partition are compared; 0 disables this.
    #[default(60)]
    #[schemars(range(max = 1_000_000), extend("unit" = "s"))]
    pub compare_seconds: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReplicationRole {
    #[default]
    Master,
    Replica,
}

/// `cluster.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Cluster {
    /// Whether `flotilla up` starts a member of a cluster, with the role in cluster.mode and
    /// replication.role.
    pub enabled: bool,
    /// Role of a cluster member: a shard node or a router.
    pub(crate) mode: ClusterMode,
    /// The shards. Routers and new shards connect to them. The first shard creates the cluster if no other
    /// one responds.
    #[schemars(extend("format" = "shards"))]
    pub shards: Option<String>,
    /// The entry of this node in cluster.shards: its id, or the name of its pod.
    pub shard_id: Option<String>,
    /// Router that returns the members through which a new node can join, as HOST:PORT.
    pub router_address: Option<String>,
    /// Partitions of new collections.
    pub sharding: Sharding,
    /// Default number of partitions of new collections; 0 starts with one.
    #[schemars(range(max = 256))]
    pub partitions: u32,
    /// Size at which a collection on a single node is split into 10 partitions, while it stays online. In a
    /// cluster, the number of partitions doubles when their mean size reaches it. Full vectors with clusters
    /// do not count. 0 disables this.
    #[default(10 * GIB)]
    #[schemars(range(max = UNLIMITED), extend("unit" = "bytes"))]
    pub grow_bytes: u64,
    /// Size of the data at which a single node recommends a cluster in its log; 0 disables this.
    #[default(100 * GIB)]
    #[schemars(range(max = UNLIMITED), extend("unit" = "bytes"))]
    pub advise_bytes: u64,
    /// Silence after which the replicas of a shard node are rebuilt on other nodes, and a read replica is
    /// removed; 0 disables both.
    #[default(300)]
    #[schemars(range(max = 2_592_000), extend("unit" = "s"))]
    pub heal_after_seconds: u64,
    /// Whether the cluster moves replicas and leaders to even out the bytes and the load of its shard nodes.
    #[default(true)]
    pub auto_balance: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ClusterMode {
    #[default]
    Shard,
    Router,
}

/// `cluster.sharding.*`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Sharding {
    /// Default partitioning of new collections. With range, a collection without split points starts with one
    /// partition.
    pub(crate) strategy: ShardingStrategy,
    /// Default number of replicas per partition; 0 uses one per node, up to 3, also when the cluster grows to
    /// 3 nodes.
    #[schemars(extend("enum" = [0, 1, 2, 3, 5]))]
    pub replication_factor: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ShardingStrategy {
    #[default]
    ConsistentHash,
    Range,
}

/// `autoscale.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Autoscale {
    /// How long a threshold must be exceeded before more shard nodes are recommended.
    #[default(180)]
    #[schemars(range(min = 10, max = 86_400), extend("unit" = "s"))]
    pub up_after_seconds: u64,
    /// How long the load must be low before one shard node less is recommended.
    #[default(1_800)]
    #[schemars(range(min = 60, max = 604_800), extend("unit" = "s"))]
    pub down_after_seconds: u64,
    /// CPU usage above which more shard nodes are recommended.
    #[default(70)]
    #[schemars(range(min = 1, max = 100), extend("unit" = "%"))]
    pub cpu_up_percent: u32,
    /// CPU usage below which fewer shard nodes are recommended, if no other threshold prevents it; 0 disables
    /// this.
    #[default(30)]
    #[schemars(range(max = 99), extend("unit" = "%"))]
    pub cpu_down_percent: u32,
    /// Memory usage above which more shard nodes are recommended.
    #[default(80)]
    #[schemars(range(min = 1, max = 100), extend("unit" = "%"))]
    pub memory_up_percent: u32,
    /// Disk usage above which more shard nodes are recommended.
    #[default(80)]
    #[schemars(range(min = 1, max = 100), extend("unit" = "%"))]
    pub disk_up_percent: u32,
    /// Maximum memory and disk usage that the remaining nodes may reach after the loss of one node.
    #[default(90)]
    #[schemars(range(min = 1, max = 100), extend("unit" = "%"))]
    pub fit_percent: u32,
    /// 99th percentile of the search latency on a node above which more shard nodes are recommended.
    #[default(50)]
    #[schemars(range(min = 1, max = 60_000), extend("unit" = "ms"))]
    pub p99_ms: u64,
    /// Waiting reads on a node above which more shard nodes are recommended.
    #[default(100)]
    #[schemars(range(min = 1, max = 1_000_000), extend("unit" = "reads"))]
    pub queue_depth: u64,
    /// Growth in records per second that counts as a bulk load. Its CPU usage and latency are ignored, and no
    /// node is removed.
    #[default(5_000)]
    #[schemars(range(min = 1, max = 1_000_000_000), extend("unit" = "records"))]
    pub bulk_per_second: u64,
    /// Voting replicas per node above which more shard nodes are recommended.
    #[default(64)]
    #[schemars(range(min = 1, max = 10_000), extend("unit" = "replicas"))]
    pub replicas_max: u64,
    /// Minimum recommended number of shard nodes. It is never below the number of replicas of a partition.
    #[default(1)]
    #[schemars(range(min = 1, max = 1_000), extend("unit" = "nodes"))]
    pub nodes_min: u32,
    /// Maximum recommended number of shard nodes.
    #[default(100)]
    #[schemars(range(min = 1, max = 1_000), extend("unit" = "nodes"))]
    pub nodes_max: u32,
}

impl Autoscale {
    /// Converts the thresholds to the units of the meta group.
    pub fn options(&self) -> autoscale::Options {
        autoscale::Options {
            up_after: Duration::from_secs(self.up_after_seconds),
            down_after: Duration::from_secs(self.down_after_seconds),
            cpu_up: f64::from(self.cpu_up_percent) / 100.0,
            cpu_down: f64::from(self.cpu_down_percent) / 100.0,
            memory_up: f64::from(self.memory_up_percent) / 100.0,
            disk_up: f64::from(self.disk_up_percent) / 100.0,
            usage_after_failure_max: f64::from(self.fit_percent) / 100.0,
            p99: Duration::from_millis(self.p99_ms),
            queue: self.queue_depth,
            bulk_per_second: self.bulk_per_second,
            replicas_max: self.replicas_max,
            nodes_min: self.nodes_min,
            nodes_max: self.nodes_max,
        }
    }
}

/// `backup.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Backup {
    /// Repository for the server's backups, such as s3://bucket/path or ./backups. Used by up and node.
    pub to: Option<String>,
    /// Time between two automatic backups; 0: only on request, in the console or the API.
    #[default(3_600)]
    #[schemars(range(max = 31_622_400), extend("unit" = "seconds"))]
    pub interval_seconds: u64,
    /// Whether to also store all changes every 4 s, for restore --at.
    pub continuous: bool,
    /// Limit for uploads; 0: none.
    #[schemars(range(max = 1_u64 << 40), extend("unit" = "bytes per second"))]
    pub bytes_per_second: u64,
    /// File with 64 hexadecimal digits: the key that encrypts the repository.
    #[schemars(extend("format" = "path"))]
    pub key_file: Option<PathBuf>,
    /// Certificates (PEM) of a private CA of the object store, in addition to those of the system.
    #[schemars(extend("format" = "path"))]
    pub ca_file: Option<PathBuf>,
    /// Number of the newest backups to keep.
    #[default(24)]
    #[schemars(range(min = 1, max = 100_000), extend("unit" = "backups"))]
    pub keep_last: usize,
    /// Keeps the last backup of this many days.
    #[default(7)]
    #[schemars(range(max = 100_000), extend("unit" = "days"))]
    pub keep_daily: usize,
    /// Keeps the last backup of this many weeks.
    #[default(4)]
    #[schemars(range(max = 100_000), extend("unit" = "weeks"))]
    pub keep_weekly: usize,
    /// Time range of restore --at.
    #[default(48)]
    #[schemars(range(max = 100_000), extend("unit" = "hours"))]
    pub keep_marker_hours: u64,
}

impl Backup {
    /// Returns `None` without a repository.
    pub fn schedule(&self) -> Option<Schedule> {
        Some(Schedule {
            to: self.to.clone()?,
            interval: Duration::from_secs(self.interval_seconds),
            is_continuous: self.continuous,
            bytes_per_second: self.bytes_per_second,
            key_file: self.key_file.clone(),
            ca_file: self.ca_file.clone(),
            retention: Retention {
                last: self.keep_last,
                daily: self.keep_daily,
                weekly: self.keep_weekly,
                markers: Duration::from_secs(self.keep_marker_hours * 3_600),
            },
        })
    }
}
