//! Checked writes of points, and how Flotilla's services carry them out.
//!
//! A change of whole fields becomes a patch. All other changes rewrite the whole records ([`rewrite`](crate::rewrite)), because the path
//! `a.b` of a patch also leads to a field with the name `a.b`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_proto::convert::{
    decode_key, decode_version, key_to_wire, record_from_encoded, record_to_encoded, value_to_wire,
};
use flotilla_proto::limits::{BATCH_MAX, PATCH_PATHS_MAX};
use flotilla_proto::record::{Key, Payload, Record, Value};
use flotilla_proto::v1::{delete_request, patch_request};
use flotilla_proto::{passed, v1};

use crate::backend::Backend;
use crate::conditional_write::ConditionalWrite;
use crate::failure::Failure;
use crate::filter::{all, keys};
use crate::ids::{GivenId, PointId};
use crate::json_path::{JsonPath, merge};
use crate::notation::{existing_keys, stored_ids};
use crate::pages::RecordPages;
use crate::rewrite::{RecordEdit, Rewrite, Target};
use crate::target::TargetCollection;

/// Maximum number of components of the vectors in one message, so that it is smaller than the limit.
const MESSAGE_VALUES_MAX: usize = 2 << 20;

/// A checked write.
#[derive(Debug)]
pub(crate) enum PointWrite {
    Upsert {
        mode: v1::WriteMode,
        batches: Vec<RecordBatch>,
    },
    /// Replaces points only if they match the filter.
    UpsertMatching {
        filter: v1::Filter,
        /// Whether points that do not exist are left out.
        is_update_only: bool,
        batches: Vec<RecordBatch>,
    },
    Delete(Target),
    SetPayload {
        target: Target,
        at: Option<JsonPath>,
        entries: Payload,
    },
    OverwritePayload {
        target: Target,
        payload: Payload,
    },
    DeletePayload {
        target: Target,
        paths: Vec<JsonPath>,
    },
    ClearPayload(Target),
    UpdateVectors(VectorUpdate),
    /// The names are the stored ones.
    DeleteVectors {
        target: Target,
        names: Vec<String>,
    },
}

/// New vectors of points.
#[derive(Debug)]
pub(crate) struct VectorUpdate {
    /// Only the points that match are changed.
    pub(crate) filter: Option<v1::Filter>,
    pub(crate) ids: Vec<GivenId>,
    /// A patch for each of these points. Only contains vectors.
    pub(crate) patches: Vec<v1::Patch>,
    /// The points that lose a vector, by its stored name.
    pub(crate) removed: BTreeMap<String, BTreeSet<GivenId>>,
}

/// Encoded records in one buffer, which takes less memory than a buffer for each of them.
#[derive(Debug, Default)]
pub(crate) struct RecordBatch {
    buffer: Vec<u8>,
    /// The end of each record.
    ends: Vec<usize>,
    /// The indexes of records whose id has another notation in the request, with the key in this notation.
    literal_keys: Vec<(usize, Key)>,
}

