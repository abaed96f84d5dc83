//! The state of this node's logs, for other nodes: see [`flotilla_raft::rollback`].

use std::collections::BTreeSet;

use flotilla_model::ids::PartitionId;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer;
use flotilla_raft::{Group, rollback};

use super::Registry;

impl Registry {
    /// Returns the mark of this node's data folder.
    pub fn folder_mark(&self) -> peer::FolderMark {
        self.shared.home.peers.guard().own_mark(self.lanes.synced_records())
    }

    fn is_closed_learner(&self, id: PartitionId) -> bool {
        self.closed(id).is_some_and(|closed| {
            closed.placement.partition(id).is_some_and(|partition| partition.learners.contains(&self.node))
        })
    }

    /// Returns the ends of all logs, also of groups that are not open. Omits learners: they cannot win an
    /// election with their log.
    pub fn log_ends(&self, meta: &Group) -> Result<Vec<peer::LogEnd>, ApiError> {
        let serving = self.serving();
        let groups = serving.iter().map(|replica| replica.group()).chain([meta]);
        let learners: BTreeSet<u64> = groups
            .filter(|group| group.members().learners.contains(&self.node))
            .map(|group| group.id().0)
            .collect();
        let voters = self
            .lanes
            .groups()
            .into_iter()
            .filter(|id| !learners.contains(id) && !self.is_closed_learner(PartitionId(*id)));
        let ends = voters.map(|id| rollback::log_end(&self.lanes.group(id).map_err(std::io::Error::other)?));
        ends.collect::<Result<_, _>>()
            .map_err(|error| ApiError::Unavailable(format!("cannot read a log: {error}")))
    }
}
