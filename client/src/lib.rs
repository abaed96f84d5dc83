//! Rust client for Flotilla. The same [`Client`] works with a remote router and with a database folder opened
//! in this process.
//!
//! ```no_run
//! use flotilla_client::{Client, Search, filter, filter::Combine as _};
//! use flotilla_client::{CollectionSpec, Distance, IndexKind, Record, VectorSpec};
//!
//! # async fn example() -> Result<(), flotilla_client::Error> {
//! let client = Client::connect("http://localhost:15010").await?;
//! let vector = VectorSpec::new(3, Distance::Cosine, IndexKind::default());
//! let spec = CollectionSpec {
//!     name: "vms".into(),
//!     vectors: [("default".into(), vector)].into(),
//!     fields: Default::default(),
//!     partitions: 4,
//!     strict: false,
//!     ..Default::default()
//! };
//! client.create_collection(&spec).await?;
//! let record = Record::new("vm-1").field("cpu", 4).vector("default", vec![0.1, 0.7, 0.2]);
//! client.upsert("vms", vec![record]).await?;
//! let search = Search::new(vec![0.1, 0.6, 0.3])
//!     .filter(filter::eq("cpu", 4).or(filter::exists("gpu")))
//!     .limit(5)
//!     .with_payload();
//! for hit in client.search("vms", search).await?.hits {
//!     println!("{} {}", hit.record.key, hit.score);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Each write carries a random client id and a serial number. If the outcome of a write is unknown, the
//! client retries it with the same pair until the timeout, and the server applies it only once.
//! [`Error::kind`] defines how callers should react to an error: fix the request, wait, retry, or give up.
//!
//! Reads are linearizable and use the master by default; [`ReadOptions`] changes this per call or per client.
//! To read your own writes from replicas, pass the commit tokens of the write ([`UpsertResult::tokens`]), or
//! use a [`Client::session`], which does so automatically.
//!
//! The client has no placement map and no cache, and does not split requests. The router does this.

pub mod filter;

mod aggregate;
mod attempts;
mod backups;
mod builders;
mod client;
mod cluster;
mod collections;
mod credentials;
mod error;
mod history;
mod hosts;
mod keys;
mod neighbors;
mod pipeline;
mod query;
mod read_options;
mod records;
mod replace;
mod request_id;
mod search;
mod services;
mod session;
mod syncs;
mod window;
mod write;

pub use aggregate::{Aggregate, AggregateResult, Aggregation, AggregationResult, Bucket, Unit};
pub use client::{Client, Options, OwnedServer};
pub use collections::{Collection, CollectionPage};
pub use credentials::Credentials;
pub use error::{Error, ErrorKind};
pub use filter::Filter;
pub use flotilla_model::fulltext::{Analyzer, Language, NativeRules};
pub use flotilla_model::ids::{CollectionId, Epoch, NodeId, PartitionId};
pub use flotilla_model::patch::{Patch, PayloadEdit, ValueUpdates};
pub use flotilla_model::placement::{AliasChange, CollectionPlacement, Node, Partition, PlacementMap};
pub use flotilla_model::record::{Key, Payload, Record, Value};
pub use flotilla_model::schema::{
    CollectionChange, CollectionSpec, Distance, Embedding, FieldType, Hnsw, IndexKind, Quantization,
    StopWordChoice, Strategy, TargetRecall, TextSettings, VectorSpec, WordList,
};
pub use flotilla_proto::v1::{
    AnalyzeResponse, ApiKey, ApiKeySpec, ChangeKind, CollectionStatus, CompactCollectionResponse, Coverage,
    Line, ModelInfo, PartitionPlan, Passage, PassageOptions, ReplicaDigest, TextToken, VerifyResponse,
};
pub use flotilla_security::Secret;
pub use flotilla_security::derived_token::TokenScope;
pub use flotilla_table::Pair;
pub use history::{ChangePage, Changes, RecordChange, Undo};
pub use hosts::Hosts;
pub use neighbors::{NeighborPage, Neighbors};
pub use query::{Query, Source, Stage};
pub use read_options::{Consistency, ReadOptions, ReadPreference, Tokens};
pub use records::{
    Count, CountResult, DeleteResult, Get, GetResult, RecordParts, Scan, ScanPage, UpsertResult,
};
pub use replace::ReplaceResult;
pub use search::{
    Fusion, Group, Highlight, Hit, RecommendQuery, Reranker, Search, SearchResult, SearchedField, TextQuery,
};
pub use write::{Conflict, PatchResult, WriteMode};

/// Result of all client calls.
pub type Result<T> = std::result::Result<T, Error>;

#[cfg(test)]
mod tests;
