//! The bodies of queries, and of the older searches, which only differ in their form.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_model::filter::Filter;
use flotilla_model::schema::CollectionSpec;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::examples::{Example, LookupLocation};
use super::input::{ContextPair, DiscoverInput, QueryInput, RecommendInput, SearchedVector, Strategy};
use crate::backend::Backend;
use crate::call::{NoMisnamedFilter, NoShardKey, ReceivedBody};
use crate::failure::{Failure, at_least, in_range};
use crate::filter::{FilterJson, OneOrMany};
use crate::json_path::JsonPath;
use crate::list_encoder::ListForm;
use crate::selection::{WithPayload, WithVectors};
use crate::target::TargetCollection;
use crate::text_or_object::TextOrObject;

pub(crate) const QUERY: QuerySyntax = QuerySyntax::of::<QueryRequest>(ListForm::Query);
pub(crate) const SEARCH: QuerySyntax = QuerySyntax::of::<SearchRequest>(ListForm::Search);
pub(crate) const RECOMMEND: QuerySyntax = QuerySyntax::of::<RecommendRequest>(ListForm::Search);
pub(crate) const DISCOVER: QuerySyntax = QuerySyntax::of::<DiscoverRequest>(ListForm::Search);

/// All differences between the endpoints for queries and those for the older searches.
pub(crate) struct QuerySyntax {
    pub(super) parse: fn(ReceivedBody) -> Result<QueryRequest, Failure>,
    pub(super) parse_batch: fn(ReceivedBody) -> Result<Vec<QueryRequest>, Failure>,
    pub(super) form: ListForm,
}

impl QuerySyntax {
    const fn of<T: DeserializeOwned + Into<QueryRequest>>(form: ListForm) -> QuerySyntax {
        QuerySyntax {
            parse: |body| body.parse().map(T::into),
            parse_batch: |body| {
                let BatchRequest { searches } = body.parse()?;
                Ok(searches.0.into_iter().map(T::into).collect())
            },
            form,
        }
    }
}

/// Defines a body with its own members and those of all queries. An older request also gets its conversion
/// to a query. `serde(flatten)` would buffer the body, and compile each nested type for a further
/// deserializer.
macro_rules! query_body {
    ($(#[$attribute:meta])* $name:ident { $($own:tt)* } $(=> |$body:ident| { $($converted:tt)* })?) => {
        $(#[$attribute])*
        #[derive(Debug, Deserialize)]
        pub(crate) struct $name {
            $($own)*
            pub(super) filter: Option<FilterJson>,
            #[serde(default, rename = "filters", alias = "query_filter")]
            pub(super) _misnamed_filter: NoMisnamedFilter,
            #[serde(alias = "search_params")]
            pub(super) params: Option<SearchParams>,
            pub(super) score_threshold: Option<f32>,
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

        $(impl From<$name> for QueryRequest {
            fn from($body: $name) -> QueryRequest {
                QueryRequest {
                    $($converted)*
                    filter: $body.filter,
                    params: $body.params,
                    score_threshold: $body.score_threshold,
                    offset: $body.offset,
                    with_payload: $body.with_payload,
                    with_vector: $body.with_vector,
                    group_by: $body.group_by,
                    group_size: $body.group_size,
                    with_lookup: $body.with_lookup,
                    ..QueryRequest::default()
                }
            }
        })?
    };
}

query_body! {
    /// A query, or a prefetch of one.
    #[derive(Default)]
    QueryRequest {
        pub(super) query: Option<QueryInput>,
        pub(super) prefetch: Option<OneOrMany<QueryRequest>>,
        pub(super) using: Option<String>,
        pub(super) lookup_from: Option<LookupLocation>,
        #[serde(alias = "top")]
        pub(super) limit: Option<usize>,
    }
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

query_body! {
    /// An older search.
    SearchRequest {
        vector: SearchedVector,
        #[serde(alias = "top")]
        limit: usize,
    } => |body| {
        query: Some(QueryInput::Vector(body.vector.vector)),
        using: Some(body.vector.name),
        limit: Some(body.limit),
    }
}

query_body! {
    /// An older recommendation.
    RecommendRequest {
        positive: Option<OneOrMany<Example>>,
        negative: Option<OneOrMany<Example>>,
        strategy: Option<Strategy>,
        prefetch: Option<OneOrMany<QueryRequest>>,
        using: Option<String>,
        lookup_from: Option<LookupLocation>,
        #[serde(alias = "top")]
        limit: Option<usize>,
    } => |body| {
        query: Some(
            RecommendInput { positive: body.positive, negative: body.negative, strategy: body.strategy }
                .into()
        ),
        prefetch: body.prefetch,
        using: body.using,
        lookup_from: body.lookup_from.map(older_lookup),
        limit: body.limit,
    }
}

query_body! {
    /// An older discovery or context search.
    DiscoverRequest {
        target: Option<Example>,
        context: Option<OneOrMany<ContextPair>>,
        prefetch: Option<OneOrMany<QueryRequest>>,
        using: Option<String>,
        lookup_from: Option<LookupLocation>,
        #[serde(alias = "top")]
        limit: Option<usize>,
    } => |body| {
        query: Some(DiscoverInput { target: body.target, context: body.context }.into()),
        prefetch: body.prefetch,
        using: body.using,
        lookup_from: body.lookup_from.map(older_lookup),
        limit: body.limit,
    }
}

/// In an older request, `lookup_from` defaults to the vector without a name, not to `using`.
fn older_lookup(mut lookup: LookupLocation) -> LookupLocation {
    lookup.vector.get_or_insert_default();
    lookup
}

#[derive(Debug, Deserialize)]
struct BatchRequest<T> {
    searches: OneOrMany<T>,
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
