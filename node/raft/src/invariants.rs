//! Invariants of the Raft layer. Each has a name and a separate file with its definition, its reason, and its
//! check.
//!
//! The checks also run in production: a replica that violates an invariant stops instead of continuing from
//! an invalid state. The simulator (`tests/sim`) checks the invariants that involve several nodes.
//!
//! | id | invariant | checked |
//! |---|---|---|
//! | `applied-in-order` | log entries are applied in order, each exactly once | by each replica |
//! | `vote-goes-forward` | the stored vote of a replica never decreases | by each replica |
//! | `committed-stays` | committed entries are never truncated | by each replica |
//! | `purge-behind-state` | the log is purged only up to the durable state | by each replica |
//! | `one-lease` | at most one replica of a group has a valid leader lease | by the simulator |
//! | `synced-stays` | synced votes and committed, synced entries survive a restart | by the simulator |
//! | `damage-has-cause` | a replica is discarded only after a disk error, never after a crash | by the simulator |

pub mod applied_in_order;
pub mod committed_stays;
pub mod purge_behind_state;
pub mod vote_goes_forward;

use std::{fmt, io};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation {
    /// Id in the table of the module documentation, such as `applied-in-order`.
    pub id: &'static str,
    /// Description of the violation.
    pub found: String,
}

impl InvariantViolation {
    /// Logs the violation, which is a bug in the program or a fault of the machine.
    fn report(id: &'static str, found: String) -> InvariantViolation {
        let violation = InvariantViolation { id, found };
        tracing::error!(
            invariant = id,
            found = violation.found,
            "an invariant is violated; this is a bug or a hardware fault"
        );
        // Panics in the simulator, so that the violation cannot go unnoticed. Unit tests check the error.
        debug_assert!(cfg!(test) || violation.found.is_empty(), "{violation}");
        violation
    }
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invariant {}: {}", self.id, self.found)
    }
}

impl From<InvariantViolation> for io::Error {
    fn from(violation: InvariantViolation) -> io::Error {
        io::Error::other(violation.to_string())
    }
}
