//! Reads and writes of records by key or by filter.

pub(crate) mod derived_vectors;
mod duplicates;
pub mod fill;
pub mod patch;
pub mod read;
pub mod replace;
pub(crate) mod verify;
pub mod write;
mod write_filter;
