//! The difference of a row from a stored one, in the form of a row. A replacement stages it in place of the
//! new row. It also contains the former values, so that its commit reads no record.

use flotilla_model::ids::LogIndex;
use flotilla_model::record::{Payload, Value};
use serde::{Deserialize, Serialize};

use crate::field_changes::{FieldChanges, push_vector_differences};
use crate::row::{StoredRow, encode_payload};
use crate::store::payload_differences;

/// The memory of a patch besides its values, in bytes.
const PATCH_BYTES: usize = 256;

/// See the module.
#[derive(Debug, Serialize, Deserialize)]
pub struct RowDifference {
    /// The write index of the stored row, and the ordinals of its vectors.
    pub(crate) write_index: LogIndex,
    ordinals: Vec<u16>,
    pub(crate) expires_at_ms: Option<u64>,
    /// The encoded changes that lead to the stored row, and those that lead to the new one.
    pub(crate) changes: [Vec<u8>; 2],
}

impl RowDifference {
    /// Returns the row for the difference, with the version of `stored`; `None` if a whole row is cheaper.
    pub fn encode(stored: &StoredRow, write_index: LogIndex, new: &StoredRow) -> Option<StoredRow> {
        let keeps_vector = new.vectors.iter().any(|vector| stored.vectors.contains(vector));
        if !keeps_vector && !stored.vectors.is_empty() {
            return None;
        }
        let [mut before, mut after] = payload_differences(&stored.payload, new, keeps_vector)?;
        push_vector_differences(&mut before, new, stored);
        push_vector_differences(&mut after, stored, new);
        let ordinals = stored.vectors.iter().map(|vector| vector.ordinal).collect();
        let difference = RowDifference {
            write_index,
            ordinals,
            expires_at_ms: new.expires_at_ms(),
            changes: [before, after],
        };
        // A payload has no values for bytes.
        let text = postcard::to_vec(&difference).ok()?.into_iter().map(char::from).collect();
        let payload = encode_payload(&Payload::from([(String::new(), Value::Text(text))])).ok()?;
        Some(StoredRow { payload, ..StoredRow::of_key(new.key.clone(), stored.version) })
    }

    /// Returns `None` unless [`RowDifference::encode`] has returned the row.
    pub fn decode(row: &StoredRow) -> Option<RowDifference> {
        let Value::Text(text) = row.decode().ok()?.remove("")? else { return None };
        let bytes: Vec<u8> = text.chars().map(|byte| u8::try_from(byte).ok()).collect::<Option<_>>()?;
        postcard::from_bytes(&bytes).ok()
    }

    /// Approximate memory size of its patch, in bytes.
    pub fn patch_bytes(&self) -> u64 {
        (PATCH_BYTES + self.changes[0].len() + 2 * self.changes[1].len()) as u64
    }

    /// Returns the new row; `None` if the difference is invalid. Since it was computed, `stored` may have
    /// gained a derived vector, which the new row must not have.
    pub fn apply(&self, mut stored: StoredRow) -> Option<StoredRow> {
        let changes = FieldChanges(&self.changes[1]);
        stored.payload = changes.apply(&stored.payload, self.expires_at_ms).ok()?;
        stored.vectors.retain(|vector| self.ordinals.contains(&vector.ordinal));
        changes
            .vectors()
            .for_each(|(ordinal, _)| stored.set_vector(ordinal, changes.vector(ordinal).flatten()));
        Some(stored)
    }
}
