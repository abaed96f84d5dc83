//! `flotilla.v1.Records`, and the reads and writes of other APIs.

use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::action::{Change, Count, Scan};
use flotilla_model::filter::Filter;
use flotilla_proto::access::Right;
use flotilla_proto::passed::records_server::Records;
use flotilla_proto::{passed, v1};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::decode::{Aggregate, Decode, accept};
use super::{PublicApi, Reply, queries};
use crate::Router;
use crate::records::read::scan;
use crate::records::write::{Write, WriteOutcome};
use crate::records::{erasure, read, replace, upsert_stream, write};
use crate::request::admission::Arrival;
use crate::request::model_budget::{Payer, paid_by};
use crate::request::record_request::{Action, RecordRequest};
use crate::request::restriction::denied;
use crate::request::router::Operation;
use crate::request::scope::Scope;
use crate::service::pipeline;

impl PublicApi {
    /// Runs a decoded request like `Records.Scan`.
    pub fn run_scan(
        &self,
        request: Request<RecordRequest<Scan>>,
    ) -> BoxFuture<'_, Reply<passed::ScanResponse>> {
        Box::pin(self.serve(Operation::read("scan"), request, scan::scan))
    }

    /// Runs a decoded request like `Records.Count`.
    pub fn run_count(
        &self,
        request: Request<RecordRequest<Count>>,
    ) -> BoxFuture<'_, Reply<v1::CountResponse>> {
        Box::pin(self.serve(Operation::read("count"), request, read::count))
    }

    /// Runs a decoded request like `Records.Aggregate`.
    pub fn run_aggregate(
        &self,
        request: Request<RecordRequest<Aggregate>>,
    ) -> BoxFuture<'_, Reply<v1::AggregateResponse>> {
        Box::pin(self.serve(Operation::read("aggregate"), request, queries::aggregate))
    }

    /// Runs a decoded upsert, deletion or patch.
    pub fn run_write(&self, request: Request<RecordRequest<Write>>) -> BoxFuture<'_, Reply<WriteOutcome>> {
        let name = match request.get_ref().action.change {
            Change::Upsert { .. } => "upsert",
            Change::Delete(_) | Change::DeleteMatching => "delete",
            Change::Patch(_) | Change::PatchMatching(_) => "patch",
        };
        Box::pin(self.serve(Operation::write(name), request, write::write))
    }
}

#[flotilla_proto::async_service]
impl Records for PublicApi {
    async fn upsert(&self, request: Request<passed::UpsertRequest>) -> Reply<v1::UpsertResponse> {
        let response = self.serve(Operation::write("upsert"), request, write::write).await?;
        let WriteOutcome { affected, inserted, conflicts, coverage, .. } = response.into_inner();
        Ok(Response::new(v1::UpsertResponse { upserted: affected, inserted, conflicts, coverage }))
    }

