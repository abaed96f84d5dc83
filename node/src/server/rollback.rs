//! Recovers a node that has started from an old copy of its data folder, and stores the marks that detect this on other nodes.
//! [`flotilla_raft::rollback`] describes the protocol.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs, task};
use flotilla_model::ids::NodeId;
use flotilla_model::placement::{NodeKind, PlacementMap};
use flotilla_proto::convert::map_from_wire;
use flotilla_proto::peer::{self, FolderMark};
use flotilla_raft::rollback::{FolderState, RollbackGuard};
use flotilla_storage::Fault;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::contacts::ContactCaller;

/// File in the data folder: a CRC-32, then [`StoredMarks`].
const MARKS_FILE: &str = "MARKS";
/// Minimum time between two writes of new marks. A crash loses the marks of this time.
const STORE_INTERVAL: Duration = Duration::from_secs(2);

/// The contents of [`MARKS_FILE`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredMarks {
    generation: u64,
    /// Whether the folder is an old copy, and some replicas have not reached their floor yet.
    pub is_recovering: bool,
    /// Node, generation, records and process of the latest mark of each other node.
    seen: Vec<(u64, u64, u64, u64)>,
}

impl StoredMarks {
    /// Reads the file of a data folder. A damaged file requires a recovery, because it may have recorded an incomplete one.
    pub fn read(folder: &Path) -> Result<StoredMarks, Fault> {
        let file = folder.join(MARKS_FILE);
        if !fs::exists(&file).map_err(|error| Fault::io(&file, &error))? {
            return Ok(StoredMarks::default());
        }
        let bytes = fs::read(&file).map_err(|error| Fault::io(&file, &error))?;
        let intact = bytes
            .split_first_chunk()
            .filter(|(crc, body)| crc32fast::hash(body) == u32::from_le_bytes(**crc));
        let stored = intact.and_then(|(_, body)| postcard::from_bytes(body).ok());
        Ok(stored.unwrap_or(StoredMarks { is_recovering: true, ..StoredMarks::default() }))
    }

    /// Prepares the guard of a member that restarts. `records` is the number of records in its log.
    pub fn start(&self, guard: &RollbackGuard, records: u64) {
        let state = if self.is_recovering { FolderState::OldCopy } else { FolderState::Unchecked };
        guard.start(state, self.generation, records);
        for (node, generation, records, boot) in self.seen.iter().copied() {
            guard.record(FolderMark { node, generation, records, boot });
        }
    }

    fn write(&self, folder: &Path) -> std::io::Result<()> {
        let body = postcard::to_stdvec(self).map_err(std::io::Error::other)?;
        fs::write_atomic(
            &folder.join(MARKS_FILE),
            &[&crc32fast::hash(&body).to_le_bytes()[..], &body].concat(),
        )
    }
}

/// See the module.
pub(super) struct RollbackRecovery {
    caller: ContactCaller,
    folder: PathBuf,
    stored: tokio::sync::Mutex<StoredMarks>,
}

impl RollbackRecovery {
    /// Creates the recovery. `stored` is the present content of the file in `folder`.
    pub fn new(caller: ContactCaller, folder: PathBuf, stored: StoredMarks) -> RollbackRecovery {
        RollbackRecovery { caller, folder, stored: stored.into() }
    }

    fn guard(&self) -> &RollbackGuard {
        self.caller.peers.guard()
    }

    /// Runs until the task is aborted.
    pub async fn run(self: Arc<Self>) {
        let mut stored_at = clock::now();
        loop {
            if self.guard().folder_state() == FolderState::OldCopy {
                self.recover().await;
            }
            // The meta group has no other timer. A Raft snapshot reopens it.
            self.caller.meta.group().follow_guard();
            if stored_at.elapsed() >= STORE_INTERVAL
                || self.guard().is_recovering() && self.has_reached_floors()
            {
                stored_at = clock::now();
                self.store_progress().await;
            }
            clock::sleep(self.caller.heartbeat).await;
        }
    }

    /// Stores the marks of the other nodes, and the end of a recovery.
    pub async fn store_progress(&self) {
        let has_recovered = self.guard().is_recovering() && self.has_reached_floors();
        if self.store(|marks| marks.is_recovering &= !has_recovered).await && has_recovered {
            tracing::info!(
                "the replicas of this node have received everything that its old data folder lacked"
            );
        }
    }

    fn has_reached_floors(&self) -> bool {
        let ContactCaller { registry, meta, .. } = &self.caller;
        meta.group().has_reached_floor()
            && registry.has_applied(meta.map().epoch)
            && registry.serving().iter().all(|replica| replica.group().has_reached_floor())
    }

