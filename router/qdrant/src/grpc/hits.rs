//! Encodes points without JSON. The responses to queries, searches, recommendations and discoveries have the
//! same fields.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_model::record::{Key, Payload, Value, Vector};
use prost::Message;
use prost::encoding::message;

use super::results::id_message;
use crate::answer::check_result_size;
use crate::failure::Failure;
use crate::list_encoder::{ListForm, MessageEncoder};
use crate::maps::inserted;
use crate::messages::group_id::Kind as GroupKind;
use crate::messages::order_value::Variant as OrderKind;
use crate::messages::value::Kind;
use crate::messages::vectors_output::VectorsOptions;
use crate::messages::{
    self, DenseVector, GroupId, ListValue, MultiDenseVector, NamedVectorsOutput, PointId, RetrievedPoint,
    SparseVector, Struct, VectorOutput, VectorsOutput, vector_output,
};
use crate::selection::{OrderValue, ShownGroup, ShownPoint};

/// The fields of [`messages::QueryResponse`] and [`messages::GetResponse`].
const RESULT_FIELD: u32 = 1;
const TIME_FIELD: u32 = 2;
/// The fields of [`messages::ScrollResponse`].
const NEXT_OFFSET_FIELD: u32 = 1;
const SCROLL_RESULT_FIELD: u32 = 2;
const SCROLL_TIME_FIELD: u32 = 3;

pub(super) const ENCODER: MessageEncoder =
    MessageEncoder { add_point, add_next_offset, add_to_batch, groups: encode_groups };

/// Has the encoding of [`messages::ScoredPoint`]. Its payload is a list, which costs less than a map.
#[derive(Message)]
struct ListedPoint {
    #[prost(message, optional, tag = "1")]
    id: Option<PointId>,
    #[prost(message, repeated, tag = "2")]
    payload: Vec<ListedField>,
    #[prost(float, tag = "3")]
    score: f32,
    #[prost(uint64, tag = "5")]
    version: u64,
    #[prost(message, optional, tag = "6")]
    vectors: Option<VectorsOutput>,
    #[prost(message, optional, tag = "8")]
    order_value: Option<messages::OrderValue>,
}

/// Has the encoding of [`messages::PointGroup`].
#[derive(Message)]
struct ListedGroup {
    #[prost(message, required, tag = "1")]
    id: GroupId,
    #[prost(message, repeated, tag = "2")]
    hits: Vec<ListedPoint>,
    #[prost(message, optional, tag = "3")]
    lookup: Option<RetrievedPoint>,
}

/// Has the encoding of [`messages::GroupsResult`].
#[derive(Message)]
struct ListedGroups {
    #[prost(message, repeated, tag = "1")]
    groups: Vec<ListedGroup>,
}

/// Has the encoding of an entry of a map.
#[derive(Message)]
struct ListedField {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, required, tag = "2")]
    value: messages::Value,
}

fn add_point(point: ShownPoint<'_>, form: ListForm, response: &mut Vec<u8>) {
    match form {
        ListForm::Query | ListForm::Search => message::encode(RESULT_FIELD, &listed_point(point), response),
        ListForm::Retrieve => message::encode(RESULT_FIELD, &retrieved_point(point), response),
        ListForm::Scroll => message::encode(SCROLL_RESULT_FIELD, &retrieved_point(point), response),
    }
}

fn add_next_offset(key: Key, response: &mut Vec<u8>) {
    message::encode(NEXT_OFFSET_FIELD, &id_message(crate::ids::PointId(key)), response);
}

/// The points of a [`messages::BatchResult`] have the same field as those of a response.
fn add_to_batch(points: Vec<u8>, response: &mut Vec<u8>) -> Result<(), Failure> {
    prost::encoding::bytes::encode(RESULT_FIELD, &points, response);
    check_result_size(response.len())
}

