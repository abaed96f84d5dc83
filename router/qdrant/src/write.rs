//! Checked writes of points, and how Flotilla's services carry them out.
//!
//! Changes of payloads and vectors become patches, and `update_filter` becomes the condition of a write. So
//! the partitions apply them to the newest state of each record, and concurrent writers neither conflict nor
//! undo each other's changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::action::{Change, PatchBatch, Scan, WriteMode};
use flotilla_model::filter::Filter;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::patch::Patch;
use flotilla_model::payload_change::{CONDITION_FAILED, PayloadChange};
use flotilla_model::record::{Key, Vector};
use flotilla_proto::convert::{decode_key, key_from_wire, record_from_encoded, record_to_encoded};
use flotilla_proto::v1;
use flotilla_router::{KeySource, RecordRequest};

use crate::backend::Backend;
use crate::failure::Failure;
use crate::ids::PointId;
use crate::pages::RecordPages;
use crate::target::TargetCollection;
use crate::vectors::Document;

/// Maximum number of components of the vectors in one message, so that it is smaller than the limit.
const MESSAGE_VALUES_MAX: usize = 2 << 20;
/// Size above which no further record is added to a batch, in bytes.
const BATCH_BYTES: usize = 8 << 20;
/// Maximum number of bytes that one call adds to payloads.
const CHANGED_BYTES_MAX: usize = 8 << 20;

/// The points of a write.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Target {
    /// All must exist, unless they are deleted.
    Ids(Vec<PointId>),
    Filter(Arc<Filter>),
}

/// A vector of a write that a model has yet to compute.
#[derive(Debug)]
pub(crate) struct PointDocument {
    /// The position of the point in its write.
    pub(crate) point: usize,
    /// The name of the vector in the request.
    pub(crate) using: String,
    pub(crate) document: Box<Document>,
}

/// A checked write.
#[derive(Debug)]
pub(crate) enum PointWrite {
    Upsert {
        mode: WriteMode,
        batches: Vec<RecordBatch>,
        /// In the order of the points.
        documents: Vec<PointDocument>,
        /// Existing points are only replaced if they match.
        condition: Option<Arc<Filter>>,
    },
    Delete(Target),
    ChangePayload {
        target: Target,
        change: PayloadChange,
        /// Maximum number of points in one call.
        batch_max: usize,
    },
    UpdateVectors {
        patches: Vec<Patch>,
        documents: Vec<PointDocument>,
        /// Only the points that match are changed.
        condition: Option<Arc<Filter>>,
    },
    DeleteVectors {
        target: Target,
        /// The stored names, at least one.
        names: BTreeSet<String>,
    },
}

/// Encoded records in one buffer, which takes less memory than a buffer for each of them.
#[derive(Debug, Default)]
pub(crate) struct RecordBatch {
    buffer: Vec<u8>,
    /// The end of each record.
    ends: Vec<usize>,
    /// The first warning about a record.
    pub(crate) warning: Option<String>,
}

impl RecordBatch {
    /// Returns the batch for the next record. Adds one if the last one is full.
    pub(crate) fn open(batches: &mut Vec<RecordBatch>) -> &mut RecordBatch {
        if batches.last().is_none_or(|batch| batch.len() == BATCH_MAX || batch.bytes() >= BATCH_BYTES) {
            batches.push(RecordBatch::default());
        }
        let last = batches.len() - 1;
        &mut batches[last]
    }

    pub(crate) fn push(&mut self, record: &[u8]) {
        meter::charge(20 + record.len() / 8);
        self.buffer.extend_from_slice(record);
        self.ends.push(self.buffer.len());
    }

    /// Number of records.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn into_records(self) -> Vec<Bytes> {
        let buffer = Bytes::from(self.buffer);
        let mut start = 0;
        self.ends.into_iter().map(|end| buffer.slice(std::mem::replace(&mut start, end)..end)).collect()
    }
}

impl PointWrite {
    /// Checks the size of a change, and returns its write.
    pub(crate) fn change_payload(target: Target, change: PayloadChange) -> Result<PointWrite, Failure> {
        let bytes = change.bytes().map_err(Failure::bad_input)?;
        let batch_max = (CHANGED_BYTES_MAX / bytes.max(1)).clamp(1, BATCH_MAX);
        Ok(PointWrite::ChangePayload { target, change, batch_max })
    }

