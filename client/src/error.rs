//! Client errors, classified by how the caller should react.

use std::error::Error as _;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::parse_memory::TOO_MANY_ELEMENTS;
use flotilla_proto::api_error::{
    OVER_BUDGET_ADVICE, is_fixed_limit, is_from_server, is_not_sent, is_object_store_failure, is_quorum_lost,
    status_text, tenant_limit,
};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// How the caller should react to an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The unchanged call fails again. Fix the request, whose invalid fields are in [`Error::violations`], or
    /// the cause that the message names, such as a full quota.
    FixRequest,
    /// The collection or other resource does not exist.
    NotFound,
    /// The resource already exists.
    AlreadyExists,
    /// Authentication failed or the caller lacks the permission. Use other credentials.
    Denied,
    /// Retry the call. A write may already have been applied.
    Retry,
    /// The server is overloaded or a rate limit is exceeded. Retry after this time.
    Wait(Duration),
    /// Internal error of the server or corrupt data. Retries do not help.
    Internal,
}

/// An error of a client call.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    violations: Vec<Violation>,
    tenant_limit: Option<String>,
    is_cancelled: bool,
    is_model_pause: bool,
    is_too_large: bool,
    /// Leads the retry after a pause to the router with the finished vectors.
    pub(crate) ticket: Option<Box<str>>,
    pub(crate) is_timeout: bool,
    pub(crate) is_quorum_lost: bool,
}

impl Error {
    /// Creates an error without field violations and without a tenant limit.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error {
            kind,
            message: message.into(),
            violations: Vec::new(),
            tenant_limit: None,
            is_cancelled: false,
            is_model_pause: false,
            is_too_large: false,
            ticket: None,
            is_timeout: false,
            is_quorum_lost: false,
        }
    }

    /// Returns how to react to the error.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// Returns the invalid fields of the request.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Returns the name of the tenant limit that the call would exceed, such as `max_storage_bytes`.
    pub fn tenant_limit(&self) -> Option<&str> {
        self.tenant_limit.as_deref()
    }

    /// Returns whether an operator has cancelled the call. An automatic retry would undo this decision.
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled
    }

    /// Returns whether the provider of a model asks for a pause. The server keeps the finished vectors, so
    /// each retry after [`ErrorKind::Wait`] continues the work. An endless pause becomes another error.
    pub fn is_model_pause(&self) -> bool {
        self.is_model_pause
    }

    /// Returns whether a smaller request may succeed: this one exceeds the memory of the server, or the limit
    /// of a proxy.
    pub fn is_too_large(&self) -> bool {
        self.is_too_large
    }

    /// Creates an error for an invalid response of the server.
    pub(crate) fn invalid_response(violation: impl std::fmt::Display) -> Error {
        Error::new(ErrorKind::Internal, format!("invalid response from the server: {violation}"))
    }
}

/// The key of a ticket in the metadata of an error, and its header in the retry.
pub(crate) const TICKET: &str = "flotilla-resume";
/// Wait time if the server does not send one.
const WAIT_DEFAULT: Duration = Duration::from_millis(500);

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        let kind = match status.code() {
            _ if is_broken_connection(&status) => ErrorKind::Retry,
            Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented | Code::FailedPrecondition => {
                ErrorKind::FixRequest
            }
            Code::NotFound => ErrorKind::NotFound,
            Code::Unauthenticated | Code::PermissionDenied => ErrorKind::Denied,
            Code::AlreadyExists => ErrorKind::AlreadyExists,
            Code::ResourceExhausted if is_fixed_limit(&status) => ErrorKind::FixRequest,
            Code::ResourceExhausted => {
                let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
                ErrorKind::Wait(delay.unwrap_or(WAIT_DEFAULT))
            }
            Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::Cancelled => ErrorKind::Retry,
            _ => ErrorKind::Internal,
        };
        let violations = status.get_details_bad_request().map_or_default(|bad_request| {
            bad_request.field_violations.into_iter().map(|v| Violation::new(v.field, v.description)).collect()
        });
        let is_cancelled = status.code() == Code::Cancelled && is_from_server(&status);
        let pause = status.get_details_error_info().filter(|info| info.reason == "MODEL_PAUSE");
        Error {
            kind,
            message: status_text(&status),
            violations,
            tenant_limit: tenant_limit(&status),
            is_cancelled,
            is_model_pause: pause.is_some(),
            is_too_large: status.code() == Code::OutOfRange
                || [OVER_BUDGET_ADVICE, TOO_MANY_ELEMENTS].iter().any(|text| status.message().contains(text)),
            ticket: pause.and_then(|mut info| info.metadata.remove(TICKET)).map(Into::into),
            is_timeout: status.code() == Code::DeadlineExceeded || is_timeout(&status),
            is_quorum_lost: is_quorum_lost(&status),
        }
    }
}

