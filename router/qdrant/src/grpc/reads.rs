//! Reads of points, except queries.

use super::filter::filter;
use super::queries::order_by;
use super::request::{EndpointRequest, RequestMessage, shard_key};
use super::selection::{with_payload, with_vectors};
use super::values::point_id;
use crate::body_value::BodyValue;
use crate::messages::{CountPoints, FacetCounts, GetPoints, ScrollPoints, SearchMatrixPoints};

impl RequestMessage for GetPoints {
    fn into_request(self) -> EndpointRequest {
        let body = BodyValue::object([
            ("ids", Some(BodyValue::list(self.ids, point_id))),
            ("with_payload", self.with_payload.and_then(with_payload)),
            ("with_vector", self.with_vectors.and_then(with_vectors)),
            ("shard_key", shard_key(self.shard_key_selector)),
        ]);
        EndpointRequest::new(self.collection_name, self.timeout, body)
    }
}

impl RequestMessage for ScrollPoints {
    fn into_request(self) -> EndpointRequest {
        let body = BodyValue::object([
            ("filter", self.filter.map(filter)),
            ("offset", self.offset.map(point_id)),
            ("limit", self.limit.map(BodyValue::from)),
            ("with_payload", self.with_payload.and_then(with_payload)),
            ("with_vector", self.with_vectors.and_then(with_vectors)),
            ("order_by", self.order_by.map(order_by)),
            ("shard_key", shard_key(self.shard_key_selector)),
        ]);
        EndpointRequest::new(self.collection_name, self.timeout, body)
    }
}

impl RequestMessage for CountPoints {
    fn into_request(self) -> EndpointRequest {
        let members =
            [("filter", self.filter.map(filter)), ("shard_key", shard_key(self.shard_key_selector))];
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::object(members))
    }
}

impl RequestMessage for FacetCounts {
    fn into_request(self) -> EndpointRequest {
        let body = BodyValue::object([
            ("key", Some(self.key.into())),
            ("filter", self.filter.map(filter)),
            ("limit", self.limit.map(BodyValue::from)),
            ("shard_key", shard_key(self.shard_key_selector)),
        ]);
        EndpointRequest::new(self.collection_name, self.timeout, body)
    }
}

impl RequestMessage for SearchMatrixPoints {
    fn into_request(self) -> EndpointRequest {
        let body = BodyValue::object([
            ("filter", self.filter.map(filter)),
            ("sample", self.sample.map(BodyValue::from)),
            ("limit", self.limit.map(BodyValue::from)),
            ("using", self.using.map(BodyValue::from)),
            ("shard_key", shard_key(self.shard_key_selector)),
        ]);
        EndpointRequest::new(self.collection_name, self.timeout, body)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::messages::point_id::PointIdOptions;
    use crate::messages::with_payload_selector::SelectorOptions as PayloadOptions;
    use crate::messages::with_vectors_selector::SelectorOptions as VectorOptions;
    use crate::messages::{
        PayloadExcludeSelector, PointId, VectorsSelector, WithPayloadSelector, WithVectorsSelector,
    };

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
