//! `flotilla.v1.Cluster`.

use flotilla_model::limits::SMALL_MAP_COLLECTIONS_MAX;
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::check_max;
use flotilla_proto::access::AuthorizedCall;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::MapParts;
use flotilla_proto::v1;
use flotilla_proto::v1::cluster_server::Cluster;
use flotilla_proto::v1::update_sync_request::Action;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};

use super::{PublicApi, Reply};
use crate::Router;
use crate::admin::{cluster, keys, requests, syncs};
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::request::router::Operation;
use crate::request::scope::Scope;

#[flotilla_proto::async_service]
impl Cluster for PublicApi {
    async fn describe(&self, request: Request<v1::DescribeRequest>) -> Reply<v1::DescribeResponse> {
        let scope = self.0.scope(&request)?;
        let response =
            self.0.run(Operation::system("describe"), request, |_, request, deadline| async move {
                let map = self.0.placement.wait_for_map(deadline).await?;
                check_max("collections", "names", SMALL_MAP_COLLECTIONS_MAX, request.collections.len())
                    .map_err(invalid)?;
                let visible = if request.without_collections || !request.collections.is_empty() {
                    scope.map_of(&map, &request.collections)
                } else if request.with_hidden && scope.can_see_all() {
                    PlacementMap { collections: map.collections.clone(), ..scope.visible_map(&map) }
                } else {
                    scope.visible_map(&map)
                };
                let mut parts = MapParts::new(&visible, None, request.accepts_parts).map_err(invalid)?;
                let layouts = map.collections.layouts().filter(|_| scope.can_see_all());
                Ok(v1::DescribeResponse {
                    placement: parts.next().map(|part| scope.localize_map(part)),
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                    replication_factor_max: layouts
                        .map(|(layout, _)| layout.replication_factor)
                        .max()
                        .unwrap_or(0),
                })
            });
        response.await
    }

    async fn identify(&self, request: Request<v1::IdentifyRequest>) -> Reply<v1::IdentifyResponse> {
        // Bypasses the admission, so that a user can sign in to an overloaded server.
        let caller = request.extensions().get::<AuthorizedCall>().map(|call| &*call.caller);
        Ok(Response::new(crate::admin::identity::identify(caller)))
    }

    async fn list_requests(
        &self,
        request: Request<v1::ListRequestsRequest>,
    ) -> Reply<v1::ListRequestsResponse> {
        let scope = self.0.scope(&request)?;
        self.0.metrics.measure("list_requests", requests::list(&self.0, &scope)).await.map(Response::new)
    }

    async fn cancel_request(
        &self,
        request: Request<v1::CancelRequestRequest>,
    ) -> Reply<v1::CancelRequestResponse> {
        let scope = self.0.scope(&request)?;
        let cancellation = requests::cancel(&self.0, &scope, request.into_inner().id);
        self.0.metrics.measure("cancel_request", cancellation).await.map(Response::new)
    }

