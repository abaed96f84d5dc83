//! Backups in object storage. This crate moves the data between a [`Repository`] and a server, which it calls
//! through a client. It also provides the [store for the segments](open_segment_store) of nodes, so that
//! their crates need no HTTP client.
//!
//! ```text
//! create:      cut ──> describe partitions ──> upload missing blobs ──> write the manifest
//! continuous:  cut ──> describe the changes since the last cut ──> upload pages ──> write a marker
//! restore:     manifest, markers ──> stage partitions on nodes ──> compare the content digest ──> commit
//! ```
//!
//! **Invariants.** A manifest or a marker is written after all objects that it needs, so an interrupted run
//! leaves no incomplete backup. An object never changes its content, and each read checks it. Only a holder
//! of the exclusive lock deletes data.
//!
//! Each operation can be repeated after a crash, and then skips the work that is done.

mod archive;
mod connection;
mod copies;
mod create;
mod envelope;
mod jobs;
mod location;
mod lock;
mod manifest;
mod marker_chain;
mod omission;
mod ownership;
mod prune;
mod redaction;
mod repository;
mod restore;
mod schedule;
mod segment_store;
mod store_ca;
mod store_client;
mod timeline;
mod transfer;
mod verify;

pub use archive::{Archive, ArchiveFolder};
pub use connection::Connection;
pub use create::{CreateOptions, create};
pub use envelope::EncryptionKey;
pub use jobs::BackupJobs;
pub use location::check_location;
pub use manifest::{BackupSummary, Manifest, collection_totals};
pub use marker_chain::MarkerChain;
pub use object_store;
pub use omission::Omissions;
pub use prune::{Deleted, DeletionMode, Retention, delete, prune};
pub use repository::{Repository, RepositoryOptions};
pub use restore::{RestoreOptions, Restored, restore, wait_for_replicas};
pub use schedule::{RouterKeys, Schedule, ScheduleHost, ScheduleMetrics};
pub use segment_store::open_segment_store;
pub use store_ca::StoreCa;
pub use timeline::{RestorePoint, Timeline};
pub use transfer::TransferProgress;
pub use verify::{Verified, verify};
