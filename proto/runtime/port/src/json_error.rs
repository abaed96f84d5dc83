//! The errors of the HTTP API. They are part of the port, because the port itself rejects some requests.

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Response, StatusCode};
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The start of all paths of the HTTP API.
pub const API_PREFIX: &str = "/v1/";

/// The name and the HTTP status of each error code, as in `google/rpc/code.proto`. Only a message that is too
/// large is out of range.
pub const CODES: [(Code, &str, u16); 16] = [
    (Code::Cancelled, "cancelled", 499),
    (Code::Unknown, "unknown", 500),
    (Code::InvalidArgument, "invalid_argument", 400),
    (Code::DeadlineExceeded, "deadline_exceeded", 504),
    (Code::NotFound, "not_found", 404),
    (Code::AlreadyExists, "already_exists", 409),
    (Code::PermissionDenied, "permission_denied", 403),
    (Code::ResourceExhausted, "resource_exhausted", 429),
    (Code::FailedPrecondition, "failed_precondition", 400),
    (Code::Aborted, "aborted", 409),
    (Code::OutOfRange, "out_of_range", 413),
    (Code::Unimplemented, "unimplemented", 501),
    (Code::Internal, "internal", 500),
    (Code::Unavailable, "unavailable", 503),
    (Code::DataLoss, "data_loss", 500),
    (Code::Unauthenticated, "unauthenticated", 401),
];

fn name_and_status(code: Code) -> (&'static str, u16) {
    let entry = CODES.iter().find(|(known, ..)| *known == code);
    entry.map_or(("unknown", 500), |(_, name, status)| (name, *status))
}

/// Returns the HTTP status of an error code, as in [`CODES`].
pub fn http_status(code: Code) -> StatusCode {
    StatusCode::from_u16(name_and_status(code).1).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Returns the code, the message and the details of an error.
pub fn fields(error: &Status) -> serde_json::Value {
    let details = error.get_error_details();
    let info = details.error_info();
    let mut fields = json!({
        "code": name_and_status(error.code()).0,
        "message": error.message(),
        "reason": info.map_or("", |info| &info.reason),
        "metadata": info.map(|info| info.metadata.clone()).unwrap_or_default(),
    });
    if let Some(violation) = details.bad_request().and_then(|request| request.field_violations.first()) {
        fields["field"] = violation.field.as_str().into();
    }
    if let Some(delay) = details.retry_info().and_then(|info| info.retry_delay) {
        fields["retry_after_ms"] = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX).into();
    }
    fields
}

/// Returns an error as one line of JSON.
pub fn line(error: &Status) -> String {
    format!("{}\n", json!({"error": fields(error)}))
}

/// Returns an error as a whole response.
pub fn response(error: &Status) -> Response<Body> {
    let mut response = Response::new(Body::from(line(error)));
    *response.status_mut() = http_status(error.code());
    response.extensions_mut().insert(error.code());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(delay) = error.get_details_retry_info().and_then(|info| info.retry_delay) {
        headers.insert(RETRY_AFTER, (delay.as_secs() + u64::from(delay.subsec_nanos() > 0)).into());
    }
    if error.code() == Code::Unauthenticated {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}
