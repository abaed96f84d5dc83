//! Writes of points.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use super::filter::filter;
use super::request::{EndpointRequest, RequestMessage, enum_name, shard_key};
use super::values::{payload, point_id, vectors};
use crate::body_value::{BodyValue, Member};
use crate::messages::points_selector::PointsSelectorOneOf;
use crate::messages::points_update_operation::{Operation, UpdateVectors};
use crate::messages::{
    ClearPayloadPoints, DeletePayloadPoints, DeletePointVectors, DeletePoints, Filter, PointStruct,
    PointVectors, PointsSelector, PointsUpdateOperation, SetPayloadPoints, ShardKeySelector,
    UpdateBatchPoints, UpdatePointVectors, Value, VectorsSelector,
};

/// Has the encoding of [`UpsertPoints`](crate::messages::UpsertPoints). Its points are decoded one at a time,
/// because a decoded point takes much more memory than an encoded one.
#[derive(Clone, Message)]
pub(super) struct EncodedUpsert {
    #[prost(string, tag = "1")]
    collection_name: String,
    #[prost(bool, optional, tag = "2")]
    wait: Option<bool>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    points: Vec<Bytes>,
    #[prost(message, optional, tag = "5")]
    shard_key_selector: Option<ShardKeySelector>,
    #[prost(message, optional, tag = "6")]
    update_filter: Option<Filter>,
    #[prost(uint64, optional, tag = "7")]
    timeout: Option<u64>,
    #[prost(int32, optional, tag = "8")]
    update_mode: Option<i32>,
}

