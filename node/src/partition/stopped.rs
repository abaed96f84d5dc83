//! Reads the replicas of a stopped node, for a recovery from a lost quorum.

use std::path::{Path, PathBuf};

use flotilla_log::Lanes;
use flotilla_model::ids::PartitionId;
use flotilla_raft::forced_membership::StoppedLog;
use flotilla_raft::snapshot_receiver;
use flotilla_storage::{Fault, Quarantine};

use super::registry::folders::ReplicaFolders;
use crate::machine::persisted_state::PersistedState;

/// The replicas in the data folder of a stopped node.
pub struct StoppedReplicas<'a> {
    folders: ReplicaFolders,
    lanes: &'a Lanes,
}

impl<'a> StoppedReplicas<'a> {
    /// Finds the replicas in the folder `partitions`, and in the folders of the tenants next to it.
    pub fn new(partitions: PathBuf, lanes: &'a Lanes) -> StoppedReplicas<'a> {
        StoppedReplicas { folders: ReplicaFolders::new(partitions), lanes }
    }

    /// Returns the log of a replica, or `None` if the node has no replica of the partition. Reads no
    /// segments.
    ///
    /// # Errors
    /// If the replica is quarantined, or if its manifest or log is damaged.
    pub async fn log(&self, id: PartitionId) -> Result<Option<StoppedLog>, Fault> {
        if !self.lanes.has_group(id.0) {
            return Ok(None);
        }
        self.log_or_empty(id).await.map(Some)
    }

    /// Like [`StoppedReplicas::log`], but returns an empty log if the node has never written to it. Changes
    /// nothing on disk.
    pub async fn log_or_empty(&self, id: PartitionId) -> Result<StoppedLog, Fault> {
        let folder = self.folders.of(id);
        let log = self.lanes.group(id.0).map_err(|error| Fault::damaged(&folder, 0, error.to_string()))?;
        let log = StoppedLog::read(log, &read_mark(&folder)?, |_| {}).await;
        log.map_err(|error| Fault::io(&folder, &error))
    }
}

/// Returns the mark of the durable state in `folder`; empty if it has no state.
fn read_mark(folder: &Path) -> Result<Vec<u8>, Fault> {
    snapshot_receiver::finish_installation(folder).map_err(|error| Fault::io(folder, &error))?;
    // Fails for a quarantined replica.
    Quarantine::of(folder)?;
    let state = flotilla_storage::read_machine_state(folder)?;
    if state.is_empty() {
        return Ok(Vec::new());
    }
    let state =
        PersistedState::decode(&state).map_err(|error| Fault::damaged(folder, 0, error.to_string()))?;
    Ok(state.mark)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use flotilla_model::ids::NodeId;

    use super::*;

    #[tokio::test]
    async fn replica_without_a_log_accepts_a_forced_membership() {
        let data = tempfile::tempdir().unwrap();
        let log_folder = tempfile::tempdir().unwrap();
        let lanes = Lanes::open(log_folder.path(), flotilla_log::Options::default()).unwrap().0;
        let replicas = StoppedReplicas::new(data.path().join("partitions"), &lanes);
        let id = PartitionId(1);
        let lost = BTreeSet::from([NodeId(3)]);
        assert!(replicas.log(id).await.unwrap().is_none());
        let empty = replicas.log_or_empty(id).await.unwrap();
        assert!(empty.last_index().is_none() && !empty.has_quorum(&lost));
        empty.force_members(&BTreeSet::from([NodeId(1)])).await.unwrap();
        assert!(replicas.log(id).await.unwrap().unwrap().has_quorum(&lost));
        lanes.close().await;
    }
}
