//! Points that a part of a query found, and reads of their records.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::{Key, Record, Vector};
use flotilla_model::schema::VectorSpec;
use flotilla_proto::convert::{
    decode_key, decode_version, key_to_wire, record_from_encoded, record_to_encoded,
};
use flotilla_proto::{passed, v1};

use crate::backend::Backend;
use crate::failure::Failure;
use crate::pages::RecordPages;
use crate::selection::Selection;
use crate::target::TargetCollection;

/// Maximum number of components of all vectors that a part of a query reads. They take 64 MiB.
const VECTOR_VALUES_MAX: usize = 16 << 20;
/// Maximum size of the vectors that one call reads, in bytes.
const VECTOR_BYTES_PER_CALL: usize = 32 << 20;

/// A point that a part of a query found.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Candidate {
    pub(super) key: Key,
    /// The score for the response. For distances, a lower score is better.
    pub(super) score: f32,
    /// The version of the record when it was found.
    pub(super) version: u64,
}

impl Candidate {
    pub(super) fn new(record: &[u8], score: f32) -> Result<Candidate, Failure> {
        let key = decode_key("record", record).map_err(Failure::internal)?;
        let version = decode_version("record", record).map_err(Failure::internal)?;
        Ok(Candidate { key, score, version })
    }
}

/// Reads records of a collection.
#[derive(Clone, Copy)]
pub(super) struct RecordReader<'a> {
    pub(super) backend: &'a Backend,
    pub(super) collection: &'a TargetCollection,
}

impl RecordReader<'_> {
    /// Returns the first `count` records of a scan. All have the same score.
    pub(super) async fn scan(
        self,
        scan: v1::ScanRequest,
        count: usize,
        score: f32,
    ) -> Result<Vec<Candidate>, Failure> {
        let keys = v1::ScanRequest { with_payload: false, with_vectors: false, fields: Vec::new(), ..scan };
        let mut pages = RecordPages::new(self.backend.clone(), keys);
        let mut found = Vec::new();
        while !pages.is_finished && found.len() < count {
            for record in pages.next(count - found.len()).await? {
                found.push(Candidate::new(&record, score)?);
            }
        }
        Ok(found)
    }

    /// Returns `count` random records that match the filter.
    pub(super) async fn sample(
        self,
        filter: Option<v1::Filter>,
        count: usize,
    ) -> Result<Vec<Candidate>, Failure> {
        let request = v1::SearchRequest {
            collection: self.collection.name.clone(),
            filter,
            limit: Some(u32::try_from(count).unwrap_or(u32::MAX)),
            sample_seed: Some(RandomState::new().hash_one(count)),
            ..Default::default()
        };
        self.backend.search(request).await?.hits.iter().map(|hit| Candidate::new(&hit.record, 1.0)).collect()
    }

    /// Returns the records with these keys that exist, in the same order. `parts` selects their parts.
    pub(super) async fn records(self, keys: &[Key], parts: &v1::GetRequest) -> Result<Vec<Bytes>, Failure> {
        let mut records = Vec::with_capacity(keys.len());
        for keys in keys.chunks(BATCH_MAX) {
            let request = v1::GetRequest {
                collection: self.collection.name.clone(),
                keys: keys.iter().map(key_to_wire).collect(),
                ..parts.clone()
            };
            records.extend(self.backend.get(request).await?.records);
        }
        Ok(records)
    }

    /// Returns the vectors of points, by key. `name` is the stored name of the vector. Leaves out points without it.
    pub(super) async fn vectors(self, name: &str, keys: &[Key]) -> Result<BTreeMap<Key, Vector>, Failure> {
        let record_bytes: usize = self.collection.vectors.values().map(VectorSpec::bytes_max).sum();
        let keys_per_call = (VECTOR_BYTES_PER_CALL / record_bytes.max(1)).clamp(1, BATCH_MAX);
        let parts = v1::GetRequest { with_vectors: true, ..Default::default() };
        let (mut vectors, mut value_count) = (BTreeMap::new(), 0);
        for keys in keys.chunks(keys_per_call) {
            for record in self.records(keys, &parts).await? {
                let mut record =
                    record_from_encoded(|| "record".to_owned(), &record).map_err(Failure::internal)?;
                let Some(vector) = record.vectors.remove(name) else { continue };
                value_count += vector.value_count();
                if value_count > VECTOR_VALUES_MAX {
                    return Err(Failure::bad_input(format!(
                        "the vectors of {} points have more than {VECTOR_VALUES_MAX} components in total: use a lower limit",
                        vectors.len() + 1
                    )));
                }
                vectors.insert(record.key, vector);
            }
        }
        Ok(vectors)
    }

    /// Reads the selected parts of the points. Leaves out points that were deleted. Also returns whether all points are unchanged since
    /// they were found.
    pub(super) async fn hits(
        self,
        found: Vec<Candidate>,
        selection: &Selection,
    ) -> Result<(Vec<passed::Hit>, bool), Failure> {
        let parts = selected_parts(selection)?;
        if parts == v1::GetRequest::default() {
            return Ok((found.into_iter().map(hit_without_fields).collect(), true));
        }
        let keys: Vec<Key> = found.iter().map(|candidate| candidate.key.clone()).collect();
        let records = self.records(&keys, &parts).await?;
        let mut is_current = records.len() == found.len();
        let (mut found, mut hits) = (found.into_iter(), Vec::with_capacity(records.len()));
        for record in records {
            let current = Candidate::new(&record, 0.0)?;
            // The records have the order of the candidates.
            let Some(candidate) = found.find(|candidate| candidate.key == current.key) else { break };
            is_current &= candidate.version == current.version;
            hits.push(passed::Hit { record, score: candidate.score, ..Default::default() });
        }
        Ok((hits, is_current))
    }
}

/// Returns a request for the selected parts of records, without keys.
pub(super) fn selected_parts(selection: &Selection) -> Result<v1::GetRequest, Failure> {
    let (with_payload, fields) = selection.payload_request()?;
    let with_vectors = selection.needs_vectors();
    Ok(v1::GetRequest { with_payload, fields, with_vectors, ..Default::default() })
}

/// Returns a hit with a record that only contains the key and the version.
fn hit_without_fields(Candidate { key, score, version }: Candidate) -> passed::Hit {
    let record = Record { version, ..Record::new(key) };
    passed::Hit { record: record_to_encoded(&record).into(), score, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_without_fields_contain_key_and_version() {
        let candidate = Candidate { key: "a".into(), score: 0.5, version: 7 };
        let hit = hit_without_fields(candidate.clone());
        assert_eq!(Candidate::new(&hit.record, hit.score), Ok(candidate));
    }
}
