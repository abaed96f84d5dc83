//! The user commands of the `flotilla` command line. They access the database only through `flotilla_client`.
//!
//! Each command has a module of the same name. Modules shared by several commands: [`collection_name`],
//! [`record_selector`], [`field_arg`], [`filter_arg`], [`output`], [`progress`], [`read_args`], [`table`],
//! [`target`]. `flotilla_formats` contains the file formats.

// Unlike those of the standard library, these macros escape control characters.
#[macro_use(eprint, eprintln)]
extern crate flotilla_formats;

pub mod aggregate;
pub mod aliases;
pub mod analyze;
pub mod branches;
pub mod changes;
pub mod collection_name;
pub mod collections;
mod command;
pub mod ctl;
pub mod delete;
pub mod export;
pub mod field_arg;
pub mod filter_arg;
pub mod folder_lease;
#[cfg(test)]
#[path = "../../../tests/golden/main.rs"]
mod golden;
pub mod grow;
pub mod history;
pub mod import;
pub mod ingest;
pub mod keys;
pub mod models;
mod moves;
pub mod neighbors;
mod order_args;
pub mod output;
pub mod patch;
pub mod plan;
pub mod progress;
pub mod query;
pub mod read_args;
pub mod record_selector;
pub mod scan;
pub mod search;
pub mod status;
pub mod sync;
pub mod table;
pub mod target;
pub mod tenants;
#[cfg(test)]
mod tests;
pub mod top;
pub mod verify;

pub use command::Command;
pub use flotilla_formats::{cells, datetime, eprintln, files, json, shell, terminal};
