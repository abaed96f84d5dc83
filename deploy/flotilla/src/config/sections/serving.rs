//! Sections for ports, requests and tenants.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use flotilla_model::tenant::{self, ClassLimits, Isolation, TenantClass};
use flotilla_router::TenantSettings;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use smart_default::SmartDefault;

use crate::config::units::{GIB, MIB, TIB, UNLIMITED};

/// `server.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Server {
    /// Address to listen on. Addresses other than loopback require credentials and TLS, or --insecure-bind.
    #[default(IpAddr::V4(Ipv4Addr::LOCALHOST))]
    pub bind: IpAddr,
    /// Port of gRPC and HTTP; 0 selects a free port.
    #[default(15_002)]
    pub port: u16,
    /// Maximum number of connections per port. Further calls are rejected with RESOURCE_EXHAUSTED, except
    /// health probes.
    #[default(10_000)]
    #[schemars(range(min = 1, max = 1_000_000), extend("unit" = "connections", "live" = true))]
    pub max_connections: usize,
    /// Timeout for the first bytes of a connection, for each 64 KiB of an unfinished request, and for a
    /// stalled write. An HTTP/1 connection has 2.5 times as long for the next request header, because load
    /// balancers reuse idle ones for 60 s.
    #[default(30_000)]
    #[schemars(range(min = 50, max = 3_600_000), extend("unit" = "ms", "live" = true))]
    pub connection_timeout_ms: u64,
    /// Idle time after which the server sends a keep-alive ping. Without a reply, it closes the connection.
    #[default(60_000)]
    #[schemars(range(min = 50, max = 3_600_000), extend("unit" = "ms", "live" = true))]
    pub keep_alive_ms: u64,
    /// Maximum time that a stream waits for the client to send the next request or to read a response.
    #[default(600_000)]
    #[schemars(range(min = 50, max = 86_400_000), extend("unit" = "ms", "live" = true))]
    pub stream_idle_ms: u64,
    /// Age, plus or minus 10 %, at which a client must open a new connection, which can then reach a new
    /// router. Running calls continue. 0 disables this.
    #[schemars(range(max = 86_400_000), extend("unit" = "ms", "live" = true))]
    pub max_connection_age_ms: u64,
    /// Web pages that may call the HTTP API from a browser. Without keys, each of them has full access.
    #[schemars(extend("format" = "origins"))]
    pub cors_origins: Option<String>,
    /// Further host names of this server for HTTP without TLS. The check protects against DNS rebinding.
    #[schemars(extend("format" = "hosts"))]
    pub allowed_hosts: Option<String>,
    /// Limits on requests.
    pub thread_pool: ThreadPool,
}

/// `server.thread_pool.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ThreadPool {
    /// Core share: requests of one class (system, read, write, background) that other classes cannot
    /// displace.
    #[default(16)]
    #[schemars(range(min = 1, max = 100_000), extend("unit" = "requests per core", "live" = true))]
    pub core_size: usize,
    /// Maximum number of requests that run at once in a router, per worker thread (see performance.threads).
    #[default(64)]
    #[schemars(range(min = 1, max = 100_000), extend("unit" = "requests per core", "live" = true))]
    pub max_size: usize,
    /// Maximum number of waiting requests per class. Further ones are rejected with RESOURCE_EXHAUSTED and a
    /// retry delay.
    #[default(1_000)]
    #[schemars(range(max = 1_000_000), extend("unit" = "requests", "live" = true))]
    pub queue_size: usize,
}

/// `qdrant.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Qdrant {
    /// Further port with the same APIs as server.port, for clients that expect Qdrant on port 6333; 0
    /// disables it.
    pub rest_port: u16,
    /// Another port with the same APIs as server.port, for clients that expect the gRPC API of Qdrant on port
    /// 6334; 0 disables it.
    pub grpc_port: u16,
    /// Maximum size of a write request to the REST API of Qdrant. It also applies after decompression.
    #[default(512 * MIB)]
    #[schemars(range(min = MIB, max = 4 * GIB), extend("unit" = "bytes"))]
    pub body_bytes_max: u64,
    /// Folder for the snapshots of the Qdrant API. A single server uses the subfolder snapshots of its data
    /// folder by default. All routers of a cluster need the same folder.
    #[schemars(extend("format" = "path"))]
    pub snapshots_dir: Option<PathBuf>,
}

/// `hub.*`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Hub {
    /// Enables tenants. Every caller then needs a tenant in its credentials, or admin rights on all
    /// collections.
    pub enabled: bool,
    /// Isolation of new collections: none, a namespace per tenant (collection), or also a folder per tenant
    /// (storage).
    pub(crate) tenant_isolation: TenantIsolation,
    /// Limits by class of tenant.
    pub tenant_limits: TenantClasses,
    /// Further classes of tenants, each with the limits in which it differs from the class default.
    #[schemars(extend("format" = "tenant-classes"))]
    pub tenant_classes: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TenantIsolation {
    None,
    #[default]
    Collection,
    Storage,
}

/// `hub.tenant_limits.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TenantClasses {
    /// Limits of ordinary tenants.
    pub default: TenantLimits,
    /// Limits of large tenants.
    #[default(ENTERPRISE_LIMITS)]
    pub enterprise: TenantLimits,
}

