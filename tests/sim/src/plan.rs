//! Derives everything about a run from its seed: the cluster, its settings, the workload, and each fault with
//! its time.
//!
//! Each seed uses its own subset of faults and rates (A. Groce et al., "Swarm Testing", ISSTA 2012), because
//! runs with all faults at once hide bugs that appear only without some of them.

use std::time::Duration;

use flotilla_node::meta::healing;
use flotilla_node::server::Options;
use flotilla_node::worker::slot_moves::MoveLimits;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::focus::Focus;
use crate::self_running::plan::{
    BALANCE_AFTER, HEAL_AFTER, NODES_MAX, OperationKind, SCALE_AFTER, SelfRunningPlan,
};

/// A kind of fault or administrative operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultKind {
    /// Kills a member's process (kill -9) and restarts it.
    Kill,
    /// Kills a process again while it recovers.
    KillDuringRecovery,
    /// Cuts the power of a member. All data that was not synced is lost.
    PowerCut,
    /// Cuts the power of a member. Blocks and names that were not synced survive at random.
    TornPowerCut,
    /// Cuts the power of all members at once.
    Blackout,
    /// Holds all messages of a member for a while (SIGSTOP). No message is lost.
    Pause,
    /// Cuts the links between a member and all others.
    Isolate,
    /// Divides the members into two sets without a connection.
    Split,
    /// Drops messages from one member to another. The other direction works.
    OneWayCut,
    /// Holds the messages between two members, then delivers them at once.
    Hold,
    /// Adds latency to a member's links.
    Latency,
    /// Resets a member's connections.
    ResetConnections,
    /// Writes and syncs fail at random.
    WriteErrors,
    /// Reads fail at random.
    ReadErrors,
    /// Reads return wrong bits at random.
    ReadFlips,
    DiskFull,
    /// A bit in a file flips permanently.
    BitRot,
    /// Syncs are slow.
    SlowDisk,
    /// A member's wall clock jumps.
    ClockSkew,
    /// Leaders transfer their leadership.
    TransferLeadership,
    /// A replica moves to another node.
    MoveReplica,
    /// The collection gets more partitions, so slots move.
    AddPartitions,
    /// In clusters of five, drains the last nodes, or cancels this.
    ScaleIn,
    /// A member's link has little bandwidth. Only [`Focus`] runs have this kind and the next ones.
    SlowLink,
    /// Computations are slow.
    SlowCpu,
    /// A member's machine sleeps: it misses some seconds, and so does its monotonic clock.
    Suspend,
    /// A member's wall clock jumps, and later returns.
    ClockJump,
    /// A shard node gets learners of all partitions, or loses them.
    ToggleLearners,
}

pub const KINDS: [FaultKind; 23] = [
    FaultKind::Kill,
    FaultKind::KillDuringRecovery,
    FaultKind::PowerCut,
    FaultKind::TornPowerCut,
    FaultKind::Blackout,
    FaultKind::Pause,
    FaultKind::Isolate,
    FaultKind::Split,
    FaultKind::OneWayCut,
    FaultKind::Hold,
    FaultKind::Latency,
    FaultKind::ResetConnections,
    FaultKind::WriteErrors,
    FaultKind::ReadErrors,
    FaultKind::ReadFlips,
    FaultKind::DiskFull,
    FaultKind::BitRot,
    FaultKind::SlowDisk,
    FaultKind::ClockSkew,
    FaultKind::TransferLeadership,
    FaultKind::MoveReplica,
    FaultKind::AddPartitions,
    FaultKind::ScaleIn,
];

/// The faults that a node without other replicas must survive.
const SINGLE_NODE_KINDS: [FaultKind; 9] = [
    FaultKind::Kill,
    FaultKind::KillDuringRecovery,
    FaultKind::PowerCut,
    FaultKind::TornPowerCut,
    FaultKind::ResetConnections,
    FaultKind::DiskFull,
    FaultKind::SlowDisk,
    FaultKind::ClockSkew,
    FaultKind::AddPartitions,
];

