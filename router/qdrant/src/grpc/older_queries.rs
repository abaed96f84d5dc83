//! Older searches, recommendations and discoveries.

use super::into_body::{IntoBody, enum_body, impl_objects, impl_oneofs, impl_wrappers};
use super::queries::STRATEGIES;
use crate::body_value::BodyValue;
use crate::messages::*;

impl_objects! {
    SearchPoints => {
        vector = named_vector(vector_name, sparse_indices, vector),
        filter, params, score_threshold, limit, offset,
        with_payload, with_vectors as "with_vector", shard_key_selector as "shard_key"
    }
    SearchPointGroups => {
        vector = named_vector(vector_name, sparse_indices, vector),
        filter, params, score_threshold, limit,
        with_payload, with_vectors as "with_vector", shard_key_selector as "shard_key",
        group_by, group_size, with_lookup
    }
    RecommendPoints => {
        positive = examples(positive, positive_vectors),
        negative = examples(negative, negative_vectors),
        strategy in STRATEGIES, using, lookup_from, filter, params, score_threshold, limit, offset,
        with_payload, with_vectors as "with_vector", shard_key_selector as "shard_key"
    }
    RecommendPointGroups => {
        positive = examples(positive, positive_vectors),
        negative = examples(negative, negative_vectors),
        strategy in STRATEGIES, using, lookup_from, filter, params, score_threshold, limit,
        with_payload, with_vectors as "with_vector", shard_key_selector as "shard_key",
        group_by, group_size, with_lookup
    }
    DiscoverPoints => {
        target, context, using, lookup_from, filter, params, limit, offset,
        with_payload, with_vectors as "with_vector", shard_key_selector as "shard_key"
    }
    ContextExamplePair => { positive, negative }
    SearchBatchPoints => { search_points as "searches" }
    RecommendBatchPoints => { recommend_points as "searches" }
    DiscoverBatchPoints => { discover_points as "searches" }
}

impl_wrappers! {
    TargetVector.target,
    VectorExample.example else BodyValue::Null,
}

impl_oneofs! {
    target_vector::Target => { Single }
    vector_example::Example => { Id, Vector }
}

fn named_vector(name: Option<String>, indices: Option<SparseIndices>, data: Vec<f32>) -> BodyValue {
    let vector = Vector { data, indices, ..Vector::default() };
    BodyValue::object([("name", name.unwrap_or_default().into_member()), ("vector", vector.into_member())])
}

fn examples(ids: Vec<PointId>, vectors: Vec<Vector>) -> BodyValue {
    let ids = ids.into_iter().map(PointId::into_body);
    BodyValue::lazy_list(ids.chain(vectors.into_iter().map(Vector::into_body)))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::grpc::request::RequestMessage;
    use crate::messages::point_id::PointIdOptions;
    use crate::messages::target_vector::Target;
    use crate::messages::vector_example::Example;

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
