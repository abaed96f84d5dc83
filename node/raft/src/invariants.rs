//! Invariants of the Raft layer. Each has a name, and those of one replica have a function that checks them.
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
//! | `damage-has-cause` | only a disk error discards a replica, never a crash | by the simulator |

use std::cmp::Ordering;
use std::{fmt, io};

use flotilla_model::ids::LogIndex;

/// A replica applies the entry `next` directly after `last`. A gap loses writes and a repetition applies them
/// twice; in both cases the replicas diverge.
pub fn applied_in_order(last: Option<LogIndex>, next: LogIndex) -> io::Result<()> {
    let Some(last) = last.filter(|last| next != last + 1) else { return Ok(()) };
    Err(violation("applied-in-order", &format!("entry {next} follows entry {last}")))
}

/// A replica never replaces its vote with an earlier or incomparable one. Otherwise it could vote twice in
/// one term, and two leaders would acknowledge contradicting writes.
pub fn vote_goes_forward<V: PartialOrd + fmt::Debug>(old: Option<&V>, new: &V) -> io::Result<()> {
    let Some(old) = old.filter(|old| new.partial_cmp(*old).is_none_or(Ordering::is_lt)) else {
        return Ok(());
    };
    Err(violation("vote-goes-forward", &format!("the vote {new:?} would replace the newer vote {old:?}")))
}

/// A truncation of all entries after `last` keeps the committed ones. Otherwise the replica loses an
/// acknowledged write or replaces it with another one.
pub fn committed_stays(committed: Option<LogIndex>, last: Option<LogIndex>) -> io::Result<()> {
    if committed <= last {
        return Ok(());
    }
    let found = format!("a truncation to {last:?} would remove committed entries up to {committed:?}");
    Err(violation("committed-stays", &found))
}

/// An entry is purged from the log only after its effect is durable in the state machine. Otherwise the write
/// is lost after a restart.
pub fn purge_behind_state(durable: LogIndex, upto: LogIndex) -> io::Result<()> {
    if upto <= durable {
        return Ok(());
    }
    let found =
        format!("a purge up to entry {upto} would exceed the state on disk, which ends with entry {durable}");
    Err(violation("purge-behind-state", &found))
}

/// Logs a violation, and returns the error that stops the replica.
fn violation(invariant: &str, found: &str) -> io::Error {
    tracing::error!(invariant, found, "an invariant is violated; this is a bug or a hardware fault");
    // Panics in the simulator, so that the violation cannot go unnoticed. Unit tests check the error.
    debug_assert!(cfg!(test) || found.is_empty(), "invariant {invariant}: {found}");
    io::Error::other(format!("invariant {invariant}: {found}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_and_repetition_are_detected() {
        assert!(applied_in_order(None, 0).is_ok() && applied_in_order(Some(4), 5).is_ok());
        assert!(applied_in_order(Some(4), 4).is_err() && applied_in_order(Some(4), 6).is_err());
    }

    #[test]
    fn earlier_vote_is_detected() {
        assert!(vote_goes_forward(None, &1).is_ok() && vote_goes_forward(Some(&1), &1).is_ok());
        assert!(vote_goes_forward(Some(&2), &1).is_err());
        assert!(vote_goes_forward(Some(&f64::NAN), &1.0).is_err());
    }

    #[test]
    fn truncation_of_committed_entry_is_detected() {
        assert!(committed_stays(None, None).is_ok() && committed_stays(Some(4), Some(4)).is_ok());
        assert!(committed_stays(Some(4), Some(3)).is_err() && committed_stays(Some(0), None).is_err());
    }

    #[test]
    fn purge_beyond_durable_state_is_detected() {
        assert!(purge_behind_state(4, 4).is_ok() && purge_behind_state(4, 5).is_err());
    }
}