/// The faults of a self-running cluster. It loses whole disks, so no other disk may be damaged. Nobody
/// requests its moves.
const SELF_RUNNING_KINDS: [FaultKind; 17] = [
    FaultKind::Kill,
    FaultKind::KillDuringRecovery,
    FaultKind::PowerCut,
    FaultKind::TornPowerCut,
    FaultKind::Blackout,
    FaultKind::Pause,
    FaultKind::Isolate,
    FaultKind::Split,
    FaultKind::OneWayCut,
    FaultKind::Hold,
    FaultKind::Latency,
    FaultKind::ResetConnections,
    FaultKind::DiskFull,
    FaultKind::SlowDisk,
    FaultKind::ClockSkew,
    FaultKind::TransferLeadership,
    FaultKind::AddPartitions,
];

/// Number of shard nodes that always remain.
pub const NODES_MIN: u32 = 3;

/// Wall clocks jump by a multiple of this duration.
pub const SKEW_STEP: Duration = Duration::from_secs(1_200);
/// Maximum number of steps, forwards or backwards.
pub const SKEW_STEPS_MAX: u32 = 3;

/// All of these seeds take and restore backups, and every seventh seed above them. Lower seeds never do,
/// because tests depend on their runs.
pub const BACKUP_SEEDS: std::ops::Range<u64> = 100_000..200_000;

/// All of these seeds switch an alias, and every fifth seed above the seeds with backups.
pub const ALIAS_SEEDS: std::ops::Range<u64> = 90_000..BACKUP_SEEDS.start;

/// In these seeds, the cluster heals, balances and scales itself.
pub const SELF_RUNNING_SEEDS: std::ops::Range<u64> = 80_000..ALIAS_SEEDS.start;

/// In these seeds, the nodes close all idle replicas.
const CLOSING_SEEDS: std::ops::Range<u64> = 70_000..SELF_RUNNING_SEEDS.start;
/// In these seeds, the segments are in an object store.
pub const OBJECT_SEEDS: std::ops::Range<u64> = 60_000..CLOSING_SEEDS.start;
/// In these seeds, a further collection has branches, undos and a watcher.
pub const BRANCH_SEEDS: std::ops::Range<u64> = 50_000..OBJECT_SEEDS.start;

/// A fault with its time.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    pub kind: FaultKind,
    /// Time since the start of the storm.
    pub at: Duration,
    pub duration: Duration,
    /// A random number that selects the target and other details, modulo the number of choices.
    pub selector: usize,
}

/// Settings of the nodes. They are small, so that a run of seconds covers events that usually take months.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    heartbeat_ms: u64,
    entries_kept: u64,
    pub hibernate_after_ms: u64,
    lanes: usize,
    log_segment_bytes: u64,
    seal_rows: usize,
    fan_in: usize,
    slots: MoveLimits,
    is_self_running: bool,
    pub closes_replicas: bool,
    /// Whether the cluster has an object store, and whether it encrypts the objects.
    pub objects: Option<bool>,
}

impl NodeSettings {
    fn random(rng: &mut SmallRng) -> NodeSettings {
        NodeSettings {
            heartbeat_ms: *[100, 200, 400].choose(rng).unwrap_or(&200),
            entries_kept: *[0, 20, 200].choose(rng).unwrap_or(&20),
            hibernate_after_ms: 50,
            lanes: rng.random_range(2..=3),
            log_segment_bytes: *[8 << 10, 32 << 10, 128 << 10].choose(rng).unwrap_or(&(32 << 10)),
            seal_rows: rng.random_range(20..=120),
            fan_in: rng.random_range(2..=4),
            slots: MoveLimits::default(),
            is_self_running: false,
            closes_replicas: false,
            objects: None,
        }
    }

