//! The stateless front end. The router serves the public API (`flotilla.v1`), finds the partition that owns each key in the
//! placement map, calls the shard nodes (`flotilla.shard.v1`) and merges their responses.
//!
//! Calls only go downward: `service` (a thin layer, one file per public service) -> [`write`], [`read`] or [`search`] (the
//! operation) -> [`fanout`] (one call to one partition, with its deadline, retries and rerouting) -> the node. Responses return
//! through [`merge`] (pure functions) and [`coverage`].
//!
//! **Layers**, top to bottom. A module uses modules of lower lines and, in its own line, only those to its right. Import
//! cycles are not allowed.
//!
//! ```text
//! server                                   ports, health, metrics, draining
//! service                                  the public services
//! pipeline                                 many reads on one stream
//! combine, search_batch                    several searches in one call, with one list of hits or one for each
//! search, aggregate, patch, usage          operations built on others
//! read, write, replace, collections, cluster, backups
//! router                                   the parts of a router, and the steps that every request passes
//! slow_queries                             log lines of slow requests
//! scope, tenant                            access rights and limits of callers
//! steps                                    requests of several calls: one admission, fixed collections
//! unknown_fields                           warnings about unknown fields
//! datetime_warning, pattern_warning        warnings about implausible datetimes and patterns
//! fanout                                   calls to partitions and to the meta group
//! node_monitor                             lost quorums and the state of the nodes
//! placement, read_options, request_ids     placement map, read consistency, ids of writes
//! cluster_identity                         the followed cluster, and nodes of other clusters
//! admission, health, hedge, backoff        request limits, replica order, timing of retries
//! pool, node_client, node_channel          connections to nodes
//! write_queue                              small writes that share a message
//! metrics, coverage, merge, random, inproc, node_wait, server_files, task
//! ```
//!
//! Invariants:
//! - A request uses one fixed view of the placement map, so it covers each slot once. If a node reports that the view is stale,
//!   the request restarts with a newer view.
//! - The router checks a whole batch before it sends any part of it.
//! - Every response contains its coverage: the partitions that answered and those that did not.
//! - A cancelled call stops its work, because a request runs inside its caller's future, or on a task that the future aborts. The
//!   one exception is the task that closes an abandoned [`replace`].
//!
//! The router stores no data and makes no placement decisions. It can be killed at any time without loss.

pub mod admission;
pub mod aggregate;
pub mod coverage;
pub mod fanout;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod inproc;
pub mod merge;
pub mod metrics;
pub mod node_channel;
pub mod node_client;
pub mod patch;
pub mod placement;
#[cfg(feature = "sim")]
pub mod planted_bug;
pub mod pool;
pub mod read;
pub mod read_options;
pub mod replace;
pub mod search;
pub mod server;
pub mod write;

mod backoff;
mod backups;
mod cluster;
mod cluster_identity;
mod collections;
mod combine;
mod compaction;
mod datetime_warning;
mod health;
mod hedge;
mod node_monitor;
mod node_wait;
mod pattern_warning;
mod pipeline;
mod random;
mod replication_health;
mod request_ids;
mod router;
mod scope;
mod search_batch;
mod server_files;
mod service;
mod slow_queries;
mod steps;
mod task;
mod tenant;
mod unknown_fields;
mod usage;
mod write_queue;

pub use router::{Options, Router};
pub use server_files::ServerFiles;
pub use service::PublicApi;
pub use steps::RequestSteps;
pub use tenant::TenantSettings;

#[cfg(test)]
mod fake_node;
#[cfg(test)]
mod tests;
