//! The bodies of queries, and of the older searches, which only differ in their form.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_model::filter::Filter;
use flotilla_model::schema::CollectionSpec;
use serde::Deserialize;

use super::examples::LookupLocation;
use super::input::{DiscoverInput, QueryInput, RecommendInput, SearchedVector};
use crate::backend::Backend;
use crate::call::{NoMisnamedFilter, NoShardKey};
use crate::failure::{Failure, at_least, in_range};
use crate::filter::{FilterJson, OneOrMany};
use crate::json_path::JsonPath;
use crate::selection::{WithPayload, WithVectors};
use crate::target::TargetCollection;
use crate::text_or_object::TextOrObject;

/// A query, or a prefetch of one.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct QueryRequest {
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

impl QueryRequest {
    /// Checks the members of this query that do not depend on the collection, but not its prefetches.
    pub(super) fn check(&self) -> Result<(), Failure> {
        // The path has the form of Qdrant's errors.
        at_least("internal.limit", self.limit.unwrap_or(1), 1)?;
        self.params.as_ref().map_or(Ok(()), SearchParams::check)?;
        let reason = match &self.query {
            None if !self.prefetches().is_empty() => {
                "A query is needed to merge the prefetches. Can't have prefetches without defining a query."
            }
            None if self.score_threshold.is_some() => {
                "A query is needed to use the score_threshold. Can't have score_threshold without defining a query."
            }
            Some(QueryInput::OrderBy(_)) if self.score_threshold.is_some() => {
                "Can't use score_threshold with an order_by query."
            }
            Some(QueryInput::Fusion(_)) if self.using.as_ref().is_some_and(|name| !name.is_empty()) => {
                "Fusion queries cannot be combined with the 'using' field."
            }
            _ => return Ok(()),
        };
        Err(Failure::bad_request(reason))
    }

    pub(super) fn prefetches(&self) -> &[QueryRequest] {
        self.prefetch.as_ref().map_or(&[], |prefetches| &prefetches.0)
    }

    /// Calls `visit` with this query and with its prefetches on all levels.
    pub(super) fn visit<'a>(&'a self, visit: &mut impl FnMut(&'a QueryRequest)) {
        visit(self);
        self.prefetches().iter().for_each(|prefetch| prefetch.visit(visit));
    }

    /// Completes an older request. Its `lookup_from` defaults to the vector without a name, not to `using`.
    fn with_examples(mut self, examples: QueryInput) -> QueryRequest {
        if let Some(lookup) = &mut self.lookup_from {
            lookup.vector.get_or_insert_default();
        }
        QueryRequest { query: Some(examples), ..self }
    }
}

/// Checks that each collection in `lookup_from` exists, also if a query reads no point from it.
pub(super) async fn check_lookups(backend: &Backend, queries: &[QueryRequest]) -> Result<(), Failure> {
    let mut names: BTreeSet<&String> = BTreeSet::new();
    for query in queries {
        query.visit(&mut |part| names.extend(part.lookup_from.as_ref().map(|lookup| &lookup.collection)));
    }
    for name in names {
        TargetCollection::open_lookup(backend, name).await?;
    }
    Ok(())
}

/// Parameters of a search. All others are hints for Qdrant's index.
#[derive(Debug, Default, Deserialize)]
pub(super) struct SearchParams {
    pub(super) hnsw_ef: Option<u32>,
    pub(super) exact: Option<bool>,
    pub(super) quantization: Option<QuantizationParams>,
    pub(super) idf: Option<Box<IdfScope>>,
    acorn: Option<AcornParams>,
}

#[derive(Debug, Deserialize)]
struct AcornParams {
    max_selectivity: Option<f32>,
}

impl SearchParams {
    fn check(&self) -> Result<(), Failure> {
        at_least("params.hnsw_ef", self.hnsw_ef.unwrap_or(1), 1)?;
        if let Some(QuantizationParams { oversampling: Some(times) }) = self.quantization {
            at_least("params.quantization.oversampling", times, 1.0)?;
        }
        if let Some(AcornParams { max_selectivity: Some(share) }) = self.acorn {
            in_range("params.acorn.max_selectivity", share, 0.0, 1.0)?;
        }
        Ok(())
    }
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
    pub(super) fn into_filter(self, spec: &CollectionSpec) -> Result<Option<Arc<Filter>>, Failure> {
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
pub(crate) struct SearchRequest {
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
pub(crate) struct RecommendRequest {
    #[serde(flatten)]
    examples: RecommendInput,
    #[serde(flatten)]
    query: QueryRequest,
}

/// An older discovery or context search.
#[derive(Debug, Deserialize)]
pub(crate) struct DiscoverRequest {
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
        query.with_examples(examples.into())
    }
}

impl From<DiscoverRequest> for QueryRequest {
    fn from(DiscoverRequest { examples, query }: DiscoverRequest) -> QueryRequest {
        query.with_examples(examples.into())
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
