//! The reasons why a state machine does not complete a command.

use flotilla_raft::machine::{Rejection, Reply};
use flotilla_storage::Fault;

pub(super) type ApplyResult<T = Reply> = Result<T, ApplyError>;

#[derive(derive_more::From)]
pub(super) enum ApplyError {
    /// All replicas reject the command. This is a normal reply.
    Rejected(Rejection),
    /// This replica has failed, and stops.
    Fault(Fault),
    /// The command has changed nothing yet, and must run outside of the runtime.
    TooLong,
}