    /// Applies the writes of a request. If one of them is destructive, they are one step of an undo.
    pub(crate) async fn apply_all(
        writes: Vec<PointWrite>,
        backend: &Backend,
        collection: &TargetCollection,
    ) -> Result<(), Failure> {
        let is_step = writes.iter().any(|write| match write {
            // The router classifies a delete that is a single call.
            PointWrite::Delete(Target::Ids(ids)) => ids.len() > BATCH_MAX || writes.len() > 1,
            PointWrite::Delete(target)
            | PointWrite::ChangePayload { target, .. }
            | PointWrite::DeleteVectors { target, .. } => matches!(target, Target::Filter(_)),
            PointWrite::Upsert { .. } | PointWrite::UpdateVectors { .. } => false,
        });
        let mut backend = backend.clone();
        backend.undo_step = if is_step { backend.api.new_undo_step() } else { 0 };
        for (index, write) in writes.into_iter().enumerate() {
            write.apply(&backend, collection).await.map_err(|mut failure| {
                if index > 0 {
                    failure.text +=
                        &format!(" (in operations[{index}]; the earlier operations have been applied)");
                }
                failure
            })?;
        }
        Ok(())
    }

    async fn apply(self, backend: &Backend, collection: &TargetCollection) -> Result<(), Failure> {
        let writer = PointWriter { backend, collection };
        match self {
            PointWrite::Upsert { mode, batches, condition, documents } => {
                debug_assert!(documents.is_empty(), "documents are embedded before the first write");
                if let Some(warning) = batches.iter().find_map(|batch| batch.warning.as_ref()) {
                    backend.warn(warning);
                }
                for batch in batches {
                    let records = writer.without_dropped_vectors(batch.into_records()).await?;
                    let change = Change::Upsert { records, mode, ttl_ms: 0 };
                    backend.write(&collection.name, condition.clone(), change).await?;
                }
                Ok(())
            }
            PointWrite::Delete(target) => writer.delete(target).await,
            PointWrite::ChangePayload { target, change, batch_max } => {
                let change = PointChange { payload: Some(change), unset_vectors: Vec::new() };
                writer.change(target, &change, batch_max).await
            }
            PointWrite::UpdateVectors { patches, condition, .. } => {
                for patches in split_patches(patches) {
                    let batch = PatchBatch { patches, ..PatchBatch::default() };
                    writer.patch(batch, condition.clone()).await?.into_iter().try_for_each(check_conflict)?;
                }
                Ok(())
            }
            PointWrite::DeleteVectors { target, names } => {
                let change = PointChange { payload: None, unset_vectors: names.into_iter().collect() };
                writer.change(target, &change, BATCH_MAX).await
            }
        }
    }
}

/// The same change for each point.
struct PointChange {
    payload: Option<PayloadChange>,
    unset_vectors: Vec<String>,
}

impl PointChange {
    fn patches(&self, keys: impl Iterator<Item = Key>) -> PatchBatch {
        let patches = keys.map(|key| Patch { unset_vectors: self.unset_vectors.clone(), ..Patch::new(key) });
        PatchBatch { patches: patches.collect(), change: self.payload.clone(), ..PatchBatch::default() }
    }
}

/// Sends writes to a collection.
#[derive(Clone, Copy)]
struct PointWriter<'a> {
    backend: &'a Backend,
    collection: &'a TargetCollection,
}

