//! Invariants over several nodes or process starts, checked after every step (`node/raft/src/invariants.rs`
//! lists all invariants).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use flotilla_model::ids::{Epoch, META_GROUP, NodeId, PartitionId};
use flotilla_node::env::objects::{ObjectFile, ObjectId, stub_path};
use flotilla_node::raft::DurableProgress;
use flotilla_test_env::Disk;

use crate::conditions;
use crate::host::NodeRegistry;

/// The location and the message of the first panic.
static FIRST_PANIC: OnceLock<String> = OnceLock::new();

/// Lets a panic fail the run. Otherwise it would only end its task.
pub fn record_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        FIRST_PANIC.get_or_init(|| panic.to_string().replace('\n', " "));
        print(panic);
    }));
}

/// The state observed so far.
#[derive(Debug, Default)]
pub struct InvariantChecker {
    /// By member name and node id. A member that joins anew has another id.
    observed: BTreeMap<(Arc<str>, NodeId), BTreeMap<PartitionId, SyncedState>>,
    /// The number of adopted lists of segments, by member name and process.
    adoptions: BTreeMap<(Arc<str>, u64), u64>,
}

/// The synced state of a replica.
#[derive(Clone, Copy, Debug)]
struct SyncedState {
    process: u64,
    /// The epoch of the node's map when the replica was last open.
    epoch: Epoch,
    /// Whether a later process has had a map, at least as new, that places no replica on the node.
    has_left: bool,
    /// The highest committed and synced log index, and the previous value. A bit flip in the last batch of a
    /// log looks like an interrupted write, so the replica may lose this batch.
    log: u64,
    log_before: u64,
    voted: u64,
}

impl InvariantChecker {
    /// Forgets the synced state of a member, because its disk was replaced.
    pub fn forget(&mut self, member: &str) {
        self.observed.retain(|(name, _), _| **name != *member);
    }

    /// Returns how often replicas have adopted the segments of another one.
    pub fn adoptions(&self) -> u64 {
        self.adoptions.values().sum()
    }

    /// Checks all running nodes. The callback returns whether a member's disk has ever had errors.
    ///
    /// # Errors
    /// Returns the violated invariant.
    pub fn check(
        &mut self,
        registry: &NodeRegistry,
        has_disk_errors: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        if let Some(panic) = FIRST_PANIC.get() {
            return Err(format!("a task has {panic}"));
        }
        let mut leaders: BTreeMap<PartitionId, Arc<str>> = BTreeMap::new();
        for (name, process, node) in registry.running() {
            for group in conditions::on_host(&name, || node.groups_led_with_lease()) {
                if let Some(other) = leaders.insert(group, name.clone()) {
                    return Err(format!(
                        "invariant one-lease: {other} and {name} hold the lease of group {group}"
                    ));
                }
            }
            let synced = node.synced();
            let quarantined = node.quarantined();
            if let Some((group, reason)) = quarantined.first().filter(|_| !has_disk_errors(&name)) {
                return Err(format!(
                    "invariant damage-has-cause: the replica of group {group} on {name} is damaged without a disk error: {reason}"
                ));
            }
            let copies = node.segment_copies();
            self.adoptions.insert((name.clone(), process), copies.adopted.load(Ordering::Relaxed));
            // The damage can also be on the disk of the builder.
            if copies.rejected.load(Ordering::Relaxed) > 0
                && !self.adoptions.keys().any(|(member, _)| has_disk_errors(member))
            {
                return Err(format!(
                    "invariant damage-has-cause: {name} rejects segments without a disk error"
                ));
            }
            let observed = self.observed.entry((name.clone(), node.id())).or_default();
            let map = node.map();
            // A replica that was removed or rebuilt starts without a history.
            observed.retain(|group, observed| {
                let is_open = synced.iter().any(|(id, _)| id == group);
                let is_quarantined = quarantined.iter().any(|(id, _)| id == group);
                observed.has_left |= map.epoch >= observed.epoch
                    && map.partition(*group).is_some_and(|(_, partition)| {
                        partition.replica_nodes().all(|member| member != node.id())
                    });
                is_open || observed.process != process && !is_quarantined
            });
            for (group, progress) in synced {
                let initial = SyncedState {
                    process,
                    epoch: map.epoch,
                    has_left: false,
                    log: 0,
                    log_before: 0,
                    voted: 0,
                };
                let observed = observed.entry(group).or_insert(initial);
                // A process can delete a removed replica without opening it, and later get an empty one.
                if observed.has_left && observed.process != process && progress.boot_index == 0 {
                    *observed = initial;
                }
                observed.has_left = false;
                observed.epoch = observed.epoch.max(map.epoch);
                check_synced_state(&name, process, group, progress, observed)?;
            }
        }
        Ok(())
    }
}

