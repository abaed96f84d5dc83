//! The wire: the messages and services between Flotilla processes, their errors ([`api_error`]) and access
//! rights ([`access`]).
//!
//! Pure: no I/O, no async runtime, no clock. [`flotilla_model`] defines the meaning of the data.
//!
//! A record has three representations: **wire** ([`v1::Record`]), **domain**
//! ([`flotilla_model::record::Record`]) and **stored** (in the node). [`convert`] converts between wire and
//! domain.

pub mod access;
pub mod api_error;
pub mod call_timeout;
pub mod charged_input;
pub mod checked_records;
pub mod content_hash;
pub mod convert;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod grpc;
pub mod passed;
pub mod server_files;
pub mod syncs;
pub mod traffic;
mod vector_message;

/// The modules as the generator names them, because the generated code refers to them by relative paths.
/// `tests/generated.rs` updates the files.
#[allow(missing_docs, clippy::all)]
mod wire {
    pub mod v1 {
        pub use crate::vector_message::VectorMessage as Vector;

        include!("generated/flotilla.v1.rs");
    }
    pub mod peer {
        pub mod v2 {
            include!("generated/flotilla.peer.v2.rs");
        }
    }
    pub mod shard {
        pub mod v2 {
            include!("generated/flotilla.shard.v2.rs");
        }
    }
}

pub use flotilla_macros::async_service;
pub use grpc::{HttpFuture, PREFIX_BYTES};
/// Internal protocol between nodes, `flotilla.peer.v2`.
pub use wire::peer::v2 as peer;
/// Internal protocol between routers and shard nodes, `flotilla.shard.v2`.
pub use wire::shard::v2 as shard;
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

pub use self::convert::shared_query;
pub use self::grpc::codec::decode as decode_message;
