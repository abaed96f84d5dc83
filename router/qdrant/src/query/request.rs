//! The bodies of queries, and of the older searches, which only differ in their form.

use flotilla_model::schema::CollectionSpec;
use flotilla_proto::v1;
use serde::Deserialize;

use super::examples::LookupLocation;
use super::input::{DiscoverInput, QueryInput, RecommendInput, SearchedVector};
use crate::call::{NoMisnamedFilter, NoShardKey};
use crate::failure::Failure;
use crate::filter::{FilterJson, OneOrMany};
use crate::json_path::JsonPath;
use crate::selection::{WithPayload, WithVectors};
use crate::text_or_object::TextOrObject;

/// A query, or a prefetch of one.
#[derive(Debug, Default, Deserialize)]
pub(super) struct QueryRequest {
    pub(super) query: Option<QueryInput>,
    pub(super) prefetch: Option<OneOrMany<QueryRequest>>,
    pub(super) using: Option<String>,
    pub(super) lookup_from: Option<LookupLocation>,
    pub(super) filter: Option<FilterJson>,
    #[serde(default, rename = "filters", alias = "query_filter")]
    pub(super) _misnamed_filter: NoMisnamedFilter,
    #[serde(alias = "search_params")]
    pub(super) params: Option<SearchParams>,
    pub(super) score_threshold: Option<f32>,
    #[serde(alias = "top")]
    pub(super) limit: Option<usize>,
    pub(super) offset: Option<usize>,
    #[serde(alias = "with_payloads")]
    pub(super) with_payload: Option<WithPayload>,
    #[serde(alias = "with_vectors")]
    pub(super) with_vector: Option<WithVectors>,
    /// Only for a result with groups. Then `limit` is their number.
    pub(super) group_by: Option<JsonPath>,
    pub(super) group_size: Option<u32>,
    pub(super) with_lookup: Option<WithLookup>,
    #[serde(default, rename = "shard_key")]
    pub(super) _shard_key: NoShardKey,
}

/// Parameters of a search. All others are hints for Qdrant's index.
#[derive(Debug, Default, Deserialize)]
pub(super) struct SearchParams {
    pub(super) hnsw_ef: Option<u32>,
    pub(super) exact: Option<bool>,
    pub(super) quantization: Option<QuantizationParams>,
    pub(super) idf: Option<Box<IdfScope>>,
}

/// The points that count for the weights of terms: `global`, or those that match a filter.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct IdfScope(TextOrObject<IdfCorpus>);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdfCorpus {
    corpus: Option<FilterJson>,
}

impl IdfScope {
    /// Returns `None` if all points count.
    pub(super) fn into_filter(self, spec: &CollectionSpec) -> Result<Option<v1::Filter>, Failure> {
        match self.0 {
            TextOrObject::Object(IdfCorpus { corpus }) => corpus.unwrap_or_default().convert(spec),
            TextOrObject::Text(name) if name == "global" => Ok(None),
            TextOrObject::Text(name) => Err(Failure::invalid(
                "params.idf",
                format!("value {name:?} invalid, must be `global` or a corpus"),
            )),
        }
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct QuantizationParams {
    pub(super) oversampling: Option<f32>,
}

/// An older search.
#[derive(Debug, Deserialize)]
pub(super) struct SearchRequest {
    vector: SearchedVector,
    filter: Option<FilterJson>,
    #[serde(default, rename = "filters", alias = "query_filter")]
    _misnamed_filter: NoMisnamedFilter,
    #[serde(alias = "search_params")]
    params: Option<SearchParams>,
    score_threshold: Option<f32>,
    #[serde(alias = "top")]
    limit: usize,
    offset: Option<usize>,
    #[serde(alias = "with_payloads")]
    with_payload: Option<WithPayload>,
    #[serde(alias = "with_vectors")]
    with_vector: Option<WithVectors>,
    group_by: Option<JsonPath>,
    group_size: Option<u32>,
    with_lookup: Option<WithLookup>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// An older recommendation.
#[derive(Debug, Deserialize)]
pub(super) struct RecommendRequest {
    #[serde(flatten)]
    examples: RecommendInput,
    #[serde(flatten)]
    query: QueryRequest,
}

/// An older discovery or context search.
#[derive(Debug, Deserialize)]
pub(super) struct DiscoverRequest {
    #[serde(flatten)]
    examples: DiscoverInput,
    #[serde(flatten)]
    query: QueryRequest,
}

#[derive(Debug, Deserialize)]
pub(super) struct BatchRequest<T> {
    pub(super) searches: OneOrMany<T>,
}

impl From<SearchRequest> for QueryRequest {
    fn from(search: SearchRequest) -> QueryRequest {
        QueryRequest {
            query: Some(QueryInput::Vector(search.vector.vector)),
            using: Some(search.vector.name),
            filter: search.filter,
            params: search.params,
            score_threshold: search.score_threshold,
            limit: Some(search.limit),
            offset: search.offset,
            with_payload: search.with_payload,
            with_vector: search.with_vector,
            group_by: search.group_by,
            group_size: search.group_size,
            with_lookup: search.with_lookup,
            ..QueryRequest::default()
        }
    }
}

impl From<RecommendRequest> for QueryRequest {
    fn from(RecommendRequest { examples, query }: RecommendRequest) -> QueryRequest {
        QueryRequest { query: Some(examples.into()), ..query }
    }
}

impl From<DiscoverRequest> for QueryRequest {
    fn from(DiscoverRequest { examples, query }: DiscoverRequest) -> QueryRequest {
        QueryRequest { query: Some(examples.into()), ..query }
    }
}

/// Another collection, in which the value of each group is the id of a point.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum WithLookup {
    Collection(String),
    Parts {
        collection: String,
        with_payload: Option<WithPayload>,
        #[serde(alias = "with_vector")]
        with_vectors: Option<WithVectors>,
    },
}
