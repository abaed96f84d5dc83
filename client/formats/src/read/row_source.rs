//! Reads the rows of one source with the reader of its format.

use flotilla_model::record::{Payload, Record};

use super::csv::CsvRecordReader;
use super::jsonl::JsonlRecordReader;
use super::parquet::ParquetRecordReader;
use super::row::{InvalidRow, RowResult};

/// The reader of one source.
pub(super) enum RowSource {
    /// JSON Lines or a JSON array.
    Jsonl(Box<JsonlRecordReader>),
    Csv(Box<CsvRecordReader>),
    Parquet(Box<ParquetRecordReader>),
    /// No file: this many empty records, which only get a key and a vector.
    Empty(u64),
}

impl RowSource {
    /// Counts the remaining rows.
    pub fn count(mut self) -> anyhow::Result<u64> {
        match self {
            RowSource::Jsonl(file) => file.count(),
            RowSource::Parquet(file) => Ok(file.count),
            RowSource::Empty(rows) => Ok(rows),
            RowSource::Csv(_) => {
                std::iter::from_fn(|| self.next_row().transpose()).map(|row| row.map(|_| 1)).sum()
            }
        }
    }

    /// Returns whether the file itself shows that it contains whole records.
    pub fn has_whole_records(&self) -> bool {
        self.collection().is_some()
            || matches!(self, RowSource::Jsonl(file) if file.layout.has_whole_records())
    }

    pub fn collection(&self) -> Option<&serde_json::Value> {
        match self {
            RowSource::Jsonl(file) => file.collection.as_ref(),
            RowSource::Parquet(file) => file.collection(),
            RowSource::Csv(_) | RowSource::Empty(_) => None,
        }
    }

    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        Ok(match self {
            RowSource::Jsonl(file) => file.next_row()?,
            RowSource::Csv(file) => file.next_row()?,
            RowSource::Parquet(file) => file.next_row()?,
            RowSource::Empty(0) => None,
            RowSource::Empty(rows) => {
                *rows -= 1;
                Some(Ok(Payload::new()))
            }
        })
    }

    pub fn next_record(&mut self) -> anyhow::Result<Option<Result<Record, InvalidRow>>> {
        match self {
            RowSource::Jsonl(file) => file.next_record(),
            RowSource::Parquet(file) => file.next_record(),
            RowSource::Csv(_) | RowSource::Empty(_) => {
                anyhow::bail!("whole records require JSON Lines, or Parquet written by `flotilla export`")
            }
        }
    }
}
