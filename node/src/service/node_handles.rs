//! The components of a node that its services and background tasks share.

use std::sync::Arc;

use flotilla_meta::MetaGroup;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::{self};
use flotilla_raft::handler::RaftHandler;
use flotilla_raft::peers::Peers;

use crate::partition::registry::Registry;

/// Returns the group of a call. Returns an error if the call is for another node or cluster, or from a lost
/// node.
pub(super) fn check_target(peers: &Peers, to: Option<&peer::To>) -> Result<PartitionId, ApiError> {
    let to = to.ok_or_else(|| flotilla_model::Violation::new("to", "is missing"))?;
    let is_foreign = to.cluster != peers.cluster().to_string();
    if is_foreign {
        peers.log_foreign_call(&to.cluster);
    }
    if is_foreign || to.node != peers.node().0 {
        return Err(ApiError::Unavailable(format!(
            "this is node {} of cluster {}, not node {} of cluster {}",
            peers.node(),
            peers.cluster(),
            to.node,
            to.cluster
        )));
    }
    if peers.is_lost(NodeId(to.from)) {
        let reason = format!("the cluster has recovered without node {}, which cannot rejoin", to.from);
        return Err(ApiError::Unavailable(reason));
    }
    Ok(PartitionId(to.group))
}

/// The replicas of a node, its member of the meta group, and its connections to other nodes.
#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub registry: Arc<Registry>,
    pub meta: Arc<MetaGroup>,
    pub peers: Arc<Peers>,
}

impl NodeHandles {
    pub async fn group(&self, group: PartitionId) -> Result<Arc<dyn RaftHandler>, ApiError> {
        match group {
            META_GROUP => Ok(self.meta.group()),
            group => self.registry.raft_handler(group).await,
        }
    }
}