    async fn upsert_stream(
        &self,
        request: Request<Streaming<passed::UpsertRequest>>,
    ) -> Reply<v1::UpsertStreamResponse> {
        let scope = self.0.scope(&request)?.for_steps();
        let (metadata, _, messages) = request.into_parts();
        let work = upsert_stream::write(
            &self.0,
            scoped_messages(&self.0, &scope, "upsert_stream", messages, ScopeCheck::EveryMessage),
        );
        let work = paid_by(scope.member().cloned().map(Payer::Stream), work);
        let result = self.0.run_stream("upsert_stream", &metadata, work).await;
        result.map_err(|status| self.0.status_for_caller(&scope, status))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Reply<passed::GetResponse> {
        self.serve(Operation::read("get"), request, read::get).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Reply<v1::DeleteResponse> {
        let operation = Operation::write("delete");
        if !request.get_ref().permanent {
            let WriteOutcome { affected, coverage, undo, .. } =
                self.serve(operation, request, write::write).await?.into_inner();
            return Ok(Response::new(v1::DeleteResponse { deleted: affected, coverage, undo }));
        }
        let scope = &self.0.scope(&request)?;
        let mut name = request.get_ref().collection.clone();
        // An erasure ends the history, so it must not be open to each writer.
        scope.authorize_name(Right::Admin, &mut name)?;
        if scope.restriction().is_some() {
            return Err(denied(Violation::new(
                "permanent",
                "is not available with a row filter or hidden fields",
            )));
        }
        let deadline = self.0.deadline(request.metadata());
        let mut selected = Arc::new(Filter::Any(Vec::new()));
        let (checked_name, checked) = (&name, &mut selected);
        let delete =
            self.serve(operation, request, |router, delete: RecordRequest<Write>, deadline| async move {
                *checked = Box::pin(erasure::check(router, scope, checked_name, &delete, deadline)).await?;
                write::write(router, delete, deadline).await
            });
        let WriteOutcome { affected, mut coverage, .. } = Box::pin(delete).await?.into_inner();
        let warnings = Box::pin(erasure::complete(&self.0, scope, name, &selected, deadline)).await;
        coverage
            .get_or_insert_default()
            .warnings
            .extend(warnings.map_err(|status| scope.localize_status(status))?);
        Ok(Response::new(v1::DeleteResponse { deleted: affected, coverage, undo: String::new() }))
    }

    async fn patch(&self, request: Request<v1::PatchRequest>) -> Reply<v1::PatchResponse> {
        let response = self.serve(Operation::write("patch"), request, write::write).await?;
        let WriteOutcome { affected, conflicts, conflict_count, coverage, undo, .. } = response.into_inner();
        Ok(Response::new(v1::PatchResponse { patched: affected, conflicts, conflict_count, coverage, undo }))
    }

    async fn replace(
        &self,
        request: Request<Streaming<passed::ReplaceRequest>>,
    ) -> Reply<v1::ReplaceResponse> {
        let scope = self.0.scope(&request)?;
        let (metadata, _, messages) = request.into_parts();
        let work = replace::replace(
            &self.0,
            scoped_messages(&self.0, &scope, "replace", messages, ScopeCheck::FirstMessage),
        );
        let started = Instant::now();
        let work = paid_by(scope.member().cloned().map(Payer::Stream), work);
        let result = self.0.run_stream("replace", &metadata, work).await;
        self.0.traffic.writes.record(started.elapsed(), &result);
        result.map_err(|status| self.0.status_for_caller(&scope, status))
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Reply<passed::ScanResponse> {
        self.serve(Operation::read("scan"), request, scan::scan).await
    }

    type ScanStreamStream = BoxStream<'static, Result<passed::ScanResponse, Status>>;

    async fn scan_stream(&self, request: Request<v1::ScanRequest>) -> Reply<Self::ScanStreamStream> {
        let scope = self.0.scope(&request)?;
        let deadline = self.0.deadline(request.metadata());
        let mut message = request.into_inner();
        let work = async {
            scope.authorize(&mut message)?;
            scope.label_request("scan_stream", &message);
            self.0.enter_tenant(&scope, deadline).await?;
            let (request, filter_memory) = accept(message, scope.restriction())?;
            if let Some(position) = request.read.postgres_lsn {
                self.0.await_position(&request.collection, position, deadline).await?;
            }
            Ok((scan::scan_stream(self.0.clone(), request).await?, filter_memory))
        };
        let result = self.0.metrics.measure("scan_stream", work).await;
        let (pages, filter_memory) = result.map_err(|status| self.0.status_for_caller(&scope, status))?;
        let pages = pages.map(move |page| {
            let _memory = &filter_memory;
            page.map_err(|status| scope.localize_status(status))
        });
        Ok(Response::new(Box::pin(pages)))
    }

    async fn plan_scan(&self, request: Request<v1::ScanRequest>) -> Reply<v1::ScanPlan> {
        self.serve(Operation::read("plan_scan"), request, scan::plan).await
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> Reply<v1::CountResponse> {
        self.serve(Operation::read("count"), request, read::count).await
    }

    async fn aggregate(&self, request: Request<v1::AggregateRequest>) -> Reply<v1::AggregateResponse> {
        self.serve(Operation::read("aggregate"), request, queries::aggregate).await
    }

    type PipelineStream = BoxStream<'static, Result<passed::PipelineResponse, Status>>;

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> Reply<Self::PipelineStream> {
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
fn scoped_messages<'a, A: Action, M: Decode<A> + 'a>(
    router: &'a Router,
    scope: &'a Scope,
    operation: &'static str,
    messages: Streaming<M>,
    check: ScopeCheck,
) -> BoxStream<'a, Result<RecordRequest<A>, Status>> {
    // The state keeps the memory of the expressions of a message until the next message.
    let state = (messages, Arrival::New, None);
    Box::pin(futures::stream::try_unfold(state, move |(mut messages, arrival, _)| async move {
        let Some(mut message) = messages.next().await.transpose()? else { return Ok(None) };
        let names_collection = check == ScopeCheck::EveryMessage || arrival == Arrival::New;
        if names_collection {
            scope.authorize(&mut message)?;
            scope.label_request(operation, &message);
        }
        router.count_message(scope, arrival).await?;
        let (mut message, filter_memory) = accept(message, scope.restriction())?;
        router.bind(scope, &mut message, router.admission.within(None)).await?;
        if names_collection {
            router.create_if_missing(scope, &message, router.admission.within(None)).await?;
        }
        Ok(Some((message, (messages, Arrival::Admitted, filter_memory))))
    }))
}
