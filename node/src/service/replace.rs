//! Converts the steps of an atomic replacement of records.

use flotilla_env::clock;
use flotilla_meta::catalogue::Change;
use flotilla_meta::catalogue::replacements::ReplacementPhase;
use flotilla_model::Violation;
use flotilla_model::ids::Epoch;
use flotilla_model::placement::{CommittedReplacement, ReplacementId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::filter_from_wire;
use flotilla_proto::shard::replace_request::Turn as WireTurn;
use flotilla_proto::shard::replace_step::Step;
use flotilla_proto::shard::{self};
use flotilla_proto::v1;

use super::parse_id;
use crate::machine::RequestId;
use crate::partition::history::call_of;
use crate::partition::{Ownership, RecordBatch, Replica};

/// Performs a step of a replacement in this partition, which this node leads.
pub(super) async fn step(
    replica: &Replica,
    ownership: &Ownership,
    epoch: Epoch,
    request: Option<RequestId>,
    step: shard::ReplaceStep,
) -> Result<shard::WriteResponse, ApiError> {
    let RequestId { client, serial, .. } = request.ok_or_else(|| Violation::new("request", "is missing"))?;
    let id = (client, serial);
    let call = call_of(RequestId::new(client, serial));
    match step.step.ok_or_else(|| Violation::new("replace.step", "is missing"))? {
        Step::Begin(filter) => {
            let (generation, log_index) =
                replica.replace_begin(id, epoch, filter_from_wire(filter)?, ownership).await?;
            Ok(shard::WriteResponse { log_index, generation, ..Default::default() })
        }
        Step::Stage(shard::ReplacePart { sequence, records }) => {
            let records = RecordBatch::from_wire(&records, None)?;
            let (affected, log_index) = replica.replace_stage(id, sequence, &records, ownership).await?;
            Ok(shard::WriteResponse { affected, log_index, ..Default::default() })
        }
        Step::Settle(shard::ReplaceSettle { is_retry }) => {
            let generation = ownership.replaces.generation;
            match replica.replace_settle(id, ownership).await? {
                Some(applied) => Ok(shard::WriteResponse {
                    affected: applied.written,
                    inserted: applied.inserted,
                    removed: applied.removed,
                    unchanged: applied.unchanged,
                    kept: applied.kept,
                    log_index: applied.index,
                    undo_ms: replica.timeline().moment_before(call).unwrap_or(0),
                    generation,
                    ..Default::default()
                }),
                // The partition is newer than the replacement. It got its records from others, which report
                // them.
                None if is_retry && ownership.replaces.committed_by_id(id).is_some() => {
                    let log_index = replica.group().applied();
                    Ok(shard::WriteResponse { log_index, generation, ..Default::default() })
                }
                None => Err(ApiError::Aborted(
                    "the replacement was applied, but its result has already been dropped".to_owned(),
                )),
            }
        }
    }
}

/// Converts a request to a change of the catalogue.
pub(super) fn change_from_wire(request: &shard::ReplaceRequest) -> Result<Change, Violation> {
    let collection = parse_id("collection_id", &request.collection_id)?;
    let phase = match request.turn() {
        WireTurn::Open => {
            let request = id_from_wire("request", request.request)?;
            ReplacementPhase::Open { now_ms: clock::unix_millis(), request }
        }
        WireTurn::Commit => {
            ReplacementPhase::Commit { settled: request.settled, content_hash: request.content_hash }
        }
        WireTurn::Close => ReplacementPhase::Close,
    };
    Ok(Change::Replace { collection, id: id_from_wire("id", request.id)?, turn: phase })
}

fn id_from_wire(field: &str, id: Option<v1::RequestId>) -> Result<ReplacementId, Violation> {
    let id = id.ok_or_else(|| Violation::new(field, "is missing"))?;
    Ok((id.client, id.serial))
}

/// Converts the outcome of a step of a replacement.
pub(super) fn outcome_to_wire(
    epoch: Epoch,
    committed: Option<CommittedReplacement>,
) -> shard::ReplaceResponse {
    shard::ReplaceResponse {
        epoch: epoch.0,
        generation: committed.map_or(0, |committed| committed.generation),
        id: committed.map(|committed| v1::RequestId { client: committed.id.0, serial: committed.id.1 }),
        content_hash: committed.map_or(0, |committed| committed.content_hash),
    }
}
