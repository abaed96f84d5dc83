//! `flotilla.v1.Collections`.

use flotilla_model::action::Count;
use flotilla_model::history::is_hidden;
use flotilla_proto::v1;
use flotilla_proto::v1::collections_server::Collections;
use tonic::Request;

use super::{PublicApi, Reply};
use crate::admin::{collections, compaction};
use crate::records::read::{count, restricted_status};
use crate::request::record_request::RecordRequest;
use crate::request::router::Operation;
use crate::request::tenant::TenantIdentity;

#[flotilla_proto::async_service]
impl Collections for PublicApi {
    async fn create(
        &self,
        request: Request<v1::CreateCollectionRequest>,
    ) -> Reply<v1::CreateCollectionResponse> {
        let scope = self.0.scope(&request)?;
        let tenancy = scope.member().map(TenantIdentity::tenancy);
        let response = self.0.run(Operation::change("create_collection"), request, |_, message, deadline| {
            collections::create(&self.0, message, tenancy, deadline)
        });
        response.await
    }

    async fn get(&self, request: Request<v1::GetCollectionRequest>) -> Reply<v1::GetCollectionResponse> {
        let scope = self.0.identify(Operation::system("get_collection"), request.extensions()).await?;
        let response =
            self.0.run(Operation::system("get_collection"), request, |_, message, deadline| async move {
                if let Some(restriction) = scope.restriction() {
                    return restricted_status(&self.0, &message.name, restriction, deadline).await;
                }
                let mut response =
                    crate::records::fill::status_with_refusals(&self.0, &message.name, deadline).await?;
                // The other figures of a time are those of the present files.
                if is_hidden(&message.name) {
                    let all = RecordRequest::new(&message.name, None, Count);
                    response.status.get_or_insert_default().records =
                        count(&self.0, all, deadline).await?.count;
                }
                Ok(response)
            });
        response.await
    }

    async fn list(&self, request: Request<v1::ListCollectionsRequest>) -> Reply<v1::ListCollectionsResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("list_collections"), request, |_, message, deadline| {
            collections::list(&self.0, &scope, message, deadline)
        });
        response.await
    }

    async fn update(
        &self,
        request: Request<v1::UpdateCollectionRequest>,
    ) -> Reply<v1::UpdateCollectionResponse> {
        self.0.run(Operation::change("update_collection"), request, collections::update).await
    }

    async fn update_aliases(
        &self,
        request: Request<v1::UpdateAliasesRequest>,
    ) -> Reply<v1::UpdateAliasesResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::change("update_aliases"), request, |_, message, deadline| {
            collections::update_aliases(&self.0, &scope, message, deadline)
        });
        response.await
    }

    async fn compact(
        &self,
        request: Request<v1::CompactCollectionRequest>,
    ) -> Reply<v1::CompactCollectionResponse> {
        self.run_compact(request).await
    }

    async fn branch(&self, request: Request<v1::BranchRequest>) -> Reply<v1::BranchResponse> {
        self.run_branch(request).await
    }

    async fn rename(&self, request: Request<v1::RenameRequest>) -> Reply<v1::RenameResponse> {
        self.run_rename(request).await
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> Reply<v1::PromoteResponse> {
        self.run_promote(request).await
    }

    async fn undo(&self, request: Request<v1::UndoRequest>) -> Reply<v1::UndoResponse> {
        self.run_undo(request).await
    }

    async fn history(&self, request: Request<v1::HistoryRequest>) -> Reply<v1::HistoryResponse> {
        self.run_history(request).await
    }

    async fn changes(&self, request: Request<v1::ChangesRequest>) -> Reply<v1::ChangesResponse> {
        self.run_changes(request).await
    }

    async fn analyze(&self, request: Request<v1::AnalyzeRequest>) -> Reply<v1::AnalyzeResponse> {
        self.0.run(Operation::read("analyze"), request, collections::analyze).await
    }

    async fn list_models(&self, request: Request<v1::ListModelsRequest>) -> Reply<v1::ListModelsResponse> {
        let response = self.0.run(Operation::system("list_models"), request, |_, _, _| async {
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
    ) -> Reply<v1::DeleteCollectionResponse> {
        let scope = &self.0.scope(&request)?;
        if !request.get_ref().tenant.is_empty() {
            let response =
                self.0.run(Operation::background("delete_tenant"), request, |router, message, deadline| {
                    compaction::delete_tenant(router, scope, message, deadline)
                });
            return response.await;
        }
        let response =
            self.0.run(Operation::change("delete_collection"), request, |router, message, deadline| {
                collections::delete(router, scope, message, deadline)
            });
        response.await
    }
}
