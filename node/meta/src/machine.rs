//! The Raft state machine of the meta group.
//!
//! The catalogue is stored in three places: in memory, in the derived store (one batch per publish, with the
//! log position), and in the file `CATALOGUE` (replaced atomically before the log behind it is purged). A
//! large catalogue is not written to the derived store with each publish. On boot the machine loads the newer
//! of the two stored copies and replays the log from there. It ignores a derived store that is ahead of the
//! log. Deleting the derived store loses no data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_env::{Fault, fs, task};
use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::placement::PlacementMap;
use flotilla_model::stored::{self, message};
use flotilla_raft::machine::{Machine, Reply};
use flotilla_raft::peers::ClusterVersion;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::catalogue::{Catalogue, Change};
use super::command_sets::{COMMAND_SET_MIN, COMPATIBLE_FORMAT, FORMAT, format_of, locked_by};
use super::derived::DerivedStore;

const MAGIC: &[u8; 8] = b"FLOTCATA";
const CATALOGUE: &str = "CATALOGUE";
/// Average number of bytes that the machine writes to the derived store for each publish. Larger catalogues
/// are written less often, and the next boot replays the changes since then.
const DERIVED_BYTES_PER_CHANGE: usize = 64 << 10;
/// A catalogue with more collections is only stored by checkpoints. sled keeps many former values in
/// memory: 60 MB after the creation of 1,000 collections.
const DERIVED_COLLECTIONS_MAX: usize = 100;
/// Number of epochs for which a router can request the changes instead of the whole map.
const RECENT_EPOCHS: u64 = 256;
/// The work of a change that parses no word list.
const CHANGE_WORK: usize = 100_000;
/// A longer command is not decoded on a thread of the runtime.
const INLINE_COMMAND_BYTES_MAX: usize = 4 << 10;

#[derive(Clone, Default)]
pub(crate) struct CatalogueState {
    pub applied: LogIndex,
    pub mark: Vec<u8>,
    pub catalogue: Catalogue,
    /// The format of the file; 0 if it does not exist.
    pub format: u32,
}
message!(CatalogueState { applied = 1, mark = 2, catalogue = 3; format });

/// The catalogue as the rest of the node reads it. It outlives the machine, which is reopened after a
/// snapshot.
#[derive(Clone, Default)]
pub struct PublishedCatalogue {
    pub map: watch::Sender<Arc<PlacementMap>>,
    pub catalogue: Arc<RwLock<Catalogue>>,
    pub recent_maps: Arc<Mutex<BTreeMap<Epoch, Arc<PlacementMap>>>>,
    pub version: Arc<ClusterVersion>,
}

impl PublishedCatalogue {
    fn add_recent_map(&self, map: Arc<PlacementMap>) {
        let mut maps = self.recent_maps.lock();
        *maps = maps.split_off(&Epoch(map.epoch.0.saturating_sub(RECENT_EPOCHS)));
        maps.insert(map.epoch, map);
    }

    fn publish(&self, CatalogueState { catalogue, format, .. }: &CatalogueState) {
        self.version.locked.fetch_max(locked_by(*format), Ordering::SeqCst);
        self.version.active.fetch_max(catalogue.command_set, Ordering::SeqCst);
        *self.catalogue.write() = catalogue.clone();
        self.map.send_if_modified(|map| {
            let is_newer = map.epoch < catalogue.map.epoch;
            if is_newer {
                *map = catalogue.map.share();
            }
            is_newer
        });
    }
}

/// The state machine: see the module.
pub struct MetaMachine {
    state: CatalogueState,
    durable_mark: Vec<u8>,
    derived: DerivedStore,
    /// Size of the state that was last written to the derived store.
    derived_bytes: usize,
    /// Number of publishes since then.
    derived_age: usize,
    file: PathBuf,
    published: PublishedCatalogue,
}

