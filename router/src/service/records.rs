//! `flotilla.v1.Records`.

use flotilla_proto::passed::records_server::Records;
use flotilla_proto::{passed, v1};
use futures::StreamExt as _;
use futures::stream::{BoxStream, Stream};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::PublicApi;
use crate::Router;
use crate::query::aggregate;
use crate::records::read::scan;
use crate::records::{patch, read, replace, write};
use crate::request::admission::Arrival;
use crate::request::expressions;
use crate::request::router::Operation;
use crate::request::scope::{Scope, ScopedRequest};
use crate::request::write_origin::WriteOrigin;
use crate::service::pipeline;

#[tonic::async_trait]
impl Records for PublicApi {
    async fn upsert(
        &self,
        request: Request<passed::UpsertRequest>,
    ) -> Result<Response<v1::UpsertResponse>, Status> {
        let origin = WriteOrigin::of(&request);
        self.0
            .run(Operation::write("upsert"), request, |message, deadline| {
                write::upsert(&self.0, message, origin, deadline)
            })
            .await
    }

    async fn upsert_stream(
        &self,
        request: Request<Streaming<passed::UpsertRequest>>,
    ) -> Result<Response<v1::UpsertStreamResponse>, Status> {
        let scope = self.0.scope(&request)?.for_steps();
        let (metadata, _, messages) = request.into_parts();
        let work = async {
            let _tenant_permit = self.0.acquire_tenant_permit(&scope, self.0.deadline(&metadata)).await?;
            write::upsert_stream(
                &self.0,
                scoped_messages(&self.0, &scope, messages, ScopeCheck::EveryMessage),
            )
            .await
        };
        let result = self.0.run_stream("upsert_stream", &metadata, work).await;
        result.map_err(|status| self.0.status_for_caller(&scope, status))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<passed::GetResponse>, Status> {
        self.0
            .run(Operation::read("get"), request, |message, deadline| read::get(&self.0, message, deadline))
            .await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        self.0
            .run(Operation::write("delete"), request, |message, deadline| {
                write::delete(&self.0, message, deadline)
            })
            .await
    }

    async fn patch(&self, request: Request<v1::PatchRequest>) -> Result<Response<v1::PatchResponse>, Status> {
        let origin = WriteOrigin::of(&request);
        self.0
            .run(Operation::write("patch"), request, |message, deadline| {
                patch::patch(&self.0, message, origin, deadline)
            })
            .await
    }

    async fn replace(
        &self,
        request: Request<Streaming<passed::ReplaceRequest>>,
    ) -> Result<Response<v1::ReplaceResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let (metadata, _, messages) = request.into_parts();
        let work = async {
            let _tenant_permit = self.0.acquire_tenant_permit(&scope, self.0.deadline(&metadata)).await?;
            replace::replace(&self.0, scoped_messages(&self.0, &scope, messages, ScopeCheck::FirstMessage))
                .await
        };
        let started = Instant::now();
        let result = self.0.run_stream("replace", &metadata, work).await;
        self.0.traffic.writes.record(started.elapsed(), &result);
        result.map_err(|status| self.0.status_for_caller(&scope, status))
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<passed::ScanResponse>, Status> {
        self.0
            .run(Operation::read("scan"), request, |message, deadline| scan::scan(&self.0, message, deadline))
            .await
    }

    type ScanStreamStream = BoxStream<'static, Result<passed::ScanResponse, Status>>;

    async fn scan_stream(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStreamStream>, Status> {
        let scope = self.0.scope(&request)?;
        let deadline = self.0.deadline(request.metadata());
        let mut message = request.into_inner();
        let work = async {
            scope.authorize(&mut message)?;
            let tenant_permit = self.0.enter_tenant(&scope, deadline).await?;
            let filter_memory = expressions::parse(&mut message)?;
            Ok((scan::scan_stream(self.0.clone(), message).await?, tenant_permit, filter_memory))
        };
        let result = self.0.metrics.measure("scan_stream", work).await;
        let (pages, tenant_permit, filter_memory) =
            result.map_err(|status| self.0.status_for_caller(&scope, status))?;
        let pages = pages.map(move |page| {
            let _permit = &tenant_permit;
            let _memory = &filter_memory;
            page.map_err(|status| scope.localize_status(status))
        });
        Ok(Response::new(Box::pin(pages)))
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> Result<Response<v1::CountResponse>, Status> {
        self.0
            .run(Operation::read("count"), request, |message, deadline| {
                read::count(&self.0, message, deadline)
            })
            .await
    }

    async fn aggregate(
        &self,
        request: Request<v1::AggregateRequest>,
    ) -> Result<Response<v1::AggregateResponse>, Status> {
        self.0
            .run(Operation::read("aggregate"), request, |message, deadline| {
                aggregate::aggregate(&self.0, message, deadline)
            })
            .await
    }

    type PipelineStream = BoxStream<'static, Result<passed::PipelineResponse, Status>>;

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let scope = self.0.scope(&request)?;
        Ok(Response::new(Box::pin(pipeline::responses(self.0.clone(), scope, request.into_inner()))))
    }
}

/// Which messages of a stream name the collection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScopeCheck {
    EveryMessage,
    /// Only the first message.
    FirstMessage,
}

/// The messages of a stream. Checks the caller's rights, adds the tenant to collection names, and counts each
/// message as a request of its tenant.
fn scoped_messages<'a, M: ScopedRequest + Send + 'a>(
    router: &'a Router,
    scope: &'a Scope,
    messages: Streaming<M>,
    check: ScopeCheck,
) -> impl Stream<Item = Result<M, Status>> + Unpin + 'a {
    // The state keeps the memory of the expressions of a message until the next message.
    let state = (messages, Arrival::New, None);
    Box::pin(futures::stream::try_unfold(state, move |(mut messages, arrival, _)| async move {
        let Some(mut message) = messages.next().await.transpose()? else { return Ok(None) };
        if check == ScopeCheck::EveryMessage || arrival == Arrival::New {
            scope.authorize(&mut message)?;
        }
        router.count_message(scope, arrival).await?;
        let filter_memory = expressions::parse(&mut message)?;
        #[cfg(feature = "sim")]
        if crate::planted_bug::are_aliases_unbound() {
            return Ok(Some((message, (messages, Arrival::Admitted, filter_memory))));
        }
        router.bind(scope, &mut message, router.admission.within(None)).await?;
        Ok(Some((message, (messages, Arrival::Admitted, filter_memory))))
    }))
}
