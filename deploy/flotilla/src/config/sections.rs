//! The typed configuration: one struct per section, with the defaults filled in.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::schema::{Hnsw, IndexKind, Lsh, Quantization, TargetRecall};
use flotilla_node::meta::autoscale;
use flotilla_node::storage::Compression;
use flotilla_node::storage::vector_cache::Eviction;
use flotilla_qdrant::QdrantApi;
use flotilla_router::TenantSettings;
use flotilla_router::request::admission::Limits;

use super::Settings;
use crate::telemetry::LogFormat;
use crate::{security, telemetry};

/// `server.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Server {
    /// Address to listen on.
    pub bind: IpAddr,
    /// Port of gRPC and HTTP; 0 selects a free port.
    pub port: u16,
    /// Maximum number of connections per port.
    pub max_connections: usize,
    /// Timeout in milliseconds for opening a connection.
    pub connection_timeout_ms: u64,
    /// Idle time in milliseconds after which the server checks a connection.
    pub keep_alive_ms: u64,
    /// Maximum idle time of a stream, in milliseconds.
    pub stream_idle_ms: u64,
    /// Age in milliseconds at which the server asks a client to reconnect; 0 disables this.
    pub max_connection_age_ms: u64,
    /// Limits on requests.
    pub thread_pool: ThreadPool,
}

/// `server.thread_pool.*`
#[derive(Clone, Debug, PartialEq)]
pub struct ThreadPool {
    /// Core share of each request class, per CPU core.
    pub core_size: usize,
    /// Maximum number of requests that run at once, per CPU core.
    pub max_size: usize,
    /// Maximum number of waiting requests per class.
    pub queue_size: usize,
}

impl Server {
    /// Returns the connection limits for a port.
    pub fn bounds(&self) -> flotilla_port::PortLimits {
        flotilla_port::PortLimits {
            connections_max: self.max_connections,
            connection_timeout: Duration::from_millis(self.connection_timeout_ms),
            keep_alive: Duration::from_millis(self.keep_alive_ms),
            stream_idle: Duration::from_millis(self.stream_idle_ms),
            connection_age_max: Some(Duration::from_millis(self.max_connection_age_ms))
                .filter(|age| !age.is_zero()),
        }
    }
}

impl Config {
    /// Returns the request limits for a router.
    pub fn limits(&self) -> Limits {
        let cores = match self.performance.threads {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        };
        let ThreadPool { core_size, max_size, queue_size } = self.server.thread_pool;
        Limits {
            core: core_size.saturating_mul(cores),
            running_max: max_size.saturating_mul(cores),
            waiting_max: queue_size,
        }
    }

    /// Returns the memory limit of the process in bytes: `memory.max_heap_mb`, or that of the system. 0 means unknown.
    pub fn memory_limit(&self) -> u64 {
        let memory_bytes = self.memory.max_heap_mb << 20;
        flotilla_node::resources::Options { memory_bytes, ..Default::default() }.memory_limit()
    }
}

/// `qdrant.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Qdrant {
    /// Further port with the same APIs as `server.port`; 0 disables it.
    pub rest_port: u16,
    /// Another such port; 0 disables it.
    pub grpc_port: u16,
    /// Maximum size of a request to the REST API of Qdrant, in bytes.
    pub body_bytes_max: u64,
}

impl Config {
    /// Returns the APIs of Qdrant, for the ports of a router.
    pub fn qdrant_api(&self) -> Arc<QdrantApi> {
        let body_bytes_max = usize::try_from(self.qdrant.body_bytes_max).unwrap_or(usize::MAX);
        Arc::new(QdrantApi::new(flotilla_qdrant::Options { body_bytes_max }))
    }

    /// Returns the addresses of the further ports that are enabled.
    pub fn qdrant_addresses(&self) -> Vec<SocketAddr> {
        let mut ports = vec![self.qdrant.rest_port, self.qdrant.grpc_port];
        // A single port can serve both APIs.
        ports.dedup();
        ports
            .into_iter()
            .filter(|port| *port != 0)
            .map(|port| SocketAddr::new(self.server.bind, port))
            .collect()
    }
}

/// `storage.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Storage {
    /// The data folder, if it is configured.
    pub data_dir: Option<PathBuf>,
    /// Whether a write is acknowledged only after it is synced to disk.
    pub sync: bool,
    /// A growing segment is sealed after this number of records.
    pub seal_rows: u64,
    /// A growing segment is sealed after this number of bytes in memory.
    pub seal_bytes: u64,
    /// Compression of payloads.
    pub compression: Compression,
    /// Seconds between two checks of a replica's sealed segments; 0 disables them.
    pub verify_seconds: u64,
    /// Time without writes after which a replica frees the space of deleted data, in seconds.
    pub reclaim_seconds: u64,
    /// Free disk space in bytes below which writes are rejected.
    pub reserve_bytes: u64,
}

