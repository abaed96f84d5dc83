//! The shard node: one process that stores replicas of partitions.
//!
//! Layers only call downwards. The lower half are separate crates, so that Cargo enforces the order:
//!
//! ```text
//! server -> service -> partition -> worker -> machine -> resources, objects, builders           modules
//!
//! query -> storage -> index     meta -> raft -> log     env (clock, files, randomness, tasks)   crates
//! ```
//!
//! The crate `gpu` implements a trait of `index`. The program passes it in, so no layer depends on it.
//!
//! An **upsert** follows one path: `service` (gRPC, epoch check) -> `partition` (admission, propose) ->
//! `raft` (append, replicate, commit) -> `machine` (deterministic apply) -> `storage` (growing segment).
//!
//! A **search** follows one path: `service` -> `partition` (read fence, immutable view) -> `query` (plan,
//! execute per segment) -> `index` -> partial hits.
//!
//! Background work runs in `worker`, never on these paths.

pub mod builders;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod machine;
pub mod objects;
pub mod partition;
pub mod resources;
pub mod server;
pub mod service;
pub mod worker;

pub use flotilla_env as env;
pub use flotilla_index as index;
pub use flotilla_log as log;
pub use flotilla_meta as meta;
pub use flotilla_query as query;
pub use flotilla_raft as raft;
pub use flotilla_raft::peers;
pub use flotilla_storage as storage;
