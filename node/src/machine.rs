//! The state machines of the Raft groups, which apply committed commands.
//!
//! A [`Machine`] is a deterministic function of its log: the same commands in the same order produce the same
//! state and the same replies on every replica. It does not use clocks, random numbers or the network. A
//! command that cannot be applied results in a **rejection**, which is a normal reply. A local failure is a
//! [`Fault`](flotilla_storage::Fault); it stops this replica, but not the process.
//!
//! After a restart, a state machine is rebuilt from its durable state and the log. The **mark** identifies
//! the log position of a state. The Raft layer passes it with every batch and reads it at the next start. Its
//! content is opaque here.

pub mod command;
mod dedup;
pub mod derived_vectors;
mod digests;
pub mod evaluation;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod legacy;
pub mod log_format;
pub mod moves;
mod partition;
pub(crate) mod persisted_state;
pub mod replacements;
mod request_id;
pub mod stored_objects;
#[cfg(test)]
mod tests;
pub mod timeline;

pub use dedup::rejection_bytes_max;
pub use digests::{DIGEST_VIEW_AGE_MAX, Digests};
pub use flotilla_raft::machine::{Machine, RejectedRecord, Rejection, Reply};
pub use partition::{Evaluator, PartitionMachine, SharingSignals, WorkerSignals};
pub use persisted_state::restored_state;
pub use request_id::RequestId;
