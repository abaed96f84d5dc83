//! Recovery from a lost quorum: the cluster continues without nodes that are lost for good.
//!
//! ```text
//! on each stopped survivor:  record the lost nodes in the file LOST
//!                            -> force the membership of each group without a quorum
//! at each start:             reject the lost nodes -> remove them from the catalogue
//! ```
//!
//! Only the operator's command forces memberships. A start never does: a replica that is catching up can have
//! an old membership without a quorum, although its group has one.
//! [`forced_membership`](flotilla_raft::forced_membership) describes the Raft side.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs};
use flotilla_log::Lanes;
use flotilla_meta::catalogue::lost_nodes::keeps_quorum;
use flotilla_meta::catalogue::{Catalogue, Change};
use flotilla_meta::{MetaGroup, stopped};
use flotilla_model::ids::{LogIndex, META_GROUP, NodeId, PartitionId};
use flotilla_model::placement::{Partition, PlacementMap};
use flotilla_raft::forced_membership::StoppedLog;
use flotilla_storage::Fault;

use super::folder::{DataFolder, belongs_to_cluster};
use super::rollback::StoredMarks;
use crate::partition::stopped::StoppedReplicas;

/// File in the data folder with the ids of the lost nodes, one per line.
const LOST_FILE: &str = "LOST";
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Why a recovery is not possible.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The folder is in use or damaged, or the disk returned an error.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The folder is new or missing.
    #[error("this is not the data folder of a cluster node")]
    NoMember,
    /// The list of lost nodes contains the node of the folder.
    #[error("this folder belongs to node {0}, so that node is not lost")]
    OwnNode(NodeId),
    /// The list of lost nodes contains an id that the cluster never had.
    #[error("the placement map in this folder does not contain node {0}")]
    UnknownNode(NodeId),
    /// The cluster needs no recovery.
    #[error(
        "no group has lost its quorum. Start this node, then run `flotilla ctl replace` and \
         `flotilla ctl remove` for each dead node"
    )]
    QuorumExists,
}

/// A Raft group that has lost its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AffectedGroup {
    /// Id of the partition, or of the meta group.
    pub id: PartitionId,
    /// Name of the collection; `None` for the meta group.
    pub collection: Option<String>,
    /// Nodes with a surviving replica. Empty if all records of the partition are lost.
    pub survivors: BTreeSet<NodeId>,
    /// Last log index on this node; `None` if this node has no readable entry.
    pub last_index: Option<LogIndex>,
    /// Why the replica on this node cannot take part in the recovery.
    pub damage: Option<String>,
}

/// The effects of a recovery, from the view of one node.
#[derive(Clone, Debug)]
pub struct RecoveryPlan {
    /// The node of the data folder.
    pub node: NodeId,
    /// The newest placement map of this node.
    pub map: Arc<PlacementMap>,
    /// The lost nodes, including those of earlier recoveries.
    pub lost: BTreeSet<NodeId>,
    /// The groups without a quorum. The meta group is last.
    pub groups: Vec<AffectedGroup>,
}

/// A planned recovery. It holds the lock of the data folder.
pub struct Recovery {
    plan: RecoveryPlan,
    /// The logs that need a forced membership, with its nodes.
    forced: Vec<(StoppedLog, BTreeSet<NodeId>)>,
    lanes: Arc<Lanes>,
    folder: DataFolder,
}

impl Recovery {
    /// Reads the data folder of a stopped node, and plans how it continues without the nodes in `lost`.
    /// Changes no membership.
    pub async fn prepare(data_dir: &Path, lost: &BTreeSet<NodeId>) -> Result<Recovery, RecoveryError> {
        // Opening the folder would create it.
        if !belongs_to_cluster(data_dir) {
            return Err(RecoveryError::NoMember);
        }
        let folder = DataFolder::open(data_dir)?;
        let node = folder.membership().ok_or(RecoveryError::NoMember)?.id;
        if lost.contains(&node) {
            return Err(RecoveryError::OwnNode(node));
        }
        let lost = lost | &read_lost_nodes(data_dir)?;
        let lanes = folder.open_log(flotilla_log::Options::default()).await?;
        let plan = RecoveryPlan { node, map: Arc::default(), lost, groups: Vec::new() };
        let mut recovery = Recovery { plan, forced: Vec::new(), lanes, folder };
        match recovery.find_affected_groups().await {
            Ok(()) => Ok(recovery),
            Err(error) => {
                recovery.cancel().await;
                Err(error)
            }
        }
    }

