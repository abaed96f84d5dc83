//! Records of a write that this process has already decoded and checked.
//!
//! A router checks all records of a write before it sends any. A node checks them again, because it does not trust other
//! processes. If both run in one process, the router attaches the decoded records to the request as an extension, and the node
//! uses them. If the extension is missing, for example in a retry, the node decodes the request.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use crate::api_error::Violation;
use crate::convert::record_from_encoded;
use crate::placement::PlacementMap;
use crate::record::Record;
use crate::schema::CollectionSpec;

/// Decoded records of one request. Clones share them.
#[derive(Clone, Debug)]
pub struct CheckedRecords(Arc<CheckedBatch>);

#[derive(Debug)]
struct CheckedBatch {
    map: Arc<PlacementMap>,
    /// Index of the collection in the map.
    collection_index: usize,
    /// The encoded and the decoded records, in the order of the request. A decoded record is `None` after it was taken.
    records: Mutex<Vec<(Bytes, Option<Record>)>>,
}

/// Decodes and checks the record at index `n` of a request.
///
/// # Errors
/// A violation that contains the index of the record.
pub fn decode_checked(spec: &CollectionSpec, n: usize, record: &[u8]) -> Result<Record, Violation> {
    let record = record_from_encoded(|| format!("records[{n}]"), record)?;
    spec.check_record_at(n, &record)?;
    Ok(record)
}

impl CheckedRecords {
    /// Decodes all records of a request and checks them against the collection at index `collection_index` of the map.
    ///
    /// # Errors
    /// The error of [`decode_checked`] for the first invalid record.
    pub fn new(
        map: Arc<PlacementMap>,
        collection_index: usize,
        records: &[Bytes],
    ) -> Result<CheckedRecords, Violation> {
        let spec = &map.collections[collection_index].spec;
        let decode = |(n, bytes): (usize, &Bytes)| Ok((bytes.clone(), Some(decode_checked(spec, n, bytes)?)));
        let records = records.iter().enumerate().map(decode).collect::<Result<_, Violation>>()?;
        Ok(CheckedRecords(Arc::new(CheckedBatch { map, collection_index, records: Mutex::new(records) })))
    }

    /// Returns the description of the collection that the records were checked against.
    pub fn spec(&self) -> &CollectionSpec {
        &self.0.map.collections[self.0.collection_index].spec
    }

    /// Calls `visit` with each remaining record.
    pub fn for_each(&self, visit: impl FnMut(&Record)) {
        let records = self.0.records.lock().unwrap_or_else(PoisonError::into_inner);
        records.iter().filter_map(|(_, record)| record.as_ref()).for_each(visit);
    }

    /// Takes the decoded records for `encoded`, a subsequence of the request's records. Returns `None` if one of them is missing.
    pub fn take(&self, encoded: &[Bytes]) -> Option<Vec<Record>> {
        let mut records = self.0.records.lock().unwrap_or_else(PoisonError::into_inner);
        let mut rest = records.iter_mut();
        // Shared bytes never change, so equal addresses mean equal records.
        let is_same = |a: &Bytes, b: &Bytes| a.as_ptr() == b.as_ptr() && a.len() == b.len();
        encoded.iter().map(|bytes| rest.find(|(original, _)| is_same(original, bytes))?.1.take()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::record_to_encoded;
    use crate::ids::{CollectionId, Epoch};
    use crate::placement::CollectionPlacement;

    fn map() -> Arc<PlacementMap> {
        let collection = CollectionPlacement {
            spec: CollectionSpec { name: "c".to_owned(), ..Default::default() },
            id: CollectionId::from_u128(5),
            epoch: Epoch(1),
            partitions: Vec::new(),
            slots: Vec::new(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        Arc::new(PlacementMap { collections: vec![collection.into()], ..Default::default() })
    }

    #[test]
    fn records_are_taken_once_by_their_bytes() {
        let records: Vec<Record> = (0..5_u64).map(|n| Record::new(n).field("n", n as i64)).collect();
        let encoded: Vec<Bytes> = records.iter().map(|record| record_to_encoded(record).into()).collect();
        let checked = CheckedRecords::new(map(), 0, &encoded).unwrap();
        assert_eq!(checked.spec().name, "c");
        checked.for_each(|record| assert_eq!(record.expires_at_ms, None));
        let part = [encoded[1].clone(), encoded[4].clone()];
        assert_eq!(checked.take(&part), Some(vec![records[1].clone(), records[4].clone()]));
        assert_eq!(checked.take(&part), None, "already taken");
        assert_eq!(
            checked.take(&[Bytes::copy_from_slice(&encoded[0])]),
            None,
            "equal bytes at another address"
        );
        assert_eq!(checked.take(&[encoded[3].clone(), encoded[2].clone()]), None, "wrong order");
        assert_eq!(checked.take(&encoded[..1]), Some(records[..1].to_vec()));
    }

    #[test]
    fn first_invalid_record_is_reported() {
        let records = [Record::new(1), Record::new("")].map(|record| record_to_encoded(&record).into());
        let error = CheckedRecords::new(map(), 0, &records).unwrap_err();
        assert_eq!(error.field, "records[1].key");
    }
}
