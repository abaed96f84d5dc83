//! How results of endpoints become responses. Results that can be large have their own types, which take less
//! memory than JSON values.

use flotilla_model::record::Key;
use prost::Message;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::from_json::{FromJson, impl_parsed_objects, impl_parsed_values, parsed};
use crate::VERSION;
use crate::ids::PointId;
use crate::messages::facet_value::Variant as FacetKind;
use crate::messages::point_id::PointIdOptions;
use crate::messages::value::Kind;
use crate::messages::{self, *};

/// A message that contains the result of an endpoint.
pub(super) trait ResponseMessage: Message {
    /// The type of the result in JSON.
    type Result: DeserializeOwned;

    /// Creates the message. `time` is the processing time in seconds.
    fn from_result(result: Self::Result, time: f64) -> Self;
}

/// Implements [`ResponseMessage`]. Each entry contains the message, the result in JSON, and all fields except
/// the time.
macro_rules! impl_responses {
    ($($message:ident => |$json:ident: $result:ty| { $($field:ident: $value:expr),* })*) => {
        $(impl ResponseMessage for $message {
            type Result = $result;

            fn from_result($json: $result, time: f64) -> $message {
                $message { $($field: $value,)* time }
            }
        })*
    };
}

impl_responses! {
    CountResponse => |json: Value| { result: parsed(&json) }
    FacetResponse => |json: Value| { hits: parsed(&json["hits"]) }
    SearchMatrixPairsResponse => |pairs: SearchMatrixPairs| { result: Some(pairs) }
    SearchMatrixOffsetsResponse => |matrix: SearchMatrixOffsets| { result: Some(matrix) }
    PointsOperationResponse => |write: WriteResult| { result: Some(write.into()) }
    UpdateBatchResponse => |writes: Vec<WriteResult>| {
        result: writes.into_iter().map(UpdateResult::from).collect()
    }

    CollectionOperationResponse => |is_changed: bool| { result: is_changed }
    CollectionExistsResponse => |json: Value| { result: parsed(&json) }
    GetCollectionInfoResponse => |json: Value| { result: parsed(&json) }
    ListCollectionsResponse => |json: Value| { collections: parsed(&json["collections"]) }
    ListAliasesResponse => |json: Value| { aliases: parsed(&json["aliases"]) }

    CreateSnapshotResponse => |json: Value| { snapshot_description: parsed(&json) }
    ListSnapshotsResponse => |json: Value| { snapshot_descriptions: parsed(&json) }
    DeleteSnapshotResponse => |_json: IgnoredAny| {}
}

impl ResponseMessage for HealthCheckReply {
    type Result = IgnoredAny;

    fn from_result(_: IgnoredAny, _: f64) -> HealthCheckReply {
        HealthCheckReply { title: "Flotilla".to_owned(), version: VERSION.to_owned() }
    }
}

impl_parsed_objects! {
    CountResult => { count }
    FacetHit => { value, count }
}

impl_parsed_values! {
    messages::Value => |json| Some(Self { kind: parsed(json) });
    Kind => |json| Some(match json {
        Value::Null => Self::NullValue(0),
        Value::Bool(boolean) => Self::BoolValue(*boolean),
        // Integers above the range of the message also become floats.
        Value::Number(_) => json.as_i64().map_or_else(|| Self::DoubleValue(parsed(json)), Self::IntegerValue),
        Value::String(text) => Self::StringValue(text.clone()),
        Value::Array(_) => Self::ListValue(ListValue { values: parsed(json) }),
        Value::Object(_) => Self::StructValue(Struct { fields: parsed(json) }),
    });
    FacetValue => |json| Some(Self { variant: parsed(json) });
    FacetKind => |json| Some(match json {
        Value::Bool(boolean) => Self::BoolValue(*boolean),
        Value::String(text) => Self::StringValue(text.clone()),
        _ => json.as_i64().map_or_else(|| Self::StringValue(json.to_string()), Self::IntegerValue),
    });
}

/// Converts an id. Keeps its notation, so that clients can read and delete the point with it.
pub(super) fn id_message(PointId(key): PointId) -> messages::PointId {
    let id = match key {
        Key::Number(number) => PointIdOptions::Num(number),
        Key::Text(text) => PointIdOptions::Uuid(text),
    };
    messages::PointId { point_id_options: Some(id) }
}

impl<'de> Deserialize<'de> for messages::PointId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        PointId::deserialize(deserializer).map(id_message)
    }
}

/// The result of a write.
#[derive(Deserialize)]
pub(super) struct WriteResult {
    operation_id: u64,
    status: String,
}

impl From<WriteResult> for messages::UpdateResult {
    fn from(WriteResult { operation_id, status }: WriteResult) -> messages::UpdateResult {
        let status = match status.as_str() {
            "completed" => UpdateStatus::Completed,
            _ => UpdateStatus::Acknowledged,
        };
        messages::UpdateResult { operation_id: Some(operation_id), status: status.into() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn message<M: ResponseMessage>(result: Value) -> M {
        M::from_result(serde_json::from_value(result).unwrap(), 0.5)
    }

    #[test]
    fn matrices_contain_ids_and_scores() {
        let pairs: SearchMatrixPairsResponse = message(json!({"pairs": [{"a": 1, "b": 2, "score": 0.5}]}));
        let id = |number| messages::PointId { point_id_options: Some(PointIdOptions::Num(number)) };
        let pair = SearchMatrixPair { a: Some(id(1)), b: Some(id(2)), score: 0.5 };
        assert_eq!(pairs.result.unwrap().pairs, [pair]);
        let matrix = json!({"offsets_row": [0], "offsets_col": [1], "scores": [0.5], "ids": [1, 2]});
        let matrix = message::<SearchMatrixOffsetsResponse>(matrix).result.unwrap();
        assert_eq!(
            (matrix.offsets_row, matrix.offsets_col, matrix.ids),
            (vec![0], vec![1], vec![id(1), id(2)])
        );
    }

    #[test]
    fn writes_have_a_status() {
        let write = |status: &str| json!({"operation_id": 0, "status": status});
        let response: UpdateBatchResponse = message(json!([write("completed"), write("acknowledged")]));
        let statuses: Vec<UpdateStatus> = response.result.iter().map(|result| result.status()).collect();
        assert_eq!(statuses, [UpdateStatus::Completed, UpdateStatus::Acknowledged]);
    }
}
