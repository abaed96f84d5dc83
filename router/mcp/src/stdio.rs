//! The transport over standard input and output. This process translates the calls to gRPC, and sends them to
//! a server.

use std::io;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::TE;
use axum::http::{Extensions, HeaderMap, HeaderValue, Version};
use axum::response::Response;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_port::receive::BodyReceiver;
use flotilla_proto::PREFIX_BYTES;
use flotilla_security::AuthenticatedChannel;
use http_body_util::{BodyExt as _, Limited};
use rmcp::service::ServerInitializeError;
use tonic::Status;
use tower::ServiceExt as _;

use crate::api::Api;
use crate::server::ToolServer;

/// Serves the tools until standard input ends. They call the server at the other end of `channel`, and use
/// no other collection than `branch`.
///
/// # Errors
/// If the server rejects the credentials or lacks the branch, or if the first message violates the protocol.
pub async fn serve_stdio(
    channel: AuthenticatedChannel,
    is_read_only: bool,
    branch: Option<String>,
) -> io::Result<()> {
    let calls = axum::Router::new().fallback(forward).with_state(channel);
    let mut api = Api::new(flotilla_http::routes(calls, &[]), HeaderMap::new(), Extensions::new());
    // Only the user can correct a key, so this error belongs to the start and not to a tool.
    api.may_write().await.map_err(|error| io::Error::other(error.message()))?;
    if let Some(name) = &branch {
        let found = api.call("collections/get", &serde_json::json!({"name": name})).await;
        found.map_err(|error| {
            io::Error::other(format!("{}: create it with `flotilla branch`", error.message()))
        })?;
    }
    api.branch = branch;
    match rmcp::serve_server(ToolServer { api, is_read_only }, rmcp::transport::stdio()).await {
        Ok(service) => service.waiting().await.map(drop).map_err(io::Error::other),
        Err(ServerInitializeError::ConnectionClosed(_)) => Ok(()),
        Err(error) => Err(io::Error::other(error)),
    }
}

async fn forward(State(channel): State<AuthenticatedChannel>, request: Request) -> Response {
    call(channel, request).await.unwrap_or_else(Status::into_http)
}

/// Sends a gRPC call with one message. Returns the whole response in one part, with its status in the
/// headers.
async fn call(channel: AuthenticatedChannel, request: Request) -> Result<Response, Status> {
    let (mut head, body) = request.into_parts();
    head.version = Version::HTTP_2;
    head.headers.insert(TE, HeaderValue::from_static("trailers"));
    // The body returns the errors of the translation, which a connection would discard.
    let message = BodyReceiver::new(body).next_part().await?.unwrap_or_default();
    let request = Request::from_parts(head, tonic::body::Body::new(Body::from(message)));
    let (mut head, body) = channel.oneshot(request).await.map_err(no_answer)?.into_parts();
    let body = Limited::new(body, PREFIX_BYTES + MESSAGE_BYTES_MAX).collect().await.map_err(no_answer)?;
    head.headers.extend(body.trailers().cloned().unwrap_or_default());
    if !head.headers.contains_key(Status::GRPC_STATUS) {
        return Err(no_answer(head.status));
    }
    Ok(Response::from_parts(head, Body::from(body.to_bytes())))
}

fn no_answer(reason: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the database server did not answer: {reason}"))
}
