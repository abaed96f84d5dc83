//! Selects the handler of a request.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use flotilla_proto::HttpFuture;
use tower::ServiceExt as _;

/// The start of the paths of all public gRPC methods.
pub const PUBLIC_PREFIX: &str = "/flotilla.v1.";

/// Starts a gRPC call, including the check of its caller.
pub type CallHandler = Arc<dyn Fn(Request) -> HttpFuture + Send + Sync>;

/// The handlers of a port.
#[derive(Clone)]
pub struct Routes {
    /// Serves all other requests.
    pub router: axum::Router,
    /// Serves the paths with the [`PUBLIC_PREFIX`]. The router would need 14 allocations for each of them.
    pub calls: Option<CallHandler>,
}

impl From<axum::Router> for Routes {
    fn from(router: axum::Router) -> Routes {
        Routes { router, calls: None }
    }
}

impl Routes {
    /// Returns the response of the handler for this request.
    pub async fn respond(self, request: Request) -> Response {
        let Ok(response) = match self.calls.filter(|_| request.uri().path().starts_with(PUBLIC_PREFIX)) {
            Some(calls) => calls(request).await.map(|response| response.map(Body::new)),
            None => self.router.oneshot(request).await,
        };
        response
    }
}
