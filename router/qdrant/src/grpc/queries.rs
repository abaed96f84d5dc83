//! Queries and their formulas.

use super::into_body::{
    IntoBody, enum_body, impl_objects, impl_oneofs, impl_wrappers, non_empty, or_default,
};
use crate::body_value::BodyValue;
use crate::messages::*;

/// The names of the enums' values, by number.
pub(super) const STRATEGIES: &[&str] = &["average_vector", "best_score", "sum_scores"];
const DIRECTIONS: &[&str] = &["asc", "desc"];
const FUSIONS: &[&str] = &["rrf", "dbsf"];
const SAMPLES: &[&str] = &["random"];

impl_objects! {
    QueryPoints => {
        prefetch = non_empty(prefetch), query, using, filter, params, score_threshold, limit, offset,
        with_payload, with_vectors as "with_vector", lookup_from, shard_key_selector as "shard_key"
    }
    QueryPointGroups => {
        prefetch = non_empty(prefetch), query, using, filter, params, score_threshold, limit,
        with_payload, with_vectors as "with_vector", lookup_from, shard_key_selector as "shard_key",
        group_by, group_size, with_lookup
    }
    QueryBatchPoints => { query_points as "searches" }
    PrefetchQuery => {
        prefetch = non_empty(prefetch), query, using, filter, params, score_threshold, limit, lookup_from
    }
    WithLookup => { collection, with_payload, with_vectors }
    LookupLocation => {
        collection_name as "collection", vector_name as "vector", shard_key_selector as "shard_key"
    }
    SearchParams => { hnsw_ef, exact, quantization, acorn, idf }
    QuantizationSearchParams => { oversampling }
    AcornSearchParams => { max_selectivity }
    IdfParams => { corpus }

    OrderBy => { key, direction in DIRECTIONS, start_from }
    RecommendInput => { positive, negative, strategy in STRATEGIES }
    DiscoverInput => { target, context }
    ContextInputPair => { positive, negative }
    NearestInputWithMmr => { nearest, mmr = or_default(mmr) }
    Mmr => { diversity, candidates_limit }
    Rrf => { k, weights = non_empty(weights) }
    RelevanceFeedbackInput => { target, feedback, strategy }
    FeedbackItem => { example, score }
    NaiveFeedbackStrategy => { a, b, c }
    Bm25Params => { k, b }

    Formula => { expression as "formula", defaults }
    GeoDistance => { origin, to }
    MultExpression => { mult }
    SumExpression => { sum }
    MaxExpression => { max }
    MinExpression => { min }
    DivExpression => { left, right, by_zero_default }
    PowExpression => { base, exponent }
    DecayParamsExpression => { x, target, scale, midpoint }
}

impl_wrappers! {
    Query.variant else BodyValue::EMPTY_OBJECT,
    Expression.variant else BodyValue::Null,
    StartFrom.value,
    ContextInput.pairs,
    FeedbackStrategy.variant,
}

impl_oneofs! {
    query::Variant => {
        Nearest as "nearest", NearestWithMmr, Text as "text",
        Recommend as "recommend", Discover as "discover", Context as "context",
        RelevanceFeedback as "relevance_feedback",
        OrderBy as "order_by", Sample as "sample" in SAMPLES,
        Fusion as "fusion" in FUSIONS, Rrf as "rrf", Formula
    }
    expression::Variant => {
        Constant, Variable, Condition,
        GeoDistance as "geo_distance", Datetime as "datetime", DatetimeKey as "datetime_key",
        Mult, Sum, Max, Min, Div as "div", Pow as "pow",
        Neg as "neg", Abs as "abs", Sqrt as "sqrt",
        Exp as "exp", Log10 as "log10", Ln as "ln", Acosh as "acosh",
        ExpDecay as "exp_decay", GaussDecay as "gauss_decay", LinDecay as "lin_decay"
    }
    start_from::Value => { Float, Integer, Timestamp, Datetime }
    feedback_strategy::Variant => { Naive as "naive" }
    text_query::Scoring => { Bm25 as "bm25" }
}

