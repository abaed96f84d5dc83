//! Many reads on one stream: a read costs one message instead of one call.
//!
//! Each read runs like a call of its own, with the caller's rights, admission and metrics, and with its own
//! deadline, account and task. The responses have the order of the requests. At most [`CONCURRENT_READS_MAX`]
//! reads run at once.

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_port::budget::RequestAccount;
use flotilla_port::schedule;
use flotilla_proto::api_error::invalid;
use flotilla_proto::passed::{Answer, PipelineResponse};
use flotilla_proto::v1;
use flotilla_proto::v1::pipeline_request::Request;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use tonic::{Status, Streaming};

use super::decode::{SearchMessage, accept};
use super::queries;
use super::search_batch::{search_batch, searches_of};
use crate::Router;
use crate::nodes::task::AbortOnDrop;
use crate::records::read;
use crate::records::read::scan;
use crate::request::router::Operation;
use crate::request::scope::Scope;

/// Maximum number of reads of one stream that run at once.
const CONCURRENT_READS_MAX: usize = 16;
/// How long a stream accepts requests. The caller then opens a new one, with credentials that are valid at
/// that time.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Returns the responses to `requests`, until the stream of requests ends, reaches its maximum age, or the
/// router shuts down.
pub(crate) fn responses(
    router: Arc<Router>,
    scope: Scope,
    requests: Streaming<v1::PipelineRequest>,
) -> impl Stream<Item = Result<PipelineResponse, Status>> {
    let mut draining = router.draining();
    let stream_end = async move {
        let drained = draining.wait_for(|is_draining| *is_draining).map(drop);
        let _ = tokio::time::timeout(AGE_MAX, drained).await;
    };
    let scope = Arc::new(scope);
    let responses =
        requests.take_until(Box::pin(stream_end)).map(move |request: Result<v1::PipelineRequest, Status>| {
            let router = router.clone();
            let scope = scope.clone();
            let account = RequestAccount::for_message();
            async move {
                let request = request?;
                let read =
                    schedule::run(account.clone(), async move { run_read(&router, &scope, request).await });
                let mut task = AbortOnDrop(tokio::spawn(read));
                let result = (&mut task.0).await.map_err(|error| Status::internal(error.to_string()))?;
                Ok::<_, Status>((result.unwrap_or_else(|stop| Err(stop.into())), account))
            }
        });
    // The account keeps the memory of a response reserved while it waits for earlier ones.
    responses.buffered(CONCURRENT_READS_MAX).and_then(|(result, account)| async move {
        let cost = account.cost();
        // The stream encodes the response next.
        schedule::prepare(cost.memory_bytes as usize).await;
        let answer = result.unwrap_or_else(|status| Answer::Failure(failure(&status)));
        Ok(PipelineResponse { answer: Some(answer), cost: Some(cost.into()) })
    })
}

async fn run_read(
    router: &Arc<Router>,
    scope: &Arc<Scope>,
    request: v1::PipelineRequest,
) -> Result<Answer, Status> {
    let time = (request.timeout_ms > 0).then(|| Duration::from_millis(request.timeout_ms.into()));
    let deadline = router.admission.within(time);
    macro_rules! run {
        ($kind:ident, $operation:literal, $message:expr, $verb:path) => {
            router
                .run_as(Operation::read($operation), scope, $message, deadline, accept, $verb)
                .await
                .map(Answer::$kind)
        };
    }
    match request.request {
        Some(Request::Get(message)) => run!(Get, "get", message, read::get),
        Some(Request::Scan(message)) => run!(Scan, "scan", message, scan::scan),
        Some(Request::Count(message)) => run!(Count, "count", message, read::count),
        Some(Request::Aggregate(message)) => run!(Aggregate, "aggregate", message, queries::aggregate),
        Some(Request::Search(message)) => {
            run!(Search, "search", SearchMessage::from(message), queries::search)
        }
        Some(Request::SearchBatch(message)) => {
            search_batch(router, scope, searches_of(message)?, deadline).await.map(Answer::SearchBatch)
        }
        None => Err(invalid(Violation::new(
            "request",
            "is missing: set get, scan, count, aggregate, search or search_batch",
        ))),
    }
}

fn failure(status: &Status) -> v1::Failure {
    v1::Failure {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: status.details().to_vec(),
    }
}