impl MetaMachine {
    /// Opens the catalogue in `folder`. `log_last` is the last index of the group's log.
    pub fn open(
        folder: &Path,
        log_last: Option<LogIndex>,
        published: PublishedCatalogue,
    ) -> Result<MetaMachine, Fault> {
        let file = folder.join(CATALOGUE);
        fs::make_dir(folder).map_err(|e| io_fault(folder, &e))?;
        let path = folder.join("derived");
        let derived = DerivedStore::open(&path).map_err(|reason| open_fault(&path, reason))?;
        // An earlier sync of the folder may have failed. Sync it before relying on its entries.
        fs::sync_dir(folder).map_err(|e| io_fault(folder, &e))?;
        let from_file = read_file(&file)?;
        let from_derived = derived
            .get()
            .and_then(|bytes| decode(&path, &bytes).ok())
            .filter(|state| Some(state.applied) <= log_last);
        let durable_mark = from_file.as_ref().map(|state| state.mark.clone()).unwrap_or_default();
        let state = match (from_derived, from_file) {
            (Some(derived), Some(file)) if derived.applied >= file.applied => {
                CatalogueState { format: file.format, ..derived }
            }
            (_, Some(file)) => file,
            (Some(derived), None) => CatalogueState { format: 0, ..derived },
            (None, None) => CatalogueState::default(),
        };
        published.add_recent_map(state.catalogue.map.share());
        published.publish(&state);
        Ok(MetaMachine { state, durable_mark, derived, derived_bytes: 0, derived_age: 0, file, published })
    }

    /// Keeps older programs from opening the folder. Call it before the node writes a log entry.
    pub fn lock_at_start(&mut self) -> Result<(), Fault> {
        // A Raft snapshot can have replaced the file after this node reported its lock.
        self.raise_format(self.published.version.locked.load(Ordering::SeqCst).max(COMMAND_SET_MIN))?;
        self.published.publish(&self.state);
        Ok(())
    }

    fn write_derived(&mut self) {
        let state = encode(&self.state);
        self.derived_bytes = state.len();
        self.derived_age = 0;
        // If the derived store fails, the next boot only replays more of the log.
        if let Err(error) = self.derived.set(&state) {
            tracing::warn!(error, "could not write the catalogue to the derived store");
        }
    }

    /// Keeps programs without this command set from opening the folder.
    fn raise_format(&mut self, command_set: u32) -> Result<(), Fault> {
        let format = format_of(command_set);
        if format > self.state.format {
            // The file keeps its content, because the current state can be ahead of the durable log.
            let stored = read_file(&self.file)?.unwrap_or_default();
            write_file(&self.file, &CatalogueState { format, ..stored })?;
            self.state.format = format;
        }
        Ok(())
    }
}

pub(crate) fn open_fault(file: impl Into<PathBuf>, error: impl ToString) -> Fault {
    Fault::Io { file: file.into(), reason: error.to_string(), is_full: false }
}

fn io_fault(file: &Path, error: &std::io::Error) -> Fault {
    let is_full = error.kind() == std::io::ErrorKind::StorageFull;
    Fault::Io { file: file.to_owned(), reason: error.to_string(), is_full }
}

/// Returns the format of the file in `folder`; 0 if it does not exist.
pub(crate) fn stored_format(folder: &Path) -> Result<u32, Fault> {
    Ok(read_file(&folder.join(CATALOGUE))?.map_or(0, |state| state.format))
}

fn read_file(file: &Path) -> Result<Option<CatalogueState>, Fault> {
    if !fs::exists(file).map_err(|e| io_fault(file, &e))? {
        return Ok(None);
    }
    decode(file, &fs::read(file).map_err(|e| io_fault(file, &e))?).map(Some)
}

/// Layout: magic (8 bytes), format (u32), CRC-32 of the body (u32), body.
fn decode(file: &Path, bytes: &[u8]) -> Result<CatalogueState, Fault> {
    let damaged = |offset, reason: &str| Fault::damaged(file, offset, reason);
    let (magic, rest) = bytes.split_first_chunk::<8>().ok_or_else(|| damaged(0, "too short"))?;
    if magic != MAGIC {
        return Err(damaged(0, "the file is not a catalogue: its magic bytes do not match"));
    }
    let (format, rest) = rest.split_first_chunk::<4>().ok_or_else(|| damaged(8, "too short"))?;
    let found = u32::from_le_bytes(*format);
    if !(COMPATIBLE_FORMAT..=FORMAT).contains(&found) {
        return Err(Fault::other_format(file, found, FORMAT));
    }
    let (crc, body) = rest.split_first_chunk::<4>().ok_or_else(|| damaged(12, "too short"))?;
    if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
        return Err(damaged(16, "the checksum does not match"));
    }
    let is_legacy = found < format_of(COMMAND_SET_MIN);
    let state = if is_legacy { CatalogueState::decode_legacy(body) } else { stored::decode(body) };
    Ok(CatalogueState { format: found, ..state.map_err(|e| damaged(16, &e.to_string()))? })
}

