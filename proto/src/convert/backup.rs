//! Converts the schema of a collection in a backup.

use super::collection::{spec_from_wire, spec_to_wire, vector_from_wire, vector_to_wire};
use crate::api_error::Violation;
use crate::schema::{CollectionSpec, VectorSlot};
use crate::v1;

/// Converts the vectors that a collection has or had.
pub fn columns_to_wire(slots: &[VectorSlot]) -> Vec<v1::VectorColumn> {
    let to_wire = |slot: &VectorSlot| v1::VectorColumn {
        column: slot.column.clone(),
        params: Some(vector_to_wire(&slot.spec)),
        is_dropped: slot.is_dropped,
    };
    slots.iter().map(to_wire).collect()
}

/// Converts a description and the owners of its slots. The result has no tenant and no aliases.
pub fn schema_to_wire(spec: &CollectionSpec, slots: &[u16]) -> v1::CollectionSchema {
    v1::CollectionSchema {
        spec: Some(spec_to_wire(spec)),
        columns: columns_to_wire(&spec.vector_slots),
        slots: slots.iter().copied().map(u32::from).collect(),
        ..Default::default()
    }
}

/// Returns the validated description and the owners of its slots.
pub fn schema_from_wire(schema: &v1::CollectionSchema) -> Result<(CollectionSpec, Vec<u16>), Violation> {
    let spec = schema.spec.clone().ok_or_else(|| Violation::new("schema.spec", "is missing"))?;
    let mut spec = spec_from_wire(spec)?;
    for v1::VectorColumn { column, params, is_dropped } in schema.columns.iter().cloned() {
        let params = vector_from_wire(&column, params.unwrap_or_default())?;
        spec.vector_slots.push(VectorSlot { column, spec: params, is_dropped });
    }
    spec.check()?;
    let stored = spec.stored_vectors();
    let has_column = |(name, vector): (&String, &crate::schema::VectorSpec)| {
        let slot = spec.vector_ordinal(name).and_then(|ordinal| stored.get(ordinal));
        slot.is_some_and(|slot| (slot.spec.dims, slot.spec.form) == (vector.dims, vector.form))
    };
    let present = stored.iter().filter(|slot| !slot.is_dropped).count();
    if present != spec.vectors.len() || !spec.vectors.iter().all(has_column) {
        return Err(Violation::new("schema.columns", "do not match the vectors of the collection"));
    }
    if schema.slots.len() != spec.strategy.slots() {
        let reason = format!("expected {} slots, got {}", spec.strategy.slots(), schema.slots.len());
        return Err(Violation::new("schema.slots", reason));
    }
    let owner = |ordinal: &u32| {
        let owner = u16::try_from(*ordinal).ok().filter(|_| *ordinal < spec.partitions);
        owner.ok_or_else(|| Violation::range("schema.slots", 0, spec.partitions - 1, *ordinal))
    };
    let slots = schema.slots.iter().map(owner).collect::<Result<_, _>>()?;
    Ok((spec, slots))
}
