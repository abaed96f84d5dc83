//! Older searches, recommendations and discoveries.

use super::filter::filter;
use super::queries::{groups, lookup_location, recommend_strategy, search_params};
use super::request::{EndpointRequest, RequestMessage, shard_key};
use super::selection::{with_payload, with_vectors};
use super::values::{point_id, sparse_vector, vector};
use crate::body_value::{BodyValue, Member};
use crate::messages::target_vector::Target;
use crate::messages::vector_example::Example;
use crate::messages::{
    ContextExamplePair, DiscoverBatchPoints, DiscoverPoints, PointId, RecommendBatchPoints,
    RecommendPointGroups, RecommendPoints, SearchBatchPoints, SearchPointGroups, SearchPoints, Vector,
    VectorExample,
};

impl RequestMessage for SearchPoints {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(self.collection_name.clone(), self.timeout, search(self))
    }
}

impl RequestMessage for SearchBatchPoints {
    fn into_request(self) -> EndpointRequest {
        let searches = BodyValue::list(self.search_points, search);
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::member("searches", searches))
    }
}

impl RequestMessage for SearchPointGroups {
    fn into_request(self) -> EndpointRequest {
        let groups = groups(self.group_by, Some(self.group_size.into()), self.with_lookup);
        let search = SearchPoints {
            collection_name: self.collection_name,
            vector: self.vector,
            filter: self.filter,
            limit: self.limit.into(),
            with_payload: self.with_payload,
            params: self.params,
            score_threshold: self.score_threshold,
            offset: None,
            vector_name: self.vector_name,
            with_vectors: self.with_vectors,
            timeout: self.timeout,
            shard_key_selector: self.shard_key_selector,
            sparse_indices: self.sparse_indices,
        };
        let collection = search.collection_name.clone();
        let timeout = search.timeout;
        let body = BodyValue::object(search_members(search).into_iter().chain(groups));
        EndpointRequest::new(collection, timeout, body)
    }
}

impl RequestMessage for RecommendPoints {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(self.collection_name.clone(), self.timeout, recommend(self))
    }
}

impl RequestMessage for RecommendBatchPoints {
    fn into_request(self) -> EndpointRequest {
        let searches = BodyValue::list(self.recommend_points, recommend);
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::member("searches", searches))
    }
}

impl RequestMessage for RecommendPointGroups {
    fn into_request(self) -> EndpointRequest {
        let groups = groups(self.group_by, Some(self.group_size.into()), self.with_lookup);
        let recommend = RecommendPoints {
            collection_name: self.collection_name,
            positive: self.positive,
            negative: self.negative,
            filter: self.filter,
            limit: self.limit.into(),
            with_payload: self.with_payload,
            params: self.params,
            score_threshold: self.score_threshold,
            offset: None,
            using: self.using,
            with_vectors: self.with_vectors,
            lookup_from: self.lookup_from,
            strategy: self.strategy,
            positive_vectors: self.positive_vectors,
            negative_vectors: self.negative_vectors,
            timeout: self.timeout,
            shard_key_selector: self.shard_key_selector,
        };
        let collection = recommend.collection_name.clone();
        let timeout = recommend.timeout;
        let body = BodyValue::object(recommend_members(recommend).into_iter().chain(groups));
        EndpointRequest::new(collection, timeout, body)
    }
}

impl RequestMessage for DiscoverPoints {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(self.collection_name.clone(), self.timeout, discover(self))
    }
}

impl RequestMessage for DiscoverBatchPoints {
    fn into_request(self) -> EndpointRequest {
        let searches = BodyValue::list(self.discover_points, discover);
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::member("searches", searches))
    }
}

fn search(message: SearchPoints) -> BodyValue {
    BodyValue::object(search_members(message))
}

fn search_members(message: SearchPoints) -> [Member; 9] {
    let vector = match message.sparse_indices {
        Some(indices) => sparse_vector(indices.data, message.vector),
        None => message.vector.into(),
    };
    let name = message.vector_name.unwrap_or_default();
    let vector = BodyValue::object([("name", Some(name.into())), ("vector", Some(vector))]);
    [
        ("vector", Some(vector)),
        ("filter", message.filter.map(filter)),
        ("params", message.params.map(search_params)),
        ("score_threshold", message.score_threshold.map(BodyValue::from)),
        ("limit", Some(message.limit.into())),
        ("offset", message.offset.map(BodyValue::from)),
        ("with_payload", message.with_payload.and_then(with_payload)),
        ("with_vector", message.with_vectors.and_then(with_vectors)),
        ("shard_key", shard_key(message.shard_key_selector)),
    ]
}

