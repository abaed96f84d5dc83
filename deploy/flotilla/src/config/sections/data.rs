//! Sections for the data of one process: files, memory and indexes.

use std::path::PathBuf;

use flotilla_node::storage::Compression;
use flotilla_node::storage::vector_cache::Eviction;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use crate::config::units::{GIB, KIB, MIB, UNLIMITED};
use crate::telemetry::LogFormat;

/// `storage.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Storage {
    /// Data folder; created if it does not exist. The flag --data overrides this key.
    #[schemars(extend("format" = "path"))]
    pub data_dir: Option<PathBuf>,
    /// Whether a write is acknowledged only after it is synced to disk. With false, a power failure can lose
    /// acknowledged writes, but a crash of the process cannot.
    #[default(true)]
    pub sync: bool,
    /// Number of records after which a growing segment is sealed. Unless it is below the default, bulk loads
    /// without vectors seal up to 16 times as many.
    #[default(10_000)]
    #[schemars(range(min = 16, max = 1_000_000), extend("unit" = "records"))]
    pub seal_rows: u64,
    /// Memory usage after which a growing segment is sealed.
    #[default(32 * MIB)]
    #[schemars(range(min = 64 * KIB, max = 4 * GIB), extend("unit" = "bytes"))]
    pub seal_bytes: u64,
    /// Compression of payloads of 256 bytes or more, each separately. Except with `none`, short texts use
    /// shared symbol tables (FSST) if these save more. Existing segments keep their compression.
    pub(crate) compression: CompressionMethod,
    /// Compression level of zstd. Higher levels save more space and make writes slower.
    #[default(3)]
    #[schemars(range(min = 1, max = 22))]
    pub compression_level: i32,
    /// Interval at which each replica verifies one of its sealed segments, or at most 128 MiB of a larger
    /// one; 0 disables this.
    #[default(300)]
    #[schemars(range(max = 1_000_000), extend("unit" = "s"))]
    pub verify_seconds: u64,
    /// Time without writes after which a partition frees the disk space of its deleted records, and the log
    /// shrinks.
    #[default(10)]
    #[schemars(range(min = 1, max = 1_000_000), extend("unit" = "s"))]
    pub reclaim_seconds: u64,
    /// Free disk space that is reserved for seals and merges: writes are rejected below it. At most 5 % of
    /// the disk.
    #[default(GIB)]
    #[schemars(range(max = UNLIMITED), extend("unit" = "bytes"))]
    pub reserve_bytes: u64,
    /// Object store for the sealed segments, such as s3://bucket/path, with the credentials of backups. All
    /// nodes need the same one. After the key is removed, the segments return to the disks.
    pub objects: Option<String>,
    /// Disk space for cached objects; 0: half of the disk.
    #[schemars(range(max = UNLIMITED), extend("unit" = "bytes"))]
    pub cache_bytes: u64,
    /// File with master keys of 64 hexadecimal digits, one per line. With it, new objects are encrypted. The
    /// first key replaces the others.
    #[schemars(extend("format" = "path"))]
    pub objects_key_file: Option<PathBuf>,
    /// Minimum age of a segment before its upload, and time between the uploads of a partition.
    #[default(60)]
    #[schemars(range(min = 1, max = 86_400), extend("unit" = "s"))]
    pub upload_seconds: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CompressionMethod {
    None,
    #[default]
    Lz4,
    Zstd,
}

impl Storage {
    /// Returns the compression of payloads, with its level.
    pub fn compression(&self) -> Compression {
        match self.compression {
            CompressionMethod::None => Compression::None,
            CompressionMethod::Lz4 => Compression::Lz4,
            CompressionMethod::Zstd => Compression::Zstd(self.compression_level),
        }
    }
}

/// `log.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Log {
    /// Number of parallel files of the write-ahead log. Applies to new data folders only.
    #[default(4)]
    #[schemars(range(min = 1, max = 256))]
    pub lanes: usize,
    /// Maximum size of one file of the write-ahead log, reserved on disk when the file is created. The first
    /// files are smaller.
    #[default(64 * MIB)]
    #[schemars(range(min = 4 * KIB, max = GIB), extend("unit" = "bytes"))]
    pub segment_bytes: u64,
    /// Format of the log lines on standard error: text, or one JSON object per line.
    pub format: LogFormat,
    /// Time after which a request is logged as slow; 0 disables this.
    #[default(1_000)]
    #[schemars(range(max = 3_600_000), extend("unit" = "ms", "live" = true))]
    pub slow_ms: u64,
}

/// `memory.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Memory {
    /// Memory limit of the process, without memory-mapped files; 0 uses the limit of the control group or the
    /// machine. Requests and responses may use half of it.
    #[schemars(range(max = 1 << 30), extend("unit" = "MiB"))]
    pub max_heap_mb: u64,
    /// Whether sealed files are memory-mapped. If false, they are read into memory completely and count as
    /// used memory.
    #[default(true)]
    pub mmap_enabled: bool,
    /// Memory limit of all caches together.
    #[default(2_048)]
    #[schemars(range(max = 1 << 30), extend("unit" = "MiB"))]
    pub cache_size_mb: u64,
    /// A node with more replicas closes the idle ones, and the least recently used beyond this number.
    #[default(512)]
    #[schemars(range(max = 1_000_000))]
    pub open_replicas: usize,
}