impl RequestMessage for EncodedUpsert {
    fn into_request(self) -> EndpointRequest {
        // The endpoint rejects the text, and its error contains it.
        let points = BodyValue::list(self.points, |bytes| {
            PointStruct::decode(bytes).map_or_else(|error| error.to_string().into(), point)
        });
        let body = upsert(points, self.update_mode, self.update_filter, self.shard_key_selector);
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

impl RequestMessage for UpdatePointVectors {
    fn into_request(self) -> EndpointRequest {
        let UpdatePointVectors { collection_name, wait, points, shard_key_selector, update_filter, timeout } =
            self;
        let body = update_vectors(UpdateVectors { points, shard_key_selector, update_filter });
        EndpointRequest::new(collection_name, timeout, body).waiting(wait)
    }
}

impl RequestMessage for DeletePoints {
    fn into_request(self) -> EndpointRequest {
        let body = change(self.points, self.shard_key_selector, []);
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

impl RequestMessage for ClearPayloadPoints {
    fn into_request(self) -> EndpointRequest {
        let body = change(self.points, self.shard_key_selector, []);
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

impl RequestMessage for DeletePointVectors {
    fn into_request(self) -> EndpointRequest {
        let body = change(self.points_selector, self.shard_key_selector, [vector_names(self.vectors)]);
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

impl RequestMessage for SetPayloadPoints {
    fn into_request(self) -> EndpointRequest {
        let members = new_payload(self.payload, self.key);
        let body = change(self.points_selector, self.shard_key_selector, members);
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

impl RequestMessage for DeletePayloadPoints {
    fn into_request(self) -> EndpointRequest {
        let body = change(self.points_selector, self.shard_key_selector, [paths(self.keys)]);
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

impl RequestMessage for UpdateBatchPoints {
    fn into_request(self) -> EndpointRequest {
        let body = BodyValue::member("operations", BodyValue::list(self.operations, operation));
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

fn operation(message: PointsUpdateOperation) -> BodyValue {
    let Some(operation) = message.operation else { return BodyValue::object([]) };
    match operation {
        Operation::Upsert(list) => {
            let points = BodyValue::list(list.points, point);
            BodyValue::member(
                "upsert",
                upsert(points, list.update_mode, list.update_filter, list.shard_key_selector),
            )
        }
        Operation::DeleteDeprecated(points) => BodyValue::member("delete", change(Some(points), None, [])),
        Operation::DeletePoints(delete) => {
            BodyValue::member("delete", change(delete.points, delete.shard_key_selector, []))
        }
        Operation::SetPayload(set) => {
            let members = new_payload(set.payload, set.key);
            BodyValue::member("set_payload", change(set.points_selector, set.shard_key_selector, members))
        }
        Operation::OverwritePayload(set) => {
            let members = new_payload(set.payload, set.key);
            BodyValue::member(
                "overwrite_payload",
                change(set.points_selector, set.shard_key_selector, members),
            )
        }
        Operation::DeletePayload(delete) => {
            let members = [paths(delete.keys)];
            BodyValue::member(
                "delete_payload",
                change(delete.points_selector, delete.shard_key_selector, members),
            )
        }
        Operation::ClearPayloadDeprecated(points) => {
            BodyValue::member("clear_payload", change(Some(points), None, []))
        }
        Operation::ClearPayload(clear) => {
            BodyValue::member("clear_payload", change(clear.points, clear.shard_key_selector, []))
        }
        Operation::UpdateVectors(update) => BodyValue::member("update_vectors", update_vectors(update)),
        Operation::DeleteVectors(delete) => {
            let members = [vector_names(delete.vectors)];
            BodyValue::member(
                "delete_vectors",
                change(delete.points_selector, delete.shard_key_selector, members),
            )
        }
    }
}

fn upsert(
    points: BodyValue,
    mode: Option<i32>,
    update_filter: Option<Filter>,
    shard_keys: Option<ShardKeySelector>,
) -> BodyValue {
    const MODES: &[&str] = &["upsert", "insert_only", "update_only"];
    BodyValue::object([
        ("points", Some(points)),
        ("update_mode", mode.map(|mode| enum_name(mode, MODES))),
        ("update_filter", update_filter.map(filter)),
        ("shard_key", shard_key(shard_keys)),
    ])
}

fn point(message: PointStruct) -> BodyValue {
    BodyValue::object([
        ("id", message.id.map(point_id)),
        ("vector", Some(vectors(message.vectors))),
        ("payload", Some(payload(message.payload))),
    ])
}

fn update_vectors(message: UpdateVectors) -> BodyValue {
    let points = BodyValue::list(message.points, |PointVectors { id, vectors: changed }| {
        BodyValue::object([("id", id.map(point_id)), ("vector", Some(vectors(changed)))])
    });
    BodyValue::object([
        ("points", Some(points)),
        ("update_filter", message.update_filter.map(filter)),
        ("shard_key", shard_key(message.shard_key_selector)),
    ])
}

/// Returns a change of the selected points. `members` describe the change.
fn change<const N: usize>(
    points: Option<PointsSelector>,
    shard_keys: Option<ShardKeySelector>,
    members: [Member; N],
) -> BodyValue {
    let selected = match points.and_then(|points| points.points_selector_one_of) {
        None => ("points", None),
        Some(PointsSelectorOneOf::Points(points)) => ("points", Some(BodyValue::list(points.ids, point_id))),
        Some(PointsSelectorOneOf::Filter(points)) => ("filter", Some(filter(points))),
    };
    BodyValue::object([selected, ("shard_key", shard_key(shard_keys))].into_iter().chain(members))
}

fn new_payload(fields: BTreeMap<String, Value>, key: Option<String>) -> [Member; 2] {
    [("payload", Some(payload(fields))), ("key", key.map(BodyValue::from))]
}

fn paths(keys: Vec<String>) -> Member {
    ("keys", Some(BodyValue::list(keys, BodyValue::from)))
}

fn vector_names(vectors: Option<VectorsSelector>) -> Member {
    ("vector", vectors.map(|vectors| BodyValue::list(vectors.names, BodyValue::from)))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;
    use crate::messages::point_id::PointIdOptions;
    use crate::messages::points_update_operation::PointStructList;
    use crate::messages::value::Kind;
    use crate::messages::vectors::VectorsOptions;
    use crate::messages::{PointId, PointsIdsList, ShardKey, UpsertPoints, Vector, Vectors};

    fn body(message: impl RequestMessage) -> serde_json::Value {
        serde_json::Value::deserialize(message.into_request().body).unwrap()
    }

    fn id(number: u64) -> PointId {
        PointId { point_id_options: Some(PointIdOptions::Num(number)) }
    }

    fn ids(numbers: &[u64]) -> Option<PointsSelector> {
        let ids = numbers.iter().map(|number| id(*number)).collect();
        Some(PointsSelector {
            points_selector_one_of: Some(PointsSelectorOneOf::Points(PointsIdsList { ids })),
        })
    }

    #[test]
    fn writes_have_the_members_of_the_rest_api() {
        let vector = Vector { data: vec![1.0, 0.0], ..Default::default() };
        let vectors = Some(Vectors { vectors_options: Some(VectorsOptions::Vector(vector)) });
        let payload = BTreeMap::from([("a".to_owned(), Value { kind: Some(Kind::IntegerValue(5)) })]);
        let point = PointStruct { id: Some(id(1)), payload: payload.clone(), vectors: vectors.clone() };
        let upsert = UpsertPoints {
            collection_name: "c".to_owned(),
            wait: Some(true),
            points: vec![point.clone()],
            update_mode: Some(2),
            ..Default::default()
        };
        let upsert = EncodedUpsert::decode(&*upsert.encode_to_vec()).unwrap();
        let request = upsert.clone().into_request();
        assert_eq!((request.path, request.parameters.waits), (vec!["c".to_owned()], true));
        let shown = json!({"id": 1, "vector": {"": [1.0, 0.0]}, "payload": {"a": 5}});
        assert_eq!(body(upsert), json!({"points": [shown], "update_mode": "update_only"}));

        let points = vec![PointVectors { id: Some(id(2)), vectors }];
        let update = UpdatePointVectors { points, ..Default::default() };
        assert_eq!(body(update), json!({"points": [{"id": 2, "vector": {"": [1.0, 0.0]}}]}));
        let all =
            PointsSelector { points_selector_one_of: Some(PointsSelectorOneOf::Filter(Default::default())) };
        assert_eq!(body(DeletePoints { points: Some(all), ..Default::default() }), json!({"filter": {}}));
        let shard_key_selector = Some(ShardKeySelector { shard_keys: vec![ShardKey {}], fallback: None });
        assert_eq!(
            body(ClearPayloadPoints { points: ids(&[3]), shard_key_selector, ..Default::default() }),
            json!({"points": [3], "shard_key": true})
        );
        let key = Some("o".to_owned());
        assert_eq!(
            body(SetPayloadPoints { payload, key, points_selector: ids(&[1, 2]), ..Default::default() }),
            json!({"payload": {"a": 5}, "key": "o", "points": [1, 2]})
        );
        let keys = vec!["a".to_owned()];
        assert_eq!(body(DeletePayloadPoints { keys, ..Default::default() }), json!({"keys": ["a"]}));
        let vectors = Some(VectorsSelector { names: vec!["image".to_owned()] });
        assert_eq!(
            body(DeletePointVectors { vectors, points_selector: ids(&[1]), ..Default::default() }),
            json!({"vector": ["image"], "points": [1]})
        );

        let list = PointStructList { points: vec![point], ..Default::default() };
        let operations = [Operation::Upsert(list), Operation::DeleteDeprecated(ids(&[4]).unwrap())];
        let operations =
            operations.map(|operation| PointsUpdateOperation { operation: Some(operation) }).to_vec();
        assert_eq!(
            body(UpdateBatchPoints { operations, ..Default::default() }),
            json!({"operations": [{"upsert": {"points": [shown]}}, {"delete": {"points": [4]}}]})
        );
    }
}
