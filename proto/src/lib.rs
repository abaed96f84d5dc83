//! The contract between Flotilla processes: wire messages, ids, the assignment of keys to slots and partitions ([`ring`]), the
//! placement map, the semantics of filters and of full-text search ([`fulltext`]), limits ([`limits`]), errors ([`api_error`]) and
//! access rights ([`access`]).
//!
//! Pure: no I/O, no async runtime, no clock. Code belongs here only if two processes that disagree on it would lose data or could
//! not communicate. Two exceptions: [`checked_records`], which a router passes to a node in the same process, and
//! [`similar_names`], which messages of all processes use.
//!
//! A record has three representations: **wire** ([`v1::Record`]), **domain** ([`record::Record`]) and **stored** (in the node).
//! [`convert`] converts between wire and domain.

pub mod access;
pub mod aggregate;
mod analyzer;
pub mod api_error;
pub mod call_timeout;
pub mod cancellation;
pub mod checked_records;
mod checks;
pub mod codec;
pub mod content_hash;
pub mod convert;
pub mod copy_on_write;
pub mod filter;
pub mod formula;
pub mod fulltext;
pub mod fusion;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod geo;
pub mod group;
pub mod ids;
pub mod json_path;
pub mod key_set;
mod language;
pub mod limits;
mod nesting;
pub mod order;
pub mod parse_memory;
pub mod passed;
pub mod patch;
pub mod payload_change;
pub mod placement;
pub mod projection;
pub mod record;
pub mod ring;
mod scalar;
pub mod schema;
pub mod server_files;
pub mod similar_names;
pub mod tenant;
mod vector_message;

/// The modules as the generator names them, because the generated code refers to them by relative paths. `tests/generated.rs`
/// updates the files.
#[allow(missing_docs, clippy::all)]
mod wire {
    pub mod v1 {
        pub use crate::vector_message::VectorMessage as Vector;

        include!("generated/flotilla.v1.rs");
    }
    pub mod peer {
        pub mod v1 {
            include!("generated/flotilla.peer.v1.rs");
        }
    }
    pub mod shard {
        pub mod v1 {
            include!("generated/flotilla.shard.v1.rs");
        }
    }
}

/// Internal protocol between nodes, `flotilla.peer.v1`.
pub use wire::peer::v1 as peer;
/// Internal protocol between routers and shard nodes, `flotilla.shard.v1`.
pub use wire::shard::v1 as shard;
/// The public API, `flotilla.v1`, generated from `proto/flotilla/v1/*.proto`.
pub use wire::v1;

impl peer::FolderMark {
    /// Returns the key by which the states of one data folder are ordered.
    pub fn position(&self) -> (u64, u64) {
        (self.generation, self.records)
    }
}

/// The encoded descriptors of all services, for gRPC reflection and for tests that enumerate the methods.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/flotilla.bin");
