//! Queries: the points that are nearest to a vector or to another point, all points, or points in the order of a field. Also contains the
//! older searches, which only differ in their form.
//!
//! A simple query is a single call of Flotilla's services. [`stage`] carries out all others, such as queries with prefetches.

mod candidate;
mod diversity;
mod examples;
mod formula;
mod fusion;
mod groups;
mod input;
mod matrix;
mod plan;
mod similarity;
mod stage;
mod vector_search;

use std::collections::VecDeque;

use bytes::Bytes;
use flotilla_model::limits::{EF_MAX, LIMIT_MAX, OVERSAMPLING_MAX, SEARCHES_MAX};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::{passed, v1};
use futures::FutureExt as _;
use futures::future::{BoxFuture, try_join_all};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use self::groups::WithLookup;
use self::input::{DiscoverInput, QueryInput, RecommendInput, SearchedVector};
pub(crate) use self::matrix::{matrix_offsets, matrix_pairs};
use self::stage::Stage;
use self::vector_search::LookupLocation;
use crate::answer::{Answer, ResultWriter};
use crate::backend::Backend;
use crate::call::{NoMisnamedFilter, NoShardKey, RestCall};
use crate::failure::Failure;
use crate::filter::{FilterJson, OneOrMany};
use crate::json_path::JsonPath;
use crate::list_memory::ListMemory;
use crate::pages::{ListOptions, PointList, RecordPages};
use crate::selection::{Selection, ShownPoint, WithPayload, WithVectors};
use crate::target::{TargetCollection, VectorField};

/// Number of calls for the queries of a batch that run at the same time.
const GROUPS_AT_ONCE: usize = 4;

/// A query, or a prefetch of one.
#[derive(Debug, Default, Deserialize)]
struct QueryRequest {
    query: Option<QueryInput>,
    prefetch: Option<OneOrMany<QueryRequest>>,
    using: Option<String>,
    lookup_from: Option<LookupLocation>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "filters", alias = "query_filter")]
    _misnamed_filter: NoMisnamedFilter,
    #[serde(alias = "search_params")]
    params: Option<SearchParams>,
    score_threshold: Option<f32>,
    #[serde(alias = "top")]
    limit: Option<usize>,
    offset: Option<usize>,
    #[serde(alias = "with_payloads")]
    with_payload: Option<WithPayload>,
    #[serde(alias = "with_vectors")]
    with_vector: Option<WithVectors>,
    /// Only for a result with groups. Then `limit` is their number.
    group_by: Option<JsonPath>,
    group_size: Option<u32>,
    with_lookup: Option<WithLookup>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// Parameters of a search. All others are hints for Qdrant's index.
#[derive(Debug, Default, Deserialize)]
struct SearchParams {
    hnsw_ef: Option<u32>,
    exact: Option<bool>,
    quantization: Option<QuantizationParams>,
    idf: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
struct QuantizationParams {
    oversampling: Option<f32>,
}

/// An older search.
#[derive(Debug, Deserialize)]
struct SearchRequest {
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
struct RecommendRequest {
    #[serde(flatten)]
    examples: RecommendInput,
    #[serde(flatten)]
    query: QueryRequest,
}

/// An older discovery or context search.
#[derive(Debug, Deserialize)]
struct DiscoverRequest {
    #[serde(flatten)]
    examples: DiscoverInput,
    #[serde(flatten)]
    query: QueryRequest,
}

#[derive(Debug, Deserialize)]
struct BatchRequest<T> {
    searches: OneOrMany<T>,
}

/// How to answer a query.
enum QueryPlan<'a> {
    /// Without a search: the result is empty.
    Empty,
    Search(Box<v1::SearchRequest>, VectorField<'a>, Selection),
    /// Points by id or by the value of a field. All have the same score.
    List(Box<v1::ScanRequest>, ListOptions, Selection),
    /// Needs several calls.
    Staged(Box<Stage<'a>>, Selection),
}

/// The form of the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResultForm {
    /// `{"points": [...]}`.
    Object,
    /// `[...]`, for older searches.
    List,
}

pub(crate) async fn query(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: QueryRequest = call.json().await?;
    answer(&call, request.plan(&collection)?, ResultForm::Object).await
}

pub(crate) async fn query_batch(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: BatchRequest<QueryRequest> = call.json().await?;
    run_batch(call.backend, collection, request.searches.0, ResultForm::Object).await
}

pub(crate) async fn query_groups(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: QueryRequest = call.json().await?;
    groups::answer(&call.backend, &collection, request).await
}

pub(crate) async fn search(call: RestCall) -> Result<Answer, Failure> {
    older_query::<SearchRequest>(call).await
}

pub(crate) async fn search_batch(call: RestCall) -> Result<Answer, Failure> {
    older_batch::<SearchRequest>(call).await
}

pub(crate) async fn search_groups(call: RestCall) -> Result<Answer, Failure> {
    older_groups::<SearchRequest>(call).await
}

pub(crate) async fn recommend(call: RestCall) -> Result<Answer, Failure> {
    older_query::<RecommendRequest>(call).await
}

pub(crate) async fn recommend_batch(call: RestCall) -> Result<Answer, Failure> {
    older_batch::<RecommendRequest>(call).await
}

pub(crate) async fn recommend_groups(call: RestCall) -> Result<Answer, Failure> {
    older_groups::<RecommendRequest>(call).await
}

pub(crate) async fn discover(call: RestCall) -> Result<Answer, Failure> {
    older_query::<DiscoverRequest>(call).await
}

pub(crate) async fn discover_batch(call: RestCall) -> Result<Answer, Failure> {
    older_batch::<DiscoverRequest>(call).await
}

/// Reads and plans a query. Does not run it.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn check_body(json: &[u8], collection: &TargetCollection) -> Result<(), Failure> {
    serde_json::from_slice::<QueryRequest>(json)?.plan(collection).map(drop)
}

/// Answers an older request. Its result is a list.
async fn older_query<T: DeserializeOwned + Into<QueryRequest>>(
    mut call: RestCall,
) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: QueryRequest = call.json::<T>().await?.into();
    answer(&call, request.plan(&collection)?, ResultForm::List).await
}

