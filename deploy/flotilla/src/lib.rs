//! Flotilla as a library, and the binary `flotilla`. Both combine node, router and client.
//!
//! [`open`] opens a data folder in this process, [`connect`] connects to a server. Both return the same
//! [`Client`]:
//!
//! ```
//! use flotilla::{CollectionSpec, Distance, IndexKind, Record, Search, VectorSpec};
//!
//! # async fn example(folder: &std::path::Path) -> Result<(), Box<dyn std::error::Error>> {
//! let client = flotilla::open(folder).await?;
//! let vector = VectorSpec::new(3, Distance::Cosine, IndexKind::default());
//! let spec = CollectionSpec {
//!     name: "vms".into(),
//!     vectors: [("default".into(), vector)].into(),
//!     fields: Default::default(),
//!     partitions: 2,
//!     strict: false,
//!     ..Default::default()
//! };
//! client.create_collection(&spec).await?;
//! let record = Record::new("vm-1").field("cpu", 4).vector("default", vec![0.1, 0.7, 0.2]);
//! client.upsert("vms", vec![record]).await?;
//! let found = client.search("vms", Search::new(vec![0.1, 0.6, 0.3]).limit(5)).await?;
//! assert_eq!(found.hits[0].record.key, "vm-1".into());
//! client.close().await?;
//!
//! let reopened = flotilla::open(folder).await?;
//! assert_eq!(reopened.count("vms", None).await?.count, 1);
//! reopened.close().await?;
//! # Ok(())
//! # }
//! # let folder = tempfile::tempdir().unwrap();
//! # tokio::runtime::Runtime::new().unwrap().block_on(example(folder.path())).unwrap();
//! ```
//!
//! [`embedded`] runs a whole database in this process on one folder; [`config`] contains its settings. The
//! other modules contain the commands that run a server process, and their common parts. `flotilla_cli`
//! contains the user commands.

// Unlike that of the standard library, this macro escapes control characters.
#[macro_use(eprintln)]
extern crate flotilla_cli;

mod backup;
mod builder;
pub mod cli;
pub mod config;
mod config_command;
mod console;
pub mod demo;
#[cfg(feature = "documents")]
pub mod document_page;
pub mod embedded;
mod feature_routes;
mod fill;
mod folder_models;
mod gpu;
mod lifecycle;
mod login;
mod mcp;
mod memory_monitor;
mod models;
pub mod node;
mod object_store;
mod open;
mod operator;
mod private_router;
pub mod process;
mod recover;
pub mod router;
pub mod security;
mod server_args;
mod snapshots;
mod syncs;
pub mod table_page;
pub mod telemetry;
pub mod up;

use std::path::Path;
use std::sync::Arc;

pub use flotilla_client::{
    Client, CollectionSpec, Consistency, Count, Credentials, Distance, Embedding, Error, ErrorKind,
    FieldType, Filter, Get, Hit, Hnsw, Hosts, IndexKind, Key, Language, Neighbors, Quantization, ReadOptions,
    ReadPreference, Record, RecordParts, Reranker, Scan, Search, Secret, Strategy, Tokens, Value, VectorSpec,
    filter,
};

/// Opens a data folder and returns a client. Creates the folder if it does not exist. The database runs in
/// this process and opens no port. The folder stays open until [`Client::close`], or until the client and its
/// clones are dropped.
///
/// # Errors
/// If another process uses the folder, or if it is not writable, damaged, or has a newer format.
pub async fn open(folder: impl AsRef<Path>) -> anyhow::Result<Client> {
    let options = embedded::Options::new(folder.as_ref().to_owned());
    let running = embedded::Embedded::start(options).await?;
    let client = running.client();
    Ok(client.with_owned_server(Arc::new(embedded::OwnedDatabase(Some(running).into()))))
}

/// Connects to a server, such as `http://127.0.0.1:15002`. The client reconnects automatically.
///
/// ```no_run
/// # async fn example() -> Result<(), flotilla::Error> {
/// let client = flotilla::connect("http://127.0.0.1:15002").await?;
/// println!("{} records", client.count("vms", None).await?.count);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// If `url` is invalid or no server responds at this address.
pub async fn connect(url: &str) -> Result<Client, Error> {
    Client::connect(url).await
}