/// `log.*`: the write-ahead log, and the lines on standard error.
#[derive(Clone, Debug, PartialEq)]
pub struct Log {
    /// Lanes (parallel files) of the write-ahead log.
    pub lanes: usize,
    /// Size of a log file in bytes.
    pub segment_bytes: u64,
    /// Format of the lines on standard error.
    pub format: LogFormat,
    /// Time above which the router logs a query; zero disables this.
    pub slow_query: Duration,
}

/// `raft.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Raft {
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// Log entries that are kept for lagging replicas.
    pub entries_kept: u64,
}

/// `replication.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Replication {
    /// Milliseconds between two lag measurements.
    pub sync_interval_ms: u64,
    /// Default lag in milliseconds that a bounded read allows.
    pub max_lag_ms: u64,
    /// Seconds between two comparisons of a partition's replicas; 0 disables them.
    pub compare_seconds: u64,
}

/// `memory.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Memory {
    /// Memory limit of the process in MiB; 0 uses the limit of the system.
    pub max_heap_mb: u64,
    /// Memory limit of all caches in MiB.
    pub cache_size_mb: u64,
    /// Whether sealed files are memory-mapped instead of read into memory.
    pub is_mapping: bool,
}

/// `cache.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Cache {
    /// False disables the query cache and the vector cache.
    pub enabled: bool,
    /// Size of the query cache in MiB.
    pub query_size_mb: u64,
    /// Lifetime of a cached result in seconds.
    pub query_ttl_seconds: u64,
    /// Size of the vector cache in MiB.
    pub vector_size_mb: u64,
    /// Eviction policy of the vector cache.
    pub vector_eviction: Eviction,
}

/// `performance.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Performance {
    /// Number of worker threads; 0 uses one per CPU core.
    pub threads: usize,
}

/// `cluster.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Cluster {
    /// Default number of partitions of a new collection; 0 uses one per shard node.
    pub partitions: u32,
    /// Default number of voting replicas per partition; 0 uses one per node, up to 3.
    pub replication_factor: u32,
    /// Whether new collections use range partitioning by default.
    pub is_range: bool,
    /// Size in bytes at which a collection gets more partitions; 0 disables this.
    pub grow_bytes: u64,
    /// Size in bytes at which the log recommends a cluster; 0 disables this.
    pub advise_bytes: u64,
    /// Silence after which the replicas of a node are rebuilt elsewhere; zero disables this.
    pub heal_after: Duration,
    /// Whether the cluster moves replicas and leaders to even them out.
    pub auto_balance: bool,
}

/// The whole configuration, with all defaults filled in.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Ports, connections and requests.
    pub server: Server,
    /// The APIs of Qdrant.
    pub qdrant: Qdrant,
    /// Data folder and segments.
    pub storage: Storage,
    /// The write-ahead log, and the lines on standard error.
    pub log: Log,
    /// Consensus groups.
    pub raft: Raft,
    /// Replication and its monitoring.
    pub replication: Replication,
    /// Memory usage.
    pub memory: Memory,
    /// Query cache and vector cache.
    pub cache: Cache,
    /// CPU usage.
    pub performance: Performance,
    /// Default index of a new collection's vectors.
    pub index: IndexKind,
    /// Default target recall of a new collection's vectors; `None`: the target follows the size of the collection.
    pub target_recall: Option<TargetRecall>,
    /// Maximum number of unindexed vectors of a partition; above it, writes wait.
    pub backlog_max: u64,
    /// `index.graph_vectors_max`.
    pub graph_vectors_max: u64,
    /// Seconds between two recall measurements of a replica; 0 disables them.
    pub recall_seconds: u64,
    /// Quantization for vectors with a given index type but without a quantization setting.
    pub quantization: Option<Quantization>,
    /// Placement of collections.
    pub cluster: Cluster,
    /// Thresholds for the recommended number of shard nodes.
    pub autoscale: autoscale::Options,
    /// Authentication, TLS and the audit log.
    pub security: security::Options,
    /// Tenant settings; `None` disables tenants.
    pub hub: Option<TenantSettings>,
    /// Export of traces.
    pub telemetry: telemetry::Options,
    /// Automatic backups; `None` disables them.
    pub backup: Option<flotilla_backup::Schedule>,
    /// Whether `backup.continuous` is set without a repository.
    pub lacks_repository: bool,
    /// The configuration that backups contain.
    pub server_files: flotilla_router::ServerFiles,
}

impl Default for Config {
    fn default() -> Config {
        Config::from(&Settings::default())
    }
}

