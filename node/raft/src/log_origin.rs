//! Tells whether the log of a leader continues a state that an earlier leader has reported.
//!
//! Raft guarantees this, unless an operator has forced a membership or has replaced the data folders with older copies. The log then
//! has other entries at the same indexes.

use std::sync::atomic::Ordering;

use flotilla_proto::ids::LogIndex;

use crate::Group;
use crate::forced_membership::TERM_GAP;

/// The facts about the entries of a replica's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOrigin {
    /// The present term.
    pub term: u64,
    /// The time at which the group was opened, in milliseconds since 1970.
    opened_ms: u64,
    /// The last entry that was on the disk then, or that came from another node since.
    inherited_index: LogIndex,
}

impl LogOrigin {
    /// Whether the log contains the entry that a leader in `term` had applied at `index`, at `time_ms` since 1970.
    ///
    /// It does not detect older copies of the folders if the group has passed `index` again, and then changed its leader.
    pub fn contains(&self, term: u64, index: LogIndex, time_ms: u64) -> bool {
        let has_same_members = self.term / TERM_GAP == term / TERM_GAP && self.term >= term;
        has_same_members && (self.inherited_index >= index || self.opened_ms <= time_ms)
    }
}

impl Group {
    /// Returns the facts about the applied entries.
    pub fn log_origin(&self) -> LogOrigin {
        let inherited_index = self.boot_index.max(self.foreign_index.load(Ordering::SeqCst));
        LogOrigin { term: self.log_metrics().0, opened_ms: self.opened_ms, inherited_index }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_folder_and_forced_membership_end_the_history() {
        let contains = |term, opened_ms, inherited_index| {
            LogOrigin { term, opened_ms, inherited_index }.contains(5, 100, 1_000)
        };
        assert!(contains(5, 900, 20), "the same leader");
        assert!(contains(6, 2_000, 100), "a restart, or a follower that has caught up");
        assert!(!contains(6, 2_000, 99), "an older copy");
        assert!(!contains(6 + TERM_GAP, 2_000, 100), "a forced membership");
    }
}
