//! Maps the result of one attempt to the next step of a call. [`api_error::retry_action`] interprets the
//! errors of nodes; this module recognizes broken connections.

use std::error::Error;
use std::io;
use std::iter::successors;

use flotilla_model::ids::NodeId;
use flotilla_proto::api_error::{self, ApiError, RetryAction};
use flotilla_proto::v1;
use tonic::{Code, Status};

use crate::nodes::deadline::deadline_exceeded;

/// The next step after a failed attempt.
#[derive(Debug, PartialEq)]
pub(super) enum RetryDecision {
    /// The placement is stale. Contains the newer placement, if the node sent it.
    Stale(Option<Box<v1::CollectionPlacement>>),
    /// Another replica leads: this one, if the node named it.
    NotLeader(Option<NodeId>),
    /// This replica cannot answer now: try another one.
    TryOtherReplica,
    /// The data of this replica is damaged: try another one.
    Damaged,
    /// Return the status to the caller.
    Fail,
}

impl RetryDecision {
    /// Returns the next step after this status.
    pub(super) fn from_status(status: &Status) -> RetryDecision {
        match api_error::retry_action(status) {
            RetryAction::RefreshPlacement(newer) => RetryDecision::Stale(newer),
            RetryAction::TryNode(leader) if status.code() == Code::FailedPrecondition => {
                RetryDecision::NotLeader(leader.map(NodeId))
            }
            RetryAction::TryNode(_) => RetryDecision::TryOtherReplica,
            RetryAction::Fail if is_broken_connection(status) => RetryDecision::TryOtherReplica,
            RetryAction::Fail if status.code() == Code::DataLoss => RetryDecision::Damaged,
            RetryAction::Fail => RetryDecision::Fail,
        }
    }
}

/// Whether the node was not reached or did not respond. False if the status is the node's own answer.
pub(super) fn is_unresponsive(status: &Status) -> bool {
    is_broken_connection(status) || (status.code() == Code::Unavailable && status.source().is_some())
}

/// Whether the request cannot have reached the node.
pub(super) fn is_not_received(status: &Status) -> bool {
    // With an own connector, as for TLS, tonic reports the timeout of a connection attempt as a plain I/O
    // error.
    api_error::is_not_sent(status)
        || successors(status.source(), |error| (*error).source()).any(is_connect_timeout)
}

fn is_connect_timeout(error: &(dyn Error + 'static)) -> bool {
    let cause = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    cause.is_some_and(|cause| cause.is::<tokio::time::error::Elapsed>())
}

/// Whether a broken connection caused the status, and not an answer of the node.
fn is_broken_connection(status: &Status) -> bool {
    status.source().is_some()
        && !is_timeout(status)
        && matches!(status.code(), Code::Unknown | Code::Internal | Code::Cancelled)
}

/// Whether tonic reports a timeout, on either side.
fn is_timeout(status: &Status) -> bool {
    status.code() == Code::Cancelled && status.message() == "Timeout expired"
}

/// Converts a node's status for the caller: keeps code, message and details, and drops the headers of the
/// internal call.
pub(super) fn status_for_caller(status: Status) -> Status {
    if is_timeout(&status) {
        return deadline_exceeded("a shard node did not respond in time");
    }
    if is_broken_connection(&status) {
        return ApiError::Unavailable(format!("the connection to a shard node broke: {}", status.message()))
            .into();
    }
    Status::with_details(status.code(), status.message(), bytes::Bytes::copy_from_slice(status.details()))
}

/// Whether the status means that a partition is unavailable, and not that the request is wrong. A partial
/// response may then leave out the partition, if the caller allows it.
pub(super) fn is_partition_unavailable(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::DataLoss => true,
        // A request that exceeds a limit by itself would lack the partition each time.
        Code::ResourceExhausted => !api_error::is_fixed_limit(status),
        Code::Cancelled => !api_error::is_from_server(status),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_request_is_neither_retried_nor_partial() {
        for error in [ApiError::LimitReached("memory".into()), ApiError::Cancelled("operator".into())] {
            let status = Status::from(error);
            assert!(matches!(RetryDecision::from_status(&status), RetryDecision::Fail));
            assert!(!is_unresponsive(&status));
            assert!(!is_partition_unavailable(&status_for_caller(status)));
        }
    }

    #[test]
    fn refusals_map_to_decisions() {
        let decision = |error: ApiError| RetryDecision::from_status(&error.into());
        assert_eq!(
            decision(ApiError::StaleEpoch { seen: 1, current: 2, placement: None }),
            RetryDecision::Stale(None)
        );
        let not_leader = |leader| ApiError::NotLeader { partition: 7, leader };
        assert_eq!(decision(not_leader(Some(3))), RetryDecision::NotLeader(Some(NodeId(3))));
        assert_eq!(decision(not_leader(None)), RetryDecision::NotLeader(None));
        assert_eq!(decision(ApiError::Unavailable("lags".into())), RetryDecision::TryOtherReplica);
        assert_eq!(decision(ApiError::DataLoss("segment".into())), RetryDecision::Damaged);
        assert_eq!(decision(ApiError::Internal("x".into())), RetryDecision::Fail);
        assert_eq!(decision(ApiError::Aborted("x".into())), RetryDecision::Fail);
        assert!(!is_unresponsive(&ApiError::Unavailable("lags".into()).into()), "the node responded");
    }
}
