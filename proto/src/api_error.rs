//! The errors that cross a process boundary, as a gRPC status with `google.rpc` details. Each kind implies
//! how the caller can react: fix the request, try another node, wait, or give up.

mod call_status;
mod trailer_limit;

use std::error::Error;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::tenant::{Tenancy, TenantLimit};
use prost::Message as _;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

pub use self::trailer_limit::{TRAILERS_BYTES_MAX, limit_trailers};
use crate::v1;

const DOMAIN: &str = "flotilla";
const TENANT_LIMIT: &str = "TENANT_LIMIT";
const QUORUM_LOST: &str = "QUORUM_LOST";
const OBJECT_STORE: &str = "OBJECT_STORE";
const FAILED_PRECONDITION: &str = "FAILED_PRECONDITION";
/// The trailer of a stale-epoch error that contains the current placement of the collection.
pub const PLACEMENT_TRAILER: &str = "flotilla-placement-bin";

/// An error that crosses a process boundary.
#[derive(Clone, Debug, PartialEq, derive_more::Display, derive_more::From)]
pub enum ApiError {
    /// The object does not exist: (kind, name).
    #[display("{_0} `{_1}` does not exist")]
    NotFound(&'static str, String),
    /// The object already exists: (kind, name).
    #[display("{_0} `{_1}` already exists")]
    AlreadyExists(&'static str, String),
    /// A collection exists, but with other settings than a creation with `exist_ok` requests.
    #[display("collection `{collection}` has another schema: {differences}")]
    OtherSchema {
        /// Name of the collection.
        collection: String,
        /// The path of the first setting that differs.
        field: String,
        /// The present and the requested values.
        differences: String,
    },
    /// The request is invalid. The caller must fix it.
    #[from]
    Invalid(Violation),
    /// The caller's placement map is older than the placement of the collection.
    #[display("the request used placement epoch {seen}; the current epoch is {current}")]
    StaleEpoch {
        /// The epoch that the caller used.
        seen: u64,
        /// The current epoch on the node.
        current: u64,
        /// The current placement on the node; `None` if the collection was deleted.
        placement: Option<Box<v1::CollectionPlacement>>,
    },
    /// The replica on this node does not lead the partition.
    #[display("partition {partition} {}", describe_leader(*leader))]
    NotLeader {
        /// Id of the partition.
        partition: u64,
        /// The node that leads the partition, if known.
        leader: Option<u64>,
    },
    /// The credentials are missing or invalid.
    Unauthenticated(String),
    /// The caller does not have the required right.
    PermissionDenied(String),
    /// The server does not have this method.
    Unimplemented(String),
    /// The service is temporarily unavailable. A retry can succeed.
    Unavailable(String),
    /// A Raft group has lost its quorum, or a router cannot reach its cluster. Retries fail until enough of
    /// the nodes are back.
    QuorumLost(String),
    /// The object store is down, or has lost an object. Retries fail until it is repaired.
    ObjectStore(String),
    /// A resource is exhausted. The caller must wait before it retries.
    #[display("{what}; try again in {} ms", retry_after.as_millis())]
    Exhausted {
        /// The resource and its limit.
        what: String,
        /// Delay before a retry.
        retry_after: Duration,
    },
    /// A limit of the tenant rejects the request for now. The caller must wait before it retries.
    #[display(
        "tenant `{tenant}` has reached the limit {} = {max}; try again in {} ms",
        limit.name(), retry_after.as_millis()
    )]
    TenantLimitReached {
        /// Name of the tenant.
        tenant: String,
        /// The kind of the limit.
        limit: TenantLimit,
        /// The maximum that the limit permits, in the unit of its kind.
        max: u64,
        /// Delay before a retry.
        retry_after: Duration,
    },
    /// The data of the tenant would exceed a limit. Waiting does not help, so the status contains no retry
    /// delay.
    #[display("tenant `{tenant}` has reached the limit {} = {max}: {advice}", limit.name())]
    QuotaExceeded {
        /// Name of the tenant.
        tenant: String,
        /// The kind of the limit.
        limit: TenantLimit,
        /// The maximum that the limit permits, in the unit of its kind.
        max: u64,
        /// The action that makes room for the request.
        advice: String,
    },
    /// Like [`ApiError::QuotaExceeded`], for a limit of the server. The text names the limit, its value and
    /// the remedy.
    LimitReached(String),
    /// The request fails until an operator changes the server. The text names the change.
    FailedPrecondition(String),
    /// The operation changed nothing. The caller must restart it from the beginning.
    Aborted(String),
    /// The deadline expired. A write may still be applied.
    DeadlineExceeded(String),
    /// An operator or the caller has cancelled the request. A write may still be applied.
    Cancelled(String),
    /// The data of this replica is damaged, so it does not answer.
    DataLoss(String),
    /// A defect of the server.
    Internal(String),
}

