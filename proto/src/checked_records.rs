//! Records of a write that this process has already decoded and checked.
//!
//! A router checks all records of a write before it sends any. A node checks them again, because it does not
//! trust other processes. If both run in one process, the router attaches the decoded records to the request
//! as an extension, and the node uses them. If the extension is missing, for example in a retry, the node
//! decodes the request.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::placement::SharedCollection;
use flotilla_model::record::{Payload, Record, Value};
use flotilla_model::schema::CollectionSpec;

use crate::convert::record_from_encoded;

/// Decoded records of one request. Clones share them.
#[derive(Clone, Debug)]
pub struct CheckedRecords(Arc<CheckedBatch>);

#[derive(Debug)]
struct CheckedBatch {
    collection: SharedCollection,
    /// The encoded and the decoded records, in the order of the request. A decoded record is `None` after it
    /// was taken, and if it exceeded the [`PayloadAllowance`].
    records: Mutex<Vec<(Bytes, Option<Record>)>>,
}

/// Limits the memory of the decoded payloads of a write that exist at once. A payload with many small maps
/// takes 50 times its encoded size. The records beyond the limit are decoded again when they are needed.
#[derive(Debug)]
pub struct PayloadAllowance {
    /// `None`: the write is too small to matter.
    remaining_bytes: Option<usize>,
}

impl PayloadAllowance {
    /// The allowance is the encoded size of the records plus this number of bytes.
    const EXTRA_BYTES: usize = 8 << 20;
    /// Writes up to this encoded size cannot exceed the allowance.
    const SMALL_WRITE_BYTES: usize = 32 << 10;
    /// Memory of an entry of a map, and of the smallest map that is not empty.
    const ENTRY_BYTES: usize = size_of::<(String, Value)>();
    const MAP_BYTES: usize = 12 * Self::ENTRY_BYTES;

    /// Creates the allowance of a write with these records.
    pub fn new(records: &[Bytes]) -> PayloadAllowance {
        let bytes: usize = records.iter().map(Bytes::len).sum();
        PayloadAllowance {
            remaining_bytes: (bytes > Self::SMALL_WRITE_BYTES).then_some(bytes + Self::EXTRA_BYTES),
        }
    }

    /// Creates the allowance of a write of unknown size.
    pub fn smallest() -> PayloadAllowance {
        PayloadAllowance { remaining_bytes: Some(Self::EXTRA_BYTES) }
    }

    /// Returns whether the payload may remain in memory. After the first `false`, all results are `false`.
    pub fn take(&mut self, payload: &Payload) -> bool {
        let Some(remaining) = &mut self.remaining_bytes else { return true };
        *remaining = remaining.saturating_sub(Self::map_bytes(payload));
        *remaining > 0
    }

    /// Returns the memory of a map without its texts, which are as large as their encoded form.
    fn map_bytes(map: &Payload) -> usize {
        let nodes = if map.is_empty() { 0 } else { Self::MAP_BYTES.max(map.len() * Self::ENTRY_BYTES) };
        nodes + map.values().map(Self::value_bytes).sum::<usize>()
    }

    fn value_bytes(value: &Value) -> usize {
        match value {
            Value::List(items) => {
                items.capacity() * size_of::<Value>() + items.iter().map(Self::value_bytes).sum::<usize>()
            }
            Value::Map(map) => Self::map_bytes(map),
            _ => 0,
        }
    }
}

/// Decodes and checks the record at index `n` of a request.
///
/// # Errors
/// A violation that contains the index of the record.
pub fn decode_checked(spec: &CollectionSpec, n: usize, record: &[u8]) -> Result<Record, Violation> {
    flotilla_meter::charge(record_work(record));
    let record = record_from_encoded(|| format!("records[{n}]"), record)?;
    spec.check_record_at(n, &record)?;
    Ok(record)
}

/// Like [`decode_checked`] for all records. `decoded` contains the first ones, if the caller has built them.
pub fn decode_all_checked<'a>(
    spec: &'a CollectionSpec,
    records: &'a [Bytes],
    decoded: Vec<Record>,
) -> impl Iterator<Item = Result<Record, Violation>> + 'a {
    let mut decoded = decoded.into_iter();
    records.iter().enumerate().map(move |(n, bytes)| match decoded.next() {
        Some(record) => spec.check_record_at(n, &record).map(|()| record),
        None => decode_checked(spec, n, bytes),
    })
}

/// Estimates the work to decode and check a record. Most bytes usually belong to vectors, which are only
/// copied.
pub fn record_work(record: &[u8]) -> usize {
    1_000 + 2 * record.len()
}

impl CheckedRecords {
    /// Decodes all records of a request and checks them against the collection. Calls `visit` with each
    /// record.
    ///
    /// # Errors
    /// The first error of [`decode_all_checked`].
    pub fn new(
        collection: SharedCollection,
        records: &[Bytes],
        built: Vec<Record>,
        mut visit: impl FnMut(&Record),
    ) -> Result<CheckedRecords, Violation> {
        let spec = &collection.spec;
        let mut allowance = PayloadAllowance::new(records);
        let mut decoded = Vec::with_capacity(records.len());
        for (record, bytes) in decode_all_checked(spec, records, built).zip(records) {
            let record = record?;
            visit(&record);
            decoded.push((bytes.clone(), allowance.take(&record.payload).then_some(record)));
        }
        Ok(CheckedRecords(Arc::new(CheckedBatch { collection, records: Mutex::new(decoded) })))
    }

    /// Returns the description of the collection that the records were checked against.
    pub fn spec(&self) -> &CollectionSpec {
        &self.0.collection.spec
    }

    /// Takes the decoded records for `encoded`, a subsequence of the request's records. Returns `None` if one
    /// of them is missing.
    pub fn take(&self, encoded: &[Bytes]) -> Option<Vec<Record>> {
        let mut records = self.0.records.lock().unwrap_or_else(PoisonError::into_inner);
        let mut rest = records.iter_mut();
        // Shared bytes never change, so equal addresses mean equal records.
        encoded
            .iter()
            .map(|bytes| rest.find(|(original, _)| std::ptr::eq(&original[..], &bytes[..]))?.1.take())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::{CollectionId, Epoch};
    use flotilla_model::placement::CollectionPlacement;

    use super::*;
    use crate::convert::record_to_encoded;

    fn collection() -> SharedCollection {
        let collection = CollectionPlacement {
            spec: CollectionSpec { name: "c".to_owned(), ..Default::default() },
            id: CollectionId::from_u128(5),
            epoch: Epoch(1),
            partitions: Vec::new(),
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        collection.into()
    }

    #[test]
    fn records_are_taken_once_by_their_bytes() {
        let records: Vec<Record> = (0..5_u64).map(|n| Record::new(n).field("n", n as i64)).collect();
        let encoded: Vec<Bytes> = records.iter().map(|record| record_to_encoded(record).into()).collect();
        let checked = CheckedRecords::new(collection(), &encoded, Vec::new(), |record| {
            assert_eq!(record.expires_at_ms, None)
        })
        .unwrap();
        assert_eq!(checked.spec().name, "c");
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
        let error = CheckedRecords::new(collection(), &records, Vec::new(), |_| ()).unwrap_err();
        assert_eq!(error.field, "records[1].key");
    }
}