async fn older_batch<T: DeserializeOwned + Into<QueryRequest>>(
    mut call: RestCall,
) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: BatchRequest<T> = call.json().await?;
    let queries = request.searches.0.into_iter().map(T::into).collect();
    run_batch(call.backend, collection, queries, ResultForm::List).await
}

async fn older_groups<T: DeserializeOwned + Into<QueryRequest>>(
    mut call: RestCall,
) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: QueryRequest = call.json::<T>().await?.into();
    groups::answer(&call.backend, &collection, request).await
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

/// Requests the selected parts of the hits.
fn with_selected_parts(
    request: v1::SearchRequest,
    selection: &Selection,
) -> Result<v1::SearchRequest, Failure> {
    let (with_payload, fields) = selection.payload_request()?;
    Ok(v1::SearchRequest { with_payload, fields, with_vectors: selection.needs_vectors(), ..request })
}

impl SearchParams {
    fn apply(self, field: VectorField<'_>, request: &mut v1::SearchRequest) -> Result<(), Failure> {
        if self.idf.is_some() {
            return Err(Failure::unsupported("The parameter `idf` is"));
        }
        if self.hnsw_ef == Some(0) {
            return Err(Failure::invalid("params.hnsw_ef", "value 0 invalid, must be 1 or larger"));
        }
        request.ef = self.hnsw_ef.unwrap_or(0).min(EF_MAX);
        request.exact = self.exact.unwrap_or(false);
        let has_codes = field.spec.index.quantization().is_some() && !request.exact;
        let oversampling = self.quantization.and_then(|quantization| quantization.oversampling);
        request.oversampling =
            oversampling.filter(|_| has_codes).map(|times| times.clamp(1.0, OVERSAMPLING_MAX));
        Ok(())
    }
}

/// The result of a query.
enum QueryResult {
    /// The JSON text.
    Text(Vec<u8>),
    /// Points that are read while the response is sent.
    List(Box<PointList>),
}

impl QueryResult {
    async fn answer(self) -> Result<Answer, Failure> {
        match self {
            QueryResult::Text(json) => Ok(Answer::of_text(json)),
            QueryResult::List(points) => points.answer().await,
        }
    }

    async fn write(self, writer: &mut ResultWriter) -> Result<(), Failure> {
        match self {
            QueryResult::Text(json) => writer.write(json.into()).await,
            QueryResult::List(points) => points.write(writer).await,
        }
    }
}

/// Answers a call with one query.
async fn answer(call: &RestCall, plan: QueryPlan<'_>, form: ResultForm) -> Result<Answer, Failure> {
    match (plan, call.encode_hits) {
        (QueryPlan::Search(request, field, selection), Some(encode)) => {
            let mut hits = call.backend.search(*request).await?.hits;
            hits.iter_mut().for_each(|hit| hit.score = field.convert_score(hit.score));
            let bytes = hits.iter().map(|hit| hit.record.len()).sum();
            RequestAccount::compute(bytes, || encode(&hits, &selection)).await.map(Answer::Encoded)
        }
        (plan, _) => run(&call.backend, plan, form).await?.answer().await,
    }
}

/// Runs one query.
async fn run(backend: &Backend, plan: QueryPlan<'_>, form: ResultForm) -> Result<QueryResult, Failure> {
    Ok(QueryResult::Text(match plan {
        QueryPlan::Empty => <[&str; 2]>::from(form.brackets()).concat().into_bytes(),
        QueryPlan::Search(request, field, selection) => {
            search_json(backend.search(*request).await?, field, &selection, form)?
        }
        QueryPlan::List(scan, options, selection) => {
            let options = ListOptions { is_bare: form == ResultForm::List, ..options };
            let pages = RecordPages::new(backend.clone(), *scan);
            return Ok(QueryResult::List(Box::new(PointList::new(pages, selection, options))));
        }
        QueryPlan::Staged(stage, selection) => {
            hits_json(&stage.hits(backend, &selection).await?, &selection, form)?
        }
    }))
}