    async fn create_key(&self, request: Request<v1::CreateKeyRequest>) -> Reply<v1::CreateKeyResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::change("create_key"), request, |_, message, deadline| {
            keys::create(&self.0, &scope, message, deadline)
        });
        response.await
    }

    async fn list_keys(&self, request: Request<v1::ListKeysRequest>) -> Reply<v1::ListKeysResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("list_keys"), request, |_, _, deadline| {
            keys::list(&self.0, &scope, deadline)
        });
        response.await
    }

    async fn list_syncs(&self, request: Request<v1::ListSyncsRequest>) -> Reply<v1::ListSyncsResponse> {
        self.0.run(Operation::system("list_syncs"), request, syncs::list).await
    }

    async fn update_sync(
        &self,
        mut request: Request<v1::UpdateSyncRequest>,
    ) -> Reply<v1::UpdateSyncResponse> {
        if !matches!(request.get_ref().action(), Action::Save | Action::Report) {
            return self.0.run(Operation::change("update_sync"), request, syncs::update).await;
        }
        // A runner reports up to 100 times per second, which would flood the audit log.
        self.0.scope(&request)?.authorize(request.get_mut())?;
        let deadline = self.0.deadline(request.metadata());
        deadline.enforce(syncs::update(&self.0, request.into_inner(), deadline)).await.map(Response::new)
    }

    async fn revoke_key(&self, request: Request<v1::RevokeKeyRequest>) -> Reply<v1::RevokeKeyResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::change("revoke_key"), request, |_, message, deadline| {
            keys::revoke(&self.0, &scope, message.id, deadline)
        });
        response.await
    }

    async fn plan(&self, request: Request<v1::PlanRequest>) -> Reply<v1::PlanResponse> {
        self.0.run(Operation::system("plan"), request, cluster::plan).await
    }

    async fn apply(&self, request: Request<v1::ApplyRequest>) -> Reply<v1::ApplyResponse> {
        self.0.run(Operation::change("apply"), request, cluster::apply).await
    }

    async fn moves(&self, request: Request<v1::MovesRequest>) -> Reply<v1::MovesResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("moves"), request, |_, moves, deadline| async move {
            let mut response = cluster::moves(&self.0, moves, deadline).await?;
            response.moves.retain(|moved| scope.can_see(&moved.collection));
            Ok(response)
        });
        response.await
    }

    async fn control(&self, request: Request<v1::ControlRequest>) -> Reply<v1::ControlResponse> {
        self.0.run(Operation::change("control"), request, cluster::control).await
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Reply<v1::StatusResponse> {
        let response = self.0.run(Operation::system("status"), request, |router, message, deadline| {
            router.fanout.meta(deadline, ResendPolicy::Always, message, rpc!(status))
        });
        response.await
    }

    async fn nodes(&self, request: Request<v1::NodesRequest>) -> Reply<v1::NodesResponse> {
        let response = self
            .0
            .run(Operation::system("nodes"), request, |_, _, deadline| cluster::nodes(&self.0, deadline));
        response.await
    }

    async fn summary(&self, request: Request<v1::SummaryRequest>) -> Reply<v1::SummaryResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("summary"), request, |_, _, deadline| {
            crate::admin::summary::summary(&self.0, &scope, deadline)
        });
        response.await
    }

    async fn partitions(&self, request: Request<v1::PartitionsRequest>) -> Reply<v1::PartitionsResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("partitions"), request, |_, message, deadline| {
            crate::admin::partitions::partitions(&self.0, &scope, message, deadline)
        });
        response.await
    }

    async fn scale(&self, request: Request<v1::ScaleRequest>) -> Reply<v1::ScaleResponse> {
        let response = self.0.run(Operation::change("scale"), request, |router, message, deadline| {
            router.fanout.meta(deadline, ResendPolicy::Always, message, rpc!(scale))
        });
        response.await
    }

    async fn operate(&self, request: Request<v1::OperateRequest>) -> Reply<v1::StatusResponse> {
        self.0.run(Operation::system("operate"), request, cluster::operate).await
    }

    type VerifyStream = BoxStream<'static, Result<v1::VerifyResponse, Status>>;

    async fn verify(&self, request: Request<v1::VerifyRequest>) -> Reply<Self::VerifyStream> {
        let deadline = self.0.deadline(request.metadata());
        let scope = self.0.scope(&request)?;
        let mut message = request.into_inner();
        let audited_collection = scope.audited_collection(&message);
        scope.authorize(&mut message)?;
        scope.label_request("verify", &message);
        self.0
            .enter_tenant(&scope, deadline)
            .await
            .map_err(|status| self.0.status_for_caller(&scope, status))?;
        let result = crate::records::verify::verify(self.0.clone(), message, deadline).await;
        scope.audit_outcome(
            audited_collection.as_deref(),
            result.as_ref().err().map_or(Code::Ok, Status::code),
        );
        let responses = result.map_err(|status| scope.localize_status(status))?.map(move |response| {
            response
                .map(|response| scope.localize_response(response))
                .map_err(|status| scope.localize_status(status))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn usage(&self, request: Request<v1::UsageRequest>) -> Reply<v1::UsageResponse> {
        let scope = self.0.scope(&request)?;
        let response = self.0.run(Operation::system("usage"), request, |_, usage, deadline| async move {
            crate::admin::usage::usage(&self.0, usage, &scope, deadline).await
        });
        response.await
    }

    type WatchStream = BoxStream<'static, Result<v1::PlacementMap, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Reply<Self::WatchStream> {
        let scope = self.0.scope(&request)?;
        let v1::WatchRequest { after_epoch: after, accepts_parts, .. } = request.into_inner();
        let watching = MapWatch {
            installed: self.0.placement.installed(),
            draining: self.0.draining(),
            router: std::sync::Arc::downgrade(&self.0),
            after,
            accepts_parts,
            parts: None,
            scope,
        };
        Ok(Response::new(Box::pin(futures::stream::unfold(watching, |mut watching| async move {
            let map = watching.next().await?;
            Some((map, watching))
        }))))
    }
}

/// A caller of `Watch`. Holds no strong reference to the router, and ends when the router shuts down.
struct MapWatch {
    router: std::sync::Weak<Router>,
    installed: watch::Receiver<u64>,
    draining: watch::Receiver<bool>,
    after: u64,
    accepts_parts: bool,
    /// The remaining messages of the latest map.
    parts: Option<MapParts>,
    scope: Scope,
}

impl MapWatch {
    async fn next(&mut self) -> Option<Result<v1::PlacementMap, Status>> {
        loop {
            if let Some(part) = self.parts.as_mut().and_then(Iterator::next) {
                return Some(Ok(self.scope.localize_map(part)));
            }
            self.installed.borrow_and_update();
            let map = self.router.upgrade()?.placement.map();
            if let Some(map) = map.filter(|map| map.epoch.0 > self.after) {
                self.after = map.epoch.0;
                match MapParts::new(&self.scope.visible_map(&map), None, self.accepts_parts) {
                    Ok(parts) => self.parts = Some(parts),
                    Err(violation) => return Some(Err(invalid(violation))),
                }
                continue;
            }
            tokio::select! {
                changed = self.installed.changed() => changed.ok()?,
                _ = self.draining.wait_for(|is_draining| *is_draining) => return None,
            }
        }
    }
}