    async fn find_affected_groups(&mut self) -> Result<(), RecoveryError> {
        let (meta_log, catalogue) = stopped::read(&self.folder.path().join("meta"), &self.lanes).await?;
        check_known(&catalogue, &self.plan.lost)?;
        self.plan.map = catalogue.map.share();
        let RecoveryPlan { node, map, lost, groups } = &mut self.plan;
        let is_survivor = |node: &NodeId| !lost.contains(node) && map.node(*node).is_some();
        let replicas = StoppedReplicas::new(self.folder.path().join("partitions"), &self.lanes);
        for (collection, partition) in map.partitions() {
            let survivors: BTreeSet<NodeId> = partition.replica_nodes().filter(is_survivor).collect();
            // Survivors may have no log yet, for example replicas that were being added. If none of them had
            // a membership, they would wait for a leader forever.
            let log = if survivors.contains(node) && !keeps_quorum(partition, lost) {
                replicas.log_or_empty(partition.id).await.map(Some)
            } else {
                replicas.log(partition.id).await
            };
            let (log, damage) = match log {
                Ok(log) => (log, None),
                Err(fault) => (None, Some(fault.to_string())),
            };
            let last_index = log.as_ref().and_then(StoppedLog::last_index);
            let log = log.filter(|log| needs_forced_membership(log, partition, lost));
            if log.is_none() && keeps_quorum(partition, lost) {
                continue;
            }
            // Without survivors, the catalogue replaces the partition.
            if let Some(log) = log.filter(|_| !survivors.is_empty()) {
                let members = &log.nodes().into_iter().filter(is_survivor).collect() | &survivors;
                self.forced.extend(members.contains(node).then_some((log, members)));
            }
            let collection = Some(collection.spec.name.clone());
            groups.push(AffectedGroup { id: partition.id, collection, survivors, last_index, damage });
        }
        if !meta_log.has_quorum(lost) {
            let survivors: BTreeSet<NodeId> =
                map.nodes.iter().map(|node| node.id).filter(is_survivor).collect();
            let last_index = meta_log.last_index();
            self.forced.push((meta_log, survivors.clone()));
            groups.push(AffectedGroup {
                id: META_GROUP,
                collection: None,
                survivors,
                last_index,
                damage: None,
            });
        }
        // A node that has started from an old copy waits for all other nodes, until they are recorded as
        // lost.
        let is_old_copy = StoredMarks::read(self.folder.path())?.is_recovering;
        if groups.is_empty() && !is_old_copy { Err(RecoveryError::QuorumExists) } else { Ok(()) }
    }

    /// Returns the effects of [`Recovery::apply`].
    pub fn plan(&self) -> &RecoveryPlan {
        &self.plan
    }

    /// Carries out the plan, and unlocks the folder. Durable on return, and irreversible. After an error or a
    /// crash, repeat the recovery.
    pub async fn apply(mut self) -> Result<(), Fault> {
        let result = self.write().await;
        self.lanes.close().await;
        result
    }

    async fn write(&mut self) -> Result<(), Fault> {
        let path = self.folder.path();
        // First, so that a forced membership never reaches a lost node.
        let ids: String = self.plan.lost.iter().map(|node| node.to_string() + "\n").collect();
        fs::write_atomic(&path.join(LOST_FILE), ids.as_bytes()).map_err(|error| Fault::io(path, &error))?;
        stopped::delete_derived_store(&path.join("meta"))?;
        for (log, members) in std::mem::take(&mut self.forced) {
            log.force_members(&members).await.map_err(|error| Fault::io(path.join("log"), &error))?;
        }
        Ok(())
    }

    /// Unlocks the folder without a recovery.
    pub async fn cancel(self) {
        self.lanes.close().await;
    }
}

/// Accepts removed nodes, because another survivor can have removed them already.
fn check_known(catalogue: &Catalogue, lost: &BTreeSet<NodeId>) -> Result<(), RecoveryError> {
    lost.iter()
        .find(|node| catalogue.map.node(**node).is_none() && !catalogue.is_removed(**node))
        .map_or(Ok(()), |node| Err(RecoveryError::UnknownNode(*node)))
}

fn needs_forced_membership(log: &StoppedLog, partition: &Partition, lost: &BTreeSet<NodeId>) -> bool {
    if log.is_joining() {
        return !keeps_quorum(partition, lost);
    }
    !log.has_quorum(lost) && !is_outdated(&log.nodes(), partition, lost)
}

/// Whether a replica with these `members` has missed changes that gave its group a quorum. A forced entry
/// would then replace the newer entries of the other replicas.
fn is_outdated(members: &BTreeSet<NodeId>, partition: &Partition, lost: &BTreeSet<NodeId>) -> bool {
    keeps_quorum(partition, lost) && partition.replicas.iter().any(|node| !members.contains(node))
}

/// Returns the nodes that recoveries of this data folder have recorded as lost.
pub(super) fn read_lost_nodes(data_dir: &Path) -> Result<BTreeSet<NodeId>, Fault> {
    let file = data_dir.join(LOST_FILE);
    if !fs::exists(&file).map_err(|error| Fault::io(&file, &error))? {
        return Ok(BTreeSet::new());
    }
    let bytes = fs::read(&file).map_err(|error| Fault::io(&file, &error))?;
    let text = String::from_utf8_lossy(&bytes);
    let ids = text.lines().map(|line| {
        line.parse().map(NodeId).map_err(|_| Fault::damaged(&file, 0, format!("`{line}` is not a node id")))
    });
    ids.collect()
}

/// Removes the lost nodes from the catalogue as soon as the meta group has a leader. Has no effect if they
/// are already removed.
pub(super) async fn remove_lost_nodes(meta: Arc<MetaGroup>, lost: BTreeSet<NodeId>) {
    if lost.is_empty() {
        return;
    }
    while let Err(error) = meta.submit(Change::RemoveLostNodes(lost.clone()), SUBMIT_TIMEOUT).await {
        tracing::warn!(%error, "the recovery waits: run `flotilla ctl recover` on all surviving nodes, and start them");
        clock::sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn replica_that_missed_moves_is_outdated() {
        let is_outdated_for = |replicas: &[u64]| {
            let partition = Partition::new(PartitionId(1), nodes(replicas).into_iter().collect());
            is_outdated(&nodes(&[1, 2, 3]), &partition, &nodes(&[2, 3]))
        };
        assert!(is_outdated_for(&[1, 4, 5]));
        assert!(!is_outdated_for(&[1, 2, 3]) && !is_outdated_for(&[2, 3, 4]));
        assert!(!is_outdated_for(&[1]), "another survivor has already removed the lost nodes from the map");
    }

    #[tokio::test]
    async fn missing_folder_is_not_created() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        assert!(matches!(Recovery::prepare(&data, &nodes(&[2])).await, Err(RecoveryError::NoMember)));
        assert!(!data.exists());
    }
}
