//! Tells whether a replica's state continues a state that any replica has reported earlier.
//!
//! Within a cluster, Raft guarantees this. But after a forced membership, and in copies of the data folders,
//! the log has other commands at the same indexes, and possibly with the same terms.
//!
//! All commands of a term come from one process, so a history can fork only where a term ends. The hash of a
//! term's first command identifies the term, because commands contain random request ids. Each replica stores
//! the last terms with its state.

use flotilla_model::ids::LogIndex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::LogId;

/// Number of terms with commands that a replica remembers.
const TERMS_MAX: usize = 8;

/// Identifies all commands up to a log index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryPosition {
    /// The hash of the first command in the term of the last one; 0 if the replica knows no command.
    pub id: u64,
    /// The state contains no command after this index.
    pub index: LogIndex,
}

/// The commands of one leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TermCommands {
    /// The term and the node.
    leader: (u64, u64),
    id: u64,
    first: LogIndex,
    last: LogIndex,
}

/// The last terms with applied commands, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(Vec<TermCommands>);

impl History {
    pub(crate) fn record(&mut self, entry: LogId, command: &[u8]) {
        let leader = (entry.leader_id.term, entry.leader_id.node_id);
        let index = entry.index;
        if let Some(term) = self.0.last_mut().filter(|term| term.leader == leader) {
            term.last = index;
            return;
        }
        if self.0.len() >= TERMS_MAX {
            self.0.remove(0);
        }
        let id = xxh3_64_with_seed(command, index).max(1);
        self.0.push(TermCommands { leader, id, first: index, last: index });
    }

    /// Returns the position of the state at `index`, which must be applied.
    pub fn position_at(&self, index: LogIndex) -> HistoryPosition {
        match self.0.iter().rfind(|term| term.first <= index) {
            Some(term) => HistoryPosition { id: term.id, index: term.last.min(index) },
            None => HistoryPosition { id: 0, index },
        }
    }

    /// Whether the applied commands begin with those of `earlier`. False if the replica does not remember
    /// them.
    pub fn continues(&self, earlier: HistoryPosition) -> bool {
        match earlier.id {
            0 => self.0.len() < TERMS_MAX && self.0.iter().all(|term| term.first > earlier.index),
            id => self.0.iter().any(|term| term.id == id && term.last >= earlier.index),
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::alias::LeaderIdOf;
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::types::Types;

    fn with(history: &History, term: u64, indexes: std::ops::Range<u64>, command: &str) -> History {
        let mut history = history.clone();
        let leader = LeaderIdOf::<Types>::new(term, 1).to_committed();
        indexes.for_each(|index| history.record(LogId::new(leader, index), command.as_bytes()));
        history
    }

    #[test]
    fn copy_with_the_same_terms_and_indexes_has_another_history() {
        let copied = with(&History::default(), 1, 2..5, "a");
        let original = with(&copied, 2, 6..9, "b");
        let copy = with(&copied, 2, 6..20, "c");
        assert_eq!(original.position_at(12).index, 8);
        assert!(with(&original, 3, 10..12, "d").continues(original.position_at(9)));
        assert!(copy.continues(original.position_at(5)) && !copy.continues(original.position_at(6)));
    }

    #[test]
    fn replica_that_missed_commands_has_another_history() {
        let empty = History::default();
        let leader = with(&empty, 1, 2..9, "a");
        let survivor = with(&with(&empty, 1, 2..8, "a"), 7, 9..20, "b");
        assert!(survivor.continues(leader.position_at(7)) && !survivor.continues(leader.position_at(8)));
        assert!(leader.continues(empty.position_at(1)) && !leader.continues(empty.position_at(2)));
    }

    #[test]
    fn old_terms_are_forgotten() {
        let first = with(&History::default(), 1, 1..2, "a");
        let after =
            |terms: u64| (2..2 + terms).fold(first.clone(), |history, n| with(&history, n, n..n + 1, "a"));
        assert!(after(7).continues(first.position_at(1)) && !after(8).continues(first.position_at(1)));
    }
}