/// Returns whether the outcome of the call is unknown, and a retry may soon succeed. A retry is safe if it
/// has a request id. After the loss of a quorum, retries fail until an operator acts.
pub(crate) fn is_unknown(status: &Status) -> bool {
    (matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        && !is_quorum_lost(status)
        && !is_object_store_failure(status))
        || is_timeout(status)
        || is_broken_connection(status)
}

/// Returns whether the connection failed or was closed before the server answered.
pub(crate) fn is_connection_error(status: &Status) -> bool {
    is_not_sent(status) || (is_broken_connection(status) && !is_timeout(status))
}

fn is_timeout(status: &Status) -> bool {
    status.code() == Code::Cancelled && status.message() == "Timeout expired"
}

/// Returns whether the client created the status because of a broken connection. Otherwise the server sent
/// it.
fn is_broken_connection(status: &Status) -> bool {
    status.source().is_some() && matches!(status.code(), Code::Unknown | Code::Internal | Code::Cancelled)
}

#[cfg(test)]
mod tests {
    use flotilla_proto::api_error::ApiError;

    use super::*;

    #[test]
    fn status_codes_map_to_error_kinds() {
        let kind = |api_error: ApiError| Error::from(Status::from(api_error)).kind().clone();
        let wait = Duration::from_millis(70);
        assert_eq!(
            kind(ApiError::Exhausted { what: "memory".into(), retry_after: wait }),
            ErrorKind::Wait(wait)
        );
        assert_eq!(kind(ApiError::Unavailable("x".into())), ErrorKind::Retry);
        assert_eq!(kind(ApiError::NotFound("collection", "x".into())), ErrorKind::NotFound);
        assert_eq!(kind(ApiError::AlreadyExists("collection", "x".into())), ErrorKind::AlreadyExists);
        assert_eq!(kind(ApiError::Cancelled("x".into())), ErrorKind::Retry);
        assert!(Error::from(Status::from(ApiError::Cancelled("x".into()))).is_cancelled());
        assert!(!Error::from(Status::cancelled("the connection was closed")).is_cancelled());
        assert_eq!(kind(ApiError::LimitReached("x".into())), ErrorKind::FixRequest);
        assert_eq!(kind(ApiError::FailedPrecondition("x".into())), ErrorKind::FixRequest);
        assert_eq!(kind(ApiError::DataLoss("x".into())), ErrorKind::Internal);
        assert_eq!(kind(ApiError::PermissionDenied("x".into())), ErrorKind::Denied);
        assert_eq!(kind(ApiError::Unauthenticated("x".into())), ErrorKind::Denied);
        let error = Error::from(flotilla_proto::api_error::invalid(Violation::range("limit", 1, 10, 11)));
        assert_eq!(error.kind(), &ErrorKind::FixRequest);
        assert_eq!(error.violations()[0].field, "limit");
    }

    #[test]
    fn every_error_has_a_message() {
        let message = Error::from(Status::unimplemented("")).to_string();
        assert!(message.contains("Unimplemented") && message.contains("not supported"), "{message}");
    }

    #[test]
    fn lost_quorum_is_not_retried() {
        assert!(is_unknown(&ApiError::Unavailable("x".into()).into()));
        let lost = Status::from(ApiError::QuorumLost("x".into()));
        assert!(!is_unknown(&lost));
        assert_eq!(Error::from(lost).kind(), &ErrorKind::Retry);
    }
}
