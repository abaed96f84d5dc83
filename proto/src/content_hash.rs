//! A hash of a write. The database stores it with the request id, and rejects another write with the same id
//! instead of treating it as a retry.
//!
//! The hash covers the whole request, because the partitions can receive other parts of it when a client
//! retries. A retry has the same hash in every process, even if the client has encoded its records again. The
//! order of the records, keys and map entries does not matter.

use bytes::Bytes;
use flotilla_model::Violation;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::convert::record_hash;
use crate::shard::write_request::Command;
use crate::v1;

/// Returns the hash of a command that is not yet split by partition. Returns an error if a record is invalid.
pub fn content_hash(command: &Command) -> Result<u64, Violation> {
    let (kind, content) = match command {
        Command::Upsert(batch) => (1, hash_records(&batch.records)?),
        Command::UpsertIf(batch) | Command::UpsertMatching(batch) => {
            let options = xxh3_64_with_seed(&batch.mode.to_le_bytes(), batch.ttl_ms);
            let condition = batch.condition.as_ref().map_or(0, hash_message);
            (2, hash_records(&batch.records)?.wrapping_add(options).wrapping_add(condition))
        }
        Command::Delete(list) => (3, list.keys.iter().map(hash_message).fold(0, u64::wrapping_add)),
        Command::DeleteFilter(filter) => (4, hash_message(filter)),
        Command::Patch(list) | Command::Change(list) => {
            let options = list.condition.iter().map(hash_message).chain(list.change.iter().map(hash_message));
            (5, list.patches.iter().map(hash_message).chain(options).fold(0, u64::wrapping_add))
        }
        Command::PatchMatching(matching) => (6, hash_message(matching)),
        Command::Replace(step) => (7, hash_message(step)),
    };
    Ok(xxh3_64_with_seed(&content.to_le_bytes(), kind))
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
fn hash_message(message: &impl Message) -> u64 {
    xxh3_64_with_seed(&message.encode_to_vec(), 0)
}

fn hash_records(records: &[Bytes]) -> Result<u64, Violation> {
    records.iter().try_fold(0, |sum: u64, record| Ok(sum.wrapping_add(record_hash("records", record)?)))
}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::Filter;
    use flotilla_model::record::Record;

    use super::*;
    use crate::convert::{filter_to_wire, key_to_wire, record_to_encoded};
    use crate::shard;

    fn upsert(records: &[Record]) -> Command {
        let records = records.iter().map(|record| record_to_encoded(record).into()).collect();
        Command::Upsert(shard::Records { records })
    }

    fn hash(command: &Command) -> u64 {
        content_hash(command).unwrap()
    }

    #[test]
    fn different_writes_have_different_hashes() {
        let record = |key: u64, n: i64| Record::new(key).field("n", n);
        let delete = |key: u64| {
            let keys = vec![key_to_wire(&key.into())];
            Command::Delete(v1::KeyList { keys })
        };
        let conditional = |mode: i32, ttl_ms: u64| {
            let Command::Upsert(shard::Records { records }) = upsert(&[record(1, 1)]) else { panic!() };
            Command::UpsertIf(shard::RecordsIf { records, mode, indexes: vec![0], ttl_ms, condition: None })
        };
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
            conditional(1, 0),
            conditional(2, 0),
            conditional(1, 5),
        ];
        let hashes: std::collections::BTreeSet<u64> = writes.iter().map(hash).collect();
        assert_eq!(hashes.len(), writes.len());
    }

    #[test]
    fn hash_ignores_the_order_and_the_division_of_records() {
        let record = |key: u64| Bytes::from(record_to_encoded(&Record::new(key).field("n", 1)));
        let upsert = |keys: &[u64]| {
            let records = keys.iter().map(|key| record(*key)).collect();
            hash(&Command::Upsert(shard::Records { records }))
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
