//! How results of endpoints become responses. Results that can be large have their own types, which take less
//! memory than JSON values.

use std::collections::BTreeMap;

use flotilla_model::record::{Key, Vector};
use prost::Message;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Number, Value};

use super::from_json::{FromJson, impl_parsed_objects, impl_parsed_values, parsed};
use crate::VERSION;
use crate::ids::PointId;
use crate::messages::facet_value::Variant as FacetKind;
use crate::messages::order_value::Variant as OrderKind;
use crate::messages::point_id::PointIdOptions;
use crate::messages::value::Kind;
use crate::messages::vectors_output::VectorsOptions;
use crate::messages::{self, *};
use crate::vectors::NamedVectors;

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
    GetResponse => |points: Vec<PointResult>| { result: converted(points) }
    ScrollResponse => |page: PointsResult| {
        result: converted(page.points),
        next_page_offset: page.next_page_offset.map(id_message)
    }
    CountResponse => |json: Value| { result: parsed(&json) }
    FacetResponse => |json: Value| { hits: parsed(&json["hits"]) }
    SearchMatrixPairsResponse => |pairs: PairsResult| { result: Some(pairs.into()) }
    SearchMatrixOffsetsResponse => |matrix: MatrixResult| { result: Some(matrix.into()) }
    PointsOperationResponse => |write: WriteResult| { result: Some(write.into()) }
    UpdateBatchResponse => |writes: Vec<WriteResult>| { result: converted(writes) }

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
    messages::Value => |json| Some(value_message(json.clone()));
    FacetValue => |json| Some(Self { variant: parsed(json) });
    FacetKind => |json| Some(match json {
        Value::Bool(boolean) => Self::BoolValue(*boolean),
        Value::String(text) => Self::StringValue(text.clone()),
        _ => json.as_i64().map_or_else(|| Self::StringValue(json.to_string()), Self::IntegerValue),
    });
}

/// A point in a result.
#[derive(Deserialize)]
pub(super) struct PointResult {
    id: PointId,
    payload: Option<Map<String, Value>>,
    vector: Option<NamedVectors>,
    order_value: Option<Number>,
}

/// A page of points.
#[derive(Deserialize)]
pub(super) struct PointsResult {
    points: Vec<PointResult>,
    next_page_offset: Option<PointId>,
}

impl From<PointResult> for RetrievedPoint {
    fn from(point: PointResult) -> RetrievedPoint {
        RetrievedPoint {
            id: Some(id_message(point.id)),
            payload: payload_message(point.payload.unwrap_or_default()),
            vectors: point.vector.map(vectors_message),
            order_value: point.order_value.map(order_message),
        }
    }
}

/// Converts an id. Keeps its notation, so that clients can read and delete the point with it.
pub(super) fn id_message(PointId(key): PointId) -> messages::PointId {
    let id = match key {
        Key::Number(number) => PointIdOptions::Num(number),
        Key::Text(text) => PointIdOptions::Uuid(text),
    };
    messages::PointId { point_id_options: Some(id) }
}

fn payload_message(payload: Map<String, Value>) -> BTreeMap<String, messages::Value> {
    payload.into_iter().map(|(name, value)| (name, value_message(value))).collect()
}

fn value_message(value: Value) -> messages::Value {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(boolean) => Kind::BoolValue(boolean),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => Kind::IntegerValue(integer),
            // Integers above the range of the message also become floats.
            None => Kind::DoubleValue(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => Kind::StringValue(text),
        Value::Array(items) => {
            Kind::ListValue(ListValue { values: items.into_iter().map(value_message).collect() })
        }
        Value::Object(fields) => Kind::StructValue(Struct { fields: payload_message(fields) }),
    };
    messages::Value { kind: Some(kind) }
}

/// Converts the vectors of a point. One without a name is alone, or has an empty name beside the others.
pub(super) fn vectors_message(NamedVectors(mut vectors): NamedVectors) -> VectorsOutput {
    let unnamed = if vectors.len() == 1 { vectors.remove("") } else { None };
    let options = match unnamed {
        Some(vector) => VectorsOptions::Vector(vector_message(vector)),
        None => {
            let vectors = vectors.into_iter().map(|(name, vector)| (name, vector_message(vector)));
            VectorsOptions::Vectors(NamedVectorsOutput { vectors: vectors.collect() })
        }
    };
    VectorsOutput { vectors_options: Some(options) }
}

fn vector_message(vector: Vector) -> VectorOutput {
    let vector = match vector {
        Vector::Dense(data) => vector_output::Vector::Dense(DenseVector { data }),
        Vector::Passages(_) => return vector_message(vector.pooled()),
        Vector::Multi(members) => {
            let vectors = members.into_iter().map(|data| DenseVector { data }).collect();
            vector_output::Vector::MultiDense(MultiDenseVector { vectors })
        }
        Vector::Sparse(pairs) => {
            let (indices, values) = pairs.into_iter().unzip();
            vector_output::Vector::Sparse(SparseVector { values, indices })
        }
    };
    VectorOutput { vector: Some(vector) }
}