/// Checks that no member of its group uses an object that the store has just deleted (invariant
/// `objects-stay`). The callback returns whether a member's disk has ever had errors.
pub fn check_deletion(
    registry: &NodeRegistry,
    id: ObjectId,
    has_disk_errors: impl Fn(&str) -> bool,
) -> Result<(), String> {
    let running = registry.running();
    // A node with an outdated map can still have a replica of a deleted collection.
    let newest = running.iter().map(|(.., node)| node.map()).max_by_key(|map| map.epoch);
    if newest.is_some_and(|map| map.partition(PartitionId(id.partition)).is_none()) {
        return Ok(());
    }
    let groups =
        running.iter().flat_map(|(.., node)| node.led_groups()).filter(|group| group.id.0 == id.partition);
    let Some(group) = groups.max_by_key(|group| group.term) else { return Ok(()) };
    let mut members = running.iter().filter(|(.., node)| group.members.voters().contains(&node.id()));
    match members.find(|(name, _, node)| !has_disk_errors(name) && node.used_objects().contains(&id)) {
        Some((name, ..)) => {
            Err(format!("invariant objects-stay: {name} uses the deleted {}", id.chunk_name(0)))
        }
        None => Ok(()),
    }
}

/// Returns a file on the disk of a running member that belongs to a partition which its map lacks.
pub fn leaked_file(registry: &NodeRegistry, member: &str, disk: &Disk) -> Option<PathBuf> {
    let map = registry.running().iter().find(|(name, ..)| **name == *member)?.2.map();
    let is_deleted = |id| id != META_GROUP && map.partition(id).is_none();
    disk.files().into_iter().find(|path| partition_of(path).is_some_and(is_deleted))
}

/// Returns the objects that the replicas of a running member use. For a closed replica, it reads the stubs
/// from the disk: an opening would start work that could hide a leak.
pub fn used_objects(registry: &NodeRegistry, member: &str, disk: &Disk) -> Vec<ObjectId> {
    let running = registry.running();
    let Some((.., node)) = running.iter().find(|(name, ..)| **name == *member) else { return Vec::new() };
    let mut objects = node.used_objects();
    let closed = BTreeSet::from_iter(node.closed_replicas());
    if closed.is_empty() {
        return objects;
    }
    for path in disk.files() {
        let file = path.with_extension("");
        if stub_path(&file) == path
            && partition_of(&path).is_some_and(|id| closed.contains(&id))
            && let Ok(Some(stub)) = ObjectFile::open(&file)
        {
            objects.push(stub.location().object.id);
        }
    }
    objects
}

/// Returns the partition that contains a file.
pub fn partition_of(path: &Path) -> Option<PartitionId> {
    let folder = path.iter().skip_while(|part| *part != "partitions").nth(1)?;
    folder.to_str()?.parse().ok().map(PartitionId)
}

fn check_synced_state(
    name: &str,
    process: u64,
    group: PartitionId,
    progress: DurableProgress,
    observed: &mut SyncedState,
) -> Result<(), String> {
    if observed.process != process {
        if progress.boot_index < observed.log_before {
            let current = progress.boot_index;
            let previous = observed.log_before;
            return Err(format!(
                "invariant synced-stays: {name} had synced group {group} up to the committed entry {previous}, and restarts \
                     with {current}"
            ));
        }
        if progress.term < observed.voted {
            let current = progress.term;
            let previous = observed.voted;
            return Err(format!(
                "invariant synced-stays: {name} had voted in term {previous} of group {group}, and restarts with {current}"
            ));
        }
        *observed = SyncedState { process, log: observed.log.min(progress.boot_index), ..*observed };
    }
    if progress.log_index > observed.log {
        observed.log_before = observed.log;
        observed.log = progress.log_index;
    }
    observed.voted = observed.voted.max(progress.voted_term);
    Ok(())
}
