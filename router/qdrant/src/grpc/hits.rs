//! Encodes the hits of a search without JSON. The responses to a query, a search and a recommendation have the same fields.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::record::{Key, Payload, Value};
use flotilla_proto::passed;
use prost::Message;

use super::results::vectors_message;
use crate::failure::Failure;
use crate::messages::point_id::PointIdOptions;
use crate::messages::value::Kind;
use crate::messages::{self, ListValue, PointId, QueryResponse, Struct, VectorsOutput};
use crate::selection::Selection;

/// Number of the field `result` of [`QueryResponse`].
const RESULT_FIELD: u32 = 1;
/// An encoded point usually exceeds its record by less than this number of bytes.
const POINT_BYTES: usize = 32;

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
pub(super) fn encode(hits: &[passed::Hit], selection: &Selection) -> Result<Vec<u8>, Failure> {
    let point = |hit: &passed::Hit| {
        let (record, vectors) = selection.point(&hit.record)?.into_parts();
        let id = match record.key {
            Key::Number(number) => PointIdOptions::Num(number),
            Key::Text(text) => PointIdOptions::Uuid(text),
        };
        Ok(ListedPoint {
            id: Some(PointId { point_id_options: Some(id) }),
            payload: record
                .payload
                .into_iter()
                .map(|(name, value)| ListedField { name, value: payload_value(value) })
                .collect(),
            score: hit.score,
            version: record.version,
            vectors: vectors.map(vectors_message),
        })
    };
    // A decoded payload can take much more memory than its encoding, so only one exists at a time.
    let mut response = Vec::with_capacity(hits.iter().map(|hit| hit.record.len() + POINT_BYTES).sum());
    for hit in hits {
        let point: Result<ListedPoint, Failure> = point(hit);
        prost::encoding::message::encode(RESULT_FIELD, &point?, &mut response);
    }
    Ok(response)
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

    use super::super::response::ResponseMessage as _;
    use super::*;
    use crate::messages::{RecommendResponse, SearchResponse};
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
            let shown = hits.each_ref().map(|hit| {
                let mut point = selection.point(&hit.record).unwrap();
                point.score = Some(hit.score);
                point
            });
            let expected =
                SearchResponse::from_result(serde_json::from_str(&json!(shown).to_string()).unwrap(), 2.0);
            let encoded = with_time(encode(&hits, &selection).unwrap(), Duration::from_secs(2));
            assert_eq!(SearchResponse::decode(&*encoded).unwrap(), expected);
            assert_eq!(RecommendResponse::decode(&*encoded).unwrap().result, expected.result);
        }
    }
}
