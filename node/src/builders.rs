//! Builders: processes without data that build the vector indexes of the nodes.
//!
//! ```text
//! node:     description ──> vectors, and the index to update ──────────────> verifies and writes the index
//! builder:        accepts, or is busy                 └─> builds ──> index ──┘
//! ```
//!
//! A build is one call, and a builder keeps nothing after it. So builders are not members of the cluster, and
//! can stop at any time: the node then builds the index by itself.

mod dispatcher;
mod messages;
mod service;
#[cfg(test)]
mod tests;

pub use self::dispatcher::{BuildCounters, BuilderPool};
pub use self::service::BuilderService;
