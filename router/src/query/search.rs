//! The attempts to [execute](super::execute) a query. Another one follows if the placement map is stale, or
//! if a node has lost a view.

use flotilla_model::query::Query;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::passed;
use tonic::{Code, Status};

use super::batch_calls::BatchCalls;
use super::execute::{Attempt, Interruption, execute};
pub(crate) use super::execute::{HighlightOptions, Output};
use super::model_results::{QueryVectors, TextScores};
use crate::nodes::placement::PlacementSequence;
use crate::records::derived_vectors;
use crate::request::read_context::ReadContext;

/// Maximum number of attempts of a query whose views get lost.
const ATTEMPTS_MAX: usize = 3;

/// The work that a search shares with the other searches of a batch.
#[derive(Clone, Copy, Default)]
pub(crate) struct SharedWork<'a> {
    pub(crate) calls: Option<&'a BatchCalls>,
    pub(crate) vectors: Option<&'a QueryVectors>,
}

/// The state that the attempts of a query share.
#[derive(Default)]
pub(crate) struct Attempts {
    failed: usize,
    own_vectors: QueryVectors,
    text_scores: TextScores,
}

impl Attempts {
    /// Runs one attempt. Returns `None` if the query needs another one, with the next of `placements`.
    pub(crate) async fn run(
        &mut self,
        context: ReadContext<'_>,
        query: &Query,
        output: &Output,
        shared: SharedWork<'_>,
        placements: &mut PlacementSequence<'_>,
    ) -> Result<Option<passed::SearchResponse>, Status> {
        let attempt = Attempt {
            context,
            query,
            output,
            shared: shared.calls,
            query_vectors: shared.vectors.unwrap_or(&self.own_vectors),
            text_scores: &self.text_scores,
            is_first: self.failed == 0,
        };
        let result = execute(attempt).await;
        if !context.placement.spec.embeddings.is_empty()
            && Box::pin(has_lost_vector(context, result.as_ref().err())).await
        {
            return Ok(None);
        }
        match result {
            Ok(response) => return Ok(Some(response)),
            Err(Interruption::ViewLost) => self.failed += 1,
            Err(Interruption::StalePlacement) => return Ok(None),
            Err(Interruption::Failed(status)) => return Err(status),
        }
        if self.failed == ATTEMPTS_MAX {
            let reason = format!(
                "hits changed before they were fetched, in {ATTEMPTS_MAX} attempts; repeat the search"
            );
            return Err(ApiError::Aborted(reason).into());
        }
        placements.restart();
        Ok(None)
    }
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
