//! Responses to requests that are not gRPC calls: the page `/`, and the errors.
//!
//! The services answer every error with status 200 and a gRPC status in the headers. Probes and browsers only
//! see the 200, so [`plain_error`] converts these responses.

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, HeaderMap, RETRY_AFTER};
use axum::http::{HeaderValue, Response, StatusCode, Uri};
use axum::routing::get;
use flotilla_proto::api_error::is_fixed_limit;
use tonic::{Code, Status};

use crate::json_error::http_status;

/// The response to `GET /`, without the last brace.
const INDEX: &str = concat!(
    r#"{"title":"Flotilla, a distributed database for records and vectors","flotilla_version":""#,
    env!("CARGO_PKG_VERSION"),
    r#"","docs":"docs/src/SUMMARY.md in the source code; HTTP API: see /v1/openapi.json; gRPC: see docs/src/clients.md; Qdrant API: see docs/src/qdrant.md""#,
);
const NOT_FOUND: &str = "not found: the pages are /, /livez, /readyz and /metrics, and gRPC calls need the content type \
                         application/grpc";

/// The pages that probes and monitoring read. A port also serves them if it rejects other requests.
const PROBES: [&str; 5] = ["/", "/healthz", "/livez", "/metrics", "/readyz"];

/// Returns the route of the page `/`, which describes the server in JSON. `version` is the version of the
/// HTTP API on the same port, if there is one: its clients check it.
pub fn index(version: Option<&str>) -> axum::Router {
    let version = version.map_or_default(|version| format!(r#","version":"{version}""#));
    let page = format!("{INDEX}{version}}}\n");
    axum::Router::new().route("/", get(move || async move { ([(CONTENT_TYPE, "application/json")], page) }))
}

/// Whether this value of `accept-encoding` allows a response with gzip.
pub fn accepts_gzip(header: &HeaderValue) -> bool {
    header.to_str().unwrap_or_default().split(',').any(|entry| {
        let (name, weight) = entry.split_once(';').unwrap_or((entry, ""));
        name.trim().eq_ignore_ascii_case("gzip") && weight.trim().trim_start_matches("q=").parse() != Ok(0.0)
    })
}

/// Whether this path is a page that the port always serves.
pub(crate) fn is_probe(path: &str) -> bool {
    PROBES.contains(&path)
}

/// Adds a message to the error of a method that no service of the port has. The services return it without
/// one.
pub(crate) fn explain_unimplemented(headers: &mut HeaderMap, uri: &Uri) {
    let is_unexplained = headers.get(Status::GRPC_STATUS).is_some_and(|code| code == "12")
        && !headers.contains_key(Status::GRPC_MESSAGE);
    if is_unexplained {
        let method = uri.path().trim_start_matches('/');
        let reason = format!(
            "this port does not serve the method `{method}`: clients use the port of a router or of `flotilla up`"
        );
        // Always succeeds: the text is percent-encoded.
        let _ = Status::unimplemented(reason).add_header(headers);
    }
}

/// Returns the HTTP response for a request that is not a call.
pub(crate) fn plain_error(error: &Status) -> Response<Body> {
    let (code, text) = match error.code() {
        Code::InvalidArgument => (StatusCode::BAD_REQUEST, error.message()),
        Code::Unauthenticated => (StatusCode::UNAUTHORIZED, error.message()),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, error.message()),
        // Clients and proxies retry after the status 429.
        Code::ResourceExhausted if is_fixed_limit(error) => (StatusCode::BAD_REQUEST, error.message()),
        Code::Cancelled | Code::DeadlineExceeded | Code::Internal => {
            (http_status(error.code()), error.message())
        }
        Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, error.message()),
        _ => (StatusCode::NOT_FOUND, NOT_FOUND),
    };
    let mut page = Response::new(Body::from(format!("{text}\n")));
    *page.status_mut() = code;
    page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if code == StatusCode::TOO_MANY_REQUESTS {
        page.headers_mut().insert(RETRY_AFTER, crate::RETRY_AFTER.as_secs().into());
    }
    page
}
