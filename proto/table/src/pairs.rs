//! The table of records and their neighbors.

use std::sync::Arc;

use arrow_array::{ArrayRef, Float32Array, Int64Array, RecordBatch, StringArray, UInt64Array};
use arrow_schema::{DataType, Field, Schema};
use flotilla_model::Violation;
use flotilla_model::record::Key;

use crate::layout::KEY;
use crate::{TableShape, ipc};

/// A record and one of its neighbors.
#[derive(Clone, Debug, PartialEq)]
pub struct Pair {
    /// The key of the record.
    pub key: Key,
    /// The key of the neighbor.
    pub neighbor: Key,
    /// Larger is nearer.
    pub score: f32,
}

/// Encodes pairs. Each column of keys has the type that a scan of its records has.
#[derive(Debug)]
pub struct PairTable {
    /// The columns `key`, `neighbor` and `score`.
    pub schema: Schema,
}

impl PairTable {
    /// `neighbors` describes all records that can be neighbors.
    pub fn new(records: &TableShape, neighbors: &TableShape) -> PairTable {
        let columns =
            [(KEY, records.key_type()), ("neighbor", neighbors.key_type()), ("score", DataType::Float32)];
        PairTable { schema: Schema::new(columns.map(|(name, kind)| Field::new(name, kind, false)).to_vec()) }
    }

    /// Returns the IPC message of a record batch.
    ///
    /// # Errors
    /// A key does not fit its column.
    pub fn encode(&self, pairs: &[Pair]) -> Result<Vec<u8>, Violation> {
        flotilla_meter::charge(100 * pairs.len());
        let columns = vec![
            key_column(self.schema.field(0), pairs.iter().map(|pair| &pair.key)),
            key_column(self.schema.field(1), pairs.iter().map(|pair| &pair.neighbor)),
            Arc::new(Float32Array::from_iter_values(pairs.iter().map(|pair| pair.score))),
        ];
        ipc::encode_batch(&RecordBatch::try_new(self.schema.clone().into(), columns).map_err(ipc::failure)?)
    }
}

fn key_column<'a>(field: &Field, keys: impl Iterator<Item = &'a Key>) -> ArrayRef {
    let number = |key: &Key| if let Key::Number(number) = key { Some(*number) } else { None };
    match field.data_type() {
        DataType::Int64 => Arc::new(Int64Array::from_iter(keys.map(|key| i64::try_from(number(key)?).ok()))),
        DataType::UInt64 => Arc::new(UInt64Array::from_iter(keys.map(number))),
        _ => Arc::new(StringArray::from_iter_values(keys.map(Key::to_string))),
    }
}