fn describe_leader(leader: Option<u64>) -> String {
    leader.map_or("has no known leader".to_owned(), |node| format!("is led by node {node}"))
}

impl std::error::Error for ApiError {}

impl ApiError {
    /// Returns the error for a write beyond `max_storage_bytes`.
    pub fn storage_exceeded(tenancy: &Tenancy) -> ApiError {
        ApiError::limit_reached(tenancy, TenantLimit::Storage, tenancy.limits.max_storage_bytes)
    }

    /// Returns the error for a write beyond a partition's share of `max_vectors_per_collection`.
    pub fn vectors_exceeded(tenancy: &Tenancy) -> ApiError {
        ApiError::limit_reached(tenancy, TenantLimit::Vectors, tenancy.limits.max_vectors_per_collection)
    }

    fn limit_reached(tenancy: &Tenancy, limit: TenantLimit, max: u64) -> ApiError {
        let advice = "delete records, or have the limit raised".to_owned();
        ApiError::QuotaExceeded { tenant: tenancy.tenant.clone(), limit, max, advice }
    }

    fn code(&self) -> (Code, &'static str) {
        match self {
            ApiError::NotFound(..) => (Code::NotFound, "NOT_FOUND"),
            ApiError::AlreadyExists(..) | ApiError::OtherSchema { .. } => {
                (Code::AlreadyExists, "ALREADY_EXISTS")
            }
            ApiError::Invalid(_) => (Code::InvalidArgument, "INVALID_ARGUMENT"),
            ApiError::StaleEpoch { .. } => (Code::FailedPrecondition, "STALE_EPOCH"),
            ApiError::NotLeader { .. } => (Code::FailedPrecondition, "NOT_LEADER"),
            ApiError::Unauthenticated(_) => (Code::Unauthenticated, "UNAUTHENTICATED"),
            ApiError::PermissionDenied(_) => (Code::PermissionDenied, "PERMISSION_DENIED"),
            ApiError::Unimplemented(_) => (Code::Unimplemented, "UNIMPLEMENTED"),
            ApiError::Unavailable(_) => (Code::Unavailable, "UNAVAILABLE"),
            ApiError::QuorumLost(_) => (Code::Unavailable, QUORUM_LOST),
            ApiError::ObjectStore(_) => (Code::Unavailable, OBJECT_STORE),
            ApiError::Exhausted { .. } | ApiError::LimitReached(_) => {
                (Code::ResourceExhausted, "RESOURCE_EXHAUSTED")
            }
            ApiError::TenantLimitReached { .. } | ApiError::QuotaExceeded { .. } => {
                (Code::ResourceExhausted, TENANT_LIMIT)
            }
            ApiError::FailedPrecondition(_) => (Code::FailedPrecondition, FAILED_PRECONDITION),
            ApiError::Aborted(_) => (Code::Aborted, "ABORTED"),
            ApiError::DeadlineExceeded(_) => (Code::DeadlineExceeded, "DEADLINE_EXCEEDED"),
            ApiError::Cancelled(_) => (Code::Cancelled, "CANCELLED"),
            ApiError::DataLoss(_) => (Code::DataLoss, "DATA_LOSS"),
            ApiError::Internal(_) => (Code::Internal, "INTERNAL"),
        }
    }