impl IntoBody for TextQuery {
    fn into_member(self) -> Option<BodyValue> {
        let query = self.query.into_member();
        let Some(scoring) = self.scoring else { return query };
        Some(BodyValue::object([("query", query), ("scoring", scoring.into_member())]))
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::grpc::request::{EndpointRequest, RequestMessage};
    use crate::messages::expression::Variant as Operation;
    use crate::messages::query::Variant as QueryKind;
    use crate::messages::vector_input::Variant as Input;

    fn dense(data: &[f32]) -> VectorInput {
        VectorInput { variant: Some(Input::Dense(DenseVector { data: data.to_vec() })) }
    }

    fn json_of(value: BodyValue) -> Value {
        Value::deserialize(value).unwrap()
    }

    #[test]
    fn queries_have_the_members_of_the_rest_api() {
        let nearest = |data: &[f32]| Some(Query { variant: Some(QueryKind::Nearest(dense(data))) });
        let prefetch = PrefetchQuery { query: nearest(&[0.5, 1.0]), limit: Some(20), ..Default::default() };
        let message = QueryPoints {
            collection_name: "c".to_owned(),
            prefetch: vec![prefetch],
            query: Some(Query { variant: Some(QueryKind::Fusion(Fusion::Dbsf.into())) }),
            limit: Some(3),
            timeout: Some(5),
            ..Default::default()
        };
        let EndpointRequest { path, parameters, body } = message.into_request();
        assert_eq!((path, parameters.timeout), (vec!["c".to_owned()], Some(5)));
        let prefetch = json!([{"query": {"nearest": [0.5, 1.0]}, "limit": 20}]);
        assert_eq!(json_of(body), json!({"prefetch": prefetch, "query": {"fusion": "dbsf"}, "limit": 3}));
    }

    #[test]
    fn all_kinds_of_queries_are_converted() {
        let constant = |number| Expression { variant: Some(Operation::Constant(number)) };
        let distance = GeoDistance { origin: Some(GeoPoint { lon: 1.0, lat: 2.0 }), to: "place".to_owned() };
        let distance = Expression { variant: Some(Operation::GeoDistance(distance)) };
        let decay =
            DecayParamsExpression { x: Some(Box::new(distance)), scale: Some(0.5), ..Default::default() };
        let decay = Expression { variant: Some(Operation::ExpDecay(Box::new(decay))) };
        let division = DivExpression {
            left: Some(Box::new(constant(1.0))),
            right: Some(Box::new(decay)),
            by_zero_default: None,
        };
        let sum = vec![
            Expression { variant: Some(Operation::Variable("$score".to_owned())) },
            Expression { variant: Some(Operation::Div(Box::new(division))) },
            Expression { variant: Some(Operation::Neg(Box::new(constant(2.0)))) },
        ];
        let sum = Expression { variant: Some(Operation::Sum(SumExpression { sum })) };
        let distance = json!({"geo_distance": {"origin": {"lon": 1.0, "lat": 2.0}, "to": "place"}});
        let division = json!({"left": 1.0, "right": {"exp_decay": {"x": distance, "scale": 0.5}}});
        let pair = ContextInputPair { positive: Some(dense(&[1.0])), negative: Some(dense(&[2.0])) };
        for (kind, expected) in [
            (
                QueryKind::Recommend(RecommendInput {
                    positive: vec![dense(&[1.0])],
                    strategy: Some(1),
                    ..Default::default()
                }),
                json!({"recommend": {"positive": [[1.0]], "negative": [], "strategy": "best_score"}}),
            ),
            (
                QueryKind::Context(ContextInput { pairs: vec![pair] }),
                json!({"context": [{"positive": [1.0], "negative": [2.0]}]}),
            ),
            (
                QueryKind::OrderBy(OrderBy { key: "n".to_owned(), direction: Some(1), start_from: None }),
                json!({"order_by": {"key": "n", "direction": "desc"}}),
            ),
            (QueryKind::Rrf(Rrf { k: Some(60), weights: vec![] }), json!({"rrf": {"k": 60}})),
            (QueryKind::Sample(0), json!({"sample": "random"})),
            (QueryKind::Sample(9), json!({"sample": 9})),
            (
                QueryKind::Formula(Formula { expression: Some(sum), ..Default::default() }),
                json!({"formula": {"sum": ["$score", {"div": division}, {"neg": 2.0}]}, "defaults": {}}),
            ),
            (QueryKind::Text(TextQuery { query: "fox".to_owned(), scoring: None }), json!({"text": "fox"})),
        ] {
            assert_eq!(json_of(Query { variant: Some(kind) }.into_body()), expected);
        }
    }
}