fn encode_groups(groups: Vec<ShownGroup<'_>>) -> Vec<u8> {
    let groups = groups.into_iter().map(|ShownGroup { id, hits, lookup }| {
        let kind = match id.0 {
            Value::Int(number) => Some(
                u64::try_from(*number).map_or(GroupKind::IntegerValue(*number), GroupKind::UnsignedValue),
            ),
            Value::Unsigned(number) => Some(GroupKind::UnsignedValue(*number)),
            Value::Text(text) => Some(GroupKind::StringValue(text.clone())),
            _ => None,
        };
        let lookup = lookup.map(retrieved_point);
        ListedGroup { id: GroupId { kind }, hits: hits.into_iter().map(listed_point).collect(), lookup }
    });
    let mut response = Vec::new();
    message::encode(RESULT_FIELD, &ListedGroups { groups: groups.collect() }, &mut response);
    response
}

fn retrieved_point(point: ShownPoint<'_>) -> RetrievedPoint {
    let ListedPoint { id, payload, vectors, order_value, .. } = listed_point(point);
    let payload = inserted(payload.into_iter().map(|field| (field.name, field.value)));
    RetrievedPoint { id, payload, vectors, order_value }
}

fn listed_point(point: ShownPoint<'_>) -> ListedPoint {
    meter::charge(200);
    let score = point.score.unwrap_or_default();
    let order_kind = point.order_value.map(|value| match value {
        OrderValue::Integer(integer) => {
            i64::try_from(integer).map_or(OrderKind::Float(integer as f64), OrderKind::Int)
        }
        OrderValue::Float(float) => OrderKind::Float(float),
    });
    let (record, vectors) = point.into_parts();

    ListedPoint {
        id: Some(id_message(crate::ids::PointId(record.key))),
        payload: record
            .payload
            .into_iter()
            .map(|(name, value)| ListedField { name, value: payload_value(value) })
            .collect(),
        score,
        version: record.version,
        vectors: vectors.map(vectors_message),
        order_value: order_kind.map(|kind| messages::OrderValue { variant: Some(kind) }),
    }
}

/// Adds the processing time to the encoded response of a method.
pub(super) fn with_time(method: &str, mut response: Vec<u8>, time: Duration) -> Vec<u8> {
    let field = if method == "qdrant.Points/Scroll" { SCROLL_TIME_FIELD } else { TIME_FIELD };
    prost::encoding::double::encode(field, &time.as_secs_f64(), &mut response);
    response
}