    /// Returns a delay only if an unchanged request can succeed after it.
    fn retry_delay(&self) -> Option<Duration> {
        match self {
            ApiError::Exhausted { retry_after, .. } | ApiError::TenantLimitReached { retry_after, .. } => {
                Some(*retry_after)
            }
            ApiError::Unavailable(_) => Some(Duration::from_millis(100)),
            _ => None,
        }
    }

    fn details(&self, reason: &str) -> ErrorDetails {
        let mut metadata = std::collections::HashMap::new();
        match self {
            ApiError::StaleEpoch { seen, current, .. } => {
                metadata.insert("seen_epoch".to_owned(), seen.to_string());
                metadata.insert("epoch".to_owned(), current.to_string());
            }
            ApiError::NotLeader { partition, leader } => {
                metadata.insert("partition".to_owned(), partition.to_string());
                metadata.extend(leader.map(|node| ("leader".to_owned(), node.to_string())));
            }
            ApiError::NotFound(kind, name) | ApiError::AlreadyExists(kind, name) => {
                metadata.insert((*kind).to_owned(), name.clone());
            }
            ApiError::TenantLimitReached { tenant, limit, max, .. }
            | ApiError::QuotaExceeded { tenant, limit, max, .. } => {
                metadata.insert("tenant".to_owned(), tenant.clone());
                metadata.insert("limit".to_owned(), limit.name().to_owned());
                metadata.insert("max".to_owned(), max.to_string());
            }
            _ => {}
        }
        let mut details = ErrorDetails::new();
        details.set_error_info(reason, DOMAIN, metadata);
        match self {
            ApiError::Invalid(violation) => {
                details.add_bad_request_violation(violation.field.clone(), violation.description.clone());
            }
            ApiError::OtherSchema { field, differences, .. } => {
                details.add_bad_request_violation(field.clone(), differences.clone());
            }
            ApiError::Exhausted { what, .. } | ApiError::LimitReached(what) => {
                details.add_quota_failure_violation(DOMAIN, what.clone());
            }
            ApiError::TenantLimitReached { tenant, limit, max, .. }
            | ApiError::QuotaExceeded { tenant, limit, max, .. } => {
                let what = format!("{} of tenant `{tenant}` is {max}", limit.name());
                details.add_quota_failure_violation(format!("tenant:{tenant}"), what);
            }
            _ => {}
        }
        if let Some(delay) = self.retry_delay() {
            details.set_retry_info(Some(delay));
        }
        details
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        let (code, reason) = error.code();
        let mut status = Status::with_error_details(code, error.to_string(), error.details(reason));
        if let ApiError::StaleEpoch { placement: Some(placement), .. } = &error {
            let value = tonic::metadata::MetadataValue::from_bytes(&placement.encode_to_vec());
            status.metadata_mut().insert_bin(PLACEMENT_TRAILER, value);
        }
        status
    }
}

/// Returns the status `INVALID_ARGUMENT`, with the field in its details.
pub fn invalid(violation: Violation) -> Status {
    ApiError::Invalid(violation).into()
}

/// Returns the message of a status with its original cause, such as a refused connection. Never empty.
pub fn status_text(status: &Status) -> String {
    let cause = status.source().map(|error| root_cause(error).to_string()).unwrap_or_default();
    match status.message() {
        "" if cause.is_empty() => {
            let code = status.code();
            format!("the server returned the error {code:?} without a reason: {}", code.description())
        }
        "" => cause,
        message if message.contains(&cause) => message.to_owned(),
        message => format!("{message}: {cause}"),
    }
}

/// Returns the innermost error, which contains the reason.
pub fn root_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// Whether the status is an [`ApiError::QuorumLost`].
pub fn is_quorum_lost(status: &Status) -> bool {
    status.code() == Code::Unavailable
        && status.get_details_error_info().is_some_and(|info| info.reason == QUORUM_LOST)
}

