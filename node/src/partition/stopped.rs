//! Reads the replicas of a stopped node, for a recovery from a lost quorum.

use std::path::{Path, PathBuf};

use flotilla_log::Lanes;
use flotilla_proto::ids::PartitionId;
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

    /// Returns the log of a replica, or `None` if the node has no replica of the partition. Reads no segments.
    ///
    /// # Errors
    /// If the replica is quarantined, or if its manifest or log is damaged.
    pub async fn log(&self, id: PartitionId) -> Result<Option<StoppedLog>, Fault> {
        if !self.lanes.has_group(id.0) {
            return Ok(None);
        }
        let folder = self.folders.of(id);
        let log = self.lanes.group(id.0).map_err(|error| Fault::damaged(&folder, 0, error.to_string()))?;
        let log = StoppedLog::read(log, &read_mark(&folder)?, |_| {}).await;
        log.map(Some).map_err(|error| Fault::io(&folder, &error))
    }
}

/// Returns the mark of the durable state in `folder`; empty if it has no state.
fn read_mark(folder: &Path) -> Result<Vec<u8>, Fault> {
    snapshot_receiver::recover(folder).map_err(|error| Fault::io(folder, &error))?;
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
