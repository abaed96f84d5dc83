//! Serves the public gRPC API with HTTP and JSON.
//!
//! A request becomes a gRPC call within the process, and so passes the same checks of rights, sizes and
//! memory. The descriptors of the `.proto` files (`schema`) control the translation in both directions
//! (`from_json`, `to_json`) and the OpenAPI description, so a new method or field needs no code here.
//!
//! The translation works on encoded messages and builds no tree of values. It reserves its buffers in the
//! account of the request.

mod from_json;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod openapi;
mod request;
mod response;
mod schema;
mod table;
#[cfg(test)]
mod tests;
mod to_json;

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use axum::routing::{any, get};
use flotilla_model::similar_names::most_similar;
use flotilla_port::budget::COST_HEADER;
use flotilla_port::json_error::{self, API_PREFIX};
use flotilla_port::routes::Routes;
use tonic::Status;
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

use crate::request::CallOptions;
use crate::schema::{ARROW, JSON, JSON_LINES, Rpc, SCHEMA};

/// How long a browser may reuse the permission to send requests.
const PREFLIGHT_AGE: Duration = Duration::from_secs(600);

static OPENAPI: LazyLock<String> = LazyLock::new(|| openapi::describe().to_string());

/// Returns the routes below `/v1/`, which call the gRPC services in `calls`. Web pages may use them if
/// `cors_origins` contains their origin or `*`.
pub fn routes(calls: impl Into<Routes>, cors_origins: &[String]) -> axum::Router {
    let routes = axum::Router::new()
        .route("/v1/openapi.json", get(async || ([(CONTENT_TYPE, JSON)], OPENAPI.as_str())))
        .route("/v1/{*method}", any(serve))
        .with_state(calls.into());
    allow_origins(routes, cors_origins)
}

/// Lets web pages call the routes if `cors_origins` contains their origin or `*`.
pub fn allow_origins(routes: axum::Router, cors_origins: &[String]) -> axum::Router {
    if cors_origins.is_empty() { routes } else { routes.route_layer(cors(cors_origins)) }
}

/// Writes a response as the line of JSON that the method at `path` returns, for example
/// `/v1/cluster/summary`.
///
/// # Errors
/// If no method has this path, or `out` fails.
pub fn write_response(path: &str, response: &impl prost::Message, out: impl io::Write) -> io::Result<()> {
    let rpc = SCHEMA.rpcs.get(path).ok_or_else(|| io::Error::other(unknown_path(path)))?;
    to_json::translate(&response.encode_to_vec(), rpc.response.get(), to_json::VectorFormat::List, out)
}

fn cors(origins: &[String]) -> CorsLayer {
    let allowed = if origins.iter().any(|origin| origin == "*") {
        AllowOrigin::any()
    } else {
        AllowOrigin::list(origins.iter().filter_map(|origin| origin.parse().ok()))
    };
    CorsLayer::new()
        .allow_origin(allowed)
        .allow_methods([Method::GET, Method::POST])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers([RETRY_AFTER, WWW_AUTHENTICATE, COST_HEADER.clone()])
        .max_age(PREFLIGHT_AGE)
}

async fn serve(State(calls): State<Routes>, request: Request) -> Response {
    let Some(rpc) = SCHEMA.rpcs.get(request.uri().path()) else {
        return rejection(StatusCode::NOT_FOUND, &unknown_path(request.uri().path()));
    };
    if request.method() != Method::POST {
        let error =
            Status::invalid_argument(format!("the HTTP method must be POST, got {}", request.method()));
        let mut response = rejection(StatusCode::METHOD_NOT_ALLOWED, &error);
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        return response;
    }
    // Browsers send other content types without a permission, so any web page could change the data of a
    // server without keys.
    let content_type = request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|text| text.split(';').next()).unwrap_or("none").trim();
    let is_table = ARROW.eq_ignore_ascii_case(media_type) && rpc.request_table().is_some();
    if !is_table && ![JSON, JSON_LINES].iter().any(|known| known.eq_ignore_ascii_case(media_type)) {
        let error =
            Status::invalid_argument(format!("the content type must be {JSON}, got {media_type:.64}"));
        return rejection(StatusCode::UNSUPPORTED_MEDIA_TYPE, &error);
    }
    call(calls, rpc, request, is_table).await.unwrap_or_else(|error| json_error::response(&error))
}

async fn call(
    calls: Routes,
    rpc: &'static Rpc,
    request: Request,
    is_table: bool,
) -> Result<Response, Status> {
    let options = CallOptions::of(&request, rpc, is_table)?;
    let response = calls.respond(request::translate(request, rpc, &options)?).await;
    response::translate(response, rpc, &options).await
}

fn rejection(status: StatusCode, error: &Status) -> Response {
    let mut response = json_error::response(error);
    *response.status_mut() = status;
    response
}

fn unknown_path(path: &str) -> Status {
    let path = format!("{path:.64}");
    let advice = match most_similar(&path, SCHEMA.rpcs.keys().map(String::as_str)) {
        Some(similar) => format!("did you mean {similar}?"),
        None => format!("{API_PREFIX}openapi.json lists all methods"),
    };
    Status::unimplemented(format!("the method {path} does not exist; {advice}"))
}
