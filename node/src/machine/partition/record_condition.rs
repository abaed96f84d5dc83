//! The condition of a write on the stored records that it changes.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::record::Key;
use flotilla_model::schema::{CollectionSpec, VectorSlot};
use flotilla_raft::machine::Rejection;
use flotilla_storage::{Fault, StoredRow};

use crate::machine::command::FieldTypes;
use crate::machine::evaluation::PAYLOAD_BYTE_WORK;

/// A filter for single rows.
pub(super) struct RecordCondition {
    pub filter: CompiledFilter,
    /// The vectors of the collection, by ordinal.
    vector_slots: Vec<VectorSlot>,
}

impl RecordCondition {
    /// Compiles a filter that the leader has checked with these fields. It does not use the specification of
    /// the store, because replicas receive changes of the collection at different times. A valid filter has
    /// the same meaning if its fields are lenient.
    pub(super) fn new(
        filter: &Filter,
        fields: &FieldTypes,
        vector_slots: Vec<VectorSlot>,
    ) -> Result<RecordCondition, Rejection> {
        let lenient_fields = fields.keys().cloned().collect();
        let slots = vector_slots.iter().enumerate();
        let vectors: BTreeMap<_, _> = slots
            .filter_map(|(ordinal, slot)| Some((VectorSlot::name(&vector_slots, ordinal)?, slot.spec)))
            .collect();
        let fields = fields.clone();
        let spec =
            CollectionSpec { vectors, vector_slots, fields, lenient_fields, ..CollectionSpec::default() };
        let filter =
            CompiledFilter::new(filter, &spec).map_err(|error| Rejection::Unreadable(error.to_string()))?;
        Ok(RecordCondition { filter, vector_slots: spec.vector_slots })
    }

    /// Whether the row matches. Returns an error if it cannot be decoded.
    pub(super) fn holds(&self, row: &StoredRow) -> Result<bool, Fault> {
        meter::charge(row.payload.len() * PAYLOAD_BYTE_WORK);
        let _turn = flotilla_storage::row::decoding_turn(&row.payload);
        let (key, payload) =
            Key::from_bytes(&row.key).zip(row.decode().ok()).ok_or_else(|| undecodable(row))?;
        Ok(self.filter.matches_record(&key, &payload, &|column: &str| {
            let mut slots =
                row.vectors.iter().filter_map(|vector| self.vector_slots.get(usize::from(vector.ordinal)));
            slots.any(|slot| slot.column == column)
        }))
    }
}

pub(super) fn undecodable(row: &StoredRow) -> Fault {
    Fault::damaged("the stored records", 0, format!("cannot decode the record with key {:02x?}", row.key))
}