impl RecordBatch {
    /// Adds a record. `literal` is the key in the notation of the request, if the record has another one.
    pub(crate) fn push(&mut self, record: &[u8], literal: Option<Key>) {
        self.literal_keys.extend(literal.map(|key| (self.ends.len(), key)));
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

    /// Returns the records with the keys under which they are stored.
    async fn into_stored(
        self,
        backend: &Backend,
        collection: &TargetCollection,
    ) -> Result<Vec<Bytes>, Failure> {
        let literal = self.literal_keys.iter().map(|(_, key)| key_to_wire(key)).collect();
        let existing = existing_keys(backend, collection, literal).await?;
        self.into_records(&existing)
    }

    /// Returns the records. Those that exist with the key in the notation of the request have this key.
    fn into_records(self, existing: &BTreeSet<Key>) -> Result<Vec<Bytes>, Failure> {
        let (buffer, mut start) = (Bytes::from(self.buffer), 0);
        let record = |end: usize| buffer.slice(std::mem::replace(&mut start, end)..end);
        let mut records: Vec<Bytes> = self.ends.into_iter().map(record).collect();
        for (index, key) in self.literal_keys.into_iter().filter(|(_, key)| existing.contains(key)) {
            let record = record_from_encoded(|| "record".to_owned(), &records[index]);
            let record = Record { key, ..record.map_err(Failure::internal)? };
            records[index] = record_to_encoded(&record).into();
        }
        Ok(records)
    }
}

impl PointWrite {
    pub(crate) async fn apply(self, backend: &Backend, collection: &TargetCollection) -> Result<(), Failure> {
        let rewrite = Rewrite { backend, collection };
        match self {
            PointWrite::Upsert { mode, batches } => {
                for batch in batches {
                    let request = passed::UpsertRequest {
                        collection: collection.name.clone(),
                        records: batch.into_stored(backend, collection).await?,
                        mode: mode.into(),
                        ..Default::default()
                    };
                    backend.upsert(request).await?;
                }
                Ok(())
            }
            PointWrite::Delete(target) => delete(backend, collection, target).await,
            PointWrite::UpsertMatching { filter, is_update_only, batches } => {
                let write = ConditionalWrite { backend, collection, filter: &filter };
                for batch in batches {
                    write.upsert(batch.into_stored(backend, collection).await?, is_update_only).await?;
                }
                Ok(())
            }
            PointWrite::UpdateVectors(update) => update_vectors(rewrite, update).await,
            PointWrite::SetPayload { target, at, entries } => {
                let patch = if at.is_none() { PayloadPatch::set(&entries) } else { None };
                let edit = move |record: &mut Record| match &at {
                    Some(path) => path.merge_into(&mut record.payload, &entries),
                    None => merge(&mut record.payload, &entries),
                };
                edit_payloads(rewrite, target, patch, &edit).await
            }
            PointWrite::DeletePayload { target, paths } => {
                let patch = PayloadPatch::delete(&paths);
                let edit = move |record: &mut Record| {
                    paths.iter().for_each(|path| path.remove_from(&mut record.payload));
                };
                edit_payloads(rewrite, target, patch, &edit).await
            }
            PointWrite::OverwritePayload { target, payload } => {
                rewrite.target(target, &move |record| record.payload = payload.clone()).await
            }
            PointWrite::ClearPayload(target) => {
                rewrite.target(target, &|record| record.payload.clear()).await
            }
            PointWrite::DeleteVectors { target, names } => {
                let edit = move |record: &mut Record| record.vectors.retain(|name, _| !names.contains(name));
                rewrite.target(target, &edit).await
            }
        }
    }
}

async fn delete(backend: &Backend, collection: &TargetCollection, target: Target) -> Result<(), Failure> {
    let targets = match target {
        Target::Filter(filter) => vec![delete_request::Target::Filter(filter)],
        Target::Ids(ids) => {
            let ids = stored_ids(backend, collection, ids).await?;
            let keys = |ids: &[PointId]| v1::KeyList { keys: ids.iter().map(PointId::to_wire).collect() };
            ids.chunks(BATCH_MAX).map(|ids| delete_request::Target::Keys(keys(ids))).collect()
        }
    };
    for target in targets {
        let (collection, target) = (collection.name.clone(), Some(target));
        backend.delete(v1::DeleteRequest { collection, target, request: None }).await?;
    }
    Ok(())
}

async fn update_vectors(rewrite: Rewrite<'_>, update: VectorUpdate) -> Result<(), Failure> {
    let Rewrite { backend, collection } = rewrite;
    let VectorUpdate { filter, ids, mut patches, removed } = update;
    let ids = stored_ids(backend, collection, ids).await?;
    patches.iter_mut().zip(&ids).for_each(|(patch, id)| patch.key = Some(id.to_wire()));
    for batch in split_patches(patches) {
        if let Some(filter) = &filter {
            ConditionalWrite { backend, collection, filter }.patch(batch).await?;
        } else if let Some(conflict) = patch(backend, collection, batch).await?.into_iter().next() {
            return Err(failure_of(conflict));
        }
    }
    for (name, ids) in removed {
        let edit = move |record: &mut Record| drop(record.vectors.remove(&name));
        let ids: Vec<GivenId> = ids.into_iter().collect();
        let Some(filter) = &filter else {
            rewrite.target(Target::Ids(ids), &edit).await?;
            continue;
        };
        for ids in stored_ids(backend, collection, ids).await?.chunks(BATCH_MAX) {
            let ids = keys(ids.iter().map(PointId::to_wire).collect());
            rewrite.target(Target::Filter(all(vec![filter.clone(), ids])), &edit).await?;
        }
    }
    Ok(())
}

/// Splits patches with vectors into batches that fit into one message each.
fn split_patches(patches: Vec<v1::Patch>) -> Vec<Vec<v1::Patch>> {
    let size = |patch: &v1::Patch| {
        let values = |vector: &v1::Vector| {
            vector.values.len() + vector.members.iter().map(|member| member.values.len()).sum::<usize>()
        };
        patch.vectors.values().map(values).sum::<usize>()
    };
    let (mut batches, mut values): (Vec<Vec<v1::Patch>>, usize) = (Vec::new(), 0);
    for patch in patches {
        let size = size(&patch);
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

async fn patch(
    backend: &Backend,
    collection: &TargetCollection,
    patches: Vec<v1::Patch>,
) -> Result<Vec<v1::Conflict>, Failure> {
    let target = Some(patch_request::Target::Patches(v1::PatchList { patches }));
    let request = v1::PatchRequest { collection: collection.name.clone(), target, request: None };
    Ok(backend.patch(request).await?.conflicts)
}

/// Returns the failure for a record that a patch did not change.
fn failure_of(conflict: v1::Conflict) -> Failure {
    let key = conflict.key.and_then(|key| key.kind).map_or_else(String::new, |kind| match kind {
        v1::key::Kind::Number(number) => number.to_string(),
        v1::key::Kind::Text(text) => text,
    });
    match conflict.version {
        0 => Failure::no_point(key),
        _ => Failure::bad_input(format!("point {key}: {}", conflict.reason)),
    }
}

/// The change of a payload as a patch.
struct PayloadPatch {
    set: BTreeMap<String, v1::Value>,
    unset: Vec<String>,
}

impl PayloadPatch {
    /// Returns `None` if a patch cannot express the change.
    fn set(entries: &Payload) -> Option<PayloadPatch> {
        let is_plain = |name: &String| !name.is_empty() && !name.contains('.');
        if entries.is_empty() || entries.len() > PATCH_PATHS_MAX || !entries.keys().all(is_plain) {
            return None;
        }
        let (removed, set): (Vec<_>, Vec<_>) = entries.iter().partition(|(_, value)| **value == Value::Null);
        Some(PayloadPatch {
            set: set.into_iter().map(|(name, value)| (name.clone(), value_to_wire(value))).collect(),
            unset: removed.into_iter().map(|(name, _)| name.clone()).collect(),
        })
    }

    fn delete(paths: &[JsonPath]) -> Option<PayloadPatch> {
        let names: BTreeSet<&str> = paths.iter().map(JsonPath::field).collect::<Option<_>>()?;
        let is_valid = !names.is_empty() && names.len() <= PATCH_PATHS_MAX;
        let unset = names.into_iter().map(str::to_owned).collect();
        is_valid.then_some(PayloadPatch { set: BTreeMap::new(), unset })
    }
}

/// Changes payloads by patches. Rewrites the records that the patch does not change, for example because others have changed them.
async fn edit_payloads(
    rewrite: Rewrite<'_>,
    target: Target,
    change: Option<PayloadPatch>,
    edit: &RecordEdit,
) -> Result<(), Failure> {
    let Some(PayloadPatch { set, unset }) = change else { return rewrite.target(target, edit).await };
    let Rewrite { backend, collection } = rewrite;
    let to_patch = |key: v1::Key, if_version: Option<u64>| v1::Patch {
        key: Some(key),
        set: set.clone(),
        unset: unset.clone(),
        if_version,
        ..Default::default()
    };
    match target {
        Target::Ids(ids) => {
            let ids = stored_ids(backend, collection, ids).await?;
            for ids in ids.chunks(BATCH_MAX) {
                let patches = ids.iter().map(|id| to_patch(id.to_wire(), None)).collect();
                let conflicts = patch(backend, collection, patches).await?;
                if let Some(missing) = conflicts.iter().find(|conflict| conflict.version == 0) {
                    return Err(failure_of(missing.clone()));
                }
                rewrite.conflicts(conflicts, None, edit).await?;
            }
        }
        Target::Filter(filter) => {
            let mut scan = v1::ScanRequest { collection: collection.name.clone(), ..Default::default() };
            scan.filter = Some(filter.clone());
            let mut pages = RecordPages::new(backend.clone(), scan);
            while !pages.is_finished {
                let records = pages.next(BATCH_MAX).await?;
                let patches = records.iter().map(|record| {
                    let key = decode_key("record", record).map_err(Failure::internal)?;
                    let version = decode_version("record", record).map_err(Failure::internal)?;
                    Ok(to_patch(key_to_wire(&key), Some(version)))
                });
                let patches: Vec<v1::Patch> = patches.collect::<Result<_, Failure>>()?;
                if !patches.is_empty() {
                    let conflicts = patch(backend, collection, patches).await?;
                    rewrite.conflicts(conflicts, Some(&filter), edit).await?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::payload::PayloadJson;

    fn payload(json: serde_json::Value) -> Payload {
        serde_json::from_value::<PayloadJson>(json).unwrap().0
    }

    #[test]
    fn records_of_a_batch_share_a_buffer() {
        let mut batch = RecordBatch::default();
        for record in [&b"one"[..], b"", b"three"] {
            batch.push(record, None);
        }
        assert_eq!((batch.len(), batch.bytes()), (3, 8));
        assert_eq!(batch.into_records(&BTreeSet::new()).unwrap(), ["one", "", "three"]);
    }

    #[test]
    fn records_keep_the_stored_notation_of_their_key() {
        let literal = |text: &str| Some(Key::from(text));
        let mut batch = RecordBatch::default();
        for (key, literal) in [("a", None), ("b", literal("B")), ("c", literal("C"))] {
            batch.push(&record_to_encoded(&Record::new(key).field("x", key)), literal);
        }
        let records = batch.into_records(&BTreeSet::from(["A".into(), "C".into()])).unwrap();
        let decoded = records.iter().map(|record| record_from_encoded(String::new, record).unwrap());
        let expected = [("a", "a"), ("b", "b"), ("C", "c")].map(|(key, x)| Record::new(key).field("x", x));
        assert_eq!(decoded.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn patches_are_split_by_count_and_size() {
        let patch = |size: usize| {
            let vector = v1::Vector { values: vec![1.0; size], ..Default::default() };
            v1::Patch { vectors: BTreeMap::from([("v".to_owned(), vector)]), ..Default::default() }
        };
        let sizes =
            |patches: Vec<v1::Patch>| -> Vec<usize> { split_patches(patches).iter().map(Vec::len).collect() };
        assert_eq!(sizes(Vec::new()), Vec::<usize>::new());
        assert_eq!(sizes(vec![patch(1); BATCH_MAX + 1]), [BATCH_MAX, 1]);
        let half = MESSAGE_VALUES_MAX / 2;
        assert_eq!(
            sizes(vec![patch(half), patch(half), patch(1), patch(2 * half + 1), patch(1)]),
            [2, 1, 1, 1]
        );
    }

    #[test]
    fn simple_changes_become_patches() {
        let path = |text: &str| JsonPath::parse(text).unwrap();
        let set = |entries| {
            let patch = PayloadPatch::set(&payload(entries))?;
            Some((patch.set.into_keys().collect::<Vec<_>>(), patch.unset))
        };
        let expected = |set: &[&str], unset: &[&str]| {
            let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
            Some((owned(set), owned(unset)))
        };
        assert_eq!(set(json!({"a": 1, "b": null})), expected(&["a"], &["b"]));
        for entries in [json!({}), json!({"a.b": 1})] {
            assert_eq!(set(entries), None);
        }
        let delete = |paths: &[&str]| {
            let paths: Vec<JsonPath> = paths.iter().map(|text| path(text)).collect();
            PayloadPatch::delete(&paths).map(|patch| patch.unset)
        };
        assert_eq!(delete(&["b", "a", "b"]), Some(vec!["a".to_owned(), "b".to_owned()]));
        for paths in [&["a", "b.c"][..], &["\"b.c\""], &["l[]"], &[]] {
            assert_eq!(delete(paths), None);
        }
    }
}