/// Whether the status is an [`ApiError::ObjectStore`].
pub fn is_object_store_failure(status: &Status) -> bool {
    status.code() == Code::Unavailable
        && status.get_details_error_info().is_some_and(|info| info.reason == OBJECT_STORE)
}

/// Whether the status is an [`ApiError::FailedPrecondition`].
pub fn is_failed_precondition(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == FAILED_PRECONDITION)
}

/// The end of the [`ApiError::LimitReached`] for a request that alone exceeds the memory budget.
pub const OVER_BUDGET_ADVICE: &str = "send or request less at once";

/// Whether the status is an [`ApiError::QuotaExceeded`] or an [`ApiError::LimitReached`].
pub fn is_fixed_limit(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted
        && is_from_server(status)
        && status.get_details_retry_info().is_none()
}

/// Whether a server of the database returned the status. All other errors come from the connection.
pub fn is_from_server(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.domain == DOMAIN)
}

/// Returns whether the connection failed, so that the request cannot have reached the server.
pub fn is_not_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Returns the invalid field of the request that caused the status, if any.
pub fn violation(status: &Status) -> Option<Violation> {
    let invalid = status.get_details_bad_request()?.field_violations.into_iter().next()?;
    Some(Violation::new(invalid.field, invalid.description))
}

/// Returns the name of the tenant limit that caused the status, if any.
pub fn tenant_limit(status: &Status) -> Option<String> {
    let info = status.get_details_error_info().filter(|info| info.reason == TENANT_LIMIT)?;
    info.metadata.get("limit").cloned()
}

/// Rewrites the texts of a status with `text`, and the entry `key` of its `ErrorInfo` metadata with `value`.
pub fn rewrite_status(
    status: &Status,
    text: impl Fn(&str) -> String,
    key: &str,
    value: impl Fn(&str) -> String,
) -> Status {
    let mut details = status.get_error_details();
    if let Some(mut info) = details.error_info().cloned() {
        if let Some(entry) = info.metadata.get_mut(key) {
            *entry = value(entry);
        }
        details.set_error_info(info.reason, info.domain, info.metadata);
    }
    if let Some(mut bad) = details.bad_request().cloned() {
        bad.field_violations
            .iter_mut()
            .for_each(|violation| violation.description = text(&violation.description));
        details.set_bad_request(bad.field_violations);
    }
    Status::with_error_details(status.code(), text(status.message()), details)
}

/// How a router reacts to an error of a node.
#[derive(Clone, Debug, PartialEq)]
pub enum RetryAction {
    /// Use this newer placement and retry; without one, fetch the placement map first.
    RefreshPlacement(Option<Box<v1::CollectionPlacement>>),
    /// Retry on this node; without one, on any other replica.
    TryNode(Option<u64>),
    /// Return the error to the caller.
    Fail,
}

