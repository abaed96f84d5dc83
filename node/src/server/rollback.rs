//! Recovers a node that has started from an old copy of its data folder, and stores the marks that detect
//! this on other nodes. [`flotilla_raft::rollback`] describes the protocol.
//!
//! The file with the marks contains its own [`FileIdentity`]. So a node detects without any witness that its
//! folder was copied or restored file by file. It cannot determine the age of such a copy, and recovers as
//! from an old one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::fs::FileIdentity;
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

/// File in the data folder: a CRC-32, [`StoredMarks`], then the inode and the creation time of this file.
/// The files of older versions lack the last part.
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
    /// Whether the file exists and contains its identity.
    #[serde(skip)]
    has_identity: bool,
}

impl StoredMarks {
    /// Reads the file of a data folder. A damaged file requires a recovery, because it may have recorded an
    /// incomplete one. So does a copied file.
    pub fn read(folder: &Path) -> Result<StoredMarks, Fault> {
        let file = folder.join(MARKS_FILE);
        if !fs::exists(&file).map_err(|error| Fault::io(&file, &error))? {
            return Ok(StoredMarks::default());
        }
        let bytes = fs::read(&file).map_err(|error| Fault::io(&file, &error))?;
        let intact = bytes
            .split_first_chunk()
            .filter(|(crc, body)| crc32fast::hash(body) == u32::from_le_bytes(**crc));
        let Some((mut marks, rest)) =
            intact.and_then(|(_, body)| postcard::take_from_bytes::<StoredMarks>(body).ok())
        else {
            return Ok(StoredMarks { is_recovering: true, ..StoredMarks::default() });
        };
        if let Ok((inode, created)) = postcard::from_bytes(rest) {
            let present = fs::open(&file).and_then(|file| file.identity());
            let present = present.map_err(|error| Fault::io(&file, &error))?;
            marks.has_identity = true;
            if !present.is_same_file(FileIdentity { inode, created }) {
                tracing::warn!(
                    "the files of the data folder are copies, so they may lack acknowledged writes"
                );
                marks.is_recovering = true;
            }
        }
        Ok(marks)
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
        fs::write_atomic_with(&folder.join(MARKS_FILE), |file| {
            let FileIdentity { inode, created } = file.identity()?;
            let body = postcard::to_vec(&(self, inode, created)).map_err(std::io::Error::other)?;
            file.write_at(&[&crc32fast::hash(&body).to_le_bytes()[..], &body].concat(), 0)
        })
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
        // From now on, a copy of the folder is detectable.
        self.store_progress().await;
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
            && registry.have_closed_reached_floors()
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
        let mut next = StoredMarks { seen: seen.collect(), has_identity: true, ..stored.clone() };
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
            "this node may have started from an old copy of its data folder. It keeps its files, and does not vote until all other shard \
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
        if map.nodes.is_empty() {
            // The first node of a cluster applies its first map only after an election.
            return self.caller.meta.group().members().is_only_voter(peers.node());
        }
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
        let marks = StoredMarks {
            generation: 3,
            is_recovering: false,
            seen: vec![(2, 0, 99, 7)],
            has_identity: true,
        };
        marks.write(dir.path()).unwrap();
        assert_eq!(StoredMarks::read(dir.path()).unwrap(), marks);
        let mut bytes = std::fs::read(dir.path().join(MARKS_FILE)).unwrap();
        bytes[4] ^= 1;
        std::fs::write(dir.path().join(MARKS_FILE), bytes).unwrap();
        assert!(StoredMarks::read(dir.path()).unwrap().is_recovering);
    }

    #[test]
    fn copied_file_requires_a_recovery_and_a_renamed_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let [original, copy, renamed] = ["original", "copy", "renamed"].map(|name| dir.path().join(name));
        std::fs::create_dir(&original).unwrap();
        std::fs::create_dir(&copy).unwrap();
        StoredMarks::default().write(&original).unwrap();
        std::fs::copy(original.join(MARKS_FILE), copy.join(MARKS_FILE)).unwrap();
        assert!(StoredMarks::read(&copy).unwrap().is_recovering);

        StoredMarks::default().write(&original).unwrap();
        std::fs::rename(&original, &renamed).unwrap();
        assert!(!StoredMarks::read(&renamed).unwrap().is_recovering);
        // A restore in place keeps the inode of the newer file.
        std::fs::copy(copy.join(MARKS_FILE), renamed.join(MARKS_FILE)).unwrap();
        assert!(StoredMarks::read(&renamed).unwrap().is_recovering);
    }

    #[test]
    fn file_without_an_identity_is_usable() {
        let dir = tempfile::tempdir().unwrap();
        let body = [3, 0, 1, 2, 0, 99, 7];
        std::fs::write(
            dir.path().join(MARKS_FILE),
            [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat(),
        )
        .unwrap();
        let expected = StoredMarks { generation: 3, seen: vec![(2, 0, 99, 7)], ..StoredMarks::default() };
        assert_eq!(StoredMarks::read(dir.path()).unwrap(), expected);
    }
}
