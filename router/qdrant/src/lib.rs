//! The REST API and the gRPC API of Qdrant in front of a router. Qdrant's clients, and the libraries that use
//! them, work with Flotilla unchanged.
//!
//! Each gRPC call becomes a call of the endpoint of the REST API with the same function. Each call of an
//! endpoint becomes calls of Flotilla's own services in the same process ([`backend`]). So authentication,
//! access rights, tenants, limits, deadlines and the slow-query log apply as to Flotilla's own API. The page
//! `Coming from Qdrant` of the documentation lists the differences to Qdrant.
//!
//! **Layers**, top to bottom. A module uses only modules of lower lines.
//!
//! ```text
//! grpc, fuzz                              the gRPC API: messages become calls of endpoints; the fuzz target
//! endpoints                               all paths, each with its right and its function
//! snapshots, telemetry                    backups as files, reports about the server
//! query, scroll, points_read, facet       reads
//! points_write                            writes: reads and checks them
//! collections, aliases                    collections and their other names
//! description                             the state and the settings of a collection
//! payload_index, cluster, optimizations   indexes, the cluster and segments
//! write                                   carries out checked writes
//! pages, documents                        pages of records, dense vectors from texts
//! call                                    path, parameters and body of a request
//! state                                   the state that requests share
//! usage                                   rates and sizes that the strict mode limits
//! list_encoder                            lists of points in the responses of both APIs
//! selection, target                       requested parts of points, the collection of a request
//! strict_mode                             limits of a collection on requests
//! filter                                  filters
//! body, answer, backend                   reading and writing JSON, calls of Flotilla's services
//! snapshot_store                          the storage of snapshots
//! messages                                the generated messages
//! vectors, payload, ids                   values in JSON
//! body_value                              bodies of gRPC calls
//! bm25_model                              sparse vectors from texts
//! text_options                            options of that model and of text indexes
//! text_or_object, constraints             members with a short form, valid settings of collections
//! metered                                 memory and work of parsed values
//! settings                                stored settings of collections, vectors and indexes
//! failure, names, maps                    errors, names of collections and vectors, small maps
//! ```
//!
//! Invariants:
//! - All calls for a request are its steps: the router admits them together, and binds them to the same
//!   collections.
//! - A write is read and checked completely before its first part is written.
//! - The server never confirms a request that it has not carried out. If Flotilla lacks a feature, the
//!   response names it. The only exceptions are settings that affect storage and speed, but no results.

mod aliases;
mod answer;
mod backend;
mod bm25_model;
mod body;
mod body_value;
mod call;
mod cluster;
mod collections;
mod constraints;
mod description;
mod documents;
mod endpoints;
mod facet;
mod failure;
mod filter;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod grpc;
mod ids;
mod list_encoder;
mod maps;
mod metered;
mod names;
mod optimizations;
mod pages;
mod payload;
mod payload_index;
mod points_read;
mod points_write;
mod query;
mod scroll;
mod selection;
mod settings;
mod snapshot_store;
mod snapshots;
mod state;
mod strict_mode;
mod target;
mod telemetry;
mod text_options;
mod text_or_object;
mod usage;
mod value_order;
mod vectors;
mod visitor;
mod warnings;
mod write;

use std::sync::Arc;

use flotilla_model::json_path;
use flotilla_proto::access::Authenticator;
use flotilla_router::PublicApi;
use flotilla_router::server::HttpApi;

use crate::endpoints::RestServer;
pub use crate::grpc::filter::EncodedFilter;
pub use crate::snapshot_store::{FileContent, SnapshotStore, StoredSnapshot};
use crate::state::SharedState;

/// The messages of the gRPC API, generated from `proto/qdrant/*.proto`.
#[allow(missing_docs, clippy::all)]
pub mod messages {
    include!("generated/qdrant.rs");
}

/// The encoded descriptors of the gRPC API.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/qdrant.bin");

/// The version of Qdrant's API that the server implements. Clients warn if it differs too much from their
/// own.
pub const VERSION: &str = "1.20.0";

/// Settings of the API.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum size of a body in JSON, in bytes. Default 512 MiB.
    pub body_bytes_max: usize,
    /// Default: none, and requests for snapshots fail.
    pub snapshots: Option<Arc<dyn SnapshotStore>>,
}

impl Default for Options {
    fn default() -> Options {
        Options { body_bytes_max: 512 << 20, snapshots: None }
    }
}

/// The REST API and the gRPC API of Qdrant. Pass it to a server with
/// [`Options::http_api`](flotilla_router::server::Options::http_api).
#[derive(Clone, Debug)]
pub struct QdrantApi {
    state: Arc<SharedState>,
}

impl QdrantApi {
    /// Creates the API.
    pub fn new(options: Options) -> QdrantApi {
        QdrantApi { state: Arc::new(SharedState::new(options.body_bytes_max, options.snapshots)) }
    }
}

impl HttpApi for QdrantApi {
    fn version(&self) -> &'static str {
        VERSION
    }

    fn routes(&self, api: PublicApi, authenticator: Option<Arc<dyn Authenticator>>) -> axum::Router {
        let server = Arc::new(RestServer { api, authenticator, state: self.state.clone() });
        endpoints::routes(server.clone()).merge(grpc::routes(server))
    }
}
