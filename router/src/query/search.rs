//! The entry of `Search` and `Query`: converts the request to a query tree, and [executes](super::execute)
//! it. Repeats the execution if the placement map is stale, or if a node has lost a view.

use flotilla_model::Violation;
use flotilla_model::query::Query;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{query_from_search, query_from_wire};
use flotilla_proto::{passed, v1};
use tonic::{Code, Status};

use super::execute::{Attempt, Interruption, Output, execute};
use super::model_results::{QueryVectors, RerankScores};
use super::shared_calls::SharedCalls;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::read_options::ReadOptions;
use crate::records::derived_vectors;
use crate::records::read::keys::{self, ContainsKeys};
use crate::request::read_context::ReadContext;
use crate::request::scope::ScopedRequest;
use crate::request::unknown_fields::RequestFields;

/// Maximum number of attempts of a query whose views get lost.
const ATTEMPTS_MAX: usize = 3;

/// A request that describes a query.
pub(crate) trait QueryMessage: ContainsKeys + ScopedRequest {
    fn collection(&self) -> &str;
    fn read(&self) -> Option<&v1::ReadOptions>;
    fn to_query(&self, spec: &CollectionSpec) -> Result<Query, Violation>;
    fn output(&self) -> Output<'_>;
    /// Returns the fields that the stages and the groups name.
    fn searched_fields(&self) -> RequestFields<'_>;
}

/// Implements the methods that only read fields, which have the same names in both requests.
macro_rules! impl_common_methods {
    () => {
        fn collection(&self) -> &str {
            &self.collection
        }

        fn read(&self) -> Option<&v1::ReadOptions> {
            self.read.as_ref()
        }

        fn output(&self) -> Output<'_> {
            Output {
                with_payload: self.with_payload,
                with_vectors: self.with_vectors,
                fields: &self.fields,
                highlight: self.highlight.as_ref(),
                aggregations: &self.aggregations,
                aggregation_scope: self.aggregation_scope,
                with_total: self.with_total,
                explain: self.explain,
            }
        }
    };
}

impl QueryMessage for v1::SearchRequest {
    impl_common_methods!();

    fn to_query(&self, spec: &CollectionSpec) -> Result<Query, Violation> {
        query_from_search(self, spec)
    }

    fn searched_fields(&self) -> RequestFields<'_> {
        let fields = RequestFields::of_filter(self.filter.as_ref())
            .and([&self.group_by])
            .and(self.rerank.iter().flat_map(|reranker| &reranker.fields));
        self.statistics_filter.iter().fold(fields, RequestFields::and_filter)
    }
}

impl QueryMessage for v1::QueryRequest {
    impl_common_methods!();

    fn to_query(&self, spec: &CollectionSpec) -> Result<Query, Violation> {
        query_from_wire(self, spec)
    }

    fn searched_fields(&self) -> RequestFields<'_> {
        let fields = self.stage.iter().fold(RequestFields::default(), RequestFields::and_stage);
        match &self.page {
            Some(v1::query_request::Page::Group(grouping)) => fields.and([&grouping.field]),
            _ => fields,
        }
    }
}

/// Returns the records that are nearest to a vector or to the given examples, or that match a full-text
/// query, or both.
pub fn search(
    router: &Router,
    request: v1::SearchRequest,
    deadline: Deadline,
) -> impl Future<Output = Result<passed::SearchResponse, Status>> {
    run(router, request, deadline, None)
}

/// The work that a search shares with the other searches of a batch.
#[derive(Clone, Copy)]
pub(crate) struct SharedWork<'a> {
    pub(super) calls: Option<&'a SharedCalls>,
    pub(super) vectors: Option<&'a QueryVectors>,
}

/// Runs a query, alone or in a batch.
pub(crate) async fn run(
    router: &Router,
    mut request: impl QueryMessage,
    deadline: Deadline,
    shared: Option<SharedWork<'_>>,
) -> Result<passed::SearchResponse, Status> {
    let options = ReadOptions::new(request.read()).map_err(invalid)?;
    keys::convert_read(router, &mut request, &options, deadline).await?;
    let output = request.output();
    let mut placements = router.placement.sequence(request.collection(), deadline);
    let mut failed_attempts = 0;
    let mut has_older_node = false;
    let own_vectors = QueryVectors::default();
    let rerank_scores = RerankScores::default();
    while failed_attempts < ATTEMPTS_MAX {
        let placement = placements.next().await?;
        let query = request.to_query(&placement.spec).map_err(invalid)?;
        let context = ReadContext { router, placement: &placement, options: &options, deadline };
        let attempt = Attempt {
            context,
            query: &query,
            output,
            shared: shared.and_then(|shared| shared.calls),
            query_vectors: shared.and_then(|shared| shared.vectors).unwrap_or(&own_vectors),
            rerank_scores: &rerank_scores,
            is_first: failed_attempts == 0,
            has_older_node,
        };
        let result = execute(attempt).await;
        if !placement.spec.embeddings.is_empty()
            && Box::pin(has_lost_vector(context, result.as_ref().err())).await
        {
            continue;
        }
        match result {
            Ok(mut response) => {
                let fields =
                    request.searched_fields().and_aggregations(output.aggregations).and(output.fields);
                context.add_warnings(&mut response.coverage, fields).await;
                return Ok(response);
            }
            Err(Interruption::ViewLost) => {
                failed_attempts += 1;
                placements.restart();
            }
            Err(Interruption::OlderNode) if has_older_node => {
                let reason =
                    "a shard node runs an older version without these text options: complete the upgrade";
                return Err(ApiError::FailedPrecondition(reason.to_owned()).into());
            }
            Err(Interruption::OlderNode) => {
                has_older_node = true;
                placements.restart();
            }
            Err(Interruption::StalePlacement) => {}
            Err(Interruption::Failed(status)) => return Err(status),
        }
    }
    let reason =
        format!("hits changed before they were fetched, in {ATTEMPTS_MAX} attempts; repeat the search");
    Err(ApiError::Aborted(reason).into())
}

/// Whether a derived vector was dropped during an attempt. A node can apply the drop just after it has
/// accepted the placement.
async fn has_lost_vector(context: ReadContext<'_>, interruption: Option<&Interruption>) -> bool {
    let ReadContext { router, placement, deadline, .. } = context;
    let newest = match interruption {
        Some(Interruption::Failed(status)) if status.code() == Code::InvalidArgument => {
            router.placement.sequence_after(placement, deadline).next().await
        }
        _ => router.placement.pinned(&placement.spec.name, deadline).await,
    };
    newest.is_ok_and(|newest| !derived_vectors::dropped(&placement.spec, &newest.spec).is_empty())
}
