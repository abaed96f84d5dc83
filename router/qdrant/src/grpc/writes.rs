//! Writes of points.

use bytes::Bytes;
use prost::Message;

use super::filter::EncodedFilter;
use super::into_body::{
    IntoBody, decoded_list, enum_body, impl_conversions, impl_objects, impl_oneofs, impl_wrappers, or_default,
};
use super::request::{EndpointRequest, RequestMessage};
use crate::body_value::{BodyValue, Member};
use crate::messages::points_selector::PointsSelectorOneOf;
use crate::messages::points_update_operation::{
    ClearPayload, DeletePayload, DeleteVectors, Operation, OverwritePayload, PointStructList, SetPayload,
    UpdateVectors,
};
use crate::messages::*;

/// The names of the values of `UpdateMode`, by number.
const MODES: &[&str] = &["upsert", "insert_only", "update_only"];

/// Has the encoding of [`UpsertPoints`]. Its points are decoded one at a time,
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
    update_filter: Option<EncodedFilter>,
    #[prost(uint64, optional, tag = "7")]
    timeout: Option<u64>,
    #[prost(int32, optional, tag = "8")]
    update_mode: Option<i32>,
}

impl RequestMessage for EncodedUpsert {
    fn into_request(mut self) -> EndpointRequest {
        let path = vec![std::mem::take(&mut self.collection_name)];
        EndpointRequest::new(path, self.timeout, self.wait, self.into_body())
    }
}

impl_objects! {
    EncodedUpsert => {
        points = decoded(points), update_mode in MODES, update_filter, shard_key_selector as "shard_key"
    }
    PointStructList => { points, update_mode in MODES, update_filter, shard_key_selector as "shard_key" }
    PointStruct => { id, vector = or_default(vectors), payload }
    UpdatePointVectors, UpdateVectors => { points, update_filter, shard_key_selector as "shard_key" }
    PointVectors => { id, vector = or_default(vectors) }
    UpdateBatchPoints => { operations }
}

impl_wrappers! { PointsUpdateOperation.operation else BodyValue::EMPTY_OBJECT, }

impl_oneofs! {
    Operation => {
        Upsert as "upsert", DeletePoints as "delete", DeleteDeprecated as "delete",
        SetPayload as "set_payload", OverwritePayload as "overwrite_payload",
        DeletePayload as "delete_payload",
        ClearPayload as "clear_payload", ClearPayloadDeprecated as "clear_payload",
        UpdateVectors as "update_vectors", DeleteVectors as "delete_vectors"
    }
}

impl_conversions! {
    PointsSelector => |points| change(Some(points), None, []);
    DeletePoints, points_update_operation::DeletePoints, ClearPayloadPoints, ClearPayload => |delete| {
        change(delete.points, delete.shard_key_selector, [])
    };
    SetPayloadPoints, SetPayload, OverwritePayload => |set| {
        let members = [("payload", set.payload.into_member()), ("key", set.key.into_member())];
        change(set.points_selector, set.shard_key_selector, members)
    };
    DeletePayloadPoints, DeletePayload => |delete| {
        change(delete.points_selector, delete.shard_key_selector, [("keys", delete.keys.into_member())])
    };
    DeletePointVectors, DeleteVectors => |delete| {
        change(delete.points_selector, delete.shard_key_selector, [("vector", delete.vectors.into_member())])
    };
}

fn decoded(points: Vec<Bytes>) -> BodyValue {
    decoded_list::<PointStruct>(points)
}

/// Returns a change of the selected points. `members` describe the change.
fn change<const N: usize>(
    points: Option<PointsSelector>,
    shard_keys: Option<ShardKeySelector>,
    members: [Member; N],
) -> BodyValue {
    let selected = match points.and_then(|points| points.points_selector_one_of) {
        None => ("points", None),
        Some(PointsSelectorOneOf::Points(points)) => ("points", points.ids.into_member()),
        Some(PointsSelectorOneOf::Filter(points)) => ("filter", points.into_member()),
    };
    let mut all = vec![selected, ("shard_key", shard_keys.into_member())];
    all.extend(members);
    BodyValue::take_members(&mut all)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;
    use crate::messages::point_id::PointIdOptions;
    use crate::messages::value::Kind;
    use crate::messages::vectors::VectorsOptions;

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
