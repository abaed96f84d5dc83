//! Reads and writes of records by key or by filter.

mod duplicates;
pub mod patch;
pub mod read;
pub mod replace;
pub(crate) mod verify;
pub mod write;
mod write_filter;
