//! Writes that only change points that match a filter (`update_filter`).
//!
//! They read the versions of the matching points, and write each point if its version is still the same. Points that other clients have
//! changed in the meantime are read again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_proto::convert::{
    decode_key, decode_version, key_from_wire, key_to_wire, record_from_encoded, record_to_encoded,
};
use flotilla_proto::limits::BATCH_MAX;
use flotilla_proto::record::Key;
use flotilla_proto::v1::patch_request;
use flotilla_proto::{passed, v1};

use crate::backend::Backend;
use crate::failure::Failure;
use crate::filter::{all, keys};
use crate::notation::existing_keys;
use crate::pages::RecordPages;
use crate::rewrite::{ATTEMPTS_MAX, changed_by_others};
use crate::target::TargetCollection;

/// Writes points of a collection if they match a filter.
#[derive(Clone, Copy)]
pub(crate) struct ConditionalWrite<'a> {
    pub(crate) backend: &'a Backend,
    pub(crate) collection: &'a TargetCollection,
    pub(crate) filter: &'a v1::Filter,
}

/// The points of a write that exist.
struct StoredPoints {
    existing: BTreeSet<Key>,
    /// The versions of those that match the filter.
    matching: BTreeMap<Key, u64>,
}

impl ConditionalWrite<'_> {
    /// Replaces the matching points. Also inserts the points that do not exist, unless `is_update_only`. Accepts at most [`BATCH_MAX`]
    /// records.
    pub(crate) async fn upsert(self, records: Vec<Bytes>, is_update_only: bool) -> Result<(), Failure> {
        // The last record with a key counts.
        let mut pending: BTreeMap<Key, Bytes> = BTreeMap::new();
        for record in records {
            pending.insert(decode_key("record", &record).map_err(Failure::internal)?, record);
        }
        for _ in 0..ATTEMPTS_MAX {
            let StoredPoints { existing, matching } =
                self.stored_points(pending.keys().map(key_to_wire).collect()).await?;
            let version = |key: &Key| match matching.get(key) {
                None if is_update_only || existing.contains(key) => None,
                version => Some(version.copied().unwrap_or(0)),
            };
            let mut records = Vec::with_capacity(pending.len());
            for (key, record) in &pending {
                if let Some(version) = version(key) {
                    records.push(with_version(record, version)?);
                }
            }
            if records.is_empty() {
                return Ok(());
            }
            let (collection, mode) = (self.collection.name.clone(), v1::WriteMode::IfVersion.into());
            let request = passed::UpsertRequest { collection, records, mode, ..Default::default() };
            let mut conflicting = BTreeSet::new();
            for conflict in self.backend.upsert(request).await?.conflicts {
                conflicting.insert(key_from_wire("conflicts.key", conflict.key).map_err(Failure::internal)?);
            }
            if conflicting.is_empty() {
                return Ok(());
            }
            pending.retain(|key, _| conflicting.contains(key));
        }
        Err(changed_by_others())
    }

    /// Applies the patches of the matching points. All points must exist. Accepts at most [`BATCH_MAX`] patches.
    pub(crate) async fn patch(self, mut patches: Vec<v1::Patch>) -> Result<(), Failure> {
        for _ in 0..ATTEMPTS_MAX {
            let mut points = Vec::with_capacity(patches.len());
            for patch in &patches {
                points.push(key_from_wire("patches.key", patch.key.clone()).map_err(Failure::internal)?);
            }
            let StoredPoints { existing, matching } =
                self.stored_points(points.iter().map(key_to_wire).collect()).await?;
            if let Some(missing) = points.iter().find(|key| !existing.contains(*key)) {
                return Err(Failure::no_point(missing));
            }
            let with_version = |(patch, key): (v1::Patch, &Key)| {
                let if_version = Some(*matching.get(key)?);
                Some(v1::Patch { if_version, ..patch })
            };
            patches = patches.into_iter().zip(&points).filter_map(with_version).collect();
            if patches.is_empty() {
                return Ok(());
            }
            let target = Some(patch_request::Target::Patches(v1::PatchList { patches: patches.clone() }));
            let request =
                v1::PatchRequest { collection: self.collection.name.clone(), target, request: None };
            let conflicts = self.backend.patch(request).await?.conflicts;
            patches = conflicts
                .iter()
                .filter_map(|conflict| patches.get(conflict.index as usize).cloned())
                .collect();
            if patches.is_empty() {
                return Ok(());
            }
        }
        Err(changed_by_others())
    }

    async fn stored_points(self, points: Vec<v1::Key>) -> Result<StoredPoints, Failure> {
        let existing = existing_keys(self.backend, self.collection, points.clone()).await?;
        // A point that is inserted between the two reads either matches, or is written with a conflict.
        let filter = Some(all(vec![self.filter.clone(), keys(points)]));
        let collection = self.collection.name.clone();
        let scan = v1::ScanRequest { collection, filter, ..Default::default() };
        let (mut pages, mut matching) = (RecordPages::new(self.backend.clone(), scan), BTreeMap::new());
        while !pages.is_finished {
            for record in pages.next(BATCH_MAX).await? {
                let version = decode_version("record", &record).map_err(Failure::internal)?;
                matching.insert(decode_key("record", &record).map_err(Failure::internal)?, version);
            }
        }
        Ok(StoredPoints { existing, matching })
    }
}

fn with_version(record: &[u8], version: u64) -> Result<Bytes, Failure> {
    let mut record = record_from_encoded(|| "record".to_owned(), record).map_err(Failure::internal)?;
    record.version = version;
    Ok(record_to_encoded(&record).into())
}
