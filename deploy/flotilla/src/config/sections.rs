//! The types of the configuration: one struct per section of the file, and one field per key.
//!
//! These types are the only definition of the keys. The loader, `config show`, the reference page and the
//! schema of the chart use their JSON schema (see [`super::keys`]). The doc comment of a field is therefore
//! its description for users. In `#[schemars(..)]`, `range` sets the bounds, `unit` names their unit, and
//! `live` marks a key that needs no restart.

use std::net::SocketAddr;
use std::time::Duration;

use flotilla_model::schema::{Hnsw, IndexKind, Lsh, Quantization};
use flotilla_port::{BrowserPolicy, PortLimits};
use flotilla_router::ServerFiles;
use flotilla_router::request::admission::Limits;
use itertools::Itertools as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::security;
use crate::telemetry;

mod cluster;
mod data;
mod models;
mod serving;

pub use cluster::*;
pub use data::*;
pub use models::*;
pub use serving::*;

/// The whole configuration, with all defaults filled in.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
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
    /// Searches and index builds on a GPU.
    pub gpu: Gpu,
    /// Models for derived vectors and for reranking.
    pub models: ModelsSection,
    /// Vector indexes.
    pub index: Index,
    /// Compressed vectors of new collections.
    pub quantization: QuantizationSection,
    /// Members of the cluster, and placement of collections.
    pub cluster: Cluster,
    /// Thresholds for the recommended number of shard nodes.
    pub autoscale: Autoscale,
    /// Tenants.
    pub hub: Hub,
    /// Authentication, TLS and the audit log.
    pub security: security::Options,
    /// Export of traces.
    pub telemetry: telemetry::Options,
    /// Automatic backups.
    pub backup: Backup,
    /// The configuration that backups contain.
    #[serde(skip)]
    pub server_files: ServerFiles,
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

    /// Returns the limits for the connections and requests of all ports.
    pub fn port_limits(&self) -> PortLimits {
        let server = &self.server;
        let is_unprotected = !self.security.identifies_callers() && self.security.tls.cert_file.is_none();
        PortLimits {
            connections_max: server.max_connections,
            connection_timeout: Duration::from_millis(server.connection_timeout_ms),
            keep_alive: Duration::from_millis(server.keep_alive_ms),
            stream_idle: Duration::from_millis(server.stream_idle_ms),
            connection_age_max: Some(Duration::from_millis(server.max_connection_age_ms))
                .filter(|age| !age.is_zero()),
            browsers: BrowserPolicy {
                origins: list_entries(server.cors_origins.as_deref()),
                hosts: list_entries(server.allowed_hosts.as_deref()),
                // Clients of a local server rarely use a name, so the strict check costs little there.
                checks_all_clients: is_unprotected && server.bind.is_loopback(),
            },
        }
    }

    /// Returns the memory limit of the process in bytes: `memory.max_heap_mb`, or that of the system. 0 means
    /// unknown.
    pub fn memory_limit(&self) -> u64 {
        let memory_bytes = self.memory.max_heap_mb << 20;
        flotilla_node::resources::Options { memory_bytes, ..Default::default() }.memory_limit()
    }

    /// Returns the entries of `index.builders`.
    pub fn builder_addresses(&self) -> Vec<String> {
        list_entries(self.index.builders.as_deref())
    }

    /// Returns the addresses of the further ports that are enabled.
    pub fn qdrant_addresses(&self) -> Vec<SocketAddr> {
        // A single port can serve both APIs.
        let ports = [self.qdrant.rest_port, self.qdrant.grpc_port].into_iter().dedup();
        ports.filter(|port| *port != 0).map(|port| SocketAddr::new(self.server.bind, port)).collect()
    }

    /// Returns the quantization for vectors with a given index type but without a quantization setting.
    pub fn quantization(&self) -> Option<Quantization> {
        self.quantization.enabled.then_some(match self.quantization.r#type {
            QuantizationType::Scalar => Quantization::Scalar,
            QuantizationType::Binary => Quantization::Binary,
            QuantizationType::Product => Quantization::Product,
        })
    }

    /// Returns the default index of a new collection's vectors.
    pub fn index_kind(&self) -> IndexKind {
        let HnswSection { m, ef_construction, ef_search } = self.index.hnsw;
        let hnsw = Hnsw { m, ef_construction, ef_search };
        match (self.index.r#type, self.quantization()) {
            (IndexType::Flat, _) => IndexKind::Flat,
            (IndexType::Lsh, _) => IndexKind::Lsh(Lsh::default()),
            (IndexType::Hnsw, Some(quantization)) => IndexKind::Quantized(hnsw, quantization),
            (IndexType::Hnsw, None) => IndexKind::Hnsw(hnsw),
        }
    }
}

/// Splits a list at its commas, and converts the entries to lower case.
fn list_entries(list: Option<&str>) -> Vec<String> {
    list.iter().flat_map(|list| list.split(',')).map(|entry| entry.trim().to_ascii_lowercase()).collect()
}
