//! The member `query` of a query, and the vector of an older search.

use flotilla_model::record::Vector;
use flotilla_proto::v1::RecommendStrategy;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, IgnoredAny, MapAccess, SeqAccess};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::examples::{Example, ExampleKind, ExampleQuery};
use super::feedback::FeedbackInput;
use super::text::TextInput;
use crate::bm25_model::{Bm25Model, TextRole};
use crate::failure::{Failure, INVALID_BODY};
use crate::filter::OneOrMany;
use crate::ids::PointId;
use crate::metered::MeteredBox;
use crate::payload::PayloadJson;
use crate::scroll::OrderBy;
use crate::text_or_object::TextOrObject;
use crate::vectors::{Document, VectorJson, read_list, sparse_vector};
use crate::visitor::impl_deserialize;

/// The parameter `k` of reciprocal rank fusion if the request has none.
const RANK_CONSTANT_DEFAULT: u32 = 2;

/// A query.
#[derive(Debug)]
pub(super) enum QueryInput {
    Vector(Vector),
    /// Contains a document until its vector is computed.
    Document(Example),
    /// The points that are nearest to the example, but not similar to each other.
    Diverse(Example, Diversity),
    /// The vector of this point, without the point itself.
    Point(PointId),
    Examples(ExampleQuery),
    Feedback(Box<FeedbackInput>),
    Text(TextInput),
    OrderBy(OrderBy),
    /// Random points.
    Sample,
    Fusion(Fusion),
    Formula {
        formula: Value,
        defaults: Option<PayloadJson>,
    },
    /// A kind of query that Flotilla does not have. Contains the start of a sentence.
    Unsupported(&'static str),
}

impl QueryInput {
    /// Returns the parts that can be documents.
    pub(super) fn examples_mut(&mut self) -> Vec<&mut Example> {
        match self {
            QueryInput::Document(example) | QueryInput::Diverse(example, _) => vec![example],
            QueryInput::Examples(query) => query.examples.iter_mut().collect(),
            QueryInput::Feedback(input) => input
                .feedback
                .0
                .iter_mut()
                .map(|rated| &mut rated.example)
                .chain([&mut input.target])
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the ids of the examples that are points.
    pub(super) fn points(&self) -> Vec<&PointId> {
        match self {
            QueryInput::Point(id) | QueryInput::Diverse(Example::Point(id), _) => vec![id],
            QueryInput::Examples(query) => query.points().collect(),
            QueryInput::Feedback(input) => input.examples().filter_map(Example::point).collect(),
            _ => Vec::new(),
        }
    }
}

/// The parameters of `mmr`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub(super) struct Diversity {
    /// From 0 (only the similarity to the query counts) to 1.
    pub(super) diversity: Option<f32>,
    pub(super) candidates_limit: Option<usize>,
}

/// How to compute the scores of a combined list.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Fusion {
    /// Each list adds `1 / (rank / weight + k - 1)`. Ranks start at 1.
    ReciprocalRank {
        k: u32,
        /// One for each list; empty: all lists have the weight 1.
        weights: Vec<f32>,
    },
    DistributionBased,
}

impl<'de> Deserialize<'de> for Example {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Example, D::Error> {
        match QueryInput::deserialize(deserializer)? {
            QueryInput::Vector(vector) => Ok(Example::Vector(vector)),
            QueryInput::Document(example) => Ok(example),
            QueryInput::Point(id) => Ok(Example::Point(id)),
            QueryInput::Unsupported(feature) => Err(D::Error::custom(Failure::unsupported(feature).text)),
            _ => Err(D::Error::custom("expected a vector or a point ID")),
        }
    }
}

/// The members of all kinds of queries. One of them determines the kind.
#[derive(Debug, Default, Deserialize)]
struct QueryObject {
    indices: Option<Vec<u32>>,
    values: Option<Vec<f32>>,
    nearest: Option<Example>,
    mmr: Option<Diversity>,
    order_by: Option<OrderBy>,
    fusion: Option<FusionName>,
    rrf: Option<RankParameters>,
    recommend: Option<RecommendInput>,
    discover: Option<DiscoverInput>,
    context: Option<OneOrMany<ContextPair>>,
    formula: Option<Value>,
    defaults: Option<PayloadJson>,
    sample: Option<SampleName>,
    relevance_feedback: Option<MeteredBox<FeedbackInput>>,
    /// With `model`, the source of a vector. Otherwise a query in a text index.
    text: Option<TextOrObject<TextInput>>,
    model: Option<String>,
    options: Option<Box<Bm25Model>>,
    image: Option<IgnoredAny>,
    object: Option<IgnoredAny>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum FusionName {
    Rrf,
    Dbsf,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SampleName {
    Random,
}

/// The parameters of reciprocal rank fusion.
#[derive(Debug, Default, Deserialize)]
struct RankParameters {
    k: Option<u32>,
    weights: Option<Vec<f32>>,
}

impl From<RankParameters> for Fusion {
    fn from(RankParameters { k, weights }: RankParameters) -> Fusion {
        Fusion::ReciprocalRank { k: k.unwrap_or(RANK_CONSTANT_DEFAULT), weights: weights.unwrap_or_default() }
    }
}

/// Examples of wanted and unwanted points.
#[derive(Debug, Default, Deserialize)]
pub(super) struct RecommendInput {
    pub(super) positive: Option<OneOrMany<Example>>,
    pub(super) negative: Option<OneOrMany<Example>>,
    pub(super) strategy: Option<Strategy>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Strategy {
    #[default]
    AverageVector,
    BestScore,
    SumScores,
}

/// Pairs of examples and, for a discovery, a target.
#[derive(Debug, Default, Deserialize)]
pub(super) struct DiscoverInput {
    pub(super) target: Option<Example>,
    pub(super) context: Option<OneOrMany<ContextPair>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct ContextPair {
    positive: Example,
    negative: Example,
}

impl From<RecommendInput> for QueryInput {
    fn from(RecommendInput { positive, negative, strategy }: RecommendInput) -> QueryInput {
        let [positive, negative] =
            [positive, negative].map(|examples| examples.map_or_default(|examples| examples.0));
        let strategy = match strategy.unwrap_or_default() {
            Strategy::AverageVector => RecommendStrategy::AverageVector,
            Strategy::BestScore => RecommendStrategy::BestScore,
            Strategy::SumScores => RecommendStrategy::SumScores,
        };
        let kind = ExampleKind::Recommend(strategy, positive.len());
        QueryInput::Examples(ExampleQuery { kind, examples: [positive, negative].concat() })
    }
}

impl From<DiscoverInput> for QueryInput {
    fn from(DiscoverInput { target, context }: DiscoverInput) -> QueryInput {
        let kind = if target.is_some() { ExampleKind::Discovery } else { ExampleKind::Context };
        let pairs = context.map_or_default(|context| context.0);
        let pairs = pairs.into_iter().flat_map(|pair| [pair.positive, pair.negative]);
        QueryInput::Examples(ExampleQuery { kind, examples: target.into_iter().chain(pairs).collect() })
    }
}

impl QueryObject {
    /// Returns the query.
    ///
    /// # Errors
    /// A description for the client.
    fn query(self) -> Result<QueryInput, String> {
        match self {
            QueryObject { image: Some(_), .. } => Ok(QueryInput::Unsupported("The query by `image` is")),
            QueryObject { object: Some(_), .. } => Ok(QueryInput::Unsupported("The query by `object` is")),
            QueryObject { nearest: Some(example), mmr: Some(diversity), .. } => {
                Ok(QueryInput::Diverse(example, diversity))
            }
            QueryObject { nearest: Some(Example::Vector(vector)), .. } => Ok(QueryInput::Vector(vector)),
            QueryObject { nearest: Some(Example::Point(id)), .. } => Ok(QueryInput::Point(id)),
            QueryObject { nearest: Some(document), .. } => Ok(QueryInput::Document(document)),
            QueryObject { text: Some(text), model: None, .. } => Ok(QueryInput::Text(text.into())),
            QueryObject { text: Some(TextOrObject::Text(text)), model: Some(model), options, .. } => {
                let document = Document { text, model };
                Ok(match VectorJson::of_document(document, *options.unwrap_or_default(), TextRole::Query)? {
                    VectorJson::Vector(vector) => QueryInput::Vector(vector),
                    VectorJson::Document(document) => QueryInput::Document(Example::Document(document)),
                })
            }
            QueryObject { recommend: Some(input), .. } => match input.into() {
                QueryInput::Examples(query) if query.examples.is_empty() => Err(format!(
                    "{INVALID_BODY}[query.recommend: At least one positive or negative vector/id must be provided]"
                )),
                query => Ok(query),
            },
            QueryObject { relevance_feedback: Some(input), .. } => {
                Ok(QueryInput::Feedback(input.into_inner().into()))
            }
            QueryObject { discover: Some(input), .. } => Ok(input.into()),
            QueryObject { context, .. } if context.is_some() => {
                Ok(DiscoverInput { target: None, context }.into())
            }
            QueryObject { order_by: Some(order_by), .. } => Ok(QueryInput::OrderBy(order_by)),
            QueryObject { sample: Some(SampleName::Random), .. } => Ok(QueryInput::Sample),
            QueryObject { rrf: Some(parameters), .. } => Ok(QueryInput::Fusion(parameters.into())),
            QueryObject { fusion: Some(FusionName::Rrf), .. } => {
                Ok(QueryInput::Fusion(RankParameters::default().into()))
            }
            QueryObject { fusion: Some(FusionName::Dbsf), .. } => {
                Ok(QueryInput::Fusion(Fusion::DistributionBased))
            }
            QueryObject { formula: Some(formula), defaults, .. } => {
                Ok(QueryInput::Formula { formula, defaults })
            }
            QueryObject { indices: Some(indices), values: Some(values), .. } => {
                sparse_vector(indices, values).map(QueryInput::Vector)
            }
            _ => Err("data did not match any kind of query".to_owned()),
        }
    }
}

impl_deserialize! {
    QueryInput by deserialize_any, "a vector, a point ID, or an object with a kind of query";

    fn visit_u64<E: Error>(self, number: u64) -> Result<QueryInput, E> {
        Ok(QueryInput::Point(number.into()))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<QueryInput, E> {
        Ok(QueryInput::Point(PointId::from(text)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<QueryInput, A::Error> {
        read_list(list).map(QueryInput::Vector)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<QueryInput, A::Error> {
        let object = QueryObject::deserialize(MapAccessDeserializer::new(map))?;
        object.query().map_err(A::Error::custom)
    }
}

/// The vector of an older search, alone or with the name of the searched vector.
#[derive(Debug)]
pub(super) struct SearchedVector {
    pub(super) name: String,
    pub(super) vector: Vector,
}

#[derive(Deserialize)]
struct NamedVector {
    name: String,
    vector: Example,
}

impl_deserialize! {
    SearchedVector by deserialize_any, "a vector, or an object with the members `name` and `vector`";

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<SearchedVector, A::Error> {
        Ok(SearchedVector { name: String::new(), vector: read_list(list)? })
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<SearchedVector, A::Error> {
        let NamedVector { name, vector } = NamedVector::deserialize(MapAccessDeserializer::new(map))?;
        let Example::Vector(vector) = vector else {
            return Err(A::Error::custom("expected a vector"));
        };
        Ok(SearchedVector { name, vector })
    }
}