fn write_file(file: &Path, state: &CatalogueState) -> Result<(), Fault> {
    fs::write_atomic(file, &encode(state)).map_err(|e| io_fault(file, &e))
}

fn encode(state: &CatalogueState) -> Vec<u8> {
    let body = stored::encode(state, Vec::new());
    let format = state.format.max(format_of(state.catalogue.command_set.max(COMMAND_SET_MIN)));
    [&MAGIC[..], &format.to_le_bytes(), &crc32fast::hash(&body).to_le_bytes(), &body].concat()
}

impl Machine for MetaMachine {
    fn boot_mark(&self) -> Vec<u8> {
        self.state.mark.clone()
    }

    fn durable_mark(&self) -> Vec<u8> {
        self.durable_mark.clone()
    }

    fn apply(&mut self, _index: LogIndex, command: &Bytes) -> Result<Reply, Fault> {
        let to_lock = match Change::decode(command) {
            Ok(Change::RaiseCommandSet { command_set, .. }) => command_set,
            _ => self.state.catalogue.command_set,
        };
        // A full disk only delays the lock: the leader repeats its change until this node reports it.
        if let Err(fault) = self.raise_format(to_lock) {
            tracing::warn!(%fault, "could not lock the data folder against older versions: retrying");
        }
        let reply = self.state.catalogue.apply(command);
        // Each node publishes other epochs, and a router can continue with any node.
        self.published.add_recent_map(self.state.catalogue.map.share());
        Ok(Reply::Catalogue(reply))
    }

    fn try_apply(
        &mut self,
        index: LogIndex,
        command: &Bytes,
        work: &mut usize,
    ) -> Option<Result<Reply, Fault>> {
        *work = work.saturating_add(CHANGE_WORK);
        // These changes check whole collections, which can parse all their word lists, or change many.
        let is_long = command.len() > INLINE_COMMAND_BYTES_MAX
            || matches!(
                Change::decode(command),
                Ok(Change::Update { .. }
                    | Change::Grow { .. }
                    | Change::SetReplicationFactor { .. }
                    | Change::CreateFromTemplate { .. }
                    | Change::DeleteTenant(_)
                    | Change::ContinueBulkChange)
            );
        (!is_long).then(|| self.apply(index, command))
    }

    fn publish(&mut self, index: LogIndex, mark: Vec<u8>) -> Result<(), Fault> {
        self.state.applied = index;
        self.state.mark = mark;
        self.derived_age += 1;
        if self.derived_age * DERIVED_BYTES_PER_CHANGE >= self.derived_bytes
            && self.state.catalogue.map.collections.len() <= DERIVED_COLLECTIONS_MAX
        {
            if self.derived_bytes > DERIVED_BYTES_PER_CHANGE {
                task::block_in_place(|| self.write_derived());
            } else {
                self.write_derived();
            }
        }
        self.published.publish(&self.state);
        Ok(())
    }

    fn link(&mut self, into: &Path) -> Result<Vec<u8>, Fault> {
        self.checkpoint()?;
        fs::create_dir_all(into).map_err(|e| io_fault(into, &e))?;
        fs::hard_link(&self.file, &into.join(CATALOGUE)).map_err(|e| io_fault(into, &e))?;
        fs::sync_dir(into).map_err(|e| io_fault(into, &e))?;
        Ok(self.durable_mark.clone())
    }