/// Runs a list of queries. Checks all of them first.
async fn run_batch(
    backend: Backend,
    collection: TargetCollection,
    queries: Vec<QueryRequest>,
    form: ResultForm,
) -> Result<Answer, Failure> {
    Answer::written(move |mut writer| async move {
        write_results(&backend, &collection, queries, form, &mut writer).await
    })
    .await
}

async fn write_results(
    backend: &Backend,
    collection: &TargetCollection,
    queries: Vec<QueryRequest>,
    form: ResultForm,
    writer: &mut ResultWriter,
) -> Result<(), Failure> {
    let plans: Vec<QueryPlan<'_>> = {
        // The queries share one limit.
        let _memory = ListMemory::limit();
        queries.into_iter().map(|query| query.plan(collection)).collect::<Result<_, Failure>>()?
    };
    let mut groups = split_queries(plans).into_iter();
    let mut separator = "[";
    while !groups.as_slice().is_empty() {
        // All of these searches end before the first result is written. Otherwise they would keep their permits while a slow client
        // reads, and the searches of other clients would wait.
        let mut running: Vec<BoxFuture<'_, Result<Vec<QueryResult>, Failure>>> = Vec::new();
        for group in groups.by_ref().take(GROUPS_AT_ONCE) {
            running.push(run_group(backend, group, form).boxed());
        }
        for result in try_join_all(running).await?.into_iter().flatten() {
            writer.write(Bytes::from_static(separator.as_bytes())).await?;
            result.write(writer).await?;
            separator = ",";
        }
    }
    let end = if separator == "[" { "[]" } else { "]" };
    writer.write(Bytes::from_static(end.as_bytes())).await
}

/// Runs a group of queries, with one call for all simple searches.
async fn run_group(
    backend: &Backend,
    plans: Vec<QueryPlan<'_>>,
    form: ResultForm,
) -> Result<Vec<QueryResult>, Failure> {
    let mut responses = VecDeque::new();
    if plans.len() > 1 {
        let mut searches = Vec::with_capacity(plans.len());
        for plan in &plans {
            if let QueryPlan::Search(request, ..) = plan {
                searches.push(v1::SearchRequest::clone(request));
            }
        }
        responses.extend(backend.search_batch(v1::SearchBatchRequest { searches }).await?.responses);
    }
    let mut results = Vec::with_capacity(plans.len());
    for plan in plans {
        results.push(match (plan, responses.pop_front()) {
            (QueryPlan::Search(_, field, selection), Some(response)) => {
                QueryResult::Text(search_json(response, field, &selection, form)?)
            }
            (plan, _) => run(backend, plan, form).await?,
        });
    }
    Ok(results)
}

/// Splits the queries of a batch into groups. Each group contains simple searches that the router accepts in one call, or one other query.
fn split_queries(plans: Vec<QueryPlan<'_>>) -> Vec<Vec<QueryPlan<'_>>> {
    let (mut groups, mut hits): (Vec<Vec<QueryPlan<'_>>>, u32) = (Vec::new(), 0);
    for plan in plans {
        let limit = match &plan {
            QueryPlan::Search(request, ..) => request.limit.unwrap_or(0),
            QueryPlan::Empty | QueryPlan::List(..) | QueryPlan::Staged(..) => u32::MAX,
        };
        hits = hits.saturating_add(limit);
        match groups.last_mut() {
            Some(group) if group.len() < SEARCHES_MAX && hits <= LIMIT_MAX => group.push(plan),
            _ => {
                hits = limit;
                groups.push(vec![plan]);
            }
        }
    }
    groups
}

fn search_json(
    mut response: passed::SearchResponse,
    field: VectorField<'_>,
    selection: &Selection,
    form: ResultForm,
) -> Result<Vec<u8>, Failure> {
    response.hits.iter_mut().for_each(|hit| hit.score = field.convert_score(hit.score));
    hits_json(&response.hits, selection, form)
}

/// Returns the JSON text of hits with converted scores.
fn hits_json(hits: &[passed::Hit], selection: &Selection, form: ResultForm) -> Result<Vec<u8>, Failure> {
    let (start, end) = form.brackets();
    let mut json = Vec::from(start);
    // A decoded payload can take much more memory than its text, so only one exists at a time.
    for (n, hit) in hits.iter().enumerate() {
        json.extend((n > 0).then_some(b','));
        serde_json::to_writer(&mut json, &shown_hit(hit, selection)?).map_err(Failure::internal)?;
    }
    json.extend_from_slice(end.as_bytes());
    Ok(json)
}

fn shown_hit<'a>(hit: &passed::Hit, selection: &'a Selection) -> Result<ShownPoint<'a>, Failure> {
    let mut point = selection.point(&hit.record)?;
    point.score = Some(hit.score);
    Ok(point)
}

impl ResultForm {
    /// Returns the JSON text before and after the points.
    fn brackets(self) -> (&'static str, &'static str) {
        match self {
            ResultForm::List => ("[", "]"),
            ResultForm::Object => ("{\"points\":[", "]}"),
        }
    }
}

#[cfg(test)]
mod tests;
