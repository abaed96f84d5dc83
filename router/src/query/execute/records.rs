//! Reads records in the pinned views. The records of a response stay in their encoded form: the router does
//! not decode them.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::query::Candidate;
use flotilla_model::record::{Key, Record};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::convert::{
    RecordWithoutPayload, decode_key, decode_version, encode_record, key_to_wire, record_from_encoded,
};
use flotilla_proto::{shard, v1};
use tonic::Status;

use super::execution::Execution;
use super::views::{Interruption, invalid_response};
use crate::records::read::records_per_call;

/// Initial buffer capacity for a record without fields, in bytes.
const KEY_RECORD_BYTES: usize = 32;
/// Memory of a hit in a response, without its record, in bytes.
const HIT_BYTES: usize = 96;

/// Returns the hits of the response with the requested parts of their records. Calls nodes only for records
/// that the search did not return. Omits the hits of partitions that no longer respond.
pub(super) async fn fetch(
    execution: &mut Execution<'_>,
    hits: Vec<Candidate>,
) -> Result<Vec<(Candidate, Bytes)>, Interruption> {
    RequestAccount::reserve_for_response(hits.len() * HIT_BYTES).map_err(Status::from)?;
    let parts = execution.output.record_parts();
    if !parts.with_payload && !parts.with_vectors {
        let fetched = without_fields(hits);
        RequestAccount::reserve_for_response(fetched.iter().map(|(_, record)| record.len()).sum())
            .map_err(Status::from)?;
        return Ok(fetched);
    }
    let mut records = std::mem::take(&mut execution.records);
    let missing: Vec<&Candidate> = hits.iter().filter(|hit| !records.contains_key(&hit.key)).collect();
    if !missing.is_empty() {
        records.extend(Box::pin(read_hits(execution, &parts, &missing)).await?);
    }
    let mut fetched = Vec::with_capacity(hits.len());
    for hit in hits.into_iter().filter(|hit| execution.views.is_available(hit.partition)) {
        fetched.extend(records.remove(&hit.key).map(|record| (hit, record)));
    }
    Ok(fetched)
}

/// Returns the hits with records that contain only the key and the version. The records share one buffer.
fn without_fields(hits: Vec<Candidate>) -> Vec<(Candidate, Bytes)> {
    let mut buffer = Vec::with_capacity(hits.len() * KEY_RECORD_BYTES);
    let mut lengths = Vec::with_capacity(hits.len());
    for Candidate { key, version, .. } in &hits {
        let start = buffer.len();
        let record = RecordWithoutPayload { key, vectors: None, version: *version, expires_at_ms: None };
        let Ok(()) = encode_record(record, |_| Ok::<(), !>(()), &mut buffer);
        lengths.push(buffer.len() - start);
    }
    let mut records = Bytes::from(buffer);
    hits.into_iter().zip(lengths).map(|(hit, len)| (hit, records.split_to(len))).collect()
}

/// Reads the records of hits. The result lacks those of partitions that no longer respond.
///
/// # Errors
/// [`Interruption::ViewLost`] if a record is not the one that was found.
pub(super) async fn read_hits(
    execution: &mut Execution<'_>,
    parts: &shard::GetRequest,
    hits: &[&Candidate],
) -> Result<HashMap<Key, Bytes>, Interruption> {
    let keys: Vec<(usize, &Key)> = hits.iter().map(|hit| (hit.partition, &hit.key)).collect();
    let records = read(execution, parts, &keys).await?;
    for hit in hits.iter().filter(|hit| execution.views.is_available(hit.partition)) {
        let record = records.get(&hit.key).ok_or(Interruption::ViewLost)?;
        if hit.version != 0 && decode_version("records", record).map_err(invalid_response)? != hit.version {
            return Err(Interruption::ViewLost);
        }
    }
    Ok(records)
}

/// Reads the records that exist, given each key with its partition. `parts` selects their parts.
pub(super) async fn read(
    execution: &mut Execution<'_>,
    parts: &shard::GetRequest,
    keys: &[(usize, &Key)],
) -> Result<HashMap<Key, Bytes>, Interruption> {
    meter::charge(200 * keys.len());
    let mut keys_by_partition: BTreeMap<usize, Vec<v1::Key>> = BTreeMap::new();
    for (partition, key) in keys {
        keys_by_partition.entry(*partition).or_default().push(key_to_wire(key));
    }
    let keys_per_call = records_per_call(execution.views.context.placement, parts.with_vectors);
    let mut requests: Vec<(usize, &[v1::Key])> = Vec::new();
    for (partition, keys) in &keys_by_partition {
        requests.extend(keys.chunks(keys_per_call).map(|keys| (*partition, keys)));
    }
    let responses = execution.views.call("fetch", &requests, |keys, view, shard, call| {
        shard.get(call, shard::GetRequest { keys: keys.to_vec(), view, ..parts.clone() })
    });
    let mut records = HashMap::with_capacity(keys.len());
    for record in responses.await?.into_iter().flatten().flat_map(|response| response.records) {
        records.insert(decode_key("records.key", &record).map_err(invalid_response)?, record);
    }
    Ok(records)
}

pub(super) fn decode(record: &Bytes) -> Result<Record, Violation> {
    record_from_encoded(|| "record".to_owned(), record)
}
