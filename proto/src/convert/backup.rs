//! Converts the schema of a collection in a backup.

use flotilla_model::EncodeError;
use flotilla_model::Violation;
use flotilla_model::backup::{BaseState, Blob, BlobFile, BlobObject, PartitionContent};
use flotilla_model::placement::ring_slots;
use flotilla_model::schema::{CollectionSpec, VectorSlot};

use super::collection::{spec_from_wire, spec_to_wire, vector_from_wire, vector_to_wire};
use super::enums::WireEnum as _;
use crate::v1;

/// Converts the vectors that a collection has or had.
pub fn columns_to_wire(slots: &[VectorSlot]) -> Vec<v1::VectorColumn> {
    let columns = slots.iter().map(|slot| v1::VectorColumn {
        column: slot.column.clone(),
        params: Some(vector_to_wire(&slot.spec)),
        is_dropped: slot.is_dropped,
    });
    columns.collect()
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
    let has_columns = spec.vectors.iter().all(|(name, vector)| {
        let slot = spec.vector_ordinal(name).and_then(|ordinal| stored.get(ordinal));
        slot.is_some_and(|slot| (slot.spec.dims, slot.spec.form) == (vector.dims, vector.form))
    });
    let present = stored.iter().filter(|slot| !slot.is_dropped).count();
    if present != spec.vectors.len() || !has_columns {
        return Err(Violation::new("schema.columns", "do not match the vectors of the collection"));
    }
    if schema.slots.is_empty() && spec.strategy.is_hashed() {
        let slots = ring_slots(spec.partitions).to_vec();
        return Ok((spec, slots));
    }
    if schema.slots.len() != spec.strategy.slots() {
        let reason = format!("expected {} slots, got {}", spec.strategy.slots(), schema.slots.len());
        return Err(Violation::new("schema.slots", reason));
    }
    let owners = schema.slots.iter().map(|ordinal| {
        let owner = u16::try_from(*ordinal).ok().filter(|_| *ordinal < spec.partitions);
        owner.ok_or_else(|| Violation::range("schema.slots", 0, spec.partitions - 1, *ordinal))
    });
    let slots = owners.collect::<Result<_, _>>()?;
    Ok((spec, slots))
}

/// Converts the base of an incremental backup. Fails if `owned_keys` is not a set of keys.
pub fn base_state_from_wire(state: &v1::BaseState) -> Result<BaseState, Violation> {
    let owned = postcard::from_bytes(&state.owned_keys)
        .map_err(|_| Violation::new("base_state.owned_keys", "is incomplete or damaged"))?;
    let history = state.history.unwrap_or_default();
    Ok(BaseState { history_id: history.id, log_index: history.log_index, records: state.records, owned })
}

/// Converts the base of an incremental backup.
pub fn base_state_to_wire(state: &BaseState) -> Result<v1::BaseState, EncodeError> {
    let history = v1::HistoryPosition { id: state.history_id, log_index: state.log_index };
    let owned_keys = postcard::to_vec(&state.owned)?;
    Ok(v1::BaseState { history: Some(history), records: state.records, owned_keys })
}

/// Converts the description of a partition's data. `store` is the URL of the node's objects.
pub fn content_to_wire(content: PartitionContent, store: &str) -> v1::PartitionContent {
    v1::PartitionContent {
        blobs: content.blobs.into_iter().map(|blob| blob_to_wire(blob, store)).collect(),
        records: content.records,
        lacks_digests: content.digests.is_none(),
        digests: content.digests.unwrap_or_default(),
    }
}

fn blob_to_wire(blob: Blob, store: &str) -> v1::Blob {
    let files = blob.files.into_iter().map(blob_file_to_wire).collect();
    let object = blob.object.map(|BlobObject { partition, log_index, random, block_bytes }| v1::BlobObject {
        store: store.to_owned(),
        partition,
        log_index,
        random,
        block_bytes,
    });
    v1::Blob { kind: blob.kind.into_wire(), fingerprint: blob.fingerprint, bytes: blob.bytes, files, object }
}

/// Converts the name and the length of a file.
pub fn blob_file_to_wire(file: BlobFile) -> v1::BlobFile {
    v1::BlobFile { path: file.path, bytes: file.bytes }
}
