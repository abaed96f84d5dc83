//! Relays the calls of a router that does not reach a node itself.
//!
//! ```text
//! router -> data port of any node -> peer port of the node in the header -> its services for routers
//! ```
//!
//! The relay copies requests and responses without decoding them. So it serves all methods, also streams.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use flotilla_model::ids::NodeId;
use flotilla_port::node_call::{check_call, collect_cost, named_owner, within_timeout};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::call_timeout;
use flotilla_raft::peers::Peers;
use flotilla_security::RELAY_HEADER;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt as _;

fn destination(request: &Request) -> Option<NodeId> {
    request.headers().get(RELAY_HEADER)?.to_str().ok()?.parse().ok().map(NodeId)
}

fn unavailable(reason: String) -> Response {
    Status::from(ApiError::Unavailable(reason)).into_http()
}

fn serve(request: Request, next: Next) -> impl Future<Output = Response> {
    within_timeout(call_timeout::of_headers(request.headers()), next.run(request))
}

/// Assigns relayed calls to their owners, as a data port does. The check of the caller must precede it.
pub fn metered(routes: Routes) -> Routes {
    let layer = from_fn(|request: Request, next: Next| serve(check_call(request), next));
    Routes::from(routes.into_axum_router().layer(layer))
}

/// Adds the first hop to the services of a data port: calls for other nodes go to their peer ports.
pub fn sending(routes: Routes, peers: Arc<Peers>) -> Routes {
    let layer = from_fn(move |request: Request, next: Next| {
        let other =
            destination(&request).filter(|node| *node != peers.node()).map(|node| (node, peers.relay(node)));
        async move {
            match other {
                None => serve(request, next).await,
                Some((node, Ok(connections))) => {
                    match connections.call(named_owner(&request), request.map(tonic::body::Body::new)).await {
                        Ok(mut response) => {
                            collect_cost(response.headers_mut());
                            response.map(axum::body::Body::new)
                        }
                        Err(error) => unavailable(format!("cannot relay the call to node {node}: {error}")),
                    }
                }
                Some((_, Err(error))) => unavailable(error.to_string()),
            }
        }
    });
    Routes::from(routes.into_axum_router().layer(layer))
}

/// Adds the second hop to the services of the peer port of `node`. `relayed` serves the calls, and must check
/// the caller.
pub fn receiving(routes: Routes, node: NodeId, relayed: Routes) -> Routes {
    let relayed = relayed.into_axum_router();
    let layer = from_fn(move |request: Request, next: Next| {
        let target = destination(&request).map(|destination| (destination, relayed.clone()));
        async move {
            match target {
                None => next.run(request).await,
                Some((destination, relayed)) if destination == node => {
                    let Ok(response) = relayed.oneshot(request).await;
                    response
                }
                Some((destination, _)) => unavailable(format!("this is node {node}, not node {destination}")),
            }
        }
    });
    Routes::from(routes.into_axum_router().layer(layer))
}
