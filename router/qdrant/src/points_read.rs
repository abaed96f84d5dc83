//! Reads of single points, and counts.

use std::collections::BTreeSet;

use flotilla_meter as meter;
use flotilla_model::limits::BATCH_MAX;
use flotilla_proto::convert::decode_key;
use flotilla_proto::v1;
use serde::Deserialize;
use serde_json::json;

use crate::answer::Answer;
use crate::call::{NoMisnamedFilter, NoShardKey, RestCall};
use crate::failure::Failure;
use crate::filter::{FilterJson, OneOrMany};
use crate::ids::PointId;
use crate::list_encoder::{ListEncoder, ListForm};
use crate::selection::{Selection, WithPayload, WithVectors};

#[derive(Debug, Deserialize)]
struct RetrieveRequest {
    ids: OneOrMany<PointId>,
    #[serde(alias = "with_payloads")]
    with_payload: Option<WithPayload>,
    #[serde(alias = "with_vectors")]
    with_vector: Option<WithVectors>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// Returns the points that exist. An id that occurs twice returns one point.
pub(crate) async fn retrieve(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: RetrieveRequest = call.body().await?.parse()?;
    let selection =
        Selection::new(request.with_payload, request.with_vector, true).in_collection(&collection)?;
    let (with_payload, fields) = selection.payload_request()?;
    let mut ids = request.ids.0;
    collection.strict_mode.check_read(&collection, None, Some(ids.len()))?;
    call.state.usage.charge_read(&collection, ids.len())?;
    let mut requested = BTreeSet::new();
    ids.retain(|id| {
        meter::charge(100);
        requested.insert(id.0.clone())
    });
    // Several notations of a UUID can lead to the same record.
    let mut shown = BTreeSet::new();
    let mut list = ListEncoder::new(call.list_format(ListForm::Retrieve));
    let backend = call.backend;
    Answer::written(move |mut writer| async move {
        for ids in ids.chunks(BATCH_MAX) {
            let get = v1::GetRequest {
                collection: collection.name.clone(),
                keys: ids.iter().map(PointId::to_wire).collect(),
                with_payload,
                with_vectors: selection.needs_vectors(),
                fields: fields.clone(),
                ..Default::default()
            };
            for record in backend.get(get).await?.records {
                if shown.insert(decode_key("record", &record).map_err(Failure::internal)?) {
                    list.push(selection.point(&record)?)?;
                }
            }
            writer.write(list.take_part().into()).await?;
        }
        writer.write(list.finish(None)?.into()).await
    })
    .await
}

/// Returns one point with its payload and its vectors.
pub(crate) async fn get(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    call.admit_read(&collection, None, None)?;
    let id = PointId::from(call.path_part(1));
    let selection = Selection::new(None, Some(WithVectors::All(true)), true).in_collection(&collection)?;
    let get = v1::GetRequest {
        collection: collection.name.clone(),
        keys: vec![id.to_wire()],
        with_payload: true,
        with_vectors: true,
        ..Default::default()
    };
    match call.backend.get(get).await?.records.first() {
        Some(record) => Answer::json(&selection.point(record)?),
        None => Err(Failure::not_found(format!("Point with id {} does not exists!", id.0.canonical()))),
    }
}

#[derive(Debug, Deserialize)]
struct CountRequest {
    filter: Option<FilterJson>,
    #[serde(default, rename = "filters", alias = "count_filter")]
    _misnamed_filter: NoMisnamedFilter,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// Counts are always exact.
pub(crate) async fn count(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: CountRequest = call.body().await?.parse()?;
    call.admit_read(&collection, request.filter.as_ref(), None)?;
    let filter = request.filter.unwrap_or_default().convert(&collection)?;
    let count = call.backend.count_matches(&collection.name, filter).await?;
    Answer::json(&json!({"count": count}))
}
