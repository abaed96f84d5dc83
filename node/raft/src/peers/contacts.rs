//! Which other nodes answer this one. The node calls all of them regularly, and records the results here.

use std::collections::BTreeMap;

use flotilla_model::ids::NodeId;
use parking_lot::Mutex;

/// Number of failed calls in a row after which a node is silent.
const FAILURES_MAX: u32 = 2;

/// The number of failed calls to each node since its last answer.
#[derive(Debug, Default)]
pub struct Contacts(Mutex<BTreeMap<NodeId, u32>>);

impl Contacts {
    /// Records an answer. Returns whether the node was silent.
    pub fn record_answer(&self, node: NodeId) -> bool {
        self.0.lock().remove(&node).is_some_and(|failures| failures >= FAILURES_MAX)
    }

    /// Records a call that failed or timed out.
    pub fn record_failure(&self, node: NodeId) {
        let mut nodes = self.0.lock();
        let failures = nodes.entry(node).or_default();
        *failures = failures.saturating_add(1);
    }

    /// Whether the last calls to the node have failed.
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.0.lock().get(&node).is_some_and(|failures| *failures >= FAILURES_MAX)
    }

    /// Returns all silent nodes, ascending.
    pub fn silent(&self) -> Vec<NodeId> {
        let nodes = self.0.lock();
        nodes.iter().filter(|(_, failures)| **failures >= FAILURES_MAX).map(|(node, _)| *node).collect()
    }

    /// Returns the nodes that did not answer the last call, ascending.
    pub fn unanswered(&self) -> Vec<NodeId> {
        self.0.lock().keys().copied().collect()
    }

    pub(super) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.0.lock().retain(|node, _| is_member(*node));
    }
}
