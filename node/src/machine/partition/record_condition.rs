//! The condition of a write on the stored records that it changes.

use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::record::Key;
use flotilla_model::schema::VectorSlot;
use flotilla_raft::machine::Rejection;
use flotilla_storage::StoredRow;

use super::PartitionMachine;
use crate::machine::command::FieldTypes;

/// A filter for single rows.
pub(super) struct RecordCondition {
    pub filter: CompiledFilter,
    /// The vectors of the collection, by ordinal.
    vector_slots: Vec<VectorSlot>,
}

impl RecordCondition {
    /// Whether the row matches. Returns an error if its payload cannot be decoded.
    pub(super) fn holds(&self, row: &StoredRow) -> Result<bool, postcard::Error> {
        let key = Key::from_bytes(&row.key).ok_or(postcard::Error::DeserializeBadEncoding)?;
        Ok(self.filter.matches_record(&key, &row.decode()?, &|column: &str| {
            let mut slots =
                row.vectors.iter().filter_map(|vector| self.vector_slots.get(usize::from(vector.ordinal)));
            slots.any(|slot| slot.column == column)
        }))
    }
}

impl PartitionMachine {
    /// Compiles a filter that the leader has checked with these fields.
    pub(super) fn record_condition(
        &self,
        filter: &Filter,
        fields: FieldTypes,
    ) -> Result<RecordCondition, Rejection> {
        let spec = self.spec_for_filter(fields);
        let filter =
            CompiledFilter::new(filter, &spec).map_err(|error| Rejection::Unreadable(error.to_string()))?;
        Ok(RecordCondition { filter, vector_slots: spec.vector_slots })
    }
}
