//! Calls to the shard nodes: placement, connections, retries, and the merging of their responses.

pub(crate) mod backoff;
pub(crate) mod call_queue;
pub(crate) mod cluster_identity;
pub mod coverage;
pub mod deadline;
pub mod fanout;
pub(crate) mod health;
pub(crate) mod hedge;
pub mod inproc;
pub mod merge;
pub mod metrics;
pub mod node_channel;
pub mod node_client;
pub(crate) mod node_monitor;
pub(crate) mod node_wait;
pub mod placement;
pub mod pool;
pub(crate) mod random;
pub mod read_options;
pub(crate) mod replication_health;
pub(crate) mod reports;
pub(crate) mod running_requests;
pub(crate) mod task;
pub(crate) mod traffic;
