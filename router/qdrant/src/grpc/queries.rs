//! Queries.

use super::filter::{condition, filter, geo_point};
use super::request::{EndpointRequest, RequestMessage, enum_name, shard_key};
use super::selection::{with_payload, with_vectors};
use super::values::{payload, vector_input};
use crate::body_value::{BodyValue, Member};
use crate::messages::expression::Variant as Operation;
use crate::messages::feedback_strategy::Variant::Naive;
use crate::messages::query::Variant as QueryKind;
use crate::messages::start_from::Value as FirstValue;
use crate::messages::text_query::Scoring;
use crate::messages::{
    ContextInput, ContextInputPair, DecayParamsExpression, DivExpression, Expression, Formula,
    LookupLocation, OrderBy, PowExpression, PrefetchQuery, Query, QueryBatchPoints, QueryPointGroups,
    QueryPoints, RecommendInput, RelevanceFeedbackInput, SearchParams, TextQuery, WithLookup,
};

impl RequestMessage for QueryPoints {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(self.collection_name.clone(), self.timeout, query_points(self))
    }
}

impl RequestMessage for QueryBatchPoints {
    fn into_request(self) -> EndpointRequest {
        let searches = BodyValue::list(self.query_points, query_points);
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::member("searches", searches))
    }
}

impl RequestMessage for QueryPointGroups {
    fn into_request(self) -> EndpointRequest {
        let groups = groups(self.group_by, self.group_size, self.with_lookup);
        let query = QueryPoints {
            collection_name: self.collection_name,
            prefetch: self.prefetch,
            query: self.query,
            using: self.using,
            filter: self.filter,
            params: self.params,
            score_threshold: self.score_threshold,
            limit: self.limit,
            offset: None,
            with_vectors: self.with_vectors,
            with_payload: self.with_payload,
            shard_key_selector: self.shard_key_selector,
            lookup_from: self.lookup_from,
            timeout: self.timeout,
        };
        let collection = query.collection_name.clone();
        let timeout = query.timeout;
        let body = BodyValue::object(query_members(query).into_iter().chain(groups));
        EndpointRequest::new(collection, timeout, body)
    }
}

/// Returns the members that describe the groups of a result.
pub(super) fn groups(path: String, size: Option<u64>, lookup: Option<WithLookup>) -> [Member; 3] {
    let lookup = lookup.map(|lookup| {
        BodyValue::object([
            ("collection", Some(lookup.collection.into())),
            ("with_payload", lookup.with_payload.and_then(with_payload)),
            ("with_vectors", lookup.with_vectors.and_then(with_vectors)),
        ])
    });
    [("group_by", Some(path.into())), ("group_size", size.map(BodyValue::from)), ("with_lookup", lookup)]
}

fn query_points(message: QueryPoints) -> BodyValue {
    BodyValue::object(query_members(message))
}

fn query_members(message: QueryPoints) -> [Member; 12] {
    [
        ("prefetch", prefetches(message.prefetch)),
        ("query", message.query.map(query)),
        ("using", message.using.map(BodyValue::from)),
        ("filter", message.filter.map(filter)),
        ("params", message.params.map(search_params)),
        ("score_threshold", message.score_threshold.map(BodyValue::from)),
        ("limit", message.limit.map(BodyValue::from)),
        ("offset", message.offset.map(BodyValue::from)),
        ("with_payload", message.with_payload.and_then(with_payload)),
        ("with_vector", message.with_vectors.and_then(with_vectors)),
        ("lookup_from", message.lookup_from.map(lookup_location)),
        ("shard_key", shard_key(message.shard_key_selector)),
    ]
}

fn prefetches(queries: Vec<PrefetchQuery>) -> Option<BodyValue> {
    (!queries.is_empty()).then(|| BodyValue::list(queries, prefetch))
}

fn prefetch(message: PrefetchQuery) -> BodyValue {
    BodyValue::object([
        ("prefetch", prefetches(message.prefetch)),
        ("query", message.query.map(query)),
        ("using", message.using.map(BodyValue::from)),
        ("filter", message.filter.map(filter)),
        ("params", message.params.map(search_params)),
        ("score_threshold", message.score_threshold.map(BodyValue::from)),
        ("limit", message.limit.map(BodyValue::from)),
        ("lookup_from", message.lookup_from.map(lookup_location)),
    ])
}

