//! Converts files to the records of a collection of documents.
//!
//! ```text
//! process    runs the parsers in a child process, with limits of memory and time
//! parsers    convert the bytes of a file to a document, which is a title and a text like Markdown
//! ```
//!
//! [`flotilla_parts`] cuts a long text into records, and the server splits each record into passages.

#[cfg(feature = "parsers")]
mod limits;
#[cfg(feature = "parsers")]
mod parsers;
#[cfg(feature = "parsers")]
pub mod process;

pub use flotilla_parts::*;
#[cfg(feature = "parsers")]
pub use parsers::{Format, OCR_REMEDY, PARSER_VERSION, PixelShape, has_ocr};