    /// Settings so small that 1 s of writes causes a log purge, a sealed segment and a Raft snapshot, and
    /// that slots move in many steps.
    fn small() -> NodeSettings {
        NodeSettings {
            heartbeat_ms: 100,
            entries_kept: 10,
            hibernate_after_ms: 5_000,
            lanes: 2,
            log_segment_bytes: 16 << 10,
            seal_rows: 20,
            fan_in: 2,
            slots: MoveLimits { rows: 6, tail_min: 2, ..MoveLimits::default() },
            is_self_running: false,
            closes_replicas: false,
            objects: None,
        }
    }

    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    pub fn apply(&self, options: &mut Options) {
        options.threads = 1;
        options.open_limits.idle_after = Duration::from_millis(self.heartbeat_ms / 4);
        options.raft.heartbeat_ms = self.heartbeat_ms;
        options.raft.entries_kept = self.entries_kept;
        options.raft.hibernate_after_ms = self.hibernate_after_ms;
        options.log.lanes = self.lanes;
        options.log.segment_bytes = self.log_segment_bytes;
        options.log.segments_max = 3;
        options.store.seal_rows = self.seal_rows;
        // Most replacements then stage segments, and some stay in memory.
        options.store.stage_rows = self.seal_rows / 16;
        options.store.graph_rows_min = self.seal_rows / 2;
        // Collections start with graphs, and get clusters when they grow.
        options.store.graph_vectors_max = 2 * self.seal_rows as u64;
        options.store.index_threads = 1;
        options.store.fan_in = self.fan_in;
        options.store.segments_max = 4;
        // Vector files have few rows, so that some have no replaced row when a merge links them.
        options.store.part_bytes_min = self.seal_rows as u64 / 2;
        options.worker.verify_every = Duration::from_secs(3);
        options.worker.space_pause = Duration::from_millis(500);
        options.worker.reclaim_after = Duration::from_millis(500);
        options.slots = self.slots;
        options.divergence.every = Duration::from_secs(2);
        options.healing.balance_after = None;
        if self.closes_replicas {
            options.open_limits.replicas = 0;
            // Both wake the groups.
            options.worker.verify_every *= 4;
            options.divergence.every *= 4;
        }
        if self.is_self_running {
            options.healing = healing::Options { heal_after: HEAL_AFTER, balance_after: Some(BALANCE_AFTER) };
            options.autoscale.up_after = SCALE_AFTER;
            options.autoscale.down_after = SCALE_AFTER;
        }
    }
}

/// The complete description of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// Initial number of shard nodes: 3 to 5, or 1 for a node that runs alone.
    pub nodes: usize,
    /// Number of learner-only nodes.
    pub learners: usize,
    pub routers: usize,
    /// Number of partitions of the collection.
    pub partitions: u32,
    pub clients: usize,
    /// Number of keys, shared by all clients.
    pub keys: u64,
    /// Pause between two calls of a client.
    pub pause: Duration,
    /// Duration of the phase with faults.
    pub storm: Duration,
    /// Maximum message latency without faults.
    pub latency: Duration,
    pub node_settings: NodeSettings,
    /// Faults, sorted by time.
    pub faults: Vec<Fault>,
    /// Whether a second collection exists, in which the clients replace groups of records.
    pub has_groups: bool,
    /// Whether all clients rest regularly, so that partitions hibernate.
    pub has_rests: bool,
    /// Whether an operator takes and restores backups.
    pub has_backups: bool,
    /// Whether an alias switches between two further collections.
    pub has_aliases: bool,
    /// Whether a further collection has branches, undos and a watcher.
    pub has_branches: bool,
    /// The operations of a cluster that heals, balances and scales itself.
    pub self_running: Option<SelfRunningPlan>,
}

