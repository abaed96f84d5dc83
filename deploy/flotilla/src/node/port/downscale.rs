//! `/prepare-downscale`: the endpoint that Grafana's rollout-operator calls before it removes pods.
//!
//! `POST` starts to drain this node and all nodes with higher ordinals. The response is 503 while replicas
//! move away. It is 200 with `{"timestamp": SECONDS}`, the time since when the node can be removed without
//! data loss. `DELETE` cancels the drain, if there is one. `GET` returns the state and changes nothing. So
//! the operator's webhook rejects a downscale, and its delayed downscale waits, until the data has moved.
//!
//! With authentication, `POST` and `DELETE` require admin rights on the whole cluster. Only this process
//! stores the timestamp. After a restart it is later, which only makes the operator wait longer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flotilla_node::server::{DecommissionStatus, Node};
use flotilla_proto::access::Authenticator;
use flotilla_proto::api_error::ApiError;
use flotilla_router::server::{check_admin_access, check_metrics_access};
use serde_json::json;

const PATH: &str = "/prepare-downscale";
/// Timeout for the meta group. The operator's webhook waits for 10 seconds.
const META_GROUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Value of `Retry-After`, in seconds, while replicas move.
const RETRY_SECONDS: &str = "5";

/// State of the endpoint. `released` is the Unix time in seconds since when the node can be removed, or 0.
struct Downscale {
    node: Arc<Node>,
    operators: Option<Arc<dyn Authenticator>>,
    released: AtomicU64,
}

/// Returns the route of the endpoint for this node.
pub fn route(node: Arc<Node>, operators: Option<Arc<dyn Authenticator>>) -> axum::Router {
    let state = Arc::new(Downscale { node, operators, released: AtomicU64::new(0) });
    let handler = move |request: Request| {
        let method = request.method().clone();
        let access = match method {
            Method::POST | Method::DELETE => check_admin_access(state.operators.as_deref(), &request),
            _ => check_metrics_access(state.operators.as_deref(), &request),
        };
        async move {
            match access {
                Ok(()) => state.execute(method).await.unwrap_or_else(|error| unavailable(&error)),
                Err(error) => denied(&error),
            }
        }
    };
    axum::Router::new().route(PATH, get(handler.clone()).post(handler.clone()).delete(handler))
}

impl Downscale {
    async fn execute(&self, method: Method) -> Result<Response, ApiError> {
        let status = match method {
            Method::POST => self.node.leave(META_GROUP_TIMEOUT).await?,
            Method::DELETE => self.node.stay(META_GROUP_TIMEOUT).await?,
            _ => self.node.decommission_status(META_GROUP_TIMEOUT).await?,
        };
        let released = self.released_since(status.is_released);
        let body = body(status, released);
        let content_type = (CONTENT_TYPE, "application/json");
        if method == Method::POST && released.is_none() {
            let headers = [content_type, (RETRY_AFTER, RETRY_SECONDS)];
            return Ok((StatusCode::SERVICE_UNAVAILABLE, headers, body).into_response());
        }
        Ok((StatusCode::OK, [content_type], body).into_response())
    }

    /// Returns the time since when the node can be removed. The value stays the same while that is the case.
    fn released_since(&self, is_released: bool) -> Option<u64> {
        if !is_released {
            self.released.store(0, Ordering::Relaxed);
            return None;
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_secs().max(1));
        let first = self.released.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        Some(first.map_or_else(|earlier| earlier, |_| now))
    }
}

fn body(status: DecommissionStatus, released: Option<u64>) -> String {
    let state = match (released, status.is_leaving) {
        (Some(_), _) => "released",
        (None, true) => "draining",
        (None, false) => "stays",
    };
    let response = json!({"timestamp": released.unwrap_or(0), "state": state, "replicas": status.replicas});
    format!("{response}\n")
}

fn denied(error: &ApiError) -> Response {
    let is_authenticated = matches!(error, ApiError::PermissionDenied(_));
    let code = if is_authenticated { StatusCode::FORBIDDEN } else { StatusCode::UNAUTHORIZED };
    (code, [(CONTENT_TYPE, "text/plain")], format!("{error}\n")).into_response()
}

fn unavailable(error: &ApiError) -> Response {
    let code = match error {
        ApiError::Invalid(_) | ApiError::NotFound(..) => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (code, [(CONTENT_TYPE, "text/plain")], format!("{error}\n")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_contains_state_and_timestamp() {
        let status = |is_leaving, is_released| DecommissionStatus { is_leaving, replicas: 2, is_released };
        let parsed_body =
            |status, released| serde_json::from_str::<serde_json::Value>(&body(status, released)).unwrap();
        assert_eq!(
            parsed_body(status(true, false), None),
            json!({"timestamp": 0, "state": "draining", "replicas": 2})
        );
        assert_eq!(parsed_body(status(false, false), None)["state"], "stays");
        assert_eq!(
            parsed_body(status(true, true), Some(7)),
            json!({"timestamp": 7, "state": "released", "replicas": 2})
        );
    }
}
