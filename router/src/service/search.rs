//! `flotilla.v1.Search`, and the searches of other APIs.

mod neighbors;

use flotilla_proto::passed::search_server::Search;
use flotilla_proto::{passed, v1};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::decode::{QueryMessage, SearchMessage};
use super::queries::search;
use super::search_batch::{search_batch, searches_of};
use super::{PublicApi, Reply};
use crate::request::router::Operation;

impl PublicApi {
    /// Runs a search like `Search.Search`.
    pub fn run_search(
        &self,
        request: Request<SearchMessage>,
    ) -> BoxFuture<'_, Reply<passed::SearchResponse>> {
        Box::pin(self.serve(Operation::read("search"), request, search))
    }

    /// Runs a query like `Search.Query`.
    pub fn run_query(&self, request: Request<QueryMessage>) -> BoxFuture<'_, Reply<passed::SearchResponse>> {
        Box::pin(self.serve(Operation::read("query"), request, search))
    }

    /// Runs searches like `Search.SearchBatch`.
    pub fn run_batch(
        &self,
        request: Request<Vec<SearchMessage>>,
    ) -> BoxFuture<'_, Reply<passed::SearchBatchResponse>> {
        Box::pin(async move {
            let scope = self.0.scope(&request)?;
            let deadline = self.0.deadline(request.metadata());
            search_batch(&self.0, &scope, request.into_inner(), deadline).await.map(Response::new)
        })
    }
}

#[flotilla_proto::async_service]
impl Search for PublicApi {
    async fn search(&self, request: Request<v1::SearchRequest>) -> Reply<passed::SearchResponse> {
        self.run_search(request.map(SearchMessage::from)).await
    }

    async fn query(&self, request: Request<v1::QueryRequest>) -> Reply<passed::SearchResponse> {
        self.run_query(request.map(|options| QueryMessage { options, stage: None })).await
    }

    async fn search_batch(
        &self,
        request: Request<v1::SearchBatchRequest>,
    ) -> Reply<passed::SearchBatchResponse> {
        let (metadata, extensions, batch) = request.into_parts();
        self.run_batch(Request::from_parts(metadata, extensions, searches_of(batch)?)).await
    }

    type NeighborsStream = BoxStream<'static, Result<v1::NeighborsResponse, Status>>;

    async fn neighbors(&self, request: Request<v1::NeighborsRequest>) -> Reply<Self::NeighborsStream> {
        let scope = self.0.scope(&request)?;
        let deadline = self.0.deadline(request.metadata());
        let work = neighbors::start(&self.0, &scope, request.into_inner(), deadline);
        let result = self.0.metrics.measure("neighbors", work).await;
        result.map(Response::new).map_err(|status| self.0.status_for_caller(&scope, status))
    }
}
