//! Several searches in one call.
//!
//! Each search is a [step](crate::request::steps) of the call, with the caller's rights and its own rate
//! limit and metrics. All of them have the deadline of the call. The number of hits is limited for the whole
//! call, so that its response is not larger than that of a single search. Consecutive searches share their
//! calls to the partitions ([`BatchCalls`]), and all searches those to models ([`QueryVectors`]).
//!
//! If all searches are [plain](is_plain), up to 64 of them form one matrix product on each node. They then
//! also share one admission permit, so that a few batches do not fill the queue of the router.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::limits::{
    GROUP_SIZE_DEFAULT, LIMIT_DEFAULT, LIMIT_MAX, PARTITION_BATCH_MAX, PARTITION_SEARCHES_MAX,
    RERANKED_HIT_TOKENS_MIN, RERANKED_HITS_DEFAULT, RERANKED_HITS_MAX, SEARCHES_MAX,
};
use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::{invalid, rewrite_status};
use flotilla_proto::convert::check_model_query;
use flotilla_proto::{passed, v1};
use futures::future::{BoxFuture, join, join_all};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use super::decode::{SearchMessage, accept};
use super::queries::search_with;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::task::run_on_task;
use crate::query::batch_calls::BatchCalls;
use crate::query::model_results::QueryVectors;
use crate::query::search::SharedWork;
use crate::request::model_budget::check_request_tokens;
use crate::request::router::Operation;
use crate::request::scope::Scope;

/// Maximum number of tasks of one call that run at once.
const CONCURRENT_TASKS_MAX: usize = 4;
/// Maximum number of hits of a [plain](is_plain) search, including the skipped ones.
const PLAIN_HITS_MAX: u64 = 256;
/// The memory of a running search besides its message, in bytes.
const RUNNING_SEARCH_BYTES: usize = 16 << 10;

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
    let are_plain = searches.iter().all(|search| is_plain(&search.options));
    let per_task_max = if are_plain { PARTITION_BATCH_MAX } else { PARTITION_SEARCHES_MAX };
    // Several tasks use several threads.
    let per_task = count.div_ceil(CONCURRENT_TASKS_MAX).clamp(PARTITION_SEARCHES_MAX, per_task_max);
    let mut searches = searches.into_iter().enumerate();
    let mut groups: Vec<BoxFuture<'static, Result<Vec<passed::SearchResponse>, Status>>> = Vec::new();
    for _ in 0..count.div_ceil(per_task) {
        let group: Vec<(usize, SearchMessage)> = searches.by_ref().take(per_task).collect();
        let task =
            BatchTask { router: router.clone(), scope: scope.clone(), vectors: vectors.clone(), deadline };
        let responses = task.run(group, are_plain);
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

/// Whether it is a search by vector that needs little memory, and waits for no model and no sync.
fn is_plain(search: &v1::SearchRequest) -> bool {
    search.vector.is_some()
        && u64::from(search.offset) + hits_max(search) <= PLAIN_HITS_MAX
        && search.text.is_none()
        && search.group_by.is_empty()
        && search.aggregations.is_empty()
        && search.rerank.is_none()
        && search.read.as_ref().is_none_or(|read| read.postgres_lsn.is_empty())
}

/// Runs some searches of a call together.
struct BatchTask {
    router: Arc<Router>,
    scope: Arc<Scope>,
    vectors: Arc<BatchVectors>,
    deadline: Deadline,
}

impl BatchTask {
    /// Each search has its position in the call.
    async fn run(
        self,
        mut searches: Vec<(usize, SearchMessage)>,
        shares_permit: bool,
    ) -> Result<Vec<passed::SearchResponse>, Status> {
        let shared = BatchCalls::default();
        let calls = (searches.len() > 1).then_some(&shared);
        let operation = Operation::read("search");
        if !shares_permit {
            let running = searches.into_iter().map(|search| self.search(operation, search, calls, async {}));
            return join_all(running).await.into_iter().collect();
        }
        // The others start when the first search has its permit, which it keeps until they have ended.
        let first = searches.remove(0);
        let mut others = Ok(Vec::new());
        let run_others = async {
            let mut memory = Reservation::empty();
            if let Err(error) = memory.grow(searches.len() * RUNNING_SEARCH_BYTES) {
                others = Err(error.into());
                return;
            }
            let operation = operation.within_permit();
            let running = searches.into_iter().map(|search| self.search(operation, search, calls, async {}));
            others = join_all(running).await.into_iter().collect();
        };
        let first = self.search(operation, first, calls, run_others).await?;
        Ok(std::iter::once(first).chain(others?).collect())
    }

    /// Runs one search as a step. `companion` runs beside it once it is admitted.
    async fn search(
        &self,
        operation: Operation,
        (n, message): (usize, SearchMessage),
        calls: Option<&BatchCalls>,
        companion: impl Future<Output = ()> + Send,
    ) -> Result<passed::SearchResponse, Status> {
        let by_name = self.vectors.get(&message.options.collection);
        let shared =
            SharedWork { calls, vectors: by_name.and_then(|all| all.get(&message.options.vector_name)) };
        let search = |router, request, deadline| {
            join(search_with(router, request, deadline, shared), companion).map(|(result, ())| result)
        };
        let result = self.router.run_as(operation, &self.scope, message, self.deadline, accept, search).await;
        result.map_err(|status| {
            rewrite_status(&status, |text| format!("searches[{n}]: {text}"), "", str::to_owned)
        })
    }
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