fn recommend(message: RecommendPoints) -> BodyValue {
    BodyValue::object(recommend_members(message))
}

fn recommend_members(message: RecommendPoints) -> [Member; 13] {
    [
        ("positive", examples(message.positive, message.positive_vectors)),
        ("negative", examples(message.negative, message.negative_vectors)),
        ("strategy", message.strategy.map(recommend_strategy)),
        ("using", message.using.map(BodyValue::from)),
        ("lookup_from", message.lookup_from.map(lookup_location)),
        ("filter", message.filter.map(filter)),
        ("params", message.params.map(search_params)),
        ("score_threshold", message.score_threshold.map(BodyValue::from)),
        ("limit", Some(message.limit.into())),
        ("offset", message.offset.map(BodyValue::from)),
        ("with_payload", message.with_payload.and_then(with_payload)),
        ("with_vector", message.with_vectors.and_then(with_vectors)),
        ("shard_key", shard_key(message.shard_key_selector)),
    ]
}

fn examples(ids: Vec<PointId>, vectors: Vec<Vector>) -> Option<BodyValue> {
    let ids = ids.into_iter().map(point_id);
    Some(BodyValue::List(Box::new(ids.chain(vectors.into_iter().map(vector)))))
}

fn discover(message: DiscoverPoints) -> BodyValue {
    let target = message.target.and_then(|target| target.target);
    let context = BodyValue::list(message.context, |ContextExamplePair { positive, negative }| {
        BodyValue::object([("positive", positive.map(example)), ("negative", negative.map(example))])
    });
    BodyValue::object([
        ("target", target.map(|Target::Single(single)| example(single))),
        ("context", Some(context)),
        ("using", message.using.map(BodyValue::from)),
        ("lookup_from", message.lookup_from.map(lookup_location)),
        ("filter", message.filter.map(filter)),
        ("params", message.params.map(search_params)),
        ("limit", Some(message.limit.into())),
        ("offset", message.offset.map(BodyValue::from)),
        ("with_payload", message.with_payload.and_then(with_payload)),
        ("with_vector", message.with_vectors.and_then(with_vectors)),
        ("shard_key", shard_key(message.shard_key_selector)),
    ])
}

fn example(message: VectorExample) -> BodyValue {
    match message.example {
        None => BodyValue::Null,
        Some(Example::Id(id)) => point_id(id),
        Some(Example::Vector(components)) => vector(components),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::messages::TargetVector;
    use crate::messages::point_id::PointIdOptions;

    fn body(message: impl RequestMessage) -> Value {
        Value::deserialize(message.into_request().body).unwrap()
    }

    fn id(number: u64) -> PointId {
        PointId { point_id_options: Some(PointIdOptions::Num(number)) }
    }

    #[test]
    fn older_queries_have_the_members_of_the_rest_api() {
        let search = SearchPoints { vector: vec![1.0, 0.0], limit: 3, ..Default::default() };
        let expected = json!({"vector": {"name": "", "vector": [1.0, 0.0]}, "limit": 3});
        assert_eq!(body(search.clone()), expected);
        let batch = SearchBatchPoints { search_points: vec![search], ..Default::default() };
        assert_eq!(body(batch), json!({"searches": [expected]}));
        let groups = SearchPointGroups {
            vector: vec![1.0],
            limit: 3,
            group_by: "a".to_owned(),
            group_size: 2,
            ..Default::default()
        };
        let vector = json!({"name": "", "vector": [1.0]});
        assert_eq!(body(groups), json!({"vector": vector, "limit": 3, "group_by": "a", "group_size": 2}));

        let positive_vectors = vec![Vector { data: vec![0.5], ..Default::default() }];
        let recommend = RecommendPoints {
            positive: vec![id(7)],
            positive_vectors,
            limit: 3,
            strategy: Some(2),
            ..Default::default()
        };
        assert_eq!(
            body(recommend),
            json!({"positive": [7, [0.5]], "negative": [], "strategy": "sum_scores", "limit": 3})
        );
        let example = |number| VectorExample { example: Some(Example::Id(id(number))) };
        let pair = ContextExamplePair { positive: Some(example(2)), negative: Some(example(3)) };
        let discover = DiscoverPoints {
            target: Some(TargetVector { target: Some(Target::Single(example(1))) }),
            context: vec![pair],
            limit: 5,
            ..Default::default()
        };
        let context = json!([{"positive": 2, "negative": 3}]);
        assert_eq!(body(discover), json!({"target": 1, "context": context, "limit": 5}));
    }
}
