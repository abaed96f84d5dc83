//! The settings of a router.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_models::Models;
use flotilla_port::PortLimits;
use flotilla_proto::api_error::ApiError;
use flotilla_security::ClusterTrust;
use futures::future::BoxFuture;
use smart_default::SmartDefault;

use crate::nodes::node_channel::INPROC;
use crate::request::admission::Limits;
use crate::request::server_files::ServerFiles;
use crate::request::tenant::TenantSettings;

/// Settings of a [`Router`](super::Router).
#[derive(Clone, Debug, SmartDefault)]
pub struct Options {
    /// Addresses that the router asks for the placement map until the map contains nodes: `host:port`, or
    /// `inproc`. Default: `inproc`.
    #[default(vec![INPROC.to_owned()])]
    pub nodes: Vec<String>,
    /// Deadline of a request that does not set one. Default 30 s.
    #[default(Duration::from_secs(30))]
    pub deadline_default: Duration,
    /// Longest deadline that a request may set. Default 100,000 s, which covers the timeouts of all clients.
    #[default(Duration::from_secs(100_000))]
    pub deadline_max: Duration,
    /// Limits on running and queued requests.
    pub limits: Limits,
    /// Limits on connections, and their timeouts.
    pub bounds: PortLimits,
    /// Memory limit of the process in bytes. Requests and responses may use half of it. Default 0: 4 GiB.
    pub memory_bytes: u64,
    /// How long the router waits for one replica before it also calls the next one; at most a third of the
    /// remaining time. Default 1 s.
    #[default(Duration::from_secs(1))]
    pub attempt_timeout: Duration,
    /// Zone of the router. Reads that several replicas may answer prefer those in this zone. Default: none.
    pub zone: String,
    /// Seed for jitter, for the choice of replicas and for the ids of writes. The same seed gives the same
    /// sequence. Default: a random seed.
    pub seed: Option<u64>,
    /// Credentials and TLS settings for calls to nodes. Default: none.
    pub trust: ClusterTrust,
    /// Tenant settings. Default: none, callers have no tenants.
    pub hub: Option<TenantSettings>,
    /// Time after which a request is logged as slow. Default 0: disabled.
    pub slow_query: Duration,
    /// The configuration that backups contain. Default: none.
    pub server_files: ServerFiles,
    /// The models for derived vectors and for reranking. Default: none.
    pub models: Models,
    /// Maximum rate at which the [fill](crate::records::fill) of one node embeds records. Default 500.
    #[default(500)]
    pub fill_records_per_second: u32,
    /// The snapshots that erasures take into account. Default: none.
    pub snapshots: Option<Arc<dyn SnapshotCatalogue>>,
}

/// For the file name of each snapshot, the names of its collections by their ids.
pub type SnapshotContents = BTreeMap<String, BTreeMap<String, String>>;

/// The stored snapshots of the Qdrant API. The program provides them, because it knows their format.
pub trait SnapshotCatalogue: std::fmt::Debug + Send + Sync {
    /// Lists all snapshots.
    fn contents(&self) -> BoxFuture<'_, Result<SnapshotContents, ApiError>>;
}
