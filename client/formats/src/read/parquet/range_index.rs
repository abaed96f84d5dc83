//! Restores a named index of pandas whose values have equal steps. pandas stores it only in the metadata, not
//! as a column.

use parquet::file::metadata::FileMetaData;
use serde::Deserialize;

/// The remaining values of an index.
#[derive(Debug, Deserialize)]
pub(super) struct RangeIndex {
    name: String,
    start: i64,
    stop: i64,
    step: i64,
}

impl RangeIndex {
    /// Returns `None` if the file has no such index, or another number of rows than the index.
    pub fn read(metadata: &FileMetaData) -> Option<RangeIndex> {
        let entry = metadata.key_value_metadata()?.iter().find(|entry| entry.key == "pandas")?;
        let pandas: serde_json::Value = serde_json::from_str(entry.value.as_deref()?).ok()?;
        let index = RangeIndex::deserialize(&pandas["index_columns"][0]).ok()?;
        // Each part of a partitioned table repeats the index of the whole table.
        let length = index.start.abs_diff(index.stop).div_ceil(index.step.unsigned_abs().max(1));
        (i64::try_from(length) == Ok(metadata.num_rows())).then_some(index)
    }

    /// Returns the name of the index and its value in the next row.
    pub fn next_field(&mut self) -> (String, i64) {
        let value = self.start;
        self.start = value.saturating_add(self.step);
        (self.name.clone(), value)
    }
}