pub(super) fn search_params(message: SearchParams) -> BodyValue {
    let oversampling = message.quantization.and_then(|quantization| quantization.oversampling);
    let quantization = oversampling.map(|times| BodyValue::member("oversampling", times));
    let selectivity = message.acorn.and_then(|acorn| acorn.max_selectivity);
    let idf = message.idf.map(|idf| BodyValue::object([("corpus", idf.corpus.map(filter))]));
    BodyValue::object([
        ("hnsw_ef", message.hnsw_ef.map(BodyValue::from)),
        ("exact", message.exact.map(BodyValue::from)),
        ("quantization", quantization),
        ("acorn", selectivity.map(|share| BodyValue::member("max_selectivity", share))),
        ("idf", idf),
    ])
}

pub(super) fn lookup_location(message: LookupLocation) -> BodyValue {
    BodyValue::object([
        ("collection", Some(message.collection_name.into())),
        ("vector", message.vector_name.map(BodyValue::from)),
        ("shard_key", shard_key(message.shard_key_selector)),
    ])
}

pub(super) fn order_by(message: OrderBy) -> BodyValue {
    let start_from = message.start_from.and_then(|start| start.value).map(|value| match value {
        FirstValue::Float(float) => BodyValue::from(float),
        FirstValue::Integer(integer) => integer.into(),
        FirstValue::Timestamp(time) => time.to_string().into(),
        FirstValue::Datetime(text) => text.into(),
    });
    BodyValue::object([
        ("key", Some(message.key.into())),
        ("direction", message.direction.map(|direction| enum_name(direction, &["asc", "desc"]))),
        ("start_from", start_from),
    ])
}

fn query(message: Query) -> BodyValue {
    let Some(kind) = message.variant else { return BodyValue::object([]) };
    match kind {
        QueryKind::Nearest(vector) => BodyValue::member("nearest", vector_input(vector)),
        QueryKind::Recommend(examples) => BodyValue::member("recommend", recommend(examples)),
        QueryKind::Discover(discover) => {
            let target = discover.target.map(vector_input);
            BodyValue::member(
                "discover",
                BodyValue::object([("target", target), ("context", discover.context.map(context))]),
            )
        }
        QueryKind::Context(pairs) => BodyValue::member("context", context(pairs)),
        QueryKind::OrderBy(order) => BodyValue::member("order_by", order_by(order)),
        QueryKind::Fusion(fusion) => BodyValue::member("fusion", enum_name(fusion, &["rrf", "dbsf"])),
        QueryKind::Sample(sample) => BodyValue::member("sample", enum_name(sample, &["random"])),
        QueryKind::Formula(formula) => self::formula(formula),
        QueryKind::NearestWithMmr(nearest) => {
            let mmr = nearest.mmr.unwrap_or_default();
            let mmr = BodyValue::object([
                ("diversity", mmr.diversity.map(BodyValue::from)),
                ("candidates_limit", mmr.candidates_limit.map(BodyValue::from)),
            ]);
            BodyValue::object([("nearest", nearest.nearest.map(vector_input)), ("mmr", Some(mmr))])
        }
        QueryKind::Rrf(rrf) => {
            let weights = Some(rrf.weights).filter(|weights| !weights.is_empty());
            let members = [("k", rrf.k.map(BodyValue::from)), ("weights", weights.map(BodyValue::from))];
            BodyValue::member("rrf", BodyValue::object(members))
        }
        QueryKind::RelevanceFeedback(input) => BodyValue::member("relevance_feedback", feedback(input)),
        QueryKind::Text(text) => BodyValue::member("text", text_query(text)),
    }
}

pub(super) fn recommend_strategy(strategy: i32) -> BodyValue {
    enum_name(strategy, &["average_vector", "best_score", "sum_scores"])
}

fn recommend(message: RecommendInput) -> BodyValue {
    BodyValue::object([
        ("positive", Some(BodyValue::list(message.positive, vector_input))),
        ("negative", Some(BodyValue::list(message.negative, vector_input))),
        ("strategy", message.strategy.map(recommend_strategy)),
    ])
}

fn context(message: ContextInput) -> BodyValue {
    BodyValue::list(message.pairs, |ContextInputPair { positive, negative }| {
        BodyValue::object([
            ("positive", positive.map(vector_input)),
            ("negative", negative.map(vector_input)),
        ])
    })
}

