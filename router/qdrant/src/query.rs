//! Queries, and the older searches. The adapter only [translates](translate) them to Flotilla's query tree,
//! and converts the scores of the result to the form that they have in Qdrant.

mod admission;
mod document_examples;
mod examples;
mod feedback;
mod formula;
mod groups;
mod input;
mod matrix;
mod plan;
mod reader;
pub(crate) mod request;
mod stage;
mod text;
mod translate;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::limits::{LIMIT_MAX, SEARCHES_MAX};
use flotilla_port::schedule;
use flotilla_proto::{passed, v1};
use futures::FutureExt as _;
use futures::future::{BoxFuture, try_join_all};

use self::document_examples::embed_documents;
pub(crate) use self::matrix::{matrix_offsets, matrix_pairs};
use self::plan::{PlannedCall, QueryPlan, page_of_all_matches, run_query};
use self::reader::RecordReader;
use self::request::{QueryRequest, QuerySyntax, check_lookups};
use crate::answer::{Answer, ResultWriter};
use crate::call::RestCall;
use crate::failure::Failure;
use crate::list_encoder::ListFormat;
use crate::pages::{PointList, RecordPages};
use crate::selection::Selection;
use crate::target::TargetCollection;

/// Number of calls for the queries of a batch that run at the same time.
const GROUPS_AT_ONCE: usize = 4;

/// Answers a call with one query.
pub(crate) async fn single(mut call: RestCall, syntax: &QuerySyntax) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let mut request = (syntax.parse)(call.body().await?)?;
    prepare(&call, &collection, std::slice::from_mut(&mut request)).await?;
    let reader = RecordReader { backend: &call.backend, collection: &collection };
    let format = call.list_format(syntax.form);
    run(reader, request.plan(&collection)?, format).await?.answer(format).await
}

pub(crate) async fn groups(mut call: RestCall, syntax: &QuerySyntax) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request = (syntax.parse)(call.body().await?)?;
    groups::answer(&call, &collection, request).await
}

/// Checks the queries of a request, and computes the vectors of their documents.
async fn prepare(
    call: &RestCall,
    collection: &TargetCollection,
    queries: &mut [QueryRequest],
) -> Result<(), Failure> {
    admission::admit(call, collection, queries).await?;
    check_lookups(&call.backend, queries).await?;
    embed_documents(call, collection, queries).await
}

/// Reads and plans a query. Does not run it.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn check_body(json: &[u8], collection: &TargetCollection) -> Result<(), Failure> {
    serde_json::from_slice::<QueryRequest>(json)?.plan(collection).map(drop)
}

/// The result of a query.
enum QueryResult {
    /// Hits with the scores of Qdrant.
    Hits(Vec<passed::Hit>, Selection),
    /// Points that are read while the response is sent.
    List(Box<PointList>),
}

impl QueryResult {
    async fn write(self, format: ListFormat, writer: &mut ResultWriter) -> Result<(), Failure> {
        match self {
            QueryResult::Hits(hits, selection) => {
                writer.write(format.encode(&hits, &selection)?.into()).await
            }
            QueryResult::List(points) => points.write(writer).await,
        }
    }

    async fn answer(self, format: ListFormat) -> Result<Answer, Failure> {
        match self {
            QueryResult::Hits(hits, selection) => {
                if format.messages.is_some() {
                    schedule::process(hits.iter().map(|hit| hit.record.len()).sum(), || ()).await;
                }
                format.encode(&hits, &selection).map(Answer::Whole)
            }
            QueryResult::List(points) => points.answer().await,
        }
    }
}

/// Runs one query.
async fn run(
    reader: RecordReader<'_>,
    plan: QueryPlan<'_>,
    format: ListFormat,
) -> Result<QueryResult, Failure> {
    let QueryPlan { call, scores, selection } = plan;
    let mut hits = match call {
        PlannedCall::None => Vec::new(),
        PlannedCall::Search(request) => reader.backend.search(request).await?.hits,
        PlannedCall::Query(stage, offset) => {
            Box::pin(run_query(reader, *stage, v1::query_request::Page::Offset(offset), &selection))
                .await?
                .hits
        }
        PlannedCall::AllMatches(stage, page) => {
            Box::pin(page_of_all_matches(reader, *stage, page, &selection)).await?
        }
        PlannedCall::List(scan, options) => {
            let pages = RecordPages::new(reader.backend.clone(), *scan);
            return Ok(QueryResult::List(Box::new(PointList { pages, selection, options, format })));
        }
    };
    scores.convert_hits(&mut hits);
    Ok(QueryResult::Hits(hits, selection))
}

