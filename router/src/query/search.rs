//! The entry of all searches: checks a query against its collection, and [executes](super::execute)
//! it. Repeats the execution if the placement map is stale, or if a node has lost a view.

use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::QueryDraft;
use flotilla_proto::passed;
use tonic::{Code, Status};

use super::execute::{Attempt, Interruption, execute};
pub(crate) use super::execute::{HighlightOptions, Output};
use super::model_results::{QueryVectors, TextScores};
use super::shared_calls::SharedCalls;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::records::derived_vectors;
use crate::records::read::keys;
use crate::request::read_context::ReadContext;
use crate::request::record_request::{Action, KeyRole, KeyVisitor, RecordRequest};
use crate::request::unknown_fields::RequestFields;

/// Maximum number of attempts of a query whose views get lost.
const ATTEMPTS_MAX: usize = 3;

/// A query, and the content of its response.
pub(crate) struct SearchAction {
    pub(crate) draft: QueryDraft,
    pub(crate) output: Output,
}

impl Action for SearchAction {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        self.draft.filters_mut().into_iter().for_each(|filter| keys::visit_filter(filter, visit));
        self.draft.visit_examples(&mut |key| key.uuid().and_then(|_| visit(key, KeyRole::Record)));
    }

    fn explain_mut(&mut self) -> Option<&mut bool> {
        Some(&mut self.output.explain)
    }
}

/// Runs a query alone.
pub(crate) fn search(
    router: &Router,
    request: RecordRequest<SearchAction>,
    deadline: Deadline,
) -> impl Future<Output = Result<passed::SearchResponse, Status>> {
    run(router, request, deadline, None)
}

/// The work that a search shares with the other searches of a batch.
#[derive(Clone, Copy)]
pub(crate) struct SharedWork<'a> {
    pub(crate) calls: Option<&'a SharedCalls>,
    pub(crate) vectors: Option<&'a QueryVectors>,
}

/// Runs a query, alone or in a batch.
pub(crate) async fn run(
    router: &Router,
    mut request: RecordRequest<SearchAction>,
    deadline: Deadline,
    shared: Option<SharedWork<'_>>,
) -> Result<passed::SearchResponse, Status> {
    keys::convert_read(router, &mut request, deadline).await?;
    let SearchAction { draft, output } = &mut request.action;
    let mut placements = router.placement.sequence(&request.collection, deadline);
    let mut failed_attempts = 0;
    let mut has_older_node = false;
    let own_vectors = QueryVectors::default();
    let text_scores = TextScores::default();
    while failed_attempts < ATTEMPTS_MAX {
        let placement = placements.next().await?;
        let query = draft.check(request.filter.as_ref(), &placement.spec).map_err(invalid)?;
        let context = ReadContext { router, placement: &placement, options: &request.read, deadline };
        let attempt = Attempt {
            context,
            query: &query,
            output,
            shared: shared.and_then(|shared| shared.calls),
            query_vectors: shared.and_then(|shared| shared.vectors).unwrap_or(&own_vectors),
            text_scores: &text_scores,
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
                let mut fields = RequestFields::of_filter(request.filter.as_deref());
                for filter in draft.filters_mut() {
                    fields = fields.and_filter(filter);
                }
                let fields = fields.and(&query.named_fields).and(&output.content.fields);
                context
                    .add_warnings(&mut response.coverage, fields.and_aggregations(&output.aggregations))
                    .await;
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
