//! The calls of `flotilla.v1.Collections` that concern the past. Most of them name two collections, and the
//! caller needs a right for each.

use std::time::Duration;

use flotilla_model::schema::check_max;
use flotilla_proto::access::Right;
use flotilla_proto::api_error::invalid;
use flotilla_proto::v1;
use tonic::Request;

use super::decode::decode_filter;
use super::{PublicApi, Reply};
use crate::admin::branches;
use crate::admin::history::{self, EventSelection};
use crate::records::{changes, erasure, undo};
use crate::request::router::Operation;
use crate::request::tenant::TenantIdentity;

const WAIT_MS_MAX: usize = 60_000;

impl PublicApi {
    pub(super) async fn run_branch(&self, request: Request<v1::BranchRequest>) -> Reply<v1::BranchResponse> {
        let scope = self.0.scope(&request)?;
        let response =
            self.0.run(Operation::change("branch"), request, |router, mut message, deadline| async move {
                scope.authorize_name(Right::Read, &mut message.source)?;
                branches::branch(router, message, scope.member().map(TenantIdentity::tenancy), deadline).await
            });
        response.await
    }

    pub(super) async fn run_rename(&self, request: Request<v1::RenameRequest>) -> Reply<v1::RenameResponse> {
        let scope = self.0.scope(&request)?;
        let response =
            self.0.run(Operation::change("rename"), request, |router, mut message, deadline| async move {
                scope.authorize_name(Right::Admin, &mut message.to)?;
                branches::rename(router, message, deadline).await
            });
        response.await
    }

    pub(super) async fn run_promote(
        &self,
        request: Request<v1::PromoteRequest>,
    ) -> Reply<v1::PromoteResponse> {
        let scope = &self.0.scope(&request)?;
        let authorize =
            |name: &str| scope.authorize_name(Right::Admin, &mut scope.local_name(name).to_owned());
        let response = self.0.run(Operation::change("promote"), request, |router, message, deadline| {
            branches::promote(router, message, authorize, deadline)
        });
        response.await
    }

    pub(super) async fn run_undo(&self, request: Request<v1::UndoRequest>) -> Reply<v1::UndoResponse> {
        // A replacement admits its parts in the class of background work, so this call must hold another one.
        let response =
            self.0.run(Operation::change("undo"), request, |_, mut message, deadline| async move {
                let (filter, _memory) = decode_filter(message.filter.take())?;
                undo::undo(&self.0, message, filter, deadline).await
            });
        response.await
    }

    pub(super) async fn run_history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Reply<v1::HistoryResponse> {
        let scope = &self.0.scope(&request)?;
        let response = self.0.run(Operation::system("history"), request, |router, message, deadline| {
            history::history(router, message, EventSelection::All, |name| scope.can_see(name), deadline)
        });
        response.await
    }

    pub(super) async fn run_changes(
        &self,
        request: Request<v1::ChangesRequest>,
    ) -> Reply<v1::ChangesResponse> {
        let scope = &self.0.scope(&request)?;
        let message = request.get_ref();
        check_max("wait_ms", "milliseconds", WAIT_MS_MAX, message.wait_ms as usize).map_err(invalid)?;
        if message.follow && message.wait_ms > 0 {
            let mut message = v1::ChangesRequest { filter: None, ..message.clone() };
            if scope.authorize_name(Right::Read, &mut message.collection).is_ok() {
                let wait = Duration::from_millis(message.wait_ms.into())
                    .min(self.0.deadline(request.metadata()).remaining() / 2);
                changes::wait_for_change(&self.0, &message, wait).await;
            }
        }
        let response =
            self.0.run(Operation::read("changes"), request, |router, mut message, deadline| async move {
                if !message.from.is_empty() {
                    scope.authorize_name(Right::Read, &mut message.from)?;
                }
                let (filter, _memory) = decode_filter(message.filter.take())?;
                changes::changes(router, message, filter.as_deref(), deadline).await
            });
        response.await
    }

    pub(super) async fn run_compact(
        &self,
        request: Request<v1::CompactCollectionRequest>,
    ) -> Reply<v1::CompactCollectionResponse> {
        let scope = &self.0.scope(&request)?;
        let response =
            self.0.run(Operation::background("compact_collection"), request, |router, message, deadline| {
                erasure::compact(router, scope, message, deadline)
            });
        response.await
    }
}
