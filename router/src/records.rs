//! Reads and writes of records by key or by filter.

pub(crate) mod changes;
pub(crate) mod derived_vectors;
mod duplicates;
pub(crate) mod erasure;
pub mod fill;
mod negated_fields;
pub(crate) mod read;
pub(crate) mod replace;
mod table_input;
mod text_vectors;
pub(crate) mod undo;
pub(crate) mod upsert_stream;
pub(crate) mod verify;
pub(crate) mod write;
