//! The stateless front end. The router serves the public API (`flotilla.v1`), finds the partition that owns
//! each key in the placement map, calls the shard nodes (`flotilla.shard.v2`) and merges their responses.
//!
//! **Layers**, top to bottom. Each is a folder, and imports only those below it. A test checks this.
//!
//! ```text
//! service    the port and the public services: decodes each request, one file per service
//! query      searches and aggregations
//! records    reads, writes, patches and replacements
//! admin      collections, backups, usage and the cluster
//! request    the parts of a router, and the steps that every request passes
//! nodes      the placement map, and calls to partitions with their deadlines, retries and coverage
//! ```
//!
//! Invariants:
//! - Below `service`, a read or a write is a [`RecordRequest`] or a checked query, and no code depends on the
//!   API that was called.
//! - A request uses one pinned placement, so it covers each slot once. If a node reports that the placement
//!   is stale, the request restarts with a newer placement.
//! - The router checks a whole batch before it sends any part of it.
//! - Every response contains its coverage: the partitions that answered and those that did not.
//! - A cancelled call stops its work, because a request runs inside its caller's future, or on a task that
//!   the future aborts. The one exception is the task that closes an abandoned replacement.
//!
//! The router stores no data and makes no placement decisions. It can be killed at any time without loss.

mod admin;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod nodes;
mod query;
pub mod records;
pub mod request;
mod service;

pub use records::write::{KeySource, Write, WriteOutcome};
pub use request::record_request::RecordRequest;
pub use request::router::{Options, Router, SnapshotCatalogue, SnapshotContents};
pub use request::server_files::ServerFiles;
pub use request::steps::RequestSteps;
pub use request::tenant::TenantSettings;
pub use service::decode::{Aggregate, QueryMessage, SearchMessage};
pub use service::documents::{DeriveRequest, DerivedRecords, EmbedRequest, EmbedResponse};
pub use service::{PublicApi, server};

#[cfg(test)]
mod tests;

/// If set, the router has the planted bug `retry-storm`: it sends a slow write to all replicas again.
#[cfg(feature = "planted")]
pub static PLANTED_RETRY_STORM: std::sync::OnceLock<()> = std::sync::OnceLock::new();
