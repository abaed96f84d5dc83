//! `flotilla.v1.Cluster`.

use flotilla_proto::access::AuthorizedCall;
use flotilla_proto::convert::map_to_wire;
use flotilla_proto::v1;
use flotilla_proto::v1::cluster_server::Cluster;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};

use super::PublicApi;
use crate::Router;
use crate::request::router::Operation;
use crate::request::scope::Scope;

#[tonic::async_trait]
impl Cluster for PublicApi {
    async fn describe(
        &self,
        request: Request<v1::DescribeRequest>,
    ) -> Result<Response<v1::DescribeResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("describe"), request, |_, deadline| async move {
            let placement =
                Some(scope.visible_map(map_to_wire(&*self.0.placement.wait_for_map(deadline).await?)));
            Ok(v1::DescribeResponse { placement, version: env!("CARGO_PKG_VERSION").to_owned() })
        });
        response.await
    }

    async fn identify(
        &self,
        request: Request<v1::IdentifyRequest>,
    ) -> Result<Response<v1::IdentifyResponse>, Status> {
        // Bypasses the admission, so that a user can sign in to an overloaded server.
        let caller = request.extensions().get::<AuthorizedCall>().map(|call| &*call.caller);
        Ok(Response::new(crate::admin::identity::identify(caller)))
    }

    async fn plan(&self, request: Request<v1::PlanRequest>) -> Result<Response<v1::PlanResponse>, Status> {
        let response = self.0.run(Operation::system("plan"), request, |plan, deadline| {
            crate::admin::cluster::plan(&self.0, plan, deadline)
        });
        response.await
    }

    async fn apply(&self, request: Request<v1::ApplyRequest>) -> Result<Response<v1::ApplyResponse>, Status> {
        let response = self.0.run(Operation::change("apply"), request, |apply, deadline| {
            crate::admin::cluster::apply(&self.0, apply, deadline)
        });
        response.await
    }

    async fn moves(&self, request: Request<v1::MovesRequest>) -> Result<Response<v1::MovesResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("moves"), request, |moves, deadline| async move {
            let mut response = crate::admin::cluster::moves(&self.0, moves, deadline).await?;
            response.moves.retain(|moved| scope.can_see(&moved.collection));
            Ok(response)
        });
        response.await
    }

    async fn control(
        &self,
        request: Request<v1::ControlRequest>,
    ) -> Result<Response<v1::ControlResponse>, Status> {
        let response = self.0.run(Operation::change("control"), request, |control, deadline| {
            crate::admin::cluster::control(&self.0, control, deadline)
        });
        response.await
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let response = self.0.run(Operation::system("status"), request, |status, deadline| {
            crate::admin::cluster::status(&self.0, status, deadline)
        });
        response.await
    }

    async fn nodes(&self, request: Request<v1::NodesRequest>) -> Result<Response<v1::NodesResponse>, Status> {
        let response = self.0.run(Operation::system("nodes"), request, |_, deadline| {
            crate::admin::cluster::nodes(&self.0, deadline)
        });
        response.await
    }

    async fn summary(
        &self,
        request: Request<v1::SummaryRequest>,
    ) -> Result<Response<v1::SummaryResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("summary"), request, |_, deadline| {
            crate::admin::summary::summary(&self.0, &scope, deadline)
        });
        response.await
    }

    async fn partitions(
        &self,
        request: Request<v1::PartitionsRequest>,
    ) -> Result<Response<v1::PartitionsResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("partitions"), request, |message, deadline| {
            crate::admin::partitions::partitions(&self.0, &scope, message, deadline)
        });
        response.await
    }

    async fn scale(&self, request: Request<v1::ScaleRequest>) -> Result<Response<v1::ScaleResponse>, Status> {
        let response = self.0.run(Operation::change("scale"), request, |scale, deadline| {
            crate::admin::cluster::scale(&self.0, scale, deadline)
        });
        response.await
    }

    async fn operate(
        &self,
        request: Request<v1::OperateRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let response = self.0.run(Operation::system("operate"), request, |operate, deadline| {
            crate::admin::cluster::operate(&self.0, operate, deadline)
        });
        response.await
    }

    type VerifyStream = BoxStream<'static, Result<v1::VerifyResponse, Status>>;

    async fn verify(
        &self,
        request: Request<v1::VerifyRequest>,
    ) -> Result<Response<Self::VerifyStream>, Status> {
        let deadline = self.0.deadline(request.metadata());
        let scope = self.0.scope(&request)?;
        let mut message = request.into_inner();
        let audited_collection = scope.audited_collection(&message);
        scope.authorize(&mut message)?;
        let tenant_permit = self
            .0
            .enter_tenant(&scope, deadline)
            .await
            .map_err(|status| self.0.status_for_caller(&scope, status))?;
        let result = crate::records::verify::verify(self.0.clone(), message, deadline).await;
        scope.audit_outcome(
            audited_collection.as_deref(),
            result.as_ref().err().map_or(Code::Ok, Status::code),
        );
        let responses = result.map_err(|status| scope.localize_status(status))?.map(move |response| {
            let _permit = &tenant_permit;
            response
                .map(|response| scope.localize_response(response))
                .map_err(|status| scope.localize_status(status))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn usage(&self, request: Request<v1::UsageRequest>) -> Result<Response<v1::UsageResponse>, Status> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("usage"), request, |usage, deadline| async move {
            crate::admin::usage::usage(&self.0, usage, &scope, deadline).await
        });
        response.await
    }

    type WatchStream = BoxStream<'static, Result<v1::PlacementMap, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let scope = self.0.scope(&request)?;
        let after = request.into_inner().after_epoch;
        let watching = MapWatch {
            installed: self.0.placement.installed(),
            draining: self.0.draining(),
            router: std::sync::Arc::downgrade(&self.0),
            after,
            scope,
        };
        Ok(Response::new(Box::pin(futures::stream::unfold(watching, |mut watching| async move {
            let map = watching.next().await?;
            Some((Ok(map), watching))
        }))))
    }
}

/// A caller of `Watch`. Holds no strong reference to the router, and ends when the router shuts down.
struct MapWatch {
    router: std::sync::Weak<Router>,
    installed: watch::Receiver<u64>,
    draining: watch::Receiver<bool>,
    after: u64,
    scope: Scope,
}

impl MapWatch {
    async fn next(&mut self) -> Option<v1::PlacementMap> {
        loop {
            self.installed.borrow_and_update();
            let map = self.router.upgrade()?.placement.map();
            if let Some(map) = map.filter(|map| map.epoch.0 > self.after) {
                self.after = map.epoch.0;
                return Some(self.scope.visible_map(map_to_wire(&map)));
            }
            tokio::select! {
                changed = self.installed.changed() => changed.ok()?,
                _ = self.draining.wait_for(|is_draining| *is_draining) => return None,
            }
        }
    }
}
