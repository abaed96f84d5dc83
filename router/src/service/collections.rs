//! `flotilla.v1.Collections`.

use flotilla_proto::v1;
use flotilla_proto::v1::collections_server::Collections;
use tonic::{Request, Response, Status};

use super::PublicApi;
use crate::admin::{collections, compaction};
use crate::request::router::Operation;
use crate::request::tenant::TenantIdentity;

#[tonic::async_trait]
impl Collections for PublicApi {
    async fn create(
        &self,
        request: Request<v1::CreateCollectionRequest>,
    ) -> Result<Response<v1::CreateCollectionResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let tenancy = scope.member().map(TenantIdentity::tenancy);
        let response = self.0.run(Operation::change("create_collection"), request, |message, deadline| {
            collections::create(&self.0, message, tenancy, deadline)
        });
        response.await
    }

    async fn get(
        &self,
        request: Request<v1::GetCollectionRequest>,
    ) -> Result<Response<v1::GetCollectionResponse>, Status> {
        let response =
            self.0.run(Operation::system("get_collection"), request, |message, deadline| async move {
                crate::admin::status::collection_status(&self.0, &message.name, deadline).await
            });
        response.await
    }

    async fn list(
        &self,
        request: Request<v1::ListCollectionsRequest>,
    ) -> Result<Response<v1::ListCollectionsResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("list_collections"), request, |message, deadline| {
            collections::list(&self.0, &scope, message, deadline)
        });
        response.await
    }

    async fn update(
        &self,
        request: Request<v1::UpdateCollectionRequest>,
    ) -> Result<Response<v1::UpdateCollectionResponse>, Status> {
        let response = self.0.run(Operation::change("update_collection"), request, |message, deadline| {
            collections::update(&self.0, message, deadline)
        });
        response.await
    }

    async fn update_aliases(
        &self,
        request: Request<v1::UpdateAliasesRequest>,
    ) -> Result<Response<v1::UpdateAliasesResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::change("update_aliases"), request, |message, deadline| {
            collections::update_aliases(&self.0, &scope, message, deadline)
        });
        response.await
    }

    async fn compact(
        &self,
        request: Request<v1::CompactCollectionRequest>,
    ) -> Result<Response<v1::CompactCollectionResponse>, Status> {
        let response =
            self.0.run(Operation::background("compact_collection"), request, |message, deadline| {
                compaction::compact(&self.0, message, deadline)
            });
        response.await
    }

    async fn analyze(
        &self,
        request: Request<v1::AnalyzeRequest>,
    ) -> Result<Response<v1::AnalyzeResponse>, Status> {
        let response = self.0.run(Operation::read("analyze"), request, |message, deadline| {
            collections::analyze(&self.0, message, deadline)
        });
        response.await
    }

    async fn list_models(
        &self,
        request: Request<v1::ListModelsRequest>,
    ) -> Result<Response<v1::ListModelsResponse>, Status> {
        let response = self.0.run(Operation::system("list_models"), request, |_, _| async {
            let models = self
                .0
                .models
                .list()
                .map(|(name, provider)| v1::ModelInfo { name: name.into(), provider: provider.into() });
            Ok(v1::ListModelsResponse { models: models.collect() })
        });
        response.await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteCollectionRequest>,
    ) -> Result<Response<v1::DeleteCollectionResponse>, Status> {
        let response = self.0.run(Operation::change("delete_collection"), request, |message, deadline| {
            collections::delete(&self.0, message, deadline)
        });
        response.await
    }
}
