//! The formats of record files, and the layouts of JSON.

use std::path::Path;

use anyhow::bail;
use clap::ValueEnum;

use super::compression::uncompressed_name;
use crate::files::extension;

/// Format of the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// JSON Lines: one object per line, or a JSON array of objects
    Jsonl,
    /// CSV with a header row (RFC 4180)
    Csv,
    /// Apache Parquet
    Parquet,
}

impl Format {
    /// Determines the format from the file extension.
    pub fn of(path: &Path) -> anyhow::Result<Format> {
        match extension(path).as_str() {
            "jsonl" | "ndjson" | "json" => Ok(Format::Jsonl),
            "csv" | "tsv" => Ok(Format::Csv),
            "parquet" => Ok(Format::Parquet),
            _ => bail!(
                "{}: unknown file extension; use .jsonl, .json, .csv, .tsv or .parquet, or set --format",
                path.display()
            ),
        }
    }

    /// Like [`Format::of`], for a file that can be compressed, such as `docs.csv.gz`. Workbooks and other
    /// text files follow the rules of CSV.
    pub fn of_input(path: &Path) -> anyhow::Result<Format> {
        let name = uncompressed_name(path);
        if is_workbook(path) || matches!(extension(&name).as_str(), "txt" | "tab") {
            return Ok(Format::Csv);
        }
        Format::of(&name).or_else(|_| Format::of(path))
    }
}

/// Returns whether a file has the extension of a spreadsheet program.
pub fn is_workbook(path: &Path) -> bool {
    matches!(extension(path).as_str(), "xlsx" | "xlsm" | "xlsb" | "xls" | "ods")
}

/// Arrangement of the records in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Layout {
    /// Each object is a record
    Records,
    /// One list per field, or one object with the values by row: pandas' default
    Columns,
    /// One object whose values are the records; their names become the field `index`
    Index,
    /// The lists `columns` and `data`, and optionally `index`
    Split,
    /// The description `schema`, and the records in the list `data`
    Table,
    /// Each record is a list; its fields are named 0, 1 and so on
    Values,
    /// The result of Chroma's get(), with keys and vectors
    Chroma,
    /// Qdrant's responses or lists of points, with keys and vectors
    Qdrant,
    /// Each object is a point of Qdrant, with its key and vectors
    Points,
}