    /// Applies a change to the file. Returns false if it cannot be written.
    async fn store(&self, change: impl FnOnce(&mut StoredMarks)) -> bool {
        let mut stored = self.stored.lock().await;
        let seen = self
            .guard()
            .all_seen()
            .into_iter()
            .map(|mark| (mark.node, mark.generation, mark.records, mark.boot));
        let mut next = StoredMarks { seen: seen.collect(), ..stored.clone() };
        change(&mut next);
        // A restart must not end the wait, also if the node that has detected the copy is down then.
        next.is_recovering |= self.guard().folder_state() == FolderState::OldCopy;
        if next == *stored {
            return true;
        }
        let folder = self.folder.clone();
        match task::spawn_cpu(move || next.write(&folder).map(|()| next)).await {
            Ok(Ok(written)) => *stored = written,
            Ok(Err(error)) => {
                tracing::debug!(%error, "could not store the marks of the data folders");
                return false;
            }
            Err(_) => return false,
        }
        self.guard().set_catching_up(stored.is_recovering);
        true
    }

    /// Returns when the guard has its floors.
    async fn recover(&self) {
        tracing::error!(
            "this node has started from an old copy of its data folder. It keeps its files, and does not vote until all other shard \
             nodes have answered. If some of them are lost for good, see `flotilla ctl recover --help`"
        );
        let mut answers: BTreeMap<NodeId, Vec<peer::LogEnd>> = BTreeMap::new();
        let mut newest = self.caller.meta.map();
        loop {
            self.ask_others(&mut answers, &mut newest).await;
            let generation = self.guard().next_generation();
            if self.is_complete(&answers, &newest)
                && self
                    .store(|marks| *marks = StoredMarks { generation, is_recovering: true, ..marks.clone() })
                    .await
            {
                self.guard().set_generation(generation);
                match self
                    .guard()
                    .set_floors(&std::mem::take(&mut answers).into_values().flatten().collect::<Vec<_>>())
                {
                    Ok(()) => return self.caller.follow_guard(),
                    Err(error) => tracing::warn!(%error, "cannot decode the end of another node's log"),
                }
            }
            self.store_progress().await;
            clock::sleep(self.caller.heartbeat).await;
        }
    }

    /// Calls the nodes that have not answered yet. Their maps can contain nodes that the old copy does not.
    async fn ask_others(
        &self,
        answers: &mut BTreeMap<NodeId, Vec<peer::LogEnd>>,
        newest: &mut Arc<PlacementMap>,
    ) {
        let mut nodes = self.caller.peers.nodes();
        nodes.retain(|node| !answers.contains_key(node));
        let responses = join_all(nodes.iter().map(|node| self.caller.call(*node, true))).await;
        for (node, response) in nodes.into_iter().zip(responses) {
            let Ok(peer::ContactResponse { logs, members, .. }) = response else { continue };
            answers.insert(node, logs);
            if let Some(map) =
                members.and_then(|map| map_from_wire(map).ok()).filter(|map| map.epoch > newest.epoch)
            {
                self.caller.peers.update_addresses(&map);
                *newest = Arc::new(map);
            }
        }
        let own = self.caller.meta.map();
        if own.epoch > newest.epoch {
            *newest = own;
        }
    }

    fn is_complete(&self, answers: &BTreeMap<NodeId, Vec<peer::LogEnd>>, map: &PlacementMap) -> bool {
        let peers = &self.caller.peers;
        let mut shard_nodes =
            map.nodes.iter().filter(|node| node.role == NodeKind::Shard).map(|node| node.id);
        map.node(peers.node()).is_some()
            && shard_nodes
                .all(|node| node == peers.node() || peers.is_lost(node) || answers.contains_key(&node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_file_requires_a_recovery() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(StoredMarks::read(dir.path()).unwrap(), StoredMarks::default());
        let marks = StoredMarks { generation: 3, is_recovering: false, seen: vec![(2, 0, 99, 7)] };
        marks.write(dir.path()).unwrap();
        assert_eq!(StoredMarks::read(dir.path()).unwrap(), marks);
        let mut bytes = std::fs::read(dir.path().join(MARKS_FILE)).unwrap();
        bytes[4] ^= 1;
        std::fs::write(dir.path().join(MARKS_FILE), bytes).unwrap();
        assert!(StoredMarks::read(dir.path()).unwrap().is_recovering);
    }
}
