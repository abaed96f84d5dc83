//! The parts of a node that only the simulator uses.

use std::time::Duration;

use flotilla_env::objects::ObjectId;
use flotilla_meta::catalogue::Change;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::FolderMark;
use flotilla_raft::rollback::FolderState;
use flotilla_raft::{Group, Members};

use super::Node;
use crate::worker::CopyCounters;

/// A group, as its leader sees it.
#[derive(Clone, Debug)]
pub struct LedGroup {
    /// Id of the group.
    pub id: PartitionId,
    /// The term of the leader.
    pub term: u64,
    /// The latest membership in the leader's log.
    pub members: Members,
}

impl LedGroup {
    fn new(group: &Group) -> Option<LedGroup> {
        group.is_leader().then(|| LedGroup {
            id: group.id(),
            term: group.durable_progress().term,
            members: group.members(),
        })
    }
}

impl Node {
    /// Returns the groups that this node leads, including the meta group.
    pub fn led_groups(&self) -> Vec<LedGroup> {
        let replicas = self.registry.serving();
        let partitions = replicas.iter().filter_map(|replica| LedGroup::new(replica.group()));
        partitions.chain(LedGroup::new(&self.meta.group())).collect()
    }

    /// Changes the catalogue, as the leader of the meta group does.
    pub async fn submit(&self, change: Change, timeout: Duration) -> Result<(), ApiError> {
        self.meta.submit(change, timeout).await.map(drop)
    }

    /// Returns the results of the copies of segments from other nodes.
    pub fn segment_copies(&self) -> &CopyCounters {
        &self.registry.work_permits().copies
    }

    /// Returns the objects that the present and past segments of the open replicas have stubs for.
    pub fn used_objects(&self) -> Vec<ObjectId> {
        let replicas = self.registry.serving();
        replicas
            .iter()
            .flat_map(|replica| {
                [replica.store.stub_locations(), replica.store.past_stub_locations()].concat()
            })
            .map(|file| file.object.id)
            .collect()
    }

    /// Drops the stored views of all scans, and other views from this age on.
    pub fn drop_old_views(&self, age_max: Duration) {
        for replica in self.registry.serving() {
            replica.views.evict(age_max, true);
            replica.digests.expire(age_max);
        }
    }

    /// Whether this node takes part in no group, because its data folder is an old copy.
    pub fn waits_as_old_copy(&self) -> bool {
        self.peers.guard().folder_state() == FolderState::OldCopy
    }

    /// Returns the latest state of a node's data folder that this node has seen. `node` may be this node.
    pub fn folder_mark_of(&self, node: NodeId) -> Option<FolderMark> {
        if node == self.id() { Some(self.registry.folder_mark()) } else { self.peers.guard().seen(node) }
    }
}