/// `cache.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Cache {
    /// Whether the query cache (results of repeated searches) and the vector cache are enabled.
    #[default(true)]
    pub enabled: bool,
    /// Results of repeated searches.
    pub query_cache: QueryCache,
    /// Vectors from files that do not fit into memory.
    pub vector_cache: VectorCache,
}

/// `cache.query_cache.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct QueryCache {
    /// Size of the query cache. The process never uses more than 1/8 of its memory limit for it.
    #[default(512)]
    #[schemars(range(max = 1 << 30), extend("unit" = "MiB"))]
    pub size_mb: u64,
    /// Lifetime of a cached search result.
    #[default(300)]
    #[schemars(range(max = 1_000_000), extend("unit" = "s"))]
    pub ttl_seconds: u64,
}

/// `cache.vector_cache.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VectorCache {
    /// Size of the cache for vectors from files that do not fit into memory; at most 1/8 of the process's
    /// memory limit.
    #[default(2_048)]
    #[schemars(range(max = 1 << 30), extend("unit" = "MiB"))]
    pub size_mb: u64,
    /// Eviction policy of the vector cache: least recently used (lru) or least frequently used (lfu).
    pub(crate) eviction: EvictionPolicy,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EvictionPolicy {
    #[default]
    Lru,
    Lfu,
}

impl From<EvictionPolicy> for Eviction {
    fn from(policy: EvictionPolicy) -> Eviction {
        match policy {
            EvictionPolicy::Lru => Eviction::Lru,
            EvictionPolicy::Lfu => Eviction::Lfu,
        }
    }
}

/// `performance.*`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Performance {
    /// Number of worker threads; 0 uses one per CPU core.
    #[schemars(range(max = 1_024))]
    pub threads: usize,
}

/// `gpu.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Gpu {
    /// The GPU of a node: auto, none, or a part of its name. A software device is used only if it is named.
    #[default("auto")]
    pub device: String,
    /// Maximum size of all buffers on the GPU. With 0, they fill its free memory, until 80 % of it is in use.
    #[schemars(range(max = 1 << 30), extend("unit" = "MiB"))]
    pub memory_mb: u64,
    /// Whether to use the GPU even where the processor is faster, for tests and measurements.
    pub force: bool,
}

/// `index.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Index {
    /// Default vector index of new collections: a graph or clusters by size (hnsw), an exact scan (flat) or
    /// hash tables (lsh).
    pub(crate) r#type: IndexType,
    /// Graphs of new collections.
    pub hnsw: HnswSection,
    /// Target recall of new collections. With 0, it follows their size: 0.98 for up to 200,000 records, 0.95
    /// for more.
    pub target_recall: f64,
    /// Unindexed vectors per partition above which writes wait for the index. A bulk load builds an index for
    /// a quarter of this number.
    #[default(1_000_000)]
    #[schemars(range(min = 1_000, max = 1 << 30), extend("unit" = "vectors"))]
    pub backlog_max: u64,
    /// Size of a collection up to which new indexes are graphs, if they fit into a quarter of the memory.
    /// Larger collections get clusters.
    #[default(200_000)]
    #[schemars(range(max = 1_u64 << 40), extend("unit" = "vectors"))]
    pub graph_vectors_max: u64,
    /// Interval at which one search result per replica and vector is compared with a scan of all vectors or
    /// codes, at low priority; 0 disables this.
    #[default(30)]
    #[schemars(range(max = 1_000_000), extend("unit" = "s"))]
    pub recall_seconds: u64,
    /// Addresses (host:port) of `flotilla builder` processes or of their load balancer, separated by commas.
    /// They build the vector indexes of a node while they are available.
    pub builders: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum IndexType {
    #[default]
    Hnsw,
    Flat,
    Lsh,
}

/// `index.hnsw.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HnswSection {
    /// Links per vertex above level 0 in new collections.
    #[default(16)]
    #[schemars(range(min = 2, max = 256), extend("unit" = "links"))]
    pub m: u32,
    /// Candidates that are kept while the graph of a new collection is built.
    #[default(200)]
    #[schemars(range(min = 1, max = 65_536), extend("unit" = "candidates"))]
    pub ef_construction: u32,
    /// Candidates that are kept during a search in a new collection, unless the request sets another number.
    #[default(100)]
    #[schemars(range(min = 1, max = 65_536), extend("unit" = "candidates"))]
    pub ef_search: u32,
}

/// `quantization.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct QuantizationSection {
    /// Whether graph searches in new collections compare compressed vectors (codes) before they read full
    /// vectors.
    #[default(true)]
    pub enabled: bool,
    /// scalar: 8 bits per value and 1-bit sketches; binary: clusters of sketches; product: 1 byte per 8
    /// values.
    pub(crate) r#type: QuantizationType,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum QuantizationType {
    #[default]
    Scalar,
    Binary,
    Product,
}
