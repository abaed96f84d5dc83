//! Which other nodes answer this one, and their condition. The node calls all of them regularly, and records
//! the results here.

use std::collections::BTreeMap;

use flotilla_model::ids::NodeId;
use flotilla_proto::peer;
use parking_lot::Mutex;

/// Number of failed calls in a row after which a node is silent.
const FAILURES_MAX: u32 = 2;

/// The last answer of a node.
#[derive(Clone, Debug, Default)]
pub struct NodeCondition {
    /// The duration of the call, in microseconds.
    pub round_trip_micros: u64,
    /// The node's wall clock less the uptime of this machine, in milliseconds.
    pub clock_offset_ms: Option<i64>,
    /// Whether its process will end soon.
    pub is_stopping: bool,
    /// Its own measurements.
    pub speed: peer::NodeSpeed,
}

impl NodeCondition {
    fn avoids_leadership(&self) -> bool {
        self.is_stopping || !self.speed.slow_reason.is_empty()
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct Contacts {
    /// The number of failed calls to each node since its last answer.
    failures: Mutex<BTreeMap<NodeId, u32>>,
    /// Includes this node.
    conditions: Mutex<BTreeMap<NodeId, NodeCondition>>,
}

impl Contacts {
    /// Records an answer. Returns whether the node was silent.
    pub fn record_answer(&self, node: NodeId) -> bool {
        self.failures.lock().remove(&node).is_some_and(|failures| failures >= FAILURES_MAX)
    }

    /// Records a call that failed or timed out.
    pub fn record_failure(&self, node: NodeId) {
        let mut nodes = self.failures.lock();
        let failures = nodes.entry(node).or_default();
        *failures = failures.saturating_add(1);
    }

    /// Whether the last calls to the node have failed.
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.failures.lock().get(&node).is_some_and(|failures| *failures >= FAILURES_MAX)
    }

    /// Returns all silent nodes, ascending.
    pub fn silent(&self) -> Vec<NodeId> {
        let nodes = self.failures.lock();
        nodes.iter().filter(|(_, failures)| **failures >= FAILURES_MAX).map(|(node, _)| *node).collect()
    }

    /// Returns the nodes that did not answer the last call, ascending.
    pub fn unanswered(&self) -> Vec<NodeId> {
        self.failures.lock().keys().copied().collect()
    }

    /// Returns the last known condition of any node, including this one.
    pub fn condition(&self, node: NodeId) -> NodeCondition {
        self.conditions.lock().get(&node).cloned().unwrap_or_default()
    }

    /// Changes the condition of a node.
    pub fn update(&self, node: NodeId, change: impl FnOnce(&mut NodeCondition)) {
        change(self.conditions.lock().entry(node).or_default());
    }

    /// Returns the conditions of all nodes that are not silent, including this one.
    pub fn conditions(&self) -> BTreeMap<NodeId, NodeCondition> {
        let mut conditions = self.conditions.lock().clone();
        conditions.retain(|node, _| !self.is_silent(*node));
        conditions
    }

    /// Whether a node should not lead, because it is silent, slow or stopping.
    pub fn is_unfit(&self, node: NodeId) -> bool {
        self.is_silent(node)
            || self.conditions.lock().get(&node).is_some_and(NodeCondition::avoids_leadership)
    }

    /// Returns all [unfit](Contacts::is_unfit) nodes.
    pub fn unfit(&self) -> Vec<NodeId> {
        let mut nodes = self.silent();
        let conditions = self.conditions.lock();
        nodes.extend(conditions.iter().filter(|(_, other)| other.avoids_leadership()).map(|(node, _)| *node));
        nodes
    }

    pub(super) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.conditions.lock().retain(|node, _| is_member(*node));
        self.failures.lock().retain(|node, _| is_member(*node));
    }
}
