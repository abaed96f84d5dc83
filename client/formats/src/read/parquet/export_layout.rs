//! Metadata of Parquet files from `flotilla export`: the schema of the collection, and the columns that are
//! not declared fields.

use std::collections::BTreeMap;

use flotilla_model::record::{Key, Payload, Record, Vector};
use parquet::file::metadata::{FileMetaData, KeyValue};
use parquet::record::{Field, Row};
use serde::{Deserialize, Serialize};

use crate::json;

const METADATA_KEY: &str = "flotilla.export";

/// Schema and special columns of an exported file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExportLayout {
    /// The schema of the collection.
    pub collection: serde_json::Value,
    /// Name of the column with the keys as text.
    pub key: String,
    /// Name of the JSON column with all values that their own column cannot contain exactly.
    pub payload: String,
    /// Name of the column with the expiry times.
    pub expires_at: String,
    /// Names of the vectors by column name.
    pub vectors: BTreeMap<String, String>,
    /// Whether the column of a field also repeats values in lists, and below names with a dot. Earlier
    /// versions omit them.
    #[serde(default)]
    pub has_all_values: bool,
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

    /// Returns whether a column contains the key, the expiry time or a vector.
    pub fn is_special(&self, column: &str) -> bool {
        column == self.key || column == self.expires_at || self.vectors.contains_key(column)
    }

    /// Builds the record of a row from its payload and its special columns.
    pub fn record(&self, row: &Row, payload: Payload) -> Result<Record, String> {
        let mut key = None;
        let mut vectors = BTreeMap::new();
        let mut expires_at_ms = None;
        for (name, field) in row.get_column_iter().filter(|(_, field)| **field != Field::Null) {
            match (self.vectors.get(name), field) {
                (Some(vector_name), field) => {
                    let vector = vector_from(field).map_err(|error| format!("column `{name}`: {error}"))?;
                    vectors.insert(vector_name.clone(), vector);
                }
                (None, Field::Str(text)) if *name == self.key => key = Some(Key::from(text.as_str())),
                (None, Field::TimestampMillis(ms)) if *name == self.expires_at => {
                    expires_at_ms = u64::try_from(*ms).ok();
                }
                _ => {}
            }
        }
        let key = key.ok_or_else(|| format!("the key in column `{}` is missing", self.key))?;
        Ok(Record { vectors, payload, expires_at_ms, ..Record::new(key) })
    }
}

/// Converts a list of floats or JSON to a vector.
fn vector_from(field: &Field) -> Result<Vector, String> {
    match field {
        Field::ListInternal(list) => {
            let floats =
                list.elements().iter().map(|item| if let Field::Float(x) = item { Some(*x) } else { None });
            let components = floats.collect::<Option<_>>();
            components.map(Vector::Dense).ok_or_else(|| "not a list of floats".to_owned())
        }
        Field::Str(text) => {
            let json = serde_json::from_str(text).map_err(|error| format!("not JSON ({error})"))?;
            json::vector_from(&json).map_err(str::to_owned)
        }
        _ => Err("not a vector".to_owned()),
    }
}
