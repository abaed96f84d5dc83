//! Several searches in one call.
//!
//! Each search is a [step](crate::request::steps) of the call, with the caller's rights and its own permits
//! and metrics. All of them have the deadline of the call. The number of hits is limited for the whole call,
//! so that its response is not larger than that of a single search. Consecutive searches share their calls to
//! the partitions ([`BatchCalls`]), and all searches those to models ([`QueryVectors`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::limits::{
    GROUP_SIZE_DEFAULT, LIMIT_DEFAULT, LIMIT_MAX, PARTITION_BATCH_MAX, PARTITION_SEARCHES_MAX,
    RERANKED_HIT_TOKENS_MIN, RERANKED_HITS_DEFAULT, RERANKED_HITS_MAX, SEARCHES_MAX,
};
use flotilla_proto::api_error::{invalid, rewrite_status};
use flotilla_proto::convert::check_model_query;
use flotilla_proto::{passed, v1};
use futures::future::{BoxFuture, join_all};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use super::decode::{SearchMessage, accept};
use super::queries::search_with;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::task::run_on_task;
use crate::query::batch_calls::{BatchCalls, StartLine};
use crate::query::model_results::QueryVectors;
use crate::query::search::SharedWork;
use crate::request::model_budget::check_request_tokens;
use crate::request::router::Operation;
use crate::request::scope::Scope;

/// Maximum number of tasks of one call that run at once. Each of their searches has its own admission permit.
const CONCURRENT_TASKS_MAX: usize = 4;

/// By collection and vector name, as in the request.
type BatchVectors = BTreeMap<String, BTreeMap<String, QueryVectors>>;

/// Returns the searches of a batch. Rejects a list beyond the limit before it copies the list.
pub(super) fn searches_of(batch: v1::SearchBatchRequest) -> Result<Vec<SearchMessage>, Status> {
    check_count(batch.searches.len()).map_err(invalid)?;
    Ok(batch.searches.into_iter().map(SearchMessage::from).collect())
}

fn check_count(count: usize) -> Result<(), Violation> {
    if count == 0 || count > SEARCHES_MAX {
        return Err(Violation::range("searches", 1, format!("{SEARCHES_MAX} searches"), count));
    }
    Ok(())
}

/// Runs the searches and returns their responses in the same order.
///
/// # Errors
/// The error of the first search that fails, with its position.
pub(crate) async fn search_batch(
    router: &Arc<Router>,
    scope: &Scope,
    searches: Vec<SearchMessage>,
    deadline: Deadline,
) -> Result<passed::SearchBatchResponse, Status> {
    check(&searches).map_err(invalid)?;
    // The searches start one after another, so the first ones would pay for texts before the budget is used
    // up.
    let reranked: u64 = searches.iter().map(|search| reranked_hits(&search.options)).sum();
    check_request_tokens(reranked * RERANKED_HIT_TOKENS_MIN)?;
    let scope = Arc::new(scope.for_steps());
    let vectors = Arc::new(collect_texts(&searches));
    let count = searches.len();
    // Several tasks use several threads, and the searches of one task share a matrix product.
    let per_task = count.div_ceil(CONCURRENT_TASKS_MAX).clamp(PARTITION_SEARCHES_MAX, PARTITION_BATCH_MAX);
    let mut searches = searches.into_iter().enumerate();
    let mut groups: Vec<BoxFuture<'static, Result<Vec<passed::SearchResponse>, Status>>> = Vec::new();
    for _ in 0..count.div_ceil(per_task) {
        let group: Vec<(usize, SearchMessage)> = searches.by_ref().take(per_task).collect();
        let responses = run_searches(router.clone(), scope.clone(), vectors.clone(), group, deadline);
        // A new task would not belong to the trace of the call.
        groups.push(if flotilla_trace::is_traced() {
            Box::pin(responses)
        } else {
            Box::pin(run_on_task(responses))
        });
    }
    let responses: Vec<Vec<passed::SearchResponse>> =
        stream::iter(groups).buffered(CONCURRENT_TASKS_MAX).try_collect().await?;
    Ok(passed::SearchBatchResponse { responses: responses.into_iter().flatten().collect() })
}

/// Runs searches together. Each has its position in the call.
async fn run_searches(
    router: Arc<Router>,
    scope: Arc<Scope>,
    vectors: Arc<BatchVectors>,
    searches: Vec<(usize, SearchMessage)>,
    deadline: Deadline,
) -> Result<Vec<passed::SearchResponse>, Status> {
    let router = &*router;
    let scope = &*scope;
    let shared = BatchCalls::default();
    let vectors = &*vectors;
    let calls = (searches.len() > 1).then_some(&shared);
    let start_line = &StartLine::new(searches.len());
    let running = searches.into_iter().map(|(n, message)| async move {
        let vectors = vectors
            .get(&message.options.collection)
            .and_then(|vectors| vectors.get(&message.options.vector_name));
        let shared = SharedWork { calls, vectors };
        let search = |router, request, deadline| async move {
            start_line.arrive().await;
            search_with(router, request, deadline, shared).await
        };
        let result = router.run_as(Operation::read("search"), scope, message, deadline, accept, search).await;
        result.map_err(|status| {
            rewrite_status(&status, |text| format!("searches[{n}]: {text}"), "", str::to_owned)
        })
    });
    join_all(running).await.into_iter().collect()
}

/// Omits invalid texts, which fail their own searches.
fn collect_texts(searches: &[SearchMessage]) -> BatchVectors {
    let mut vectors = BatchVectors::new();
    for SearchMessage { options: search, .. } in searches {
        if !search.near_text.is_empty() && check_model_query("near_text", &search.near_text).is_ok() {
            let by_name = vectors.entry(search.collection.clone()).or_default();
            by_name.entry(search.vector_name.clone()).or_default().batch_texts.push(search.near_text.clone());
        }
    }
    vectors
}

fn check(searches: &[SearchMessage]) -> Result<(), Violation> {
    check_count(searches.len())?;
    let hits = searches.iter().map(|search| hits_max(&search.options)).fold(0, u64::saturating_add);
    if hits > u64::from(LIMIT_MAX) {
        let reason =
            format!("can return {hits} hits together, but at most {LIMIT_MAX} are allowed: use lower limits");
        return Err(Violation::new("searches", reason));
    }
    Ok(())
}

/// Returns the maximum number of hits in the response to a search.
fn hits_max(search: &v1::SearchRequest) -> u64 {
    let group_size = match (search.group_by.as_str(), search.group_size) {
        ("", _) => 1,
        (_, 0) => GROUP_SIZE_DEFAULT,
        (_, size) => size,
    };
    u64::from(search.limit.unwrap_or(LIMIT_DEFAULT)).saturating_mul(group_size.into())
}

/// Returns the number of hits that a valid search can rerank.
fn reranked_hits(search: &v1::SearchRequest) -> u64 {
    let limit = u64::from(search.limit.unwrap_or(LIMIT_DEFAULT)).max(1);
    let candidates = match (&search.rerank, search.rerank_candidates) {
        (None, _) => return 0,
        (_, 0) => (u64::from(search.offset) + limit).max(RERANKED_HITS_DEFAULT as u64),
        (_, count) => count.into(),
    };
    let group_size = hits_max(search) / limit;
    candidates.saturating_mul(group_size).min(RERANKED_HITS_MAX as u64)
}