/// Returns how a router reacts to `status`.
pub fn retry_action(status: &Status) -> RetryAction {
    let info = status.get_details_error_info();
    let reason = info.as_ref().map_or("", |info| info.reason.as_str());
    match reason {
        "STALE_EPOCH" => {
            let bytes = status.metadata().get_bin(PLACEMENT_TRAILER).and_then(|v| v.to_bytes().ok());
            RetryAction::RefreshPlacement(
                bytes.and_then(|b| v1::CollectionPlacement::decode(b).ok()).map(Box::new),
            )
        }
        "NOT_LEADER" => {
            let leader = info.and_then(|info| info.metadata.get("leader")?.parse().ok());
            RetryAction::TryNode(leader)
        }
        OBJECT_STORE => RetryAction::Fail,
        _ if status.code() == Code::Unavailable => RetryAction::TryNode(None),
        _ => RetryAction::Fail,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violations_contain_their_field() {
        let status = invalid(Violation::range("limit", 1, 10_000, 0));
        assert_eq!(status.code(), Code::InvalidArgument);
        let bad = status.get_details_bad_request().unwrap();
        assert_eq!(bad.field_violations[0].field, "limit");
        assert_eq!(status.message(), "limit: must be 1 to 10000, got 0");
        assert!(is_from_server(&status) && !is_from_server(&Status::unavailable("tcp connect error")));
    }

    #[test]
    fn stale_epoch_contains_the_placement() {
        let placement = v1::CollectionPlacement { slots: vec![3; 1024], ..Default::default() };
        let error =
            ApiError::StaleEpoch { seen: 1, current: 7, placement: Some(Box::new(placement.clone())) };
        let status = Status::from(error);
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(retry_action(&status), RetryAction::RefreshPlacement(Some(Box::new(placement))));
    }

    #[test]
    fn tenant_limit_contains_value_and_retry_delay() {
        let limit = TenantLimit::Requests;
        let retry_after = Duration::from_secs(60);
        let status = Status::from(ApiError::TenantLimitReached {
            tenant: "acme".into(),
            limit,
            max: 100,
            retry_after,
        });
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(
            status.message().contains("tenant `acme`")
                && status.message().contains("max_requests_per_minute = 100")
        );
        let quota = status.get_details_quota_failure().unwrap();
        assert_eq!(quota.violations[0].subject, "tenant:acme");
        assert_eq!(status.get_details_retry_info().unwrap().retry_delay, Some(retry_after));
        assert_eq!(tenant_limit(&status).as_deref(), Some("max_requests_per_minute"));
        assert!(!is_fixed_limit(&status));
    }

    #[test]
    fn fixed_limits_advise_no_retry() {
        let advice = "delete a collection".to_owned();
        let quota = ApiError::QuotaExceeded {
            tenant: "acme".into(),
            limit: TenantLimit::Collections,
            max: 2,
            advice,
        };
        let quota = Status::from(quota);
        assert_eq!(
            quota.message(),
            "tenant `acme` has reached the limit max_collections = 2: delete a collection"
        );
        assert_eq!(tenant_limit(&quota).as_deref(), Some("max_collections"));
        assert!(is_fixed_limit(&quota) && is_fixed_limit(&ApiError::LimitReached("x".into()).into()));
        let outdated = Status::from(ApiError::FailedPrecondition("x".into()));
        assert!(is_failed_precondition(&outdated) && outdated.get_details_retry_info().is_none());
        assert_eq!(retry_action(&outdated), RetryAction::Fail);
    }

    #[test]
    fn rewritten_status_keeps_other_details() {
        let text = |text: &str| text.replace("acme/", "");
        let error = ApiError::NotFound("collection", "acme/docs".into());
        let status = rewrite_status(&error.into(), text, "collection", text);
        assert_eq!((status.code(), status.message()), (Code::NotFound, "collection `docs` does not exist"));
        assert_eq!(status.get_details_error_info().unwrap().metadata["collection"], "docs");
        let unavailable = ApiError::Unavailable("acme/x".into());
        assert!(
            rewrite_status(&unavailable.into(), text, "collection", text).get_details_retry_info().is_some()
        );
    }

    #[test]
    fn status_text_is_never_empty() {
        for code in (1..=16).map(Code::from) {
            let text = status_text(&Status::new(code, ""));
            assert!(text.contains(&format!("{code:?}")) && text.contains(code.description()), "{text}");
        }
        let mut status = Status::unavailable("transport error");
        status.set_source(std::sync::Arc::new(std::io::Error::other("connection refused")));
        assert_eq!(status_text(&status), "transport error: connection refused");
        assert_eq!(status_text(&Status::not_found("x")), "x");
    }

    #[test]
    fn exhausted_contains_the_retry_delay() {
        let status = Status::from(ApiError::Exhausted {
            what: "memory".into(),
            retry_after: Duration::from_millis(250),
        });
        let retry = status.get_details_retry_info().unwrap();
        assert_eq!(retry.retry_delay, Some(Duration::from_millis(250)));
        assert_eq!(retry_action(&status), RetryAction::Fail);
    }
}
