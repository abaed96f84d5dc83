//! Errors, with the status codes and the texts that clients of Qdrant look for.

use std::fmt::{Debug, Display};
use std::time::Duration;

use axum::http::StatusCode;
use flotilla_port::json_error::http_status;
use flotilla_proto::api_error::{OVER_BUDGET_ADVICE, is_fixed_limit, is_from_server, status_text};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::names::shown_collection;

/// Start of the text of a validation error in a body. The JSON reader also uses it for errors that it reports
/// with a position.
pub(crate) const INVALID_BODY: &str = "Validation error in JSON body: ";
/// Delay before a retry if the server gives none.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: StatusCode,
    pub(crate) text: String,
    /// Delay before a retry.
    pub(crate) retry_after: Option<Duration>,
}

impl Failure {
    pub(crate) fn new(code: StatusCode, text: impl Into<String>) -> Failure {
        Failure { code, text: text.into(), retry_after: None }
    }

    /// The request does not fit the data, for example the dimensions of a vector.
    pub(crate) fn bad_input(reason: impl Display) -> Failure {
        Failure::new(StatusCode::BAD_REQUEST, format!("Wrong input: {reason}"))
    }

    /// The members of the request do not fit together.
    pub(crate) fn bad_request(reason: &str) -> Failure {
        Failure::new(StatusCode::BAD_REQUEST, format!("Bad request: {reason}"))
    }

    /// A value does not have the type that the API defines.
    pub(crate) fn malformed(reason: impl Display) -> Failure {
        Failure::new(StatusCode::BAD_REQUEST, format!("Format error in JSON body: {reason}"))
    }

    /// A write has an empty list of points.
    pub(crate) fn empty_update() -> Failure {
        Failure::bad_request("Empty update request")
    }

    /// A member of the body has an invalid value.
    pub(crate) fn invalid(member: &str, reason: impl Display) -> Failure {
        Failure::new(StatusCode::UNPROCESSABLE_ENTITY, format!("{INVALID_BODY}[{member}: {reason}]"))
    }

    pub(crate) fn not_found(object: impl Display) -> Failure {
        Failure::new(StatusCode::NOT_FOUND, format!("Not found: {object}"))
    }

    pub(crate) fn no_collection(name: &str) -> Failure {
        Failure::not_found(format!("Collection `{name}` doesn't exist!"))
    }

    pub(crate) fn no_vector(name: &str) -> Failure {
        Failure::bad_input(format!("Not existing vector name error: {name}"))
    }

    pub(crate) fn no_point(id: impl Display) -> Failure {
        Failure::not_found(format!("No point with id {id} found"))
    }

    /// Flotilla does not have this feature of Qdrant. `feature` is the start of the sentence.
    pub(crate) fn unsupported(feature: impl Display) -> Failure {
        let text =
            format!("{feature} not supported by Flotilla: see `Coming from Qdrant` in its documentation");
        Failure::new(StatusCode::NOT_IMPLEMENTED, text)
    }

    pub(crate) fn internal(reason: impl Display) -> Failure {
        Failure::new(StatusCode::INTERNAL_SERVER_ERROR, format!("Service internal error: {reason}"))
    }

    /// Returns the delay before a retry in whole seconds, rounded up.
    pub(crate) fn retry_seconds(&self) -> Option<u64> {
        self.retry_after.map(|delay| delay.as_secs() + u64::from(delay.subsec_nanos() > 0))
    }

    /// Whether the error is caused by a collection or a point that does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        self.code == StatusCode::NOT_FOUND
    }
}

/// Returns the value of a member, or a validation error if it is below `min` or NaN.
pub(crate) fn at_least<T: PartialOrd + Debug>(member: &str, value: T, min: T) -> Result<T, Failure> {
    if value >= min {
        return Ok(value);
    }
    Err(Failure::invalid(member, format!("value {value:?} invalid, must be {min:?} or larger")))
}

/// Returns the value of a member, or a validation error if it is not from `min` to `max`.
pub(crate) fn in_range<T: PartialOrd + Debug>(member: &str, value: T, min: T, max: T) -> Result<T, Failure> {
    if value >= min && value <= max {
        return Ok(value);
    }
    Err(Failure::invalid(member, format!("value {value:?} invalid, must be from {min:?} to {max:?}")))
}

impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Failure {
        let text = error.to_string();
        if text.starts_with(INVALID_BODY) {
            return Failure::new(StatusCode::UNPROCESSABLE_ENTITY, text);
        }
        Failure::malformed(text)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        let text = status_text(&status);
        let objects = status.get_details_error_info().map(|info| info.metadata).unwrap_or_default();
        match status.code() {
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => Failure::bad_input(text),
            Code::NotFound => match (objects.get("collection"), objects.get("record")) {
                (Some(name), _) => Failure::no_collection(&shown_collection(name)),
                (None, Some(key)) => Failure::no_point(key),
                (None, None) => Failure::not_found(text),
            },
            Code::AlreadyExists => {
                let name = objects.get("collection").cloned().unwrap_or_default();
                let text = format!("Wrong input: Collection `{}` already exists!", shown_collection(&name));
                Failure::new(StatusCode::CONFLICT, text)
            }
            Code::Unauthenticated => Failure::new(StatusCode::UNAUTHORIZED, text),
            Code::PermissionDenied => Failure::new(StatusCode::FORBIDDEN, format!("Forbidden: {text}")),
            Code::Unimplemented => Failure::new(StatusCode::NOT_IMPLEMENTED, text),
            Code::Cancelled if is_from_server(&status) => Failure::new(http_status(Code::Cancelled), text),
            Code::DeadlineExceeded | Code::Cancelled => {
                Failure::new(StatusCode::REQUEST_TIMEOUT, format!("Timeout: {text}"))
            }
            // Clients and proxies retry after the status 429.
            Code::ResourceExhausted if is_fixed_limit(&status) => Failure::bad_input(text),
            Code::ResourceExhausted => {
                let delay = status.get_details_retry_info().and_then(|retry| retry.retry_delay);
                let text = format!("Rate limiting exceeded: {text}");
                let failure = Failure::new(StatusCode::TOO_MANY_REQUESTS, text);
                Failure { retry_after: Some(delay.unwrap_or(RETRY_AFTER)), ..failure }
            }
            Code::Unavailable | Code::Aborted => Failure::new(StatusCode::SERVICE_UNAVAILABLE, text),
            _ => Failure::internal(text),
        }
    }
}

/// Converts the error for a gRPC call.
impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        let code = match failure.code {
            StatusCode::BAD_REQUEST if failure.text.contains(OVER_BUDGET_ADVICE) => Code::ResourceExhausted,
            StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY => Code::InvalidArgument,
            StatusCode::UNAUTHORIZED => Code::Unauthenticated,
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::REQUEST_TIMEOUT => Code::DeadlineExceeded,
            StatusCode::CONFLICT => Code::AlreadyExists,
            StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
            StatusCode::NOT_IMPLEMENTED => Code::Unimplemented,
            StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
            code if code == http_status(Code::Cancelled) => Code::Cancelled,
            _ => Code::Internal,
        };
        let mut status = Status::new(code, failure.text.replacen(" in JSON body", " in the request", 1));
        if let Some(seconds) = failure.retry_seconds() {
            status.metadata_mut().insert("retry-after", seconds.into());
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::Violation;
    use flotilla_proto::api_error::ApiError;

    use super::*;

    #[test]
    fn errors_have_the_codes_and_texts_of_qdrant() {
        let exhausted = ApiError::Exhausted { what: "queue".into(), retry_after: Duration::from_millis(250) };
        for (error, code, text) in [
            (
                ApiError::NotFound("collection", "docs".into()),
                404,
                "Not found: Collection `docs` doesn't exist!",
            ),
            (
                ApiError::NotFound("collection", "q--a.20b".into()),
                404,
                "Not found: Collection `a b` doesn't exist!",
            ),
            (ApiError::NotFound("record", "7".into()), 404, "Not found: No point with id 7 found"),
            (ApiError::AlreadyExists("collection", "docs".into()), 409, "Collection `docs` already exists!"),
            (Violation::new("limit", "is too large").into(), 400, "Wrong input: limit: is too large"),
            (ApiError::Unauthenticated("no key".into()), 401, "no key"),
            (ApiError::PermissionDenied("read only".into()), 403, "Forbidden: read only"),
            (ApiError::DeadlineExceeded("late".into()), 408, "Timeout: late"),
            (exhausted, 429, "queue"),
            (ApiError::LimitReached("10 collections".into()), 400, "10 collections"),
            (ApiError::Cancelled("an operator".into()), 499, "an operator"),
            (ApiError::QuorumLost("no leader".into()), 503, "no leader"),
            (ApiError::Internal("defect".into()), 500, "defect"),
        ] {
            let failure = Failure::from(Status::from(error));
            assert_eq!(failure.code.as_u16(), code, "{failure:?}");
            assert!(failure.text.contains(text), "{failure:?}");
            assert_eq!(failure.retry_after.is_some(), code == 429);
        }
    }

    #[test]
    fn errors_of_grpc_calls_have_the_same_text() {
        let exhausted =
            ApiError::Exhausted { what: "queue".into(), retry_after: Duration::from_millis(1_250) };
        for (failure, code, text, retry_after) in [
            (
                Failure::no_collection("docs"),
                Code::NotFound,
                "Not found: Collection `docs` doesn't exist!",
                None,
            ),
            (
                Failure::invalid("limit", "value 0 invalid"),
                Code::InvalidArgument,
                "Validation error in the request: [limit: value 0 invalid]",
                None,
            ),
            (Failure::unsupported("Snapshots are"), Code::Unimplemented, "Snapshots are not supported", None),
            (Status::from(exhausted).into(), Code::ResourceExhausted, "queue", Some("2")),
            (
                Status::from(ApiError::AlreadyExists("collection", "docs".into())).into(),
                Code::AlreadyExists,
                "already exists",
                None,
            ),
        ] {
            let status = Status::from(failure);
            assert_eq!(status.code(), code);
            assert!(status.message().contains(text), "{status:?}");
            let found = status.metadata().get("retry-after").map(|seconds| seconds.to_str().unwrap());
            assert_eq!(found, retry_after);
        }
    }
}
