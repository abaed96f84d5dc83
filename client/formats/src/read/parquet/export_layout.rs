//! Metadata of Parquet files from `flotilla export`: the schema of the collection, and the name of the key
//! column. The other columns are those of a scan, except in the files of Flotilla 0.2.

use std::collections::BTreeMap;

use flotilla_model::record::{Record, Value};
use parquet::file::metadata::{FileMetaData, KeyValue};
use serde::{Deserialize, Serialize};

use super::BatchCells;
use crate::cells::value_at;
use crate::json;
use crate::read::field_paths::insert_at_path;

const METADATA_KEY: &str = "flotilla.export";

/// Schema and special columns of an exported file.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportLayout {
    /// The schema of the collection.
    pub collection: serde_json::Value,
    /// Name of the column with the keys.
    pub key: String,
    /// Present in the files of Flotilla 0.2 and earlier.
    #[serde(flatten, skip_serializing)]
    pub old: Option<OldColumns>,
}

/// The special columns of a file in which only the declared fields have columns, named by their paths.
#[derive(Debug, Deserialize)]
pub struct OldColumns {
    /// Name of the JSON column with all values that their own column cannot contain exactly.
    payload: String,
    /// Name of the column with the expiry times.
    pub(super) expires_at: String,
    /// Names of the vectors by column name.
    pub(super) vectors: BTreeMap<String, String>,
    /// Whether the column of a field also repeats values in lists, and below names with a dot.
    #[serde(default)]
    has_all_values: bool,
}

impl ExportLayout {
    /// Reads the layout from the metadata of a file. Returns `None` if the file is not an export.
    pub fn read(metadata: &FileMetaData) -> Option<ExportLayout> {
        let mut entries = metadata.key_value_metadata().into_iter().flatten();
        let entry = entries.find(|entry| entry.key == METADATA_KEY)?;
        serde_json::from_str(entry.value.as_deref()?).ok()
    }

    /// Converts the layout to an entry of the metadata.
    pub fn to_metadata(&self) -> anyhow::Result<KeyValue> {
        Ok(KeyValue::new(METADATA_KEY.to_owned(), serde_json::to_string(self)?))
    }
}

impl OldColumns {
    /// Builds the record of a row. `key` is the name of the key column.
    pub(super) fn record(&self, key: &str, batch: &BatchCells, row: usize) -> Result<Record, String> {
        let value_of = |name: &str| {
            let column = batch.columns.iter().find(|column| column.name == name);
            column.map_or(Ok(Value::Null), |column| column.value(row))
        };
        let found = json::key_of(&value_of(key)?);
        let mut record = Record::new(found.ok_or_else(|| format!("the key in column `{key}` is missing"))?);
        record.expires_at_ms = value_of(&self.expires_at)?.integer().and_then(|ms| ms.try_into().ok());
        match value_of(&self.payload)? {
            Value::Map(fields) => record.payload = fields,
            Value::Null => {}
            _ => return Err(format!("column `{}`: not a map", self.payload)),
        }
        let special = [key, &self.payload, &self.expires_at];
        for column in batch.columns.iter().filter(|column| !special.contains(&column.name.as_str())) {
            match (self.vectors.get(&column.name), column.value(row)?) {
                (_, Value::Null) => {}
                (Some(name), value) => {
                    let vector = json::vector_from(&json::value_to(&value));
                    let vector = vector.map_err(|error| format!("column `{}`: {error}", column.name))?;
                    record.vectors.insert(name.clone(), vector);
                }
                // The payload column contains the exact form of a value that its own column changes.
                (None, _) if self.has_all_values && value_at(&record.payload, &column.name).is_some() => {}
                (None, value) => _ = insert_at_path(&mut record.payload, &column.path, value),
            }
        }
        Ok(record)
    }
}