fn feedback(message: RelevanceFeedbackInput) -> BodyValue {
    let examples = BodyValue::list(message.feedback, |item| {
        BodyValue::object([("example", item.example.map(vector_input)), ("score", Some(item.score.into()))])
    });
    let strategy = message.strategy.and_then(|strategy| strategy.variant).map(|Naive(naive)| {
        let weights =
            [("a", naive.a), ("b", naive.b), ("c", naive.c)].map(|(name, value)| (name, Some(value.into())));
        BodyValue::member("naive", BodyValue::object(weights))
    });
    BodyValue::object([
        ("target", message.target.map(vector_input)),
        ("feedback", Some(examples)),
        ("strategy", strategy),
    ])
}

fn text_query(message: TextQuery) -> BodyValue {
    let Some(Scoring::Bm25(bm25)) = message.scoring else { return message.query.into() };
    let params = BodyValue::object([("k", bm25.k.map(BodyValue::from)), ("b", bm25.b.map(BodyValue::from))]);
    let scoring = BodyValue::member("bm25", params);
    BodyValue::object([("query", Some(message.query.into())), ("scoring", Some(scoring))])
}

fn formula(message: Formula) -> BodyValue {
    let defaults = Some(payload(message.defaults));
    BodyValue::object([("formula", message.expression.map(expression)), ("defaults", defaults)])
}

fn expression(message: Expression) -> BodyValue {
    let Some(operation) = message.variant else { return BodyValue::Null };
    match operation {
        Operation::Constant(number) => number.into(),
        Operation::Variable(name) => name.into(),
        Operation::Condition(inner) => condition(inner),
        Operation::GeoDistance(distance) => {
            let members = [("origin", distance.origin.map(geo_point)), ("to", Some(distance.to.into()))];
            BodyValue::member("geo_distance", BodyValue::object(members))
        }
        Operation::Datetime(text) => BodyValue::member("datetime", text),
        Operation::DatetimeKey(key) => BodyValue::member("datetime_key", key),
        Operation::Mult(list) => BodyValue::member("mult", BodyValue::list(list.mult, expression)),
        Operation::Sum(list) => BodyValue::member("sum", BodyValue::list(list.sum, expression)),
        Operation::Max(list) => BodyValue::member("max", BodyValue::list(list.max, expression)),
        Operation::Min(list) => BodyValue::member("min", BodyValue::list(list.min, expression)),
        Operation::Div(division) => {
            let DivExpression { left, right, by_zero_default } = *division;
            let default = by_zero_default.map(BodyValue::from);
            let members =
                [("left", optional(left)), ("right", optional(right)), ("by_zero_default", default)];
            BodyValue::member("div", BodyValue::object(members))
        }
        Operation::Pow(power) => {
            let PowExpression { base, exponent } = *power;
            let members = [("base", optional(base)), ("exponent", optional(exponent))];
            BodyValue::member("pow", BodyValue::object(members))
        }
        Operation::Neg(inner) => BodyValue::member("neg", expression(*inner)),
        Operation::Abs(inner) => BodyValue::member("abs", expression(*inner)),
        Operation::Sqrt(inner) => BodyValue::member("sqrt", expression(*inner)),
        Operation::Exp(inner) => BodyValue::member("exp", expression(*inner)),
        Operation::Log10(inner) => BodyValue::member("log10", expression(*inner)),
        Operation::Ln(inner) => BodyValue::member("ln", expression(*inner)),
        Operation::Acosh(inner) => BodyValue::member("acosh", expression(*inner)),
        Operation::ExpDecay(params) => decay("exp_decay", *params),
        Operation::GaussDecay(params) => decay("gauss_decay", *params),
        Operation::LinDecay(params) => decay("lin_decay", *params),
    }
}

fn decay(name: &'static str, params: DecayParamsExpression) -> BodyValue {
    let DecayParamsExpression { x, target, scale, midpoint } = params;
    let params = BodyValue::object([
        ("x", optional(x)),
        ("target", optional(target)),
        ("scale", scale.map(BodyValue::from)),
        ("midpoint", midpoint.map(BodyValue::from)),
    ]);
    BodyValue::member(name, params)
}

fn optional(message: Option<Box<Expression>>) -> Option<BodyValue> {
    message.map(|message| expression(*message))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::messages::vector_input::Variant as Input;
    use crate::messages::{DenseVector, Fusion, GeoDistance, GeoPoint, Rrf, SumExpression, VectorInput};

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
            assert_eq!(json_of(query(Query { variant: Some(kind) })), expected);
        }
    }
}
