//! The order in which a call tries the replicas. Pure functions.
//!
//! Each replica is called once per round, healthy ones first, and never while an earlier call to it is still
//! running. If a replica names another one as the leader, that one is next.

use flotilla_model::ids::NodeId;

/// The replicas of one call.
#[derive(Debug, Default)]
pub(super) struct ReplicaQueue {
    order: Vec<NodeId>,
    /// The leader that a follower has named.
    pub(super) named_leader: Option<NodeId>,
    called: Vec<NodeId>,
    pub(super) running: Vec<NodeId>,
    damaged: Vec<NodeId>,
}

impl ReplicaQueue {
    pub(super) fn new(order: Vec<NodeId>) -> ReplicaQueue {
        ReplicaQueue { order, ..ReplicaQueue::default() }
    }

    fn is_free(&self, node: &NodeId) -> bool {
        !self.called.contains(node) && !self.running.contains(node)
    }

    /// Returns the next replica to call, or `None` if the round is over. The replica counts as running until
    /// [`ReplicaQueue::mark_ended`].
    pub(super) fn next(&mut self, is_healthy: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let mut free = self.named_leader.iter().chain(&self.order).copied().filter(|node| self.is_free(node));
        let next = free.clone().find(|node| is_healthy(*node)).or_else(|| free.next())?;
        self.called.push(next);
        self.running.push(next);
        Some(next)
    }

    /// Whether this round has a healthy replica left.
    pub(super) fn has_healthy_replica(&self, is_healthy: impl Fn(NodeId) -> bool) -> bool {
        self.order.iter().any(|node| self.is_free(node) && is_healthy(*node))
    }

    /// Whether calls to all replicas are running.
    pub(super) fn is_exhausted(&self) -> bool {
        self.order.iter().chain(&self.named_leader).all(|node| self.running.contains(node))
    }

    /// Whether no call is running.
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Handles the end of a call to `node`.
    pub(super) fn mark_ended(&mut self, node: NodeId) {
        self.running.retain(|other| *other != node);
    }

    /// Marks the data of `node` as damaged. Returns whether all replicas are damaged.
    pub(super) fn mark_damaged(&mut self, node: NodeId) -> bool {
        self.damaged.push(node);
        self.order.iter().all(|node| self.damaged.contains(node))
    }

    /// Whether the named leader has damaged data.
    pub(super) fn is_leader_damaged(&self) -> bool {
        self.named_leader.is_some_and(|node| self.damaged.contains(&node))
    }

    /// Starts the next round.
    pub(super) fn restart(&mut self) {
        self.called.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(nodes: &[u64]) -> ReplicaQueue {
        ReplicaQueue::new(nodes.iter().map(|node| NodeId(*node)).collect())
    }

    fn round(queue: &mut ReplicaQueue, is_healthy: impl Fn(NodeId) -> bool) -> Vec<u64> {
        std::iter::from_fn(|| queue.next(&is_healthy)).map(|node| node.0).collect()
    }

    #[test]
    fn healthy_replicas_are_called_first() {
        let mut queue = queue(&[1, 2, 3]);
        assert_eq!(round(&mut queue, |node| node.0 != 1), [2, 3, 1]);
        queue.restart();
        assert!(queue.is_exhausted());
        queue.mark_ended(NodeId(3));
        assert_eq!(round(&mut queue, |_| true), [3], "replicas with a running call are skipped");
    }

    #[test]
    fn named_leader_is_called_first() {
        let mut queue = queue(&[1, 2, 3]);
        assert_eq!(queue.next(|_| true), Some(NodeId(1)));
        queue.mark_ended(NodeId(1));
        queue.named_leader = Some(NodeId(9));
        assert_eq!(round(&mut queue, |_| true), [9, 2, 3]);
        [9, 2, 3].iter().for_each(|node| queue.mark_ended(NodeId(*node)));
        queue.named_leader = Some(NodeId(3));
        queue.restart();
        assert_eq!(round(&mut queue, |_| true), [3, 1, 2]);
    }

    #[test]
    fn spare_replica_is_healthy_and_idle() {
        let mut queue = queue(&[1, 2]);
        queue.next(|_| true);
        assert!(queue.has_healthy_replica(|_| true) && !queue.has_healthy_replica(|node| node.0 == 1));
        queue.next(|_| true);
        assert!(!queue.has_healthy_replica(|_| true));
    }

    #[test]
    fn damage_is_reported_on_leader_or_all_replicas() {
        let mut queue = queue(&[1, 2]);
        assert!(!queue.mark_damaged(NodeId(1)));
        assert!(!queue.is_leader_damaged());
        queue.named_leader = Some(NodeId(1));
        assert!(queue.is_leader_damaged());
        assert!(queue.mark_damaged(NodeId(2)));
    }
}
