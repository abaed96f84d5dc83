//! `flotilla.v1.Search`.

use flotilla_proto::passed::search_server::Search;
use flotilla_proto::{passed, v1};
use tonic::{Request, Response, Status};

use super::PublicApi;
use crate::request::router::Operation;

#[tonic::async_trait]
impl Search for PublicApi {
    async fn search(
        &self,
        request: Request<v1::SearchRequest>,
    ) -> Result<Response<passed::SearchResponse>, Status> {
        let response = self.0.run(Operation::read("search"), request, |message, deadline| {
            crate::query::search::search(&self.0, message, deadline)
        });
        response.await
    }

    async fn query(
        &self,
        request: Request<v1::QueryRequest>,
    ) -> Result<Response<passed::SearchResponse>, Status> {
        let response = self.0.run(Operation::read("query"), request, |message, deadline| {
            crate::query::search::run(&self.0, message, deadline, None)
        });
        response.await
    }

    async fn search_batch(
        &self,
        request: Request<v1::SearchBatchRequest>,
    ) -> Result<Response<passed::SearchBatchResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let deadline = self.0.deadline(request.metadata());
        crate::query::search_batch::search_batch(&self.0, &scope, request.into_inner(), deadline)
            .await
            .map(Response::new)
    }
}