impl Plan {
    /// Derives the plan from a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let mut rng = SmallRng::seed_from_u64(seed);
        let rng = &mut rng;
        if let Some(focus) = Focus::of(seed) {
            return focus.plan(seed, rng);
        }
        if SELF_RUNNING_SEEDS.contains(&seed) {
            return Plan::of_self_running_cluster(seed, rng);
        }
        if BRANCH_SEEDS.contains(&seed) {
            // Each of these seeds varies the plan of another one.
            let firsts = [0, OBJECT_SEEDS.start, 1_000, CLOSING_SEEDS.start, SELF_RUNNING_SEEDS.start];
            let number = (seed - BRANCH_SEEDS.start) / firsts.len() as u64;
            let plan = Plan::from_seed(firsts[seed as usize % firsts.len()] + number);
            return Plan { seed, has_branches: true, has_backups: false, clients: 2, ..plan };
        }
        if OBJECT_SEEDS.contains(&seed) {
            // Each of these seeds varies the plan of another one.
            let firsts = [0, 1_000, 2_000, SELF_RUNNING_SEEDS.start, BACKUP_SEEDS.start, CLOSING_SEEDS.start];
            let number = (seed - OBJECT_SEEDS.start) / firsts.len() as u64;
            let kind = seed as usize % firsts.len();
            let plan = Plan::from_seed(firsts[kind] + number);
            let node_settings = NodeSettings { objects: Some(number % 2 == 1), ..plan.node_settings };
            return Plan { seed, node_settings, ..plan };
        }
        if CLOSING_SEEDS.contains(&seed) {
            // Each of these seeds varies the plan of another one.
            let first = [0, 1_000, SELF_RUNNING_SEEDS.start, BACKUP_SEEDS.start][seed as usize % 4];
            let plan = Plan::from_seed(first + (seed - CLOSING_SEEDS.start) / 4);
            let node_settings =
                NodeSettings { heartbeat_ms: 100, closes_replicas: true, ..plan.node_settings };
            return Plan { seed, node_settings, has_rests: true, ..plan };
        }
        let storm = Duration::from_millis(rng.random_range(3_000..=6_000));
        if seed % 16 == 14 {
            return Plan::of_single_node(seed, rng, storm);
        }
        let nodes = if rng.random_bool(0.7) { 3 } else { 5 };
        Plan {
            seed,
            nodes,
            learners: usize::from(rng.random_bool(0.5)),
            routers: 2,
            partitions: rng.random_range(1..=3),
            clients: rng.random_range(4..=8),
            keys: rng.random_range(20..=60),
            pause: Duration::from_millis(rng.random_range(20..=60)),
            storm,
            latency: Duration::from_millis(rng.random_range(1..=10)),
            node_settings: NodeSettings::random(rng),
            faults: faults(rng, &KINDS, storm),
            has_groups: rng.random(),
            has_rests: seed.is_multiple_of(2),
            has_backups: has_backups(seed),
            has_aliases: has_aliases(seed),
            has_branches: false,
            self_running: None,
        }
    }

    /// The storm is longer, because the cluster decides only every 2 s. Fewer calls keep the run cheap.
    fn of_self_running_cluster(seed: u64, rng: &mut SmallRng) -> Plan {
        let storm = Duration::from_millis(rng.random_range(7_000..=11_000));
        let own_plan = SelfRunningPlan::random(seed, rng, storm);
        let heartbeat_ms = if rng.random() { 100 } else { 200 };
        Plan {
            nodes: own_plan.nodes,
            learners: usize::from(rng.random_bool(0.2) || own_plan.contains(OperationKind::LoseReadReplica)),
            partitions: rng.random_range(2..=4),
            keys: rng.random_range(20..=60),
            pause: Duration::from_millis(rng.random_range(60..=120)),
            storm,
            latency: Duration::from_millis(rng.random_range(1..=10)),
            node_settings: NodeSettings { heartbeat_ms, is_self_running: true, ..NodeSettings::random(rng) },
            faults: faults(rng, &SELF_RUNNING_KINDS, storm)
                .into_iter()
                .filter(|_| rng.random_bool(0.6))
                .collect(),
            has_groups: rng.random_bool(0.2),
            has_rests: rng.random_bool(0.3),
            self_running: Some(own_plan),
            ..Plan::without_faults(seed, 0)
        }
    }

    /// Returns the number of hosts for shard nodes. Those beyond the initial number start later, or never.
    pub fn shard_hosts(&self) -> usize {
        if self.self_running.is_some() { NODES_MAX as usize } else { self.nodes }
    }

    /// A node that runs alone opens its replicas on first use, and closes idle ones without records. It has
    /// many partitions and few keys here, so that this happens often.
    fn of_single_node(seed: u64, rng: &mut SmallRng, storm: Duration) -> Plan {
        Plan {
            partitions: rng.random_range(4..=12),
            keys: rng.random_range(8..=20),
            storm,
            node_settings: NodeSettings::random(rng),
            faults: faults(rng, &SINGLE_NODE_KINDS, storm),
            has_groups: rng.random(),
            has_rests: rng.random(),
            has_backups: has_backups(seed),
            has_aliases: has_aliases(seed),
            ..Plan::without_faults(seed, 1)
        }
    }

    /// Returns how long the clients rest at this time since their start: the last 1.5 of every 2.5 s.
    pub fn rest_at(&self, elapsed: Duration) -> Duration {
        let phase = elapsed.as_millis() as u64 % 2_500;
        let is_resting = self.has_rests && phase >= 1_000;
        Duration::from_millis(if is_resting { 2_500 - phase } else { 0 })
    }

    /// Returns the maximum error of a member's wall clock.
    pub fn clock_error_max(&self) -> Duration {
        let is_skewed =
            self.faults.iter().any(|fault| matches!(fault.kind, FaultKind::ClockSkew | FaultKind::ClockJump));
        if is_skewed { SKEW_STEP * SKEW_STEPS_MAX } else { Duration::ZERO }
    }

    /// A small cluster without faults, with one partition and few writes.
    pub fn without_faults(seed: u64, nodes: usize) -> Plan {
        Plan {
            seed,
            nodes,
            learners: 0,
            routers: 2,
            partitions: 1,
            clients: 4,
            keys: 40,
            pause: Duration::from_millis(40),
            storm: Duration::ZERO,
            latency: Duration::from_millis(2),
            node_settings: NodeSettings::small(),
            faults: Vec::new(),
            has_groups: false,
            has_rests: false,
            has_backups: false,
            has_aliases: false,
            has_branches: false,
            self_running: None,
        }
    }
}

fn has_backups(seed: u64) -> bool {
    BACKUP_SEEDS.contains(&seed) || seed >= BACKUP_SEEDS.end && seed.is_multiple_of(7)
}

fn has_aliases(seed: u64) -> bool {
    ALIAS_SEEDS.contains(&seed) || seed >= BACKUP_SEEDS.end && seed.is_multiple_of(5)
}

fn faults(rng: &mut SmallRng, kinds: &[FaultKind], storm: Duration) -> Vec<Fault> {
    let mut kinds = kinds.to_vec();
    kinds.shuffle(rng);
    kinds.truncate(rng.random_range(1..=6));
    let mut faults = Vec::new();
    for kind in kinds {
        let times = match kind {
            FaultKind::Blackout | FaultKind::AddPartitions => 1,
            _ => rng.random_range(1..=4),
        };
        for _ in 0..times {
            let millis = |rng: &mut SmallRng, range: std::ops::Range<u64>| {
                Duration::from_millis(rng.random_range(range))
            };
            let end = storm.as_millis() as u64;
            faults.push(Fault {
                kind,
                at: millis(rng, 100..end - 500),
                duration: millis(rng, 50..3_000),
                selector: rng.random_range(0..usize::MAX),
            });
        }
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}
