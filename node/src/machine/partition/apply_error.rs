//! The two reasons why a state machine does not complete a command.

use flotilla_raft::machine::{Rejection, Reply};
use flotilla_storage::Fault;

pub(super) type ApplyResult<T = Reply> = Result<T, ApplyError>;

pub(super) enum ApplyError {
    /// All replicas reject the command. This is a normal reply.
    Rejected(Rejection),
    /// This replica has failed, and stops.
    Fault(Fault),
}

impl From<Rejection> for ApplyError {
    fn from(rejection: Rejection) -> ApplyError {
        ApplyError::Rejected(rejection)
    }
}

impl From<Fault> for ApplyError {
    fn from(fault: Fault) -> ApplyError {
        ApplyError::Fault(fault)
    }
}