/// Runs a list of queries. Checks all of them first.
pub(crate) async fn batch(mut call: RestCall, syntax: &QuerySyntax) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let mut queries = (syntax.parse_batch)(call.body().await?)?;
    prepare(&call, &collection, &mut queries).await?;
    let format = call.list_format(syntax.form);
    let backend = call.backend;
    if let Some(encoder) = format.messages {
        let mut batch =
            Batch::new(RecordReader { backend: &backend, collection: &collection }, queries, format)?;
        let mut response = Vec::new();
        while let Some(results) = batch.next_results().await? {
            for result in results {
                (encoder.add_to_batch)(result.answer(format).await?.into_result().await?, &mut response)?;
            }
        }
        return Ok(Answer::Whole(response));
    }
    Answer::written(move |mut writer| async move {
        let mut batch =
            Batch::new(RecordReader { backend: &backend, collection: &collection }, queries, format)?;
        let mut separator = "[";
        while let Some(results) = batch.next_results().await? {
            for result in results {
                writer.write(Bytes::from_static(separator.as_bytes())).await?;
                result.write(format, &mut writer).await?;
                separator = ",";
            }
        }
        let end = if separator == "[" { "[]" } else { "]" };
        writer.write(Bytes::from_static(end.as_bytes())).await
    })
    .await
}

/// The queries of a batch that have not run yet.
struct Batch<'a> {
    reader: RecordReader<'a>,
    groups: std::vec::IntoIter<Vec<QueryPlan<'a>>>,
    format: ListFormat,
}

impl<'a> Batch<'a> {
    fn new(
        reader: RecordReader<'a>,
        queries: Vec<QueryRequest>,
        format: ListFormat,
    ) -> Result<Batch<'a>, Failure> {
        let plans = queries
            .into_iter()
            .inspect(|_| meter::charge(500))
            .map(|query| query.plan(reader.collection))
            .collect::<Result<_, Failure>>()?;
        Ok(Batch { reader, groups: split_queries(plans).into_iter(), format })
    }

    /// Runs the next queries. All of them end before their first result is written. Otherwise they would keep
    /// their permits while a slow client reads, and the searches of other clients would wait.
    async fn next_results(&mut self) -> Result<Option<Vec<QueryResult>>, Failure> {
        let mut running: Vec<BoxFuture<'_, Result<Vec<QueryResult>, Failure>>> = Vec::new();
        for group in self.groups.by_ref().take(GROUPS_AT_ONCE) {
            running.push(run_group(self.reader, group, self.format).boxed());
        }
        if running.is_empty() {
            return Ok(None);
        }
        Ok(Some(try_join_all(running).await?.into_iter().flatten().collect()))
    }
}

/// Runs a group of queries, with one call for all simple searches.
async fn run_group(
    reader: RecordReader<'_>,
    mut plans: Vec<QueryPlan<'_>>,
    format: ListFormat,
) -> Result<Vec<QueryResult>, Failure> {
    if plans.len() == 1 {
        return Ok(vec![run(reader, plans.remove(0), format).await?]);
    }
    let mut searches = Vec::with_capacity(plans.len());
    for plan in &mut plans {
        if let PlannedCall::Search(request) = &mut plan.call {
            searches.push(std::mem::take(request));
        }
    }
    let responses = reader.backend.search_batch(searches).await?.responses;
    let results = plans.into_iter().zip(responses).map(|(plan, mut response)| {
        for text in response.coverage.unwrap_or_default().warnings {
            reader.backend.warn(&text);
        }
        plan.scores.convert_hits(&mut response.hits);
        QueryResult::Hits(response.hits, plan.selection)
    });
    Ok(results.collect())
}

/// Splits the queries of a batch into groups. Each group contains simple searches that the router accepts in
/// one call, or one other query.
fn split_queries(plans: Vec<QueryPlan<'_>>) -> Vec<Vec<QueryPlan<'_>>> {
    let mut groups: Vec<Vec<QueryPlan<'_>>> = Vec::new();
    let mut hits: u32 = 0;
    for plan in plans {
        let limit = match &plan.call {
            PlannedCall::Search(request) => request.options.limit.unwrap_or(0),
            _ => u32::MAX,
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

#[cfg(test)]
mod tests;
