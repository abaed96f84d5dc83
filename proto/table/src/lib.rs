//! Converts records to Arrow record batches and back. `docs/src/import-export.md` describes the columns.
//!
//! ```text
//! scan:  stored rows -> TableShape -> schema;  stored rows + schema -> PageBuilder -> IPC messages
//! write: WriteColumns -> IPC messages -> Decoder -> record batches -> TableRows -> records or patches
//! ```
//!
//! Invariant: writing the rows of a scan results in the records that it has read.

mod batch_builder;
pub mod cells;
mod column;
mod decoder;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod ipc;
pub mod json;
pub mod layout;
mod original;
mod page_builder;
mod pairs;
mod rows;
pub mod scalars;
mod shape;
#[cfg(test)]
mod tests;
mod times;
mod vectors;
mod write_columns;

pub use decoder::{Decoder, read_schema};
pub use page_builder::PageBuilder;
pub use pairs::{Pair, PairTable};
pub use rows::TableRows;
pub use shape::{Selection, TableShape};
pub use vectors::tensor_width;
pub use write_columns::WriteColumns;
