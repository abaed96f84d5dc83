//! The data model: records, schemas, filters, full-text search ([`fulltext`]), aggregations, the assignment
//! of keys to slots and partitions ([`ring`]), the placement map, and limits ([`limits`]).
//!
//! Pure: no I/O, no async runtime, no clock, and no RPC messages. Code belongs here if two processes that
//! disagree on it would lose data or return different results.

pub mod action;
pub mod aggregate;
mod analyzer;
pub mod backup;
pub mod charged_sort;
mod checks;
pub mod components;
pub mod copy_on_write;
pub mod filter;
pub mod formula;
pub mod fulltext;
pub mod geo;
pub mod group;
pub mod history;
pub mod ids;
pub mod json_path;
pub mod key_set;
mod language;
pub mod legacy;
pub mod limits;
mod nesting;
pub mod order;
pub mod parse_memory;
pub mod passages;
pub mod patch;
pub mod payload_change;
pub mod payload_reader;
pub mod placement;
pub mod projection;
mod qdrant_rules;
pub mod query;
pub mod record;
pub mod restriction;
pub mod ring;
mod scalar;
pub mod schema;
pub mod similar_names;
mod stop_lists;
pub mod stored;
pub mod stored_key;
pub mod template;
pub mod tenant;
mod violation;

pub use violation::Violation;

/// The error of `postcard` when it writes to memory.
pub type EncodeError = postcard::SerializerError<!, !>;
/// The error of `postcard` when it reads from memory.
pub type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, !>;

#[cfg(test)]
mod tests;