impl From<&Settings> for Config {
    fn from(settings: &Settings) -> Config {
        // The bounds in the table make these conversions lossless; a test loads each key at its bounds.
        let narrow = |name: &str| u32::try_from(settings.number(name)).unwrap_or(u32::MAX);
        let hnsw = Hnsw {
            m: narrow("index.hnsw.m"),
            ef_construction: narrow("index.hnsw.ef_construction"),
            ef_search: narrow("index.hnsw.ef_search"),
        };
        let quantization = settings.flag("quantization.enabled").then(|| {
            match settings.text("quantization.type").as_str() {
                "binary" => Quantization::Binary,
                "product" => Quantization::Product,
                _ => Quantization::Scalar,
            }
        });
        let loopback = IpAddr::from([127, 0, 0, 1]);
        Config {
            server: Server {
                bind: settings.text("server.bind").parse().unwrap_or(loopback),
                port: u16::try_from(settings.number("server.port")).unwrap_or(u16::MAX),
                max_connections: narrow("server.max_connections") as usize,
                connection_timeout_ms: settings.number("server.connection_timeout_ms"),
                keep_alive_ms: settings.number("server.keep_alive_ms"),
                stream_idle_ms: settings.number("server.stream_idle_ms"),
                max_connection_age_ms: settings.number("server.max_connection_age_ms"),
                thread_pool: ThreadPool {
                    core_size: narrow("server.thread_pool.core_size") as usize,
                    max_size: narrow("server.thread_pool.max_size") as usize,
                    queue_size: narrow("server.thread_pool.queue_size") as usize,
                },
            },
            qdrant: Qdrant {
                rest_port: u16::try_from(settings.number("qdrant.rest_port")).unwrap_or(u16::MAX),
                grpc_port: u16::try_from(settings.number("qdrant.grpc_port")).unwrap_or(u16::MAX),
                body_bytes_max: settings.number("qdrant.body_bytes_max"),
            },
            storage: Storage {
                data_dir: settings.path("storage.data_dir"),
                sync: settings.flag("storage.sync"),
                seal_rows: settings.number("storage.seal_rows"),
                seal_bytes: settings.number("storage.seal_bytes"),
                compression: match settings.text("storage.compression").as_str() {
                    "none" => Compression::None,
                    "zstd" => Compression::Zstd(narrow("storage.compression_level") as i32),
                    _ => Compression::Lz4,
                },
                verify_seconds: settings.number("storage.verify_seconds"),
                reclaim_seconds: settings.number("storage.reclaim_seconds"),
                reserve_bytes: settings.number("storage.reserve_bytes"),
            },
            log: Log {
                lanes: narrow("log.lanes") as usize,
                segment_bytes: settings.number("log.segment_bytes"),
                format: match settings.text("log.format").as_str() {
                    "json" => LogFormat::Json,
                    _ => LogFormat::Text,
                },
                slow_query: Duration::from_millis(settings.number("log.slow_ms")),
            },
            raft: Raft {
                heartbeat_ms: settings.number("raft.heartbeat_ms"),
                entries_kept: settings.number("raft.entries_kept"),
            },
            replication: Replication {
                sync_interval_ms: settings.number("replication.sync_interval_ms"),
                max_lag_ms: settings.number("replication.max_lag_ms"),
                compare_seconds: settings.number("replication.compare_seconds"),
            },
            target_recall: settings.text("index.target_recall").parse().ok(),
            backlog_max: settings.number("index.backlog_max"),
            graph_vectors_max: settings.number("index.graph_vectors_max"),
            recall_seconds: settings.number("index.recall_seconds"),
            memory: Memory {
                max_heap_mb: settings.number("memory.max_heap_mb"),
                cache_size_mb: settings.number("memory.cache_size_mb"),
                is_mapping: settings.flag("memory.mmap_enabled"),
            },
            cache: Cache {
                enabled: settings.flag("cache.enabled"),
                query_size_mb: settings.number("cache.query_cache.size_mb"),
                query_ttl_seconds: settings.number("cache.query_cache.ttl_seconds"),
                vector_size_mb: settings.number("cache.vector_cache.size_mb"),
                vector_eviction: match settings.text("cache.vector_cache.eviction").as_str() {
                    "lfu" => Eviction::Lfu,
                    _ => Eviction::Lru,
                },
            },
            performance: Performance { threads: narrow("performance.threads") as usize },
            index: match (settings.text("index.type").as_str(), quantization) {
                ("flat", _) => IndexKind::Flat,
                ("lsh", _) => IndexKind::Lsh(Lsh::default()),
                (_, Some(quantization)) => IndexKind::Quantized(hnsw, quantization),
                (_, None) => IndexKind::Hnsw(hnsw),
            },
            quantization,
            cluster: Cluster {
                partitions: narrow("cluster.partitions"),
                replication_factor: settings.text("cluster.sharding.replication_factor").parse().unwrap_or(0),
                is_range: settings.text("cluster.sharding.strategy") == "range",
                grow_bytes: settings.number("cluster.grow_bytes"),
                advise_bytes: settings.number("cluster.advise_bytes"),
                heal_after: Duration::from_secs(settings.number("cluster.heal_after_seconds")),
                auto_balance: settings.flag("cluster.auto_balance"),
            },
            autoscale: settings.autoscale(),
            security: settings.security(),
            hub: settings.hub(),
            telemetry: settings.telemetry(),
            backup: settings.backup(),
            lacks_repository: settings.flag("backup.continuous") && settings.backup().is_none(),
            server_files: settings.server_files(),
        }
    }
}
