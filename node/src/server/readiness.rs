//! Whether a member is ready: the leaders of all its groups reach it, and its replicas are within the lag
//! bound. Only then can another node stop without the loss of a quorum.

use std::time::Duration;

use flotilla_model::placement::NodeKind;
use flotilla_raft::Group;
use flotilla_raft::rollback::FolderState;

use super::Node;
use crate::partition::Replica;

/// Maximum lag, and maximum time since the last message of a leader. An election takes less.
const LAG_MAX: Duration = Duration::from_secs(5);

impl Node {
    /// Returns why this member is not ready, or `None` if it is. Ignores quarantined replicas, which a
    /// restart does not repair, and those that a move is adding.
    pub fn unready_reason(&self) -> Option<String> {
        if let reason @ Some(_) = self.old_copy_reason() {
            return reason;
        }
        if self.peers.guard().is_recovering() {
            return Some("the data folder may be an old copy: its replicas are catching up".to_owned());
        }
        if !self.is_reached(&self.meta.group()) {
            return Some("the leader of the meta group has not reached this node recently".to_owned());
        }
        let serving = self.registry.serving_by_id();
        let quarantined = self.registry.quarantined();
        let map = self.meta.map();
        let unknown = self.registry.closed_totals().unknown;
        if unknown > 0 {
            return Some(format!("{unknown} of its replicas must open to catch up"));
        }
        let mut checked = Vec::new();
        if self.registry.has_many() {
            // Replicas open all the time, and each needs a moment to find its leader.
            let older =
                serving.values().filter(|replica| replica.group().time_since_opening() >= self.lag_max());
            checked.extend(
                older.filter_map(|replica| map.partition(replica.id())).map(|(_, partition)| partition),
            );
        } else {
            checked.extend(map.partitions().map(|(_, partition)| partition));
            checked.retain(|partition| self.registry.closed(partition.id).is_none());
        }
        // The learners of a shard node are optional.
        let is_read_replica = map.node(self.id()).is_some_and(|node| node.role == NodeKind::Replica);
        let own = checked.into_iter().filter(|partition| {
            (partition.replicas.contains(&self.id())
                || is_read_replica && partition.learners.contains(&self.id()))
                && partition.change.is_none_or(|change| change.remove != Some(self.id()))
                && quarantined.iter().all(|(id, _)| *id != partition.id)
        });
        let mut behind = own
            .filter(|partition| serving.get(&partition.id).is_none_or(|replica| !self.is_current(replica)));
        let first = behind.next()?.id;
        Some(format!(
            "{} of its replicas, such as that of partition {first}, lag or have not been reached by their leaders",
            behind.count() + 1
        ))
    }

    /// Returns the step for which [`Node::wait_ready`] waits.
    pub fn starting_reason(&self) -> String {
        let step = if self.registry.is_map_current() {
            "opening replicas"
        } else {
            "waiting for a quorum of the meta group"
        };
        self.old_copy_reason().unwrap_or_else(|| step.to_owned())
    }

    /// Returns for which nodes this one waits, if it has started from an old copy of its data folder.
    fn old_copy_reason(&self) -> Option<String> {
        (self.peers.guard().folder_state() == FolderState::OldCopy).then(|| {
            let silent: Vec<String> =
                self.peers.contacts().unanswered().iter().map(ToString::to_string).collect();
            format!(
                "the data folder may be an old copy: waiting for all other shard nodes; no answer from [{}]",
                silent.join(", ")
            )
        })
    }

    fn lag_max(&self) -> Duration {
        LAG_MAX.max(self.heartbeat * 8)
    }

    fn is_reached(&self, group: &Group) -> bool {
        group.is_active_leader() || group.time_since_leader().is_some_and(|time| time < self.lag_max())
    }

    fn is_current(&self, replica: &Replica) -> bool {
        let is_within_bound = replica.lag_stats().0.is_some_and(|lag| lag < self.lag_max().max(self.max_lag));
        replica.group().is_active_leader() || self.is_reached(replica.group()) && is_within_bound
    }
}
