//! Reads of points, except queries, and the requested parts of points.

use super::into_body::{IntoBody, impl_objects, impl_oneofs, impl_wrappers};
use crate::body_value::BodyValue;
use crate::messages::*;

impl_objects! {
    GetPoints => { ids, with_payload, with_vectors as "with_vector", shard_key_selector as "shard_key" }
    ScrollPoints => {
        filter, offset, limit, with_payload, with_vectors as "with_vector", order_by,
        shard_key_selector as "shard_key"
    }
    CountPoints => { filter, shard_key_selector as "shard_key" }
    FacetCounts => { key, filter, limit, shard_key_selector as "shard_key" }
    SearchMatrixPoints => { filter, sample, limit, using, shard_key_selector as "shard_key" }
    PayloadIncludeSelector => { fields as "include" }
    PayloadExcludeSelector => { fields as "exclude" }
}

impl_wrappers! {
    WithPayloadSelector.selector_options,
    WithVectorsSelector.selector_options,
    VectorsSelector.names,
}

impl_oneofs! {
    with_payload_selector::SelectorOptions => { Enable, Include, Exclude }
    with_vectors_selector::SelectorOptions => { Enable, Include }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::grpc::request::RequestMessage;
    use crate::messages::point_id::PointIdOptions;
    use crate::messages::with_payload_selector::SelectorOptions as PayloadOptions;
    use crate::messages::with_vectors_selector::SelectorOptions as VectorOptions;

    fn body(message: impl RequestMessage) -> Value {
        Value::deserialize(message.into_request().body).unwrap()
    }

    #[test]
    fn reads_have_the_members_of_the_rest_api() {
        let id = PointId { point_id_options: Some(PointIdOptions::Uuid("a".to_owned())) };
        let exclude = PayloadOptions::Exclude(PayloadExcludeSelector { fields: vec!["o.x".to_owned()] });
        let include = VectorOptions::Include(VectorsSelector { names: vec!["image".to_owned()] });
        let get = GetPoints {
            ids: vec![id.clone()],
            with_payload: Some(WithPayloadSelector { selector_options: Some(exclude) }),
            with_vectors: Some(WithVectorsSelector { selector_options: Some(include) }),
            ..Default::default()
        };
        assert_eq!(
            body(get),
            json!({"ids": ["a"], "with_payload": {"exclude": ["o.x"]}, "with_vector": ["image"]})
        );
        let with_payload =
            Some(WithPayloadSelector { selector_options: Some(PayloadOptions::Enable(false)) });
        let scroll = ScrollPoints { offset: Some(id), limit: Some(7), with_payload, ..Default::default() };
        assert_eq!(body(scroll), json!({"offset": "a", "limit": 7, "with_payload": false}));
        assert_eq!(body(CountPoints::default()), json!({}));
        let facet = FacetCounts { key: "tags".to_owned(), limit: Some(5), ..Default::default() };
        assert_eq!(body(facet), json!({"key": "tags", "limit": 5}));
        let matrix =
            SearchMatrixPoints { sample: Some(9), using: Some("a".to_owned()), ..Default::default() };
        assert_eq!(body(matrix), json!({"sample": 9, "using": "a"}));
    }
}