/// Converts the vectors of a point. One without a name is alone, or has an empty name beside the others.
fn vectors_message(mut vectors: BTreeMap<String, Vector>) -> VectorsOutput {
    let unnamed = if vectors.len() == 1 { vectors.remove("") } else { None };
    let options = match unnamed {
        Some(vector) => VectorsOptions::Vector(vector_message(vector)),
        None => {
            let vectors = vectors.into_iter().map(|(name, vector)| (name, vector_message(vector)));
            VectorsOptions::Vectors(NamedVectorsOutput { vectors: inserted(vectors) })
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

fn payload_fields(payload: Payload) -> BTreeMap<String, messages::Value> {
    payload.into_iter().map(|(name, value)| (name, payload_value(value))).collect()
}

fn payload_value(value: Value) -> messages::Value {
    meter::charge(30);
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(boolean) => Kind::BoolValue(boolean),
        Value::Int(integer) => Kind::IntegerValue(integer),
        // The message has no such large integers.
        Value::Unsigned(integer) => Kind::DoubleValue(integer as f64),
        Value::Float(float) => Kind::DoubleValue(float),
        Value::Text(text) => Kind::StringValue(text),
        Value::List(items) => {
            Kind::ListValue(ListValue { values: items.into_iter().map(payload_value).collect() })
        }
        Value::Map(fields) => Kind::StructValue(Struct { fields: payload_fields(fields) }),
    };
    messages::Value { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Record;
    use flotilla_proto::convert::record_to_encoded;
    use flotilla_proto::passed;
    use serde_json::json;

    use super::*;
    use crate::grpc::from_json::parsed;
    use crate::list_encoder::{ListEncoder, ListFormat};
    use crate::messages::point_id::PointIdOptions;
    use crate::messages::{
        GetResponse, QueryBatchResponse, QueryGroupsResponse, RecommendResponse, ScoredPoint, ScrollResponse,
        SearchResponse,
    };
    use crate::payload::{PayloadJson, ShownValue};
    use crate::selection::{Selection, WithVectors};

    fn format(form: ListForm) -> ListFormat {
        ListFormat { form, messages: Some(&ENCODER) }
    }

    fn scroll(record: &Record, next: Option<Key>) -> ScrollResponse {
        let selection = Selection::new(None, Some(WithVectors::All(true)), true);
        let mut point = selection.point(&record_to_encoded(record)).unwrap();
        point.order_value = Some(OrderValue::Float(1.5));
        let mut list = ListEncoder::new(format(ListForm::Scroll));
        list.push(point).unwrap();
        let encoded =
            with_time("qdrant.Points/Scroll", list.finish(next).unwrap(), Duration::from_millis(500));
        ScrollResponse::decode(&*encoded).unwrap()
    }

    fn kind(kind: Kind) -> messages::Value {
        messages::Value { kind: Some(kind) }
    }

    #[test]
    fn points_contain_all_parts() {
        let id = "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b";
        let payload = json!({"n": 5, "x": [2.5, null, u64::MAX], "o": {"b": true, "t": "a"}});
        let PayloadJson(fields) = serde_json::from_value(payload.clone()).unwrap();
        let named = Record::new(id).vector("default", vec![1.0]).vector("w", vec![(3, 1.0), (7, 0.5)]);
        let response = scroll(&Record { payload: fields, ..named }, None);
        assert_eq!((response.time, &response.next_page_offset), (0.5, &None));
        let [first] = response.result.as_slice() else { panic!("{response:?}") };
        let keys_only = Selection::new(None, None, false);
        let second = retrieved_point(keys_only.point(&record_to_encoded(&Record::new(7))).unwrap());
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
        assert_eq!(parsed::<BTreeMap<String, messages::Value>>(&payload), expected);
        let dense =
            VectorOutput { vector: Some(vector_output::Vector::Dense(DenseVector { data: vec![1.0] })) };
        let sparse = SparseVector { values: vec![1.0, 0.5], indices: vec![3, 7] };
        let sparse = VectorOutput { vector: Some(vector_output::Vector::Sparse(sparse)) };
        let vectors = BTreeMap::from([(String::new(), dense.clone()), ("w".to_owned(), sparse)]);
        let vectors = VectorsOptions::Vectors(NamedVectorsOutput { vectors });
        assert_eq!(first.vectors, Some(VectorsOutput { vectors_options: Some(vectors) }));
        assert_eq!((second.payload.len(), &second.vectors), (0, &None));

        let page = scroll(&Record::new(1).vector("default", vec![1.0]), Some(Key::Number(2)));
        let next = messages::PointId { point_id_options: Some(PointIdOptions::Num(2)) };
        assert_eq!(page.next_page_offset, Some(next));
        let unnamed = VectorsOutput { vectors_options: Some(VectorsOptions::Vector(dense)) };
        assert_eq!(page.result[0].vectors, Some(unnamed));
        assert_eq!(
            page.result[0].order_value,
            Some(messages::OrderValue { variant: Some(OrderKind::Float(1.5)) })
        );
    }

    #[test]
    fn ids_keep_their_notation() {
        let id = "3CFB3C22ACC7468CA6BCEF9BCBAAA19B";
        let page = scroll(&Record::new(id), Some(id.into()));
        let expected =
            Some(messages::PointId { point_id_options: Some(PointIdOptions::Uuid(id.to_owned())) });
        assert_eq!((&page.result[0].id, &page.next_page_offset), (&expected, &expected));
    }

    #[test]
    fn hits_equal_retrieved_points() {
        let values =
            vec![Value::Null, true.into(), (-1).into(), Value::Unsigned(u64::MAX), 2.0.into(), "a".into()];
        let record = Record::new("a/b").vector("default", vec![0.1, 2.0]).vector("q--a.20b", vec![(3, 1.0)]);
        let record = record.field("o", Value::Map([("l".to_owned(), Value::List(values))].into()));
        let hits = [record, Record::new(7)].map(|record| passed::Hit {
            record: record_to_encoded(&record).into(),
            score: 0.1,
            ..Default::default()
        });
        for vectors in
            [WithVectors::All(false), WithVectors::All(true), WithVectors::Named(vec![String::new()])]
        {
            let selection = Selection::new(None, Some(vectors), true);
            let retrieved = format(ListForm::Retrieve).encode(&hits, &selection).unwrap();
            let retrieved = GetResponse::decode(&*retrieved).unwrap().result;
            // Both APIs select the same parts.
            let shown = json!(selection.hit(&hits[0]).unwrap());
            assert_eq!(retrieved[0].payload, parsed(&shown["payload"]));
            match retrieved[0].vectors.clone().and_then(|vectors| vectors.vectors_options) {
                None => assert!(shown["vector"].is_null()),
                Some(VectorsOptions::Vector(vector)) => {
                    assert_eq!(vector, vector_message(Vector::Dense(parsed(&shown["vector"]))))
                }
                Some(VectorsOptions::Vectors(named)) => {
                    assert!(named.vectors.keys().eq(shown["vector"].as_object().unwrap().keys()))
                }
            }
            let scored = retrieved.into_iter().map(|RetrievedPoint { id, payload, vectors, order_value }| {
                ScoredPoint { id, payload, vectors, order_value, score: 0.1, version: 0 }
            });
            let expected = SearchResponse { result: scored.collect(), time: 2.0 };
            let points = format(ListForm::Search).encode(&hits, &selection).unwrap();
            let encoded = with_time("qdrant.Points/Search", points.clone(), Duration::from_secs(2));
            assert_eq!(SearchResponse::decode(&*encoded).unwrap(), expected);
            assert_eq!(RecommendResponse::decode(&*encoded).unwrap().result, expected.result);
            let mut batch = Vec::new();
            add_to_batch(Vec::new(), &mut batch).unwrap();
            add_to_batch(points, &mut batch).unwrap();
            let lists: Vec<_> = QueryBatchResponse::decode(&*batch)
                .unwrap()
                .result
                .into_iter()
                .map(|list| list.result)
                .collect();
            assert_eq!(lists, [Vec::new(), expected.result]);
        }
    }

    #[test]
    fn groups_contain_their_points() {
        let selection = Selection::new(None, None, false);
        let hit = passed::Hit {
            record: record_to_encoded(&Record::new(1)).into(),
            score: 0.5,
            ..Default::default()
        };
        let values = [Value::Int(7), Value::Int(-7), "a".into()];
        let mut groups = Vec::from(values.each_ref().map(|id| ShownGroup {
            id: ShownValue(id),
            hits: Vec::new(),
            lookup: None,
        }));
        groups[0].hits.push(selection.hit(&hit).unwrap());
        groups[0].lookup = Some(selection.point(&hit.record).unwrap());
        let groups = QueryGroupsResponse::decode(&*encode_groups(groups)).unwrap().result.unwrap().groups;
        let ids = groups.iter().map(|group| group.id.clone().and_then(|id| id.kind));
        let expected = [
            GroupKind::UnsignedValue(7),
            GroupKind::IntegerValue(-7),
            GroupKind::StringValue("a".to_owned()),
        ];
        assert!(ids.eq(expected.map(Some)));
        assert_eq!((groups[0].hits.len(), groups[0].hits[0].score), (1, 0.5));
        assert_eq!((groups[0].lookup.is_some(), groups[1].lookup.is_some()), (true, false));
        assert!(QueryGroupsResponse::decode(&*encode_groups(Vec::new())).unwrap().result.is_some());
    }
}
