//! Reads records from JSON, CSV, spreadsheets and Parquet.
//!
//! [`input`] finds the files of an import, and [`source`] opens one of them with the reader of its
//! [`format`](mod@format). [`records`] returns the rows of all files as one sequence. An invalid [`row`] does
//! not end this sequence.

mod compression;
pub mod csv;
mod encoding;
pub mod field_paths;
pub mod field_types;
pub mod fingerprint;
mod folder;
pub mod format;
pub mod input;
mod json_layout;
mod json_values;
pub mod jsonl;
pub mod parquet;
pub mod read_options;
pub mod records;
pub mod row;
mod row_edits;
pub mod row_keys;
mod row_source;
#[cfg(feature = "workbooks")]
mod sheet;
pub mod source;
pub mod vector_encoding;
