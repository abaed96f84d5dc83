//! The file formats of imports and exports. This crate does not call a server.
//!
//! [`read`] and [`write`](mod@write) convert between files and records. [`vector_file`] reads matrices of
//! vectors. The other modules contain the notations of single values and rows, which the commands also use
//! for their output. [`terminal`] and [`shell`] keep users' text from acting in that output.

// First, so that its macros replace those of the standard library in all modules.
#[macro_use]
pub mod terminal;

pub mod cells;
pub mod csv;
pub mod datetime;
pub mod files;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod json;
pub mod read;
pub mod record_size;
pub mod shell;
#[cfg(test)]
mod tests;
pub mod text;
pub mod text_width;
pub mod vector_file;
pub mod write;