    fn checkpoint(&mut self) -> Result<(), Fault> {
        task::block_in_place(|| write_file(&self.file, &self.state))?;
        if let Err(error) = task::block_in_place(|| self.derived.flush()) {
            tracing::warn!(error, "could not flush the derived store");
        }
        self.durable_mark = self.state.mark.clone();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::NodeId;
    use flotilla_model::placement::Node;

    use super::super::catalogue::Change;
    use super::*;

    fn add_node_command(id: u64) -> Bytes {
        let node = Node::new(NodeId(0), uuid::Uuid::from_u128(id.into()), "inproc");
        Change::AddNode(node).encode()
    }

    fn step(machine: &mut MetaMachine, index: LogIndex) {
        machine.apply(index, &add_node_command(index)).unwrap();
        machine.publish(index, vec![index as u8]).unwrap();
    }

    #[test]
    fn changes_that_can_parse_word_lists_leave_the_runtime() {
        let folder = tempfile::tempdir().unwrap();
        let mut machine = MetaMachine::open(folder.path(), None, PublishedCatalogue::default()).unwrap();
        assert!(machine.try_apply(1, &add_node_command(1), &mut 0).is_some());
        let update = Change::Update { name: "c".to_owned(), change: Default::default() };
        assert!(machine.try_apply(2, &update.encode(), &mut 0).is_none());
    }

    #[test]
    fn boot_uses_the_newest_state_within_the_log() {
        let folder = tempfile::tempdir().unwrap();
        let mut machine = MetaMachine::open(folder.path(), None, PublishedCatalogue::default()).unwrap();
        step(&mut machine, 1);
        step(&mut machine, 2);
        machine.checkpoint().unwrap();
        step(&mut machine, 3);
        machine.derived.flush().unwrap();
        drop(machine);
        let reopened = MetaMachine::open(folder.path(), Some(3), PublishedCatalogue::default()).unwrap();
        assert_eq!((reopened.boot_mark(), reopened.durable_mark()), (vec![3], vec![2]));
        drop(reopened);
        let behind = MetaMachine::open(folder.path(), Some(2), PublishedCatalogue::default()).unwrap();
        assert_eq!(behind.state.applied, 2);
        drop(behind);
        std::fs::remove_dir_all(folder.path().join("derived")).unwrap();
        let rebuilt = MetaMachine::open(folder.path(), Some(3), PublishedCatalogue::default()).unwrap();
        assert_eq!((rebuilt.boot_mark(), rebuilt.durable_mark()), (vec![2], vec![2]));
        assert_eq!(rebuilt.published.map.borrow().nodes.len(), 2);
    }

    #[test]
    fn start_locks_an_old_folder_against_older_versions() {
        let folder = tempfile::tempdir().unwrap();
        // Log index 5, an empty mark, and a catalogue with the epoch 7 that has no nodes.
        let body = [5, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0];
        let crc = crc32fast::hash(&body).to_le_bytes();
        let file = folder.path().join(CATALOGUE);
        std::fs::write(&file, [&MAGIC[..], &COMPATIBLE_FORMAT.to_le_bytes(), &crc, &body].concat()).unwrap();
        let mut machine = MetaMachine::open(folder.path(), None, PublishedCatalogue::default()).unwrap();
        assert_eq!(stored_format(folder.path()).unwrap(), 8);
        machine.lock_at_start().unwrap();
        let stored = read_file(&file).unwrap().unwrap();
        assert_eq!((stored.format, stored.applied, stored.catalogue.map.epoch), (20, 5, Epoch(7)));
    }

    #[test]
    fn command_set_becomes_active_after_all_nodes_have_locked_it() {
        let folder = tempfile::tempdir().unwrap();
        let mut machine = MetaMachine::open(folder.path(), None, PublishedCatalogue::default()).unwrap();
        let sets = |machine: &MetaMachine| {
            let ClusterVersion { locked, active } = &*machine.published.version;
            [locked, active].map(|set| set.load(Ordering::SeqCst))
        };
        machine.lock_at_start().unwrap();
        assert_eq!(sets(&machine), [17, 0]);
        step(&mut machine, 1);
        step(&mut machine, 2);
        assert_eq!(sets(&machine), [17, 17]);
        let next = crate::COMMAND_SET + 1;
        for (nodes, expected) in [(1, [next, 17]), (2, [next, next])] {
            let change =
                Change::RaiseCommandSet { command_set: next, locked: (1..=nodes).map(NodeId).collect() };
            machine.apply(2 + nodes, &change.encode()).unwrap();
            machine.publish(2 + nodes, vec![0]).unwrap();
            assert_eq!(sets(&machine), expected);
            // This program is the older one for that set.
            assert!(matches!(read_file(&machine.file), Err(Fault::OtherFormat { .. })));
        }
    }

    #[test]
    fn large_catalogue_is_not_written_with_each_change() {
        let folder = tempfile::tempdir().unwrap();
        let mut machine = MetaMachine::open(folder.path(), None, PublishedCatalogue::default()).unwrap();
        step(&mut machine, 1);
        machine.derived_bytes = 3 * DERIVED_BYTES_PER_CHANGE;
        let written = |machine: &MetaMachine| {
            let bytes = machine.derived.get().unwrap();
            decode(&machine.file, &bytes).unwrap().applied
        };
        let applied = (2..7).map(|index| {
            step(&mut machine, index);
            written(&machine)
        });
        assert_eq!(applied.collect::<Vec<_>>(), [1, 1, 4, 5, 6]);
    }

    #[test]
    fn catalogue_file_contains_the_whole_state() {
        use flotilla_model::placement::{CollectionPlacement, Replacements};
        use flotilla_model::schema::CollectionSpec;
        use flotilla_model::tenant::{Isolation, Limits, Tenancy, TenantClass};

        let folder = tempfile::tempdir().unwrap();
        let mut machine = MetaMachine::open(folder.path(), None, PublishedCatalogue::default()).unwrap();
        let catalogue = &mut machine.state.catalogue;
        for n in 1..3 {
            let placement = CollectionPlacement {
                id: flotilla_model::ids::CollectionId::from_u128(n),
                spec: CollectionSpec { name: n.to_string(), ..Default::default() },
                epoch: flotilla_model::ids::Epoch(1),
                partitions: Vec::new(),
                slots: Vec::new().into(),
                slot_move: None,
                replacements: Replacements { generation: n as u64 - 1, ..Replacements::default() },
                tenancy: (n == 2).then(|| Tenancy {
                    tenant: "acme".into(),
                    class: TenantClass::Enterprise,
                    isolation: Isolation::Storage,
                    limits: TenantClass::Default.limits(),
                    is_full: true,
                }),
            };
            catalogue.map.collections.insert(placement);
        }
        let limits = Limits { max_collections: 3, ..TenantClass::Default.limits() };
        catalogue.classes.0.insert(TenantClass::Default, limits);
        catalogue.scaling.target = Some(3);
        catalogue.scaling.leaving.insert(NodeId(4));
        machine.checkpoint().unwrap();
        let read = read_file(&folder.path().join(CATALOGUE)).unwrap().expect("it was just written");
        assert_eq!(read.catalogue, machine.state.catalogue);
    }

    #[test]
    fn catalogue_of_another_format_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(CATALOGUE);
        for (format, expected) in [(FORMAT + 1, "a newer version"), (COMPATIBLE_FORMAT - 1, "before 0.1.0")] {
            std::fs::write(&file, [&MAGIC[..], &format.to_le_bytes(), &[0; 40]].concat()).unwrap();
            let opened = MetaMachine::open(folder.path(), None, PublishedCatalogue::default());
            let error = opened.err().expect("refused").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn damage_at_any_byte_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        let mut machine = MetaMachine::open(folder.path(), None, PublishedCatalogue::default()).unwrap();
        step(&mut machine, 1);
        machine.checkpoint().unwrap();
        drop(machine);
        let file = folder.path().join("CATALOGUE");
        let original = std::fs::read(&file).unwrap();
        for offset in 0..original.len() {
            let mut bytes = original.clone();
            bytes[offset] ^= 0x40;
            std::fs::write(&file, &bytes).unwrap();
            assert!(read_file(&file).is_err(), "byte {offset}");
            std::fs::write(&file, &original[..offset]).unwrap();
            assert!(read_file(&file).is_err(), "cut at {offset}");
        }
    }
}
