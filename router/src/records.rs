//! Reads and writes of records by key or by filter.

pub(crate) mod derived_vectors;
mod duplicates;
pub mod fill;
pub(crate) mod read;
pub(crate) mod replace;
mod text_vectors;
pub(crate) mod verify;
pub(crate) mod write;
