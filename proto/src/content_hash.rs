//! A hash of a write. The database stores it with the request id, and rejects another write with the same id
//! instead of treating it as a retry.
//!
//! The hash covers the whole request, because the partitions can receive other parts of it when a client
//! retries. A retry has the same hash in every process, even if the client has encoded its records again. The
//! order of the records, keys and map entries does not matter.

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::Change;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::convert::{borrowed_patch_to_wire, record_hash};
use crate::v1;

/// Returns the hash of a whole write. Returns an error if a record is invalid.
///
/// Keys, filters and changes of payloads count in the notation of the request, which decoding does not keep.
/// `sent_hash` is the sum of their [`hash_message`]. `is_plain` is whether an upsert has no condition, mode
/// or expiry time.
pub fn content_hash(change: &Change, sent_hash: u64, is_plain: bool) -> Result<u64, Violation> {
    let (kind, content) = match change {
        Change::Upsert { records, .. } if is_plain => (1, hash_records(records)?),
        Change::Upsert { records, mode, ttl_ms } => {
            let options = xxh3_64_with_seed(&(*mode as i32).to_le_bytes(), *ttl_ms);
            (2, hash_records(records)?.wrapping_add(options))
        }
        Change::Delete(_) => (3, 0),
        Change::DeleteMatching => (4, 0),
        Change::Patch(batch) => {
            let hashes = batch.patches.iter().map(|patch| hash_message(&borrowed_patch_to_wire(patch)));
            (5, hashes.fold(0, u64::wrapping_add))
        }
        Change::PatchMatching(_) => (6, 0),
    };
    Ok(xxh3_64_with_seed(&content.wrapping_add(sent_hash).to_le_bytes(), kind))
}

/// The hash of a replacement. Its records arrive in several messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplacementHash(u64);

impl ReplacementHash {
    /// Creates the hash of a replacement without new records.
    pub fn new(filter: &v1::Filter) -> ReplacementHash {
        ReplacementHash(hash_message(filter))
    }

    /// Adds new records. The division into messages does not matter.
    pub fn add(&mut self, records: &[Bytes]) -> Result<(), Violation> {
        self.0 = self.0.wrapping_add(hash_records(records)?);
        Ok(())
    }

    /// Returns the hash of the filter and all added records.
    pub fn value(self) -> u64 {
        self.0
    }
}

/// Returns the error for a write with the id of another write. `effect` describes what the database has
/// changed.
pub fn reused_id_error(client: u64, serial: u64, effect: &str) -> Violation {
    let reason = format!(
        "client {client} has already used the number {serial} for another write. {effect}. Increase the number with each write"
    );
    Violation::new("request.serial", reason)
}

/// Hashes a decoded message. Its maps are sorted, so equal messages have equal bytes.
pub fn hash_message(message: &impl Message) -> u64 {
    xxh3_64_with_seed(&message.encode_to_vec(), 0)
}

fn hash_records(records: &[Bytes]) -> Result<u64, Violation> {
    records.iter().try_fold(0, |sum: u64, record| Ok(sum.wrapping_add(record_hash("records", record)?)))
}

#[cfg(test)]
mod tests {
    use flotilla_model::action::WriteMode;
    use flotilla_model::filter::Filter;
    use flotilla_model::record::Record;

    use super::*;
    use crate::convert::{filter_to_wire, key_to_wire, record_to_encoded};

    fn upsert_with(records: &[Record], mode: WriteMode, ttl_ms: u64) -> u64 {
        let records = records.iter().map(|record| record_to_encoded(record).into()).collect();
        content_hash(&Change::Upsert { records, mode, ttl_ms }, 0, mode == WriteMode::Upsert).unwrap()
    }

    fn upsert(records: &[Record]) -> u64 {
        upsert_with(records, WriteMode::Upsert, 0)
    }

    #[test]
    fn different_writes_have_different_hashes() {
        let record = |key: u64, n: i64| Record::new(key).field("n", n);
        let delete = |key: u64| {
            content_hash(&Change::Delete(vec![key.into()]), hash_message(&key_to_wire(&key.into())), false)
                .unwrap()
        };
        let conditional = |mode, ttl_ms| upsert_with(&[record(1, 1)], mode, ttl_ms);
        let writes = [
            upsert(&[record(1, 1)]),
            upsert(&[record(2, 1)]),
            upsert(&[record(1, 2)]),
            upsert(&[record(1, 12)]),
            upsert(&[record(1, 1), record(2, 2)]),
            upsert(&[record(1, 2), record(2, 1)]),
            upsert(&[record(1, 1), record(2, 1)]),
            delete(1),
            delete(2),
            conditional(WriteMode::InsertOnly, 0),
            conditional(WriteMode::UpdateOnly, 0),
            conditional(WriteMode::InsertOnly, 5),
        ];
        let hashes: std::collections::BTreeSet<u64> = writes.into();
        assert_eq!(hashes.len(), writes.len());
    }

    #[test]
    fn hash_ignores_the_order_and_the_division_of_records() {
        let record = |key: u64| Bytes::from(record_to_encoded(&Record::new(key).field("n", 1)));
        let upsert = |keys: &[u64]| {
            let records = keys.iter().map(|key| record(*key)).collect();
            content_hash(&Change::Upsert { records, mode: WriteMode::Upsert, ttl_ms: 0 }, 0, true).unwrap()
        };
        assert_eq!(upsert(&[1, 2]), upsert(&[2, 1]));
        let replacement = |filter: &v1::Filter, messages: &[&[u64]]| {
            let mut hash = ReplacementHash::new(filter);
            for keys in messages {
                let records: Vec<Bytes> = keys.iter().map(|key| record(*key)).collect();
                hash.add(&records).unwrap();
            }
            hash.value()
        };
        let all = v1::Filter::default();
        let expected = replacement(&all, &[&[1, 2, 3]]);
        assert_eq!(replacement(&all, &[&[], &[3], &[1, 2]]), expected);
        assert_ne!(replacement(&all, &[&[1, 2]]), expected);
        let some = filter_to_wire(&Filter::Equal("n".into(), 1.into()));
        assert_ne!(replacement(&some, &[&[1, 2, 3]]), expected);
    }
}
