//! Reads points by their ids, for the parts of a query that concern another collection or that precede it.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::VectorSpec;
use flotilla_port::budget::Reservation;
use flotilla_proto::convert::{decode_key, key_to_wire, record_from_encoded};
use flotilla_proto::v1;
use tonic::Status;

use crate::backend::Backend;
use crate::failure::Failure;
use crate::ids::PointId;
use crate::target::TargetCollection;

/// Maximum number of components of all vectors that a part of a query reads. They take 64 MiB.
const VECTOR_VALUES_MAX: usize = 16 << 20;
/// Maximum size of the vectors that one call reads, in bytes.
const VECTOR_BYTES_PER_CALL: usize = 32 << 20;

/// Reads records of a collection.
#[derive(Clone, Copy)]
pub(super) struct RecordReader<'a> {
    pub(super) backend: &'a Backend,
    pub(super) collection: &'a TargetCollection,
}

impl RecordReader<'_> {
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

    /// Fails with the first key that no point has.
    pub(super) async fn check_existence(self, keys: &[Key]) -> Result<(), Failure> {
        let mut found = BTreeMap::new();
        for record in self.records(keys, &v1::GetRequest::default()).await? {
            meter::charge(200);
            found.insert(decode_key("record", &record).map_err(Failure::internal)?, record);
        }
        let missing = keys.iter().cloned().map(PointId).find(|id| id.find_in(&found).is_none());
        missing.map_or(Ok(()), |id| Err(Failure::no_point(id.0)))
    }

    /// Returns the vectors of points, by key. `name` is the stored name of the vector. Leaves out points
    /// without it.
    pub(super) async fn vectors(self, name: &str, keys: &[Key]) -> Result<BTreeMap<Key, Vector>, Failure> {
        let record_bytes: usize = self.collection.vectors.values().map(VectorSpec::bytes_max).sum();
        let keys_per_call = (VECTOR_BYTES_PER_CALL / record_bytes.max(1)).clamp(1, BATCH_MAX);
        let parts = v1::GetRequest { with_vectors: true, ..Default::default() };
        let mut vectors = BTreeMap::new();
        let mut memory = Reservation::empty();
        let mut value_count = 0;
        for keys in keys.chunks(keys_per_call) {
            for record in self.records(keys, &parts).await? {
                meter::charge(200 + record.len());
                let mut record =
                    record_from_encoded(|| "record".to_owned(), &record).map_err(Failure::internal)?;
                let Some(vector) = record.vectors.remove(name).map(Vector::pooled) else { continue };
                value_count += vector.value_count();
                if value_count > VECTOR_VALUES_MAX {
                    return Err(Failure::bad_input(format!(
                        "the vectors of {} points have more than {VECTOR_VALUES_MAX} components in total: use a lower limit",
                        vectors.len() + 1
                    )));
                }
                memory.grow(vector.value_count() * size_of::<f32>()).map_err(Status::from)?;
                vectors.insert(record.key, vector);
            }
        }
        Ok(vectors)
    }
}
