//! The records of the winners, in their encoded form: the router does not decode them.
//!
//! If the collection has a single partition, the search itself returns them. All others are read in the searched views.

use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::Bytes;
use flotilla_model::record::Key;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::convert::{RecordWithoutPayload, decode_key, decode_version, encode_record, key_to_wire};
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use tonic::Status;

use super::{SearchState, ViewRead, invalid_response, is_view_gone};
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::fanout::{CallError, ReplicaSelector};
use crate::nodes::merge::CandidateHit;
use crate::records::read::records_per_call;
use crate::request::read_context::ReadContext;

/// Initial buffer capacity for a record without fields, in bytes.
const KEY_RECORD_BYTES: usize = 32;

/// Memory of a hit in a response, without its record, in bytes.
const HIT_BYTES: usize = 96;

/// A winner with its encoded record.
pub(super) struct FetchedHit {
    pub(super) hit: CandidateHit,
    pub(super) record: Bytes,
}

/// Returns the winners with the parts of their records that `request` selects. Calls nodes only for records that the search did
/// not return.
pub(super) async fn fetch(
    context: ReadContext<'_>,
    request: &shard::GetRequest,
    winners: Vec<CandidateHit>,
    state: &mut SearchState,
) -> Result<ViewRead<Vec<FetchedHit>>, CallError> {
    RequestAccount::reserve_for_response(winners.len() * HIT_BYTES).map_err(Status::from)?;
    if !request.with_payload && !request.with_vectors {
        let hits = without_fields(winners);
        let bytes = hits.iter().map(|hit| hit.record.len()).sum();
        RequestAccount::reserve_for_response(bytes).map_err(Status::from)?;
        return Ok(ViewRead::Complete(hits));
    }
    let mut records = std::mem::take(&mut state.records);
    let mut missing_keys: BTreeMap<usize, Vec<v1::Key>> = BTreeMap::new();
    for winner in winners.iter().filter(|winner| !records.contains_key(&winner.key)) {
        missing_keys.entry(winner.source).or_default().push(key_to_wire(&winner.key));
    }
    match read_records(context, request, missing_keys, state).await {
        Err(CallError::Failed(status)) if is_view_gone(&status) => {
            return Ok(ViewRead::Vanished(winners.len()));
        }
        read => records.extend(read?),
    }
    let (mut fetched, mut vanished) = (Vec::with_capacity(winners.len()), 0);
    // The hits of partitions that no longer respond are left out, and the coverage lists these partitions.
    for hit in winners.into_iter().filter(|winner| state.views[winner.source].is_some()) {
        let record = records.remove(&hit.key);
        let version = record.as_ref().map(|record| decode_version("records", record)).transpose();
        let version = version.map_err(invalid_response)?;
        match record {
            Some(record) if hit.version == 0 || version == Some(hit.version) => {
                fetched.push(FetchedHit { hit, record });
            }
            _ => vanished += 1,
        }
    }
    Ok(if vanished == 0 { ViewRead::Complete(fetched) } else { ViewRead::Vanished(vanished) })
}

/// Returns the winners with records that contain only the key and the version. The records share one buffer.
fn without_fields(winners: Vec<CandidateHit>) -> Vec<FetchedHit> {
    let mut buffer = Vec::with_capacity(winners.len() * KEY_RECORD_BYTES);
    let encode = |winner: &CandidateHit| {
        let start = buffer.len();
        let CandidateHit { key, version, .. } = winner;
        let record = RecordWithoutPayload { key, vectors: None, version: *version, expires_at_ms: None };
        let Ok(()) = encode_record(record, |_| Ok::<(), Infallible>(()), &mut buffer);
        buffer.len() - start
    };
    let lengths: Vec<usize> = winners.iter().map(encode).collect();
    let mut records = Bytes::from(buffer);
    let with_record = |(hit, len): (CandidateHit, usize)| FetchedHit { hit, record: records.split_to(len) };
    winners.into_iter().zip(lengths).map(with_record).collect()
}

/// Reads records in the searched views, given their keys by position of the partition. Marks partitions that do not respond as
/// missing.
async fn read_records(
    context: ReadContext<'_>,
    request: &shard::GetRequest,
    keys_by_partition: BTreeMap<usize, Vec<v1::Key>>,
    state: &mut SearchState,
) -> Result<Vec<(Key, Bytes)>, CallError> {
    let view = context.view;
    let chunk = records_per_call(view, request.with_vectors);
    let chunks: Vec<(usize, Vec<v1::Key>)> = keys_by_partition
        .iter()
        .flat_map(|(from, keys)| keys.chunks(chunk).map(move |keys| (*from, keys.to_vec())))
        .collect();
    let partitions: Vec<usize> = chunks.iter().map(|(from, _)| *from).collect();
    let views = &state.views;
    let call_partition = |(from, keys): (usize, Vec<v1::Key>)| -> BoxFuture<'_, _> {
        let partition = view.partitions[from].id;
        let (node, log_index) = views[from].unwrap_or_default();
        context.call_by(
            "fetch",
            partition,
            ReplicaSelector::WithView(node, log_index),
            move |mut shard, call| {
                let (target, keys) = (call.target(), keys.clone());
                let message =
                    call.request(shard::GetRequest { target, keys, view: log_index, ..request.clone() });
                async move { shard.get(message).await }
            },
        )
    };
    let calls = chunks.into_iter().map(call_partition).collect();
    let results: Vec<Result<PartitionResponse<shard::GetResponse>, Status>> = context.gather(calls).await?;
    let mut records = Vec::new();
    for (from, result) in partitions.into_iter().zip(results) {
        match result {
            Ok(PartitionResponse { value: response, .. }) => {
                for record in response.records {
                    records.push((decode_key("records.key", &record).map_err(invalid_response)?, record));
                }
            }
            Err(status) => {
                state.covered.record_missing(view.partitions[from].id, &status);
                state.views[from] = None;
            }
        }
    }
    Ok(records)
}
