//! Keeps a replica that joins its group from acting on an earlier membership.
//!
//! A new replica receives the log in parts, and uses the last membership in each part at once. If its node
//! was a member before, it is a voter in some of them, perhaps the only one. It would then elect itself
//! without the later entries.
//!
//! So the first append sets a *floor*: a log id that follows all these memberships. Below its floor, the
//! replica starts no election. It votes for no candidate below the floor. The floor is stored with the vote,
//! which is durable before the first entry.

use std::sync::{Arc, OnceLock};

use openraft::vote::RaftLeaderId as _;

use crate::types::{LogId, Vote};

/// See the module. Clones share the floor.
#[derive(Clone, Debug, Default)]
pub(crate) struct JoinFloor(Arc<OnceLock<Option<LogId>>>);

impl JoinFloor {
    /// Sets the floor of a replica that has joined before; `None` if it has none.
    pub fn restore(&self, floor: Option<LogId>) {
        self.0.get_or_init(|| floor);
    }

    /// Sets the floor if this is the first append.
    pub fn record_append(&self, leader: &Vote, leader_commit: Option<LogId>) {
        // A new leader may not have a commit index yet. Any entry of its term follows the entries of earlier
        // leaders.
        self.0.get_or_init(|| leader_commit.max(Some(LogId::new(leader.leader_id.to_committed(), 0))));
    }

    /// Returns the floor, or `None` if the replica has none yet.
    pub fn get(&self) -> Option<LogId> {
        self.0.get().copied().flatten()
    }

    /// Whether the replica is empty and has not received an append yet.
    pub fn is_pending(&self) -> bool {
        self.0.get().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_id(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(Vote::new(term, 2).leader_id.to_committed(), index))
    }

    #[test]
    fn first_append_sets_the_floor() {
        for (commit, expected) in
            [(log_id(5, 90), log_id(5, 90)), (log_id(4, 90), log_id(5, 0)), (None, log_id(5, 0))]
        {
            let floor = JoinFloor::default();
            assert!(floor.is_pending());
            floor.record_append(&Vote::new_committed(5, 2), commit);
            floor.record_append(&Vote::new_committed(6, 2), log_id(6, 99));
            assert_eq!(floor.get(), expected);
        }
    }
}