impl PointWriter<'_> {
    /// Removes the derived vectors that a change of the model has dropped since the start of the request.
    async fn without_dropped_vectors(self, mut records: Vec<Bytes>) -> Result<Vec<Bytes>, Failure> {
        for name in self.collection.embeddings.keys() {
            let newest = self.backend.collection(&self.collection.name).await?;
            if newest.spec.vector_ordinal(name) == self.collection.vector_ordinal(name) {
                continue;
            }
            for encoded in &mut records {
                let mut record =
                    record_from_encoded(|| "point".to_owned(), encoded).map_err(Failure::internal)?;
                record.vectors.remove(name);
                *encoded = record_to_encoded(&record).into();
            }
        }
        Ok(records)
    }

    async fn delete(self, target: Target) -> Result<(), Failure> {
        let name = &self.collection.name;
        match target {
            Target::Filter(filter) => {
                self.backend.write(name, Some(filter), Change::DeleteMatching).await.map(drop)
            }
            Target::Ids(ids) => {
                for ids in ids.chunks(BATCH_MAX) {
                    let keys = ids.iter().map(|id| id.0.clone()).collect();
                    self.backend.write(name, None, Change::Delete(keys)).await?;
                }
                Ok(())
            }
        }
    }

    /// Changes the points, `batch_max` in each call.
    async fn change(self, target: Target, change: &PointChange, batch_max: usize) -> Result<(), Failure> {
        match target {
            Target::Ids(ids) => {
                for ids in ids.chunks(batch_max) {
                    let list = change.patches(ids.iter().map(|id| id.0.clone()));
                    self.patch(list, None).await?.into_iter().try_for_each(check_conflict)?;
                }
            }
            // A patch by filter has a limited number of matches. The condition skips the points that no
            // longer match.
            Target::Filter(filter) => {
                let scan = RecordRequest::new(&self.collection.name, Some(filter.clone()), Scan::default());
                let mut pages = RecordPages::new(self.backend.clone(), scan);
                let mut backend = self.backend.clone();
                backend.key_source = KeySource::FirstMatches;
                while !pages.is_finished {
                    let records = pages.next(batch_max).await?;
                    let keys = records.iter().map(|record| decode_key("record", record));
                    let keys = keys.collect::<Result<Vec<_>, _>>().map_err(Failure::internal)?;
                    if !keys.is_empty() {
                        let writer = PointWriter { backend: &backend, collection: self.collection };
                        let conflicts =
                            writer.patch(change.patches(keys.into_iter()), Some(filter.clone())).await?;
                        backend.key_source = KeySource::LaterMatches;
                        conflicts
                            .into_iter()
                            .filter(|conflict| conflict.version != 0)
                            .try_for_each(check_conflict)?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn patch(
        self,
        batch: PatchBatch,
        condition: Option<Arc<Filter>>,
    ) -> Result<Vec<v1::Conflict>, Failure> {
        Ok(self.backend.write(&self.collection.name, condition, Change::Patch(batch)).await?.conflicts)
    }
}

/// Returns the failure for a point that a patch did not change, unless the point only failed the condition.
fn check_conflict(conflict: v1::Conflict) -> Result<(), Failure> {
    let key = key_from_wire("conflicts.key", conflict.key).map_err(Failure::internal)?;
    match conflict.version {
        0 => Err(Failure::no_point(key)),
        _ if conflict.reason == CONDITION_FAILED => Ok(()),
        _ => Err(Failure::bad_input(format!("point {key}: {}", conflict.reason))),
    }
}

/// Splits patches with vectors into batches that fit into one message each.
fn split_patches(patches: Vec<Patch>) -> Vec<Vec<Patch>> {
    let mut batches: Vec<Vec<Patch>> = Vec::new();
    let mut values = 0;
    for patch in patches {
        meter::charge(20);
        let size: usize = patch.vectors.values().map(Vector::value_count).sum();
        values += size;
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_MAX && values <= MESSAGE_VALUES_MAX => batch.push(patch),
            _ => {
                values = size;
                batches.push(vec![patch]);
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn records_of_a_batch_share_a_buffer() {
        let mut batch = RecordBatch::default();
        for record in [&b"one"[..], b"", b"three"] {
            batch.push(record);
        }
        assert_eq!((batch.len(), batch.bytes()), (3, 8));
        assert_eq!(batch.into_records(), ["one", "", "three"]);
    }

    #[test]
    fn patches_are_split_by_count_and_size() {
        let patch = |size: usize| {
            let vector = Vector::Dense(vec![1.0; size]);
            Patch { vectors: BTreeMap::from([("v".to_owned(), vector)]), ..Patch::new(1) }
        };
        let sizes =
            |patches: Vec<Patch>| -> Vec<usize> { split_patches(patches).iter().map(Vec::len).collect() };
        assert_eq!(sizes(Vec::new()), Vec::<usize>::new());
        assert_eq!(sizes(vec![patch(1); BATCH_MAX + 1]), [BATCH_MAX, 1]);
        let half = MESSAGE_VALUES_MAX / 2;
        assert_eq!(
            sizes(vec![patch(half), patch(half), patch(1), patch(2 * half + 1), patch(1)]),
            [2, 1, 1, 1]
        );
    }
}
