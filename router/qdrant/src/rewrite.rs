//! Changes that need the whole record. They read each record, change it, and write it back if its version is still the same. Records that
//! other clients have changed in the meantime are read again.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use bytes::Bytes;
use flotilla_proto::convert::{decode_key, record_from_encoded, record_to_encoded};
use flotilla_proto::limits::BATCH_MAX;
use flotilla_proto::record::{Key, Record};
use flotilla_proto::{passed, v1};

use crate::backend::Backend;
use crate::failure::Failure;
use crate::filter::{all, keys};
use crate::ids::{GivenId, PointId};
use crate::notation::stored_ids;
use crate::pages::RecordPages;
use crate::target::TargetCollection;

/// Maximum number of attempts to change a record.
pub(crate) const ATTEMPTS_MAX: usize = 16;

/// The points of a write.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Target {
    /// All must exist, unless they are deleted.
    Ids(Vec<GivenId>),
    Filter(v1::Filter),
}

/// Changes a record.
pub(crate) type RecordEdit = dyn Fn(&mut Record) + Send + Sync;

/// Changes records of a collection.
#[derive(Clone, Copy)]
pub(crate) struct Rewrite<'a> {
    pub(crate) backend: &'a Backend,
    pub(crate) collection: &'a TargetCollection,
}

impl Rewrite<'_> {
    /// Changes all points of a target.
    pub(crate) async fn target(self, target: Target, edit: &RecordEdit) -> Result<(), Failure> {
        let ids = match target {
            Target::Filter(filter) => return self.matching(filter, edit, &mut |_| {}).await,
            Target::Ids(ids) => stored_ids(self.backend, self.collection, ids).await?,
        };
        for ids in ids.chunks(BATCH_MAX) {
            let mut found = BTreeSet::new();
            let filter = keys(ids.iter().map(PointId::to_wire).collect());
            self.matching(filter, edit, &mut |key| {
                found.insert(key);
            })
            .await?;
            if let Some(PointId(missing)) = ids.iter().find(|id| !found.contains(&id.0)) {
                return Err(Failure::no_point(missing));
            }
        }
        Ok(())
    }

    /// Changes the records that a patch left unchanged, if they still match the filter.
    pub(crate) async fn conflicts(
        self,
        conflicts: Vec<v1::Conflict>,
        filter: Option<&v1::Filter>,
        edit: &RecordEdit,
    ) -> Result<(), Failure> {
        let conflicting: Vec<v1::Key> = conflicts.into_iter().filter_map(|conflict| conflict.key).collect();
        if conflicting.is_empty() {
            return Ok(());
        }
        let filter = all(filter.cloned().into_iter().chain([keys(conflicting)]).collect());
        self.matching(filter, edit, &mut |_| {}).await
    }

    /// Changes all records that match. Calls `on_found` with the key of each.
    async fn matching(
        self,
        filter: v1::Filter,
        edit: &RecordEdit,
        on_found: &mut (dyn FnMut(Key) + Send),
    ) -> Result<(), Failure> {
        let mut pages = self.pages(filter.clone());
        while !pages.is_finished {
            let records = pages.next(BATCH_MAX).await?;
            for record in &records {
                on_found(decode_key("record", record).map_err(Failure::internal)?);
            }
            let mut changed = self.write(records, edit).await?;
            for _ in 1..ATTEMPTS_MAX {
                if changed.is_empty() {
                    break;
                }
                let mut again = self.pages(all(vec![filter.clone(), keys(std::mem::take(&mut changed))]));
                while !again.is_finished {
                    let records = again.next(BATCH_MAX).await?;
                    changed.extend(self.write(records, edit).await?);
                }
            }
            if !changed.is_empty() {
                return Err(changed_by_others());
            }
        }
        Ok(())
    }

    fn pages(self, filter: v1::Filter) -> RecordPages {
        let scan = v1::ScanRequest {
            collection: self.collection.name.clone(),
            filter: Some(filter),
            with_payload: true,
            with_vectors: true,
            ..Default::default()
        };
        RecordPages::new(self.backend.clone(), scan)
    }

    /// Changes the records. Returns the keys of those that other clients have changed since they were read.
    async fn write(self, records: Vec<Bytes>, edit: &RecordEdit) -> Result<Vec<v1::Key>, Failure> {
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let edited = |encoded: &Bytes| {
            let mut record =
                record_from_encoded(|| "record".to_owned(), encoded).map_err(Failure::internal)?;
            edit(&mut record);
            Ok(Bytes::from(record_to_encoded(&record)))
        };
        let request = passed::UpsertRequest {
            collection: self.collection.name.clone(),
            records: records.iter().map(edited).collect::<Result<_, Failure>>()?,
            mode: v1::WriteMode::IfVersion.into(),
            ..Default::default()
        };
        let conflicts = self.backend.upsert(request).await?.conflicts;
        Ok(conflicts.into_iter().filter_map(|conflict| conflict.key).collect())
    }
}

/// Returns the failure for points that other clients change all the time.
pub(crate) fn changed_by_others() -> Failure {
    let text = "other clients change the same points: repeat the request";
    Failure::new(StatusCode::SERVICE_UNAVAILABLE, text)
}
