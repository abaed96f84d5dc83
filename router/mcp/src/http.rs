//! The transport over HTTP. It keeps no state between requests, so any router can answer each of them.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::any;
use flotilla_model::parse_memory::{DecodingLimit, PARSED_BASE_BYTES};
use flotilla_port::budget::{Owner, RequestAccount};
use flotilla_port::json_error;
use flotilla_port::receive::{BodyReceiver, ReservedBuffer};
use flotilla_port::schedule;
use flotilla_proto::access::{AuditRecord, Authenticator, AuthorizedCall, Caller, Right};
use flotilla_proto::api_error::invalid;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::{StreamableHttpServerConfig, StreamableHttpService};
use tonic::{Code, Status};

use crate::api::{Api, parsed_bytes};
use crate::server::ToolServer;

const PATH: &str = "/mcp";
const READ_ONLY_PATH: &str = "/mcp/read-only";
/// The name of a collection follows.
const BRANCH_PATH: &str = "/mcp/branch/";
/// The method in the audit log.
const METHOD: &str = "POST /mcp";
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The protocol buffers a message while it determines its type, and a tool copies its arguments.
const REQUEST_COPIES: usize = 4;

#[derive(Clone)]
struct Endpoint {
    json_calls: axum::Router,
    authenticator: Option<Arc<dyn Authenticator>>,
}

/// Returns the routes `/mcp`, `/mcp/read-only` and `/mcp/branch/NAME`. `json_calls` contains the routes below
/// `/v1/`, which check the rights.
pub fn routes(json_calls: axum::Router, authenticator: Option<Arc<dyn Authenticator>>) -> axum::Router {
    axum::Router::new()
        .route(PATH, any(serve))
        .route(READ_ONLY_PATH, any(serve))
        .route(&format!("{BRANCH_PATH}{{*name}}"), any(serve))
        .with_state(Endpoint { json_calls, authenticator })
}

async fn serve(State(endpoint): State<Endpoint>, request: Request) -> Response {
    endpoint.answer(request).await.unwrap_or_else(|error| json_error::response(&error))
}

impl Endpoint {
    async fn answer(self, request: Request) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        let caller = self.authorize(&head)?;
        RequestAccount::open(Owner::new(caller.as_deref(), self.authenticator.is_some()))?;
        schedule::prepare(0).await;
        let body = receive(body).await?;
        let mut api = Api::new(self.json_calls, head.headers.clone(), head.extensions.clone());
        api.branch = head.uri.path().strip_prefix(BRANCH_PATH).map(str::to_owned);
        let server = ToolServer { api, is_read_only: head.uri.path() == READ_ONLY_PATH };
        let bytes = REQUEST_COPIES * parsed_bytes(&body);
        DecodingLimit::new(PARSED_BASE_BYTES, body.len()).check("message", bytes).map_err(invalid)?;
        server.api.reserve_copies(&body, REQUEST_COPIES)?;
        schedule::prepare(0).await;
        // The port has already checked the host and the origin.
        let config = StreamableHttpServerConfig::default()
            .with_legacy_session_mode(false)
            .with_json_response(true)
            .disable_allowed_hosts();
        let sessions = Arc::new(NeverSessionManager::default());
        let service = StreamableHttpService::new(move || Ok(server.clone()), sessions, config);
        Ok(service.handle(Request::from_parts(head, Body::from(body))).await.map(Body::new))
    }

    /// Rejects callers that may not read any collection. Returns `None` if the port requires no credentials.
    fn authorize(&self, head: &Parts) -> Result<Option<Arc<Caller>>, Status> {
        let Some(authenticator) = &self.authenticator else { return Ok(None) };
        let caller = authenticator.caller(&head.headers, &head.extensions).inspect_err(|_| {
            let outcome = Code::Unauthenticated;
            authenticator.record(&AuditRecord { caller: None, method: METHOD, collection: None, outcome });
        })?;
        Ok(Some(AuthorizedCall::new(authenticator, caller, METHOD, Right::Read)?.caller))
    }
}

async fn receive(body: Body) -> Result<Bytes, Status> {
    let mut receiver = BodyReceiver::new(body);
    let mut buffer = ReservedBuffer::new(REQUEST_BYTES_MAX);
    while let Some(part) = receiver.next_part().await? {
        if part.len() > buffer.room() {
            let reason =
                format!("message: has more than {REQUEST_BYTES_MAX} bytes, which is the limit of {PATH}");
            return Err(Status::out_of_range(reason));
        }
        buffer.append(&part)?;
    }
    Ok(Bytes::from_owner(buffer))
}