fn order_message(value: Number) -> OrderValue {
    let kind = match value.as_i64() {
        Some(integer) => OrderKind::Int(integer),
        None => OrderKind::Float(value.as_f64().unwrap_or_default()),
    };
    OrderValue { variant: Some(kind) }
}

/// The nearest points of a sample, as pairs.
#[derive(Deserialize)]
pub(super) struct PairsResult {
    pairs: Vec<PairResult>,
}

#[derive(Deserialize)]
struct PairResult {
    a: PointId,
    b: PointId,
    score: f32,
}

impl From<PairsResult> for SearchMatrixPairs {
    fn from(PairsResult { pairs }: PairsResult) -> SearchMatrixPairs {
        let pairs = pairs.into_iter().map(|PairResult { a, b, score }| SearchMatrixPair {
            a: Some(id_message(a)),
            b: Some(id_message(b)),
            score,
        });
        SearchMatrixPairs { pairs: pairs.collect() }
    }
}

/// The nearest points of a sample, as a matrix.
#[derive(Deserialize)]
pub(super) struct MatrixResult {
    offsets_row: Vec<u64>,
    offsets_col: Vec<u64>,
    scores: Vec<f32>,
    ids: Vec<PointId>,
}

impl From<MatrixResult> for SearchMatrixOffsets {
    fn from(MatrixResult { offsets_row, offsets_col, scores, ids }: MatrixResult) -> SearchMatrixOffsets {
        let ids = ids.into_iter().map(id_message).collect();
        SearchMatrixOffsets { offsets_row, offsets_col, scores, ids }
    }
}

fn converted<T: Into<M>, M>(results: Vec<T>) -> Vec<M> {
    results.into_iter().map(T::into).collect()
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

    fn kind(kind: Kind) -> messages::Value {
        messages::Value { kind: Some(kind) }
    }

    #[test]
    fn points_contain_all_parts() {
        let id = "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b";
        let payload = json!({"n": 5, "x": [2.5, null, u64::MAX], "o": {"b": true, "t": "a"}});
        let sparse = json!({"indices": [3, 7], "values": [1.0, 0.5]});
        let named = json!({"id": id, "payload": payload, "vector": {"": [1.0], "w": sparse}});
        let response: GetResponse = message(json!([named, {"id": 7}]));
        assert_eq!(response.time, 0.5);
        let [first, second] = response.result.as_slice() else { panic!("{response:?}") };
        let uuid = messages::PointId { point_id_options: Some(PointIdOptions::Uuid(id.to_owned())) };
        assert_eq!(first.id, Some(uuid));
        let inner = BTreeMap::from([
            ("b".to_owned(), kind(Kind::BoolValue(true))),
            ("t".to_owned(), kind(Kind::StringValue("a".to_owned()))),
        ]);
        let values =
            [Kind::DoubleValue(2.5), Kind::NullValue(0), Kind::DoubleValue(u64::MAX as f64)].map(kind);
        let expected = BTreeMap::from([
            ("n".to_owned(), kind(Kind::IntegerValue(5))),
            ("o".to_owned(), kind(Kind::StructValue(Struct { fields: inner }))),
            ("x".to_owned(), kind(Kind::ListValue(ListValue { values: values.to_vec() }))),
        ]);
        assert_eq!(first.payload, expected);
        let dense =
            VectorOutput { vector: Some(vector_output::Vector::Dense(DenseVector { data: vec![1.0] })) };
        let sparse = SparseVector { values: vec![1.0, 0.5], indices: vec![3, 7] };
        let sparse = VectorOutput { vector: Some(vector_output::Vector::Sparse(sparse)) };
        let vectors = BTreeMap::from([(String::new(), dense.clone()), ("w".to_owned(), sparse)]);
        let vectors = VectorsOptions::Vectors(NamedVectorsOutput { vectors });
        assert_eq!(first.vectors, Some(VectorsOutput { vectors_options: Some(vectors) }));
        assert_eq!((second.payload.len(), &second.vectors), (0, &None));

        let page = json!({"points": [{"id": 1, "vector": [1.0], "order_value": 1.5}], "next_page_offset": 2});
        let page: ScrollResponse = message(page);
        let next = messages::PointId { point_id_options: Some(PointIdOptions::Num(2)) };
        assert_eq!(page.next_page_offset, Some(next));
        let unnamed = VectorsOutput { vectors_options: Some(VectorsOptions::Vector(dense)) };
        assert_eq!(page.result[0].vectors, Some(unnamed));
        assert_eq!(page.result[0].order_value, Some(OrderValue { variant: Some(OrderKind::Float(1.5)) }));
        let last: ScrollResponse = message(json!({"points": [], "next_page_offset": null}));
        assert_eq!(last.next_page_offset, None);
    }

    #[test]
    fn ids_keep_their_notation() {
        let id = "3CFB3C22ACC7468CA6BCEF9BCBAAA19B";
        let page: ScrollResponse = message(json!({"points": [{"id": id}], "next_page_offset": id}));
        let expected =
            Some(messages::PointId { point_id_options: Some(PointIdOptions::Uuid(id.to_owned())) });
        assert_eq!((&page.result[0].id, &page.next_page_offset), (&expected, &expected));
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