/// `hub.tenant_limits.CLASS.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TenantLimits {
    /// Maximum number of collections of a tenant of this class.
    #[default(100)]
    #[schemars(range(max = UNLIMITED), extend("unit" = "collections"))]
    pub max_collections: u64,
    /// Maximum number of vectors in one collection of a tenant of this class.
    #[default(10_000_000)]
    #[schemars(range(max = UNLIMITED), extend("unit" = "vectors"))]
    pub max_vectors_per_collection: u64,
    /// Maximum size of all collections of a tenant of this class.
    #[default(100 * GIB)]
    #[schemars(range(max = UNLIMITED), extend("unit" = "bytes"))]
    pub max_storage_bytes: u64,
    /// Maximum requests per minute of a tenant of this class, over all routers.
    #[default(1_000)]
    #[schemars(range(min = 1, max = 1_000_000_000), extend("unit" = "requests"))]
    pub max_requests_per_minute: u64,
    /// Maximum tokens per minute that models read for a tenant of this class; 0: no limit.
    #[schemars(range(max = 1_000_000_000), extend("unit" = "tokens"))]
    pub max_model_tokens_per_minute: u64,
}

const ENTERPRISE_LIMITS: TenantLimits = TenantLimits {
    max_collections: 1_000,
    max_vectors_per_collection: 100_000_000,
    max_storage_bytes: TIB,
    max_requests_per_minute: 10_000,
    max_model_tokens_per_minute: 0,
};

impl Hub {
    /// Returns the limits that a node enforces. With `None`, it keeps those of the cluster.
    pub fn node_classes(&self) -> Option<ClassLimits> {
        let is_set = self.tenant_classes.is_some() || self.tenant_limits != TenantClasses::default();
        Hub { enabled: self.enabled || is_set, ..self.clone() }.settings().map(|hub| hub.classes)
    }

    /// Returns `None` if tenants are disabled.
    pub fn settings(&self) -> Option<TenantSettings> {
        let isolation = match self.tenant_isolation {
            TenantIsolation::None => Isolation::None,
            TenantIsolation::Collection => Isolation::Collection,
            TenantIsolation::Storage => Isolation::Storage,
        };
        let TenantClasses { default, enterprise } = &self.tenant_limits;
        let mut classes =
            vec![(TenantClass::Default, default.clone()), (TenantClass::Enterprise, enterprise.clone())];
        // The loader has checked the text.
        let custom = self.tenant_classes.as_deref().and_then(|text| parse_tenant_classes(text).ok());
        for (class, overrides) in custom.unwrap_or_default() {
            let mut limits = json!(default);
            overrides.into_iter().for_each(|(name, value)| limits[name] = value);
            classes.extend(serde_json::from_value(limits).ok().map(|limits| (class, limits)));
        }
        self.enabled.then(|| TenantSettings {
            isolation,
            classes: ClassLimits(classes.iter().map(|(class, limits)| (*class, limits.into())).collect()),
            model_tokens_per_minute: classes
                .iter()
                .map(|(class, limits)| (*class, limits.max_model_tokens_per_minute))
                .collect(),
        })
    }
}

/// The limits in which a class differs from the class `default`, by name.
type LimitOverrides = BTreeMap<String, Json>;

const TENANT_CLASSES_MAX: usize = 1_000;

/// Parses `hub.tenant_classes`. The names and bounds of the limits are those of [`TenantLimits`].
pub(crate) fn parse_tenant_classes(text: &str) -> Result<Vec<(TenantClass, LimitOverrides)>, String> {
    let entries: BTreeMap<String, LimitOverrides> =
        serde_json::from_str(text).map_err(|_| "must be a map of names to limits, in a variable as JSON")?;
    if entries.len() > TENANT_CLASSES_MAX {
        return Err(format!("must have at most {TENANT_CLASSES_MAX} classes, got {}", entries.len()));
    }
    let schema = schemars::schema_for!(TenantLimits);
    let mut classes = Vec::new();
    for (name, overrides) in entries {
        let class = TenantClass::from_name(&name, &name).map_err(|error| error.to_string())?;
        if !class.is_custom() {
            return Err(format!("{name}: set this class in hub.tenant_limits"));
        }
        for (limit, value) in &overrides {
            let bounds = &schema.as_value()["properties"][limit];
            let max = bounds["maximum"].as_u64().ok_or_else(|| format!("{name}: unknown limit `{limit}`"))?;
            let min = bounds["minimum"].as_u64().unwrap_or(0);
            if !value.as_u64().is_some_and(|value| (min..=max).contains(&value)) {
                return Err(format!("{name}: {limit}: must be {min} to {max}, got {value}"));
            }
        }
        classes.push((class, overrides));
    }
    Ok(classes)
}

impl From<&TenantLimits> for tenant::Limits {
    fn from(limits: &TenantLimits) -> tenant::Limits {
        tenant::Limits {
            max_collections: limits.max_collections,
            max_vectors_per_collection: limits.max_vectors_per_collection,
            max_storage_bytes: limits.max_storage_bytes,
            max_requests_per_minute: limits.max_requests_per_minute,
        }
    }
}
