//! Encodes the results of queries without JSON. The responses to queries, searches, recommendations and
//! discoveries have the same fields.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_model::record::{Payload, Value};
use flotilla_proto::passed;
use prost::Message;

use super::results::{id_message, vectors_message};
use crate::answer::check_result_size;
use crate::call::HitsEncoder;
use crate::failure::Failure;
use crate::messages::group_id::Kind as GroupKind;
use crate::messages::order_value::Variant as OrderKind;
use crate::messages::value::Kind;
use crate::messages::{
    self, GroupId, ListValue, PointId, QueryResponse, RetrievedPoint, Struct, VectorsOutput,
};
use crate::selection::{OrderValue, Selection, ShownGroup, ShownPoint};

/// Number of the field `result` of [`QueryResponse`].
const RESULT_FIELD: u32 = 1;
/// An encoded point usually exceeds its record by less than this number of bytes.
const POINT_BYTES: usize = 32;

pub(super) const ENCODER: HitsEncoder = HitsEncoder { points: encode, add_to_batch, groups: encode_groups };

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

/// Returns a response with the selected parts of the hits, but without the time.
fn encode(hits: &[passed::Hit], selection: &Selection) -> Result<Vec<u8>, Failure> {
    // A decoded payload can take much more memory than its encoding, so only one exists at a time.
    let mut response = Vec::with_capacity(hits.iter().map(|hit| hit.record.len() + POINT_BYTES).sum());
    for hit in hits {
        prost::encoding::message::encode(RESULT_FIELD, &listed_point(selection.hit(hit)?), &mut response);
    }
    Ok(response)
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
        let lookup = lookup.map(listed_point).map(|ListedPoint { id, payload, vectors, .. }| {
            let payload = payload.into_iter().map(|field| (field.name, field.value)).collect();
            RetrievedPoint { id, payload, vectors, order_value: None }
        });
        ListedGroup { id: GroupId { kind }, hits: hits.into_iter().map(listed_point).collect(), lookup }
    });
    let mut response = Vec::new();
    prost::encoding::message::encode(RESULT_FIELD, &ListedGroups { groups: groups.collect() }, &mut response);
    response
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

/// Adds the processing time to an encoded response. Protobuf merges messages that follow each other.
pub(super) fn with_time(mut response: Vec<u8>, time: Duration) -> Vec<u8> {
    response.extend(QueryResponse { result: Vec::new(), time: time.as_secs_f64() }.encode_to_vec());
    response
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
    use serde_json::json;

    use super::super::results::ResponseMessage as _;
    use super::*;
    use crate::messages::{
        GetResponse, QueryBatchResponse, QueryGroupsResponse, RecommendResponse, ScoredPoint, SearchResponse,
    };
    use crate::payload::ShownValue;
    use crate::selection::WithVectors;

    #[test]
    fn hits_equal_those_that_are_converted_from_json() {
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
            let shown = hits.each_ref().map(|hit| selection.hit(hit).unwrap());
            let retrieved =
                GetResponse::from_result(serde_json::from_str(&json!(shown).to_string()).unwrap(), 2.0)
                    .result;
            let scored = retrieved.into_iter().map(|RetrievedPoint { id, payload, vectors, order_value }| {
                ScoredPoint { id, payload, vectors, order_value, score: 0.1, version: 0 }
            });
            let expected = SearchResponse { result: scored.collect(), time: 2.0 };
            let points = encode(&hits, &selection).unwrap();
            let encoded = with_time(points.clone(), Duration::from_secs(2));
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
