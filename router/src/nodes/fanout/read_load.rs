//! The reads that this router sends to each node, and the replicas that have refused one.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::ids::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// When a node reaches this number of recent calls, the numbers of all nodes are halved.
pub(super) const RECENT_MAX: usize = 1_024;
/// A replica that lags, is cold or fails gets no planned reads for this time.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// The calls to the partitions of one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeCalls {
    pub(super) in_flight: usize,
    pub(super) recent: usize,
}

#[derive(Debug, Default)]
pub(super) struct ReadLoad {
    calls: Mutex<BTreeMap<NodeId, NodeCalls>>,
    refused_at: Mutex<BTreeMap<(NodeId, PartitionId), Instant>>,
}

/// Counts as in flight until it is dropped.
pub(super) struct RunningRead<'a>(&'a ReadLoad, NodeId);

impl Drop for RunningRead<'_> {
    fn drop(&mut self) {
        self.0.calls.lock().entry(self.1).and_modify(|calls| calls.in_flight -= 1);
    }
}

impl ReadLoad {
    pub(super) fn start(&self, node: NodeId) -> RunningRead<'_> {
        let mut nodes = self.calls.lock();
        let calls = nodes.entry(node).or_default();
        calls.in_flight += 1;
        calls.recent += 1;
        if calls.recent >= RECENT_MAX {
            nodes.retain(|_, calls| {
                calls.recent /= 2;
                calls.recent + calls.in_flight > 0
            });
        }
        RunningRead(self, node)
    }

    pub(super) fn calls(&self, node: NodeId) -> NodeCalls {
        self.calls.lock().get(&node).copied().unwrap_or_default()
    }

    pub(super) fn record_refusal(&self, node: NodeId, partition: PartitionId, now: Instant) {
        let mut refused_at = self.refused_at.lock();
        if refused_at.len().is_power_of_two() {
            refused_at.retain(|_, at| now - *at < REFUSAL_PAUSE);
        }
        refused_at.insert((node, partition), now);
    }

    pub(super) fn has_refused(&self, node: NodeId, partition: PartitionId, now: Instant) -> bool {
        self.refused_at.lock().get(&(node, partition)).is_some_and(|at| now - *at < REFUSAL_PAUSE)
    }
}
