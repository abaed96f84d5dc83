//! The position of a row in the input, and rows that cannot be parsed.

use std::fmt;
use std::sync::Arc;

use flotilla_model::record::Payload;

/// Maximum number of bytes of an invalid row to keep.
const SHOWN_BYTES_MAX: usize = 64 << 10;

/// Position of a row in the input.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowPosition {
    /// Row number among the rows of all files, from 0.
    pub row: u64,
    /// Line of the file at which the row starts, from 1. `None` for formats without lines.
    pub line: Option<u64>,
    /// The file, if the input has several.
    pub file: Option<Arc<InputFile>>,
}

impl RowPosition {
    /// Returns the row number in its file, from 0.
    pub fn row_in_file(&self) -> u64 {
        self.row - self.file.as_ref().map_or(0, |file| file.first_row)
    }
}

impl fmt::Display for RowPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(file) = &self.file {
            write!(f, "{}, ", file.name)?;
        }
        match self.line {
            Some(line) => write!(f, "line {line}"),
            None => write!(f, "row {}", self.row_in_file()),
        }
    }
}

/// One of several files.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InputFile {
    /// The path, for messages.
    pub name: String,
    /// Number of rows in the files before it.
    pub first_row: u64,
}

/// An invalid row. The reader can continue with the next row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidRow {
    /// Why the row is invalid.
    pub reason: String,
    /// Raw text of the row, truncated if long. Empty for formats without text.
    pub text: String,
}

impl InvalidRow {
    /// Creates an invalid row from its raw bytes.
    pub fn new(reason: impl Into<String>, bytes: &[u8]) -> InvalidRow {
        let prefix = &bytes[..bytes.len().min(SHOWN_BYTES_MAX)];
        let text = String::from_utf8_lossy(prefix).trim_end_matches(['\r', '\n']).to_owned();
        InvalidRow { reason: reason.into(), text }
    }
}

/// A parsed or an invalid row.
pub type RowResult = Result<Payload, InvalidRow>;
