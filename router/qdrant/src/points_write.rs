//! Writes of points. A request, or a list of operations, is read and checked completely before its first part
//! is written. The parts are then written one after another; each part is atomic for each partition.

mod computed_vectors;
mod encoder;
mod operation;

use std::marker::PhantomData;

use flotilla_model::payload_change::PayloadChange;

use self::encoder::UpsertSeed;
use self::operation::{
    DeletePayloadJson, DeleteVectorsJson, OperationsSeed, PointSelector, SetPayloadJson, UpdateVectorsJson,
};
use crate::answer::Answer;
use crate::call::RestCall;
use crate::failure::Failure;
use crate::strict_mode::check_limit;
use crate::target::{TargetCollection, collection_name};
use crate::write::{PointWrite, RecordBatch, Target};

pub(crate) async fn upsert(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = open_or_create(&call).await?;
    let points = call.body_within(usize::MAX).await?.parse_large(UpsertSeed(collection.clone()))??;
    apply(&call, &collection, points).await
}

pub(crate) async fn batch(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = open_or_create(&call).await?;
    let mut operations =
        call.body_within(usize::MAX).await?.parse_large(OperationsSeed(collection.clone()))??;
    admit(&call, &collection, &operations).await?;
    computed_vectors::add(&call, &collection, &mut operations).await?;
    let results: Vec<_> = operations.iter().map(|_| call.written()).collect();
    PointWrite::apply_all(operations, &call.backend, &collection).await?;
    Answer::json(&results)
}

/// The collection must exist before the points are read, because they need its schema.
async fn open_or_create(call: &RestCall) -> Result<TargetCollection, Failure> {
    match call.collection().await {
        Err(failure) if failure.is_not_found() => {
            Box::pin(call.backend.create_from_template(&collection_name(call.path_part(0))?)).await?;
            call.collection().await
        }
        opened => opened,
    }
}

pub(crate) async fn update_vectors(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let change = call.body_within(usize::MAX).await?.parse_large(PhantomData::<UpdateVectorsJson>)?;
    let write = change.prepare(&collection)?;
    apply(&call, &collection, write).await
}

/// The writes that select their points by ids or by a filter.
pub(crate) enum ChangeKind {
    Delete,
    SetPayload,
    OverwritePayload,
    DeletePayload,
    ClearPayload,
    DeleteVectors,
}

pub(crate) async fn change(mut call: RestCall, kind: ChangeKind) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let body = call.body().await?;
    let write = match kind {
        ChangeKind::Delete => PointWrite::Delete(body.parse::<PointSelector>()?.target(&collection)?),
        ChangeKind::SetPayload => body.parse::<SetPayloadJson>()?.set(&collection)?,
        ChangeKind::OverwritePayload => body.parse::<SetPayloadJson>()?.overwrite(&collection)?,
        ChangeKind::DeletePayload => body.parse::<DeletePayloadJson>()?.prepare(&collection)?,
        ChangeKind::ClearPayload => body.parse::<PointSelector>()?.clear_payload(&collection)?,
        ChangeKind::DeleteVectors => body.parse::<DeleteVectorsJson>()?.prepare(&collection)?,
    };
    apply(&call, &collection, write).await
}

/// Reads and checks the body of an upsert, or of a list of operations. Writes nothing.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn check_body(is_upsert: bool, json: &[u8], collection: TargetCollection) -> Result<(), Failure> {
    use serde::de::DeserializeSeed as _;
    let reader = &mut serde_json::Deserializer::from_slice(json);
    if is_upsert {
        UpsertSeed(collection).deserialize(reader)?.map(drop)
    } else {
        OperationsSeed(collection).deserialize(reader)?.map(drop)
    }
}

/// Applies the limits of the strict mode on batches, sizes and rates to all writes of a request.
async fn admit(call: &RestCall, collection: &TargetCollection, writes: &[PointWrite]) -> Result<(), Failure> {
    let batch_max = collection.strict_mode.upsert_max_batchsize;
    let mut cost = 0;
    for write in writes {
        cost += match write {
            PointWrite::Upsert { batches, .. } => {
                let points = batches.iter().map(RecordBatch::len).sum();
                check_limit("upsert limit", Some(points), batch_max)?;
                points
            }
            PointWrite::UpdateVectors { patches, .. } => {
                check_limit("update limit", Some(patches.len()), batch_max)?;
                patches.len()
            }
            PointWrite::Delete(target)
            | PointWrite::ChangePayload { target, .. }
            | PointWrite::DeleteVectors { target, .. } => match target {
                Target::Ids(ids) => ids.len(),
                Target::Filter(_) if collection.strict_mode.write_rate_limit.is_none() => 1,
                Target::Filter(filter) => {
                    Box::pin(call.backend.count_matches(&collection.name, Some(filter.clone()))).await?.max(1)
                        as usize
                }
            },
        };
    }
    call.state.usage.charge_write(collection, cost)?;
    if collection.strict_mode.is_enabled && writes.iter().any(adds_data) {
        Box::pin(call.state.usage.check_growth(&call.backend, collection)).await?;
    }
    Ok(())
}

fn adds_data(write: &PointWrite) -> bool {
    match write {
        PointWrite::Upsert { .. } | PointWrite::UpdateVectors { .. } => true,
        PointWrite::ChangePayload {
            change: PayloadChange::Replace(entries) | PayloadChange::Merge { entries, .. },
            ..
        } => !entries.is_empty(),
        _ => false,
    }
}

async fn apply(
    call: &RestCall,
    collection: &TargetCollection,
    mut write: PointWrite,
) -> Result<Answer, Failure> {
    admit(call, collection, std::slice::from_ref(&write)).await?;
    computed_vectors::add(call, collection, std::slice::from_mut(&mut write)).await?;
    PointWrite::apply_all(vec![write], &call.backend, collection).await?;
    Answer::json(&call.written())
}
