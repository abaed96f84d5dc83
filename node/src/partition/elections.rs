//! Limits the number of elections that run on a node at the same time.
//!
//! When a node with many leaders fails, all their groups need an election at once. On a busy machine, the
//! votes then time out, and each new attempt adds to the load. So the groups take turns. Like the congestion
//! window of TCP, the number of turns grows with each elected leader, and halves when an election has not
//! ended in its turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_env::clock::Instant;
use flotilla_model::ids::{NodeId, PartitionId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const WINDOW_MIN: usize = 8;
const WINDOW_INITIAL: usize = 32;
const WINDOW_MAX: usize = 128;

/// A replica that has no leader.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The partition of the replica.
    pub id: PartitionId,
    /// Whether a request has used the replica recently.
    pub is_used: bool,
    /// Whether a majority of its voters can be reached.
    pub has_quorum: bool,
}

/// See the module.
#[derive(Debug)]
pub struct ElectionQueue {
    node: NodeId,
    turn: Duration,
    window: usize,
    /// The start of each running turn.
    running: BTreeMap<PartitionId, Instant>,
    failed_turns: BTreeMap<PartitionId, u32>,
}

impl ElectionQueue {
    /// Creates an empty queue. `turn` is the time that a replica has for its election.
    pub fn new(node: NodeId, turn: Duration) -> ElectionQueue {
        ElectionQueue {
            node,
            turn,
            window: WINDOW_INITIAL,
            running: BTreeMap::new(),
            failed_turns: BTreeMap::new(),
        }
    }

    /// Whether it is the turn of this partition.
    pub fn has_turn(&self, id: PartitionId) -> bool {
        self.running.contains_key(&id)
    }

    /// Ends and starts turns. `candidates` contains all replicas without a leader.
    pub fn update(&mut self, candidates: &mut [Candidate], now: Instant) {
        let waiting: BTreeSet<PartitionId> = candidates.iter().map(|candidate| candidate.id).collect();
        self.failed_turns.retain(|id, _| waiting.contains(id));
        let elected = self.running.extract_if(.., |id, _| !waiting.contains(id)).count();
        let mut is_overloaded = false;
        for candidate in &*candidates {
            if self.running.get(&candidate.id).is_some_and(|began| now - *began >= self.turn) {
                self.running.remove(&candidate.id);
                let failed = self.failed_turns.entry(candidate.id).or_default();
                *failed = failed.saturating_add(1);
                is_overloaded |= candidate.has_quorum;
            }
        }
        self.window = if candidates.is_empty() {
            WINDOW_INITIAL
        } else if is_overloaded {
            (self.window / 2).max(WINDOW_MIN)
        } else {
            (self.window + elected.div_ceil(2)).min(WINDOW_MAX)
        };
        // Each node has another order, so that the replicas of a group rarely split their votes.
        candidates.sort_by_cached_key(|Candidate { id, is_used, has_quorum }| {
            let failed = self.failed_turns.get(id).copied().unwrap_or(0);
            (!has_quorum, failed, !is_used, xxh3_64_with_seed(&id.0.to_le_bytes(), self.node.0))
        });
        for candidate in &*candidates {
            if self.running.len() >= self.window {
                break;
            }
            self.running.entry(candidate.id).or_insert(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_env::clock;

    use super::*;

    const TURN: Duration = Duration::from_secs(3);

    fn candidates(count: u64) -> Vec<Candidate> {
        (1..=count).map(|id| Candidate { id: PartitionId(id), is_used: id == 77, has_quorum: true }).collect()
    }

    #[test]
    fn elections_converge_on_a_machine_that_manages_only_few_at_once() {
        let mut queue = ElectionQueue::new(NodeId(1), TURN);
        let mut waiting = candidates(300);
        let start = clock::now();
        queue.update(&mut waiting, start);
        assert!(queue.has_turn(PartitionId(77)), "a request waits for it");
        for second in 1..200 {
            if queue.running.len() <= 10 {
                waiting.retain(|candidate| !queue.has_turn(candidate.id));
            }
            queue.update(&mut waiting, start + Duration::from_secs(second));
        }
        assert!(waiting.is_empty(), "{} groups have no leader", waiting.len());
        assert_eq!(queue.window, WINDOW_INITIAL);
    }

    #[test]
    fn groups_without_a_quorum_do_not_delay_the_others() {
        let mut queue = ElectionQueue::new(NodeId(1), TURN);
        let mut waiting = candidates(300);
        waiting.iter_mut().for_each(|candidate| candidate.has_quorum = false);
        let start = clock::now();
        queue.update(&mut waiting, start);
        waiting.push(Candidate { id: PartitionId(301), is_used: false, has_quorum: true });
        queue.update(&mut waiting, start + TURN);
        assert!(queue.has_turn(PartitionId(301)));
        assert_eq!(queue.running.len(), WINDOW_INITIAL);
    }
}
