//! The fault storm: starts each fault at its time, and ends it after its duration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_node::env::fs;
use flotilla_node::storage::quarantine::QUARANTINE_FILE;
use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_test_env::{Disk, DiskImage, FaultRates, PowerCut};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use turmoil::Sim;

use crate::conditions::HostConditions;
use crate::host::NodeRegistry;
use crate::invariants::partition_of;
use crate::plan::{Fault, FaultKind, NODES_MIN, Plan, SKEW_STEP, SKEW_STEPS_MAX};
use crate::workload::{AdminRequest, COLLECTION, GROUP_PARTITIONS, GROUPS, RunState};
use crate::{conditions, net};

/// Time until a stopped process is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(300);
/// Duration of the recovery before a process is killed again, in milliseconds.
const RECOVERY_MS: std::ops::Range<u64> = 1..80;
/// Longer than an election timeout.
const SUSPENSION: Duration = Duration::from_secs(4);

/// The action that ends a fault, executed at a later time.
#[derive(Clone, Debug)]
enum FaultEnd {
    Restart(usize),
    KillAgain(usize),
    RepairLink(usize, usize),
    RepairOneWayLink(usize, usize),
    ReleaseLink(usize, usize),
    ResetLatency(usize),
    RepairDisk(usize),
    ResetSyncTime(usize),
    ResetLink(usize),
    ResetCpu(usize),
    ResetClock(usize),
}

/// Injects the faults of a plan into a cluster.
pub struct FaultInjector<'a> {
    plan: &'a Plan,
    members: &'a [String],
    disks: &'a [Arc<Disk>],
    registry: &'a NodeRegistry,
    state: &'a RunState,
    next: usize,
    pending_ends: Vec<(Duration, FaultEnd)>,
    is_down: Vec<bool>,
    /// Whether a host does not exist at present. It is down, and the end of a fault does not start it.
    is_absent: Vec<bool>,
    /// The directions of links that lose or hold messages. As in turmoil, the end of one fault also ends an
    /// overlapping one.
    broken_links: BTreeSet<(usize, usize)>,
    /// Whether the faults that are due must wait.
    is_paused: bool,
    /// The members with a disk that was replaced since the last check of the invariants.
    replaced_disks: Vec<&'a str>,
    /// The error count of each disk at the start of the current process. After an error, a log refuses writes
    /// until the process restarts.
    errors_at_start: Vec<u64>,
    /// The only member with a damaged disk. If two replicas of a partition were damaged in one run, the
    /// cluster could not repair them.
    bad_disk: Option<usize>,
    has_bit_rot: bool,
    rng: SmallRng,
    injected: BTreeMap<FaultKind, u64>,
}

impl<'a> FaultInjector<'a> {
    /// Creates the injector. No fault has started yet.
    pub fn new(
        plan: &'a Plan,
        members: &'a [String],
        disks: &'a [Arc<Disk>],
        registry: &'a NodeRegistry,
        state: &'a RunState,
    ) -> FaultInjector<'a> {
        let is_absent: Vec<bool> =
            (0..members.len()).map(|index| (plan.nodes..plan.shard_hosts()).contains(&index)).collect();
        FaultInjector {
            plan,
            members,
            disks,
            registry,
            state,
            next: 0,
            pending_ends: Vec::new(),
            is_down: is_absent.clone(),
            is_absent,
            broken_links: BTreeSet::new(),
            is_paused: false,
            replaced_disks: Vec::new(),
            errors_at_start: vec![0; members.len()],
            bad_disk: None,
            has_bit_rot: false,
            rng: SmallRng::seed_from_u64(plan.seed ^ 0x0057_0237),
            injected: BTreeMap::new(),
        }
    }

    /// Returns how often each kind of fault was injected.
    pub fn injected(&self) -> &BTreeMap<FaultKind, u64> {
        &self.injected
    }

    /// Starts and ends all faults that are due. `now` is the time since the start of the storm.
    pub fn step(&mut self, sim: &mut Sim<'_>, now: Duration) {
        self.schedule_restarts(now);
        while let Some(index) = self.pending_ends.iter().position(|(due, _)| *due <= now) {
            let (_, fault_end) = self.pending_ends.swap_remove(index);
            self.end_fault(sim, now, fault_end);
        }
        while !self.is_paused
            && let Some(fault) = self.plan.faults.get(self.next).filter(|fault| fault.at <= now).copied()
        {
            self.next += 1;
            self.inject(sim, now, fault);
        }
    }

    /// Delays the start of further faults, or ends the delay.
    pub fn pause(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Schedules the restart of processes that exited by themselves, like a process supervisor.
    fn schedule_restarts(&mut self, now: Duration) {
        for (name, _) in self.registry.take_exits() {
            if let Some(index) = self.members.iter().position(|member| *member == name) {
                self.is_down[index] = true;
                self.pending_ends.push((now + RESTART_DELAY, FaultEnd::Restart(index)));
            }
        }
    }

    /// Ends all faults and restarts the members that are stopped or had disk errors.
    pub fn end_all(&mut self, sim: &mut Sim<'_>, now: Duration) {
        for (_, fault_end) in std::mem::take(&mut self.pending_ends) {
            let fault_end =
                if let FaultEnd::KillAgain(index) = fault_end { FaultEnd::Restart(index) } else { fault_end };
            self.end_fault(sim, now, fault_end);
        }
        for index in 0..self.members.len() {
            self.disks[index].set_fault_rates(FaultRates::default());
            self.disks[index].set_free_bytes(None);
            if self.has_new_disk_errors(index) && !self.is_down[index] {
                let markers = self.markers_without_quorum(index);
                self.stop(sim, index, None);
                for marker in markers {
                    let result = fs::remove_file(&marker);
                    tracing::info!(?marker, ?result, "the operator ends a quarantine");
                }
            }
            if self.is_down[index] {
                self.start(sim, index);
            }
        }
        self.pending_ends.clear();
        conditions::change(|conditions| *conditions = HostConditions::default());
    }

    /// A branch omits the nodes that are draining at its start. With one of two voters in quarantine, it
    /// has no quorum for a rebuild. Returns the files that an operator then deletes after temporary errors of
    /// the disk: see `troubleshooting.md`.
    fn markers_without_quorum(&self, index: usize) -> Vec<PathBuf> {
        let mut running = self.registry.running().into_iter();
        let node = running.find(|(name, ..)| **name == *self.members[index]);
        let Some((.., node)) = node.filter(|_| self.plan.has_branches && !self.has_bit_rot) else {
            return Vec::new();
        };
        let map = node.map();
        let mut files = self.disks[index].files();
        files.retain(|path| {
            let partition = partition_of(path).and_then(|id| map.partition(id));
            path.ends_with(QUARANTINE_FILE)
                && partition.is_some_and(|(_, found)| {
                    found.replicas.len() == 2 && found.replicas.contains(&node.id())
                })
        });
        files
    }

    /// Cuts the power of a member and restarts it after a delay.
    pub fn cut_power(
        &mut self,
        sim: &mut Sim<'_>,
        now: Duration,
        index: usize,
        cut: PowerCut,
        duration: Duration,
    ) {
        self.stop(sim, index, Some(cut));
        // Ignores an exit of the same process, so that the member restarts only once.
        self.schedule_restarts(now);
        self.cancel_restart(index);
        self.pending_ends.push((now + duration, FaultEnd::Restart(index)));
    }

    fn cancel_restart(&mut self, index: usize) {
        self.pending_ends.retain(
            |(_, end)| !matches!(end, FaultEnd::Restart(other) | FaultEnd::KillAgain(other) if *other == index),
        );
    }

    /// Stops a member, replaces the contents of its disk, and restarts it after a delay.
    pub fn replace_disk(
        &mut self,
        sim: &mut Sim<'_>,
        now: Duration,
        index: usize,
        image: DiskImage,
        duration: Duration,
    ) {
        self.cut_power(sim, now, index, PowerCut::Clean, duration);
        self.disks[index].restore(image);
        self.replaced_disks.push(&self.members[index]);
    }

    /// Returns the members with a disk that was replaced since the last call.
    pub fn take_replaced_disks(&mut self) -> Vec<&'a str> {
        std::mem::take(&mut self.replaced_disks)
    }

    /// Stops a member until [`FaultInjector::add_host`].
    pub fn remove_host(&mut self, sim: &mut Sim<'_>, index: usize) {
        self.stop(sim, index, None);
        self.cancel_restart(index);
        self.is_absent[index] = true;
    }

    /// Starts an absent member.
    pub fn add_host(&mut self, sim: &mut Sim<'_>, index: usize) {
        self.is_absent[index] = false;
        self.start(sim, index);
    }

    /// Returns whether a host does not exist at present.
    pub fn is_absent(&self, index: usize) -> bool {
        self.is_absent[index]
    }

    /// Cuts the links between a member and all others.
    pub fn isolate(&mut self, sim: &Sim<'_>, index: usize, until: Duration) {
        for other in (0..self.members.len()).filter(|other| *other != index) {
            self.cut_off(sim, index, other, until);
        }
    }

    /// Returns whether the messages between two members are lost or held, in any direction.
    pub fn is_link_broken(&self, a: usize, b: usize) -> bool {
        self.broken_links.contains(&(a, b)) || self.broken_links.contains(&(b, a))
    }

    /// Returns whether a member is stopped.
    pub fn is_down(&self, index: usize) -> bool {
        self.is_down[index]
    }

    fn stop(&mut self, sim: &mut Sim<'_>, index: usize, cut: Option<PowerCut>) {
        match cut {
            None => self.disks[index].kill_process(),
            Some(cut) => self.disks[index].cut_power(cut),
        }
        sim.crash(self.members[index].as_str());
        self.is_down[index] = true;
    }

    /// Returns the number of disk errors of a member, including permanent bit flips.
    fn disk_errors(&self, index: usize) -> u64 {
        let counts = self.disks[index].counts();
        counts.write_errors
            + counts.read_errors
            + counts.read_flips
            + u64::from(self.has_bit_rot && self.bad_disk == Some(index))
    }

    /// Returns whether a member's disk has had errors since the start of the run.
    pub fn has_disk_errors(&self, member: &str) -> bool {
        self.members.iter().position(|name| name == member).is_some_and(|index| self.disk_errors(index) > 0)
    }

    fn has_new_disk_errors(&self, index: usize) -> bool {
        self.disk_errors(index) > self.errors_at_start[index]
    }

    fn start(&mut self, sim: &mut Sim<'_>, index: usize) {
        if !self.is_absent[index] && std::mem::take(&mut self.is_down[index]) {
            self.errors_at_start[index] = self.disk_errors(index);
            net::reset(&self.members[index], None);
            sim.bounce(self.members[index].as_str());
        }
    }

    /// Returns another member.
    fn other(&self, index: usize, selector: usize) -> usize {
        (index + 1 + selector / 7 % (self.members.len() - 1).max(1)) % self.members.len()
    }

    fn inject(&mut self, sim: &mut Sim<'_>, now: Duration, fault: Fault) {
        let Fault { kind, duration, selector, .. } = fault;
        let count = self.members.len();
        let present: Vec<usize> = (0..count).filter(|index| !self.is_absent[*index]).collect();
        let index = present[selector % present.len()];
        let until = now + duration;
        let other = self.other(index, selector);
        let mut has_effect = true;
        match kind {
            FaultKind::Kill
            | FaultKind::KillDuringRecovery
            | FaultKind::PowerCut
            | FaultKind::TornPowerCut
                if self.is_down[index] =>
            {
                has_effect = false
            }
            FaultKind::Kill => {
                self.stop(sim, index, None);
                self.pending_ends.push((until, FaultEnd::Restart(index)));
            }
            FaultKind::KillDuringRecovery => {
                self.stop(sim, index, None);
                self.pending_ends.push((now + RESTART_DELAY, FaultEnd::KillAgain(index)));
            }
            FaultKind::PowerCut | FaultKind::TornPowerCut => {
                let cut = if kind == FaultKind::PowerCut { PowerCut::Clean } else { PowerCut::Torn };
                self.stop(sim, index, Some(cut));
                self.pending_ends.push((until, FaultEnd::Restart(index)));
            }
            FaultKind::Blackout => {
                for index in 0..count {
                    let cut = if selector & (1 << index) == 0 { PowerCut::Clean } else { PowerCut::Torn };
                    self.stop(sim, index, Some(cut));
                    let delay = Duration::from_millis(self.rng.random_range(0..500));
                    self.pending_ends.push((now + RESTART_DELAY + delay, FaultEnd::Restart(index)));
                }
            }
            FaultKind::Pause => {
                for other in (0..count).filter(|other| *other != index) {
                    self.hold(sim, index, other, until);
                }
            }
            FaultKind::Hold => self.hold(sim, index, other, until),
            FaultKind::Isolate => self.isolate(sim, index, until),
            FaultKind::Split => {
                let is_left = |index: usize| selector >> index & 1 == 0;
                for a in 0..count {
                    for b in (a + 1..count).filter(|b| is_left(a) != is_left(*b)) {
                        self.cut_off(sim, a, b, until);
                    }
                }
            }
            FaultKind::OneWayCut => {
                sim.partition_oneway(self.members[index].as_str(), self.members[other].as_str());
                self.broken_links.insert((index, other));
                self.pending_ends.push((until, FaultEnd::RepairOneWayLink(index, other)));
            }
            FaultKind::Latency => {
                for other in (0..count).filter(|other| *other != index) {
                    let latency = Duration::from_millis(20 + selector as u64 % 200);
                    sim.set_link_max_message_latency(
                        self.members[index].as_str(),
                        self.members[other].as_str(),
                        latency,
                    );
                }
                self.pending_ends.push((until, FaultEnd::ResetLatency(index)));
            }
            FaultKind::ResetConnections => has_effect = net::reset(&self.members[index], None) > 0,
            FaultKind::WriteErrors | FaultKind::ReadErrors | FaultKind::ReadFlips => {
                let index = *self.bad_disk.get_or_insert(index);
                let rate = [2_000, 20_000, 100_000][selector % 3];
                let mut rates = FaultRates::default();
                match kind {
                    FaultKind::WriteErrors => rates.write_errors = rate,
                    FaultKind::ReadErrors => rates.read_errors = rate,
                    _ => rates.read_flips = rate,
                }
                self.disks[index].set_fault_rates(rates);
                self.pending_ends.push((until, FaultEnd::RepairDisk(index)));
            }
            FaultKind::DiskFull => {
                self.disks[index].set_free_bytes(Some(selector as u64 % 20_000));
                self.pending_ends.push((until, FaultEnd::RepairDisk(index)));
            }
            FaultKind::BitRot => has_effect = self.flip_bit(sim, index, selector, until),
            FaultKind::SlowDisk => {
                let latency = Duration::from_millis(20 + selector as u64 % 400);
                conditions::change(|conditions| {
                    let _ = conditions.sync.insert(self.members[index].clone(), latency);
                });
                self.pending_ends.push((until, FaultEnd::ResetSyncTime(index)));
            }
            FaultKind::ClockSkew => {
                let times = (selector % (2 * SKEW_STEPS_MAX as usize + 1)) as i64 - i64::from(SKEW_STEPS_MAX);
                conditions::change(|conditions| {
                    let _ = conditions
                        .skew
                        .insert(self.members[index].clone(), times * SKEW_STEP.as_millis() as i64);
                });
            }
            FaultKind::SlowLink => {
                let rate = 400_000 + selector as u64 % 400_000;
                conditions::change(|conditions| {
                    _ = conditions.link.insert(self.members[index].clone(), rate)
                });
                self.pending_ends.push((until, FaultEnd::ResetLink(index)));
            }
            FaultKind::SlowCpu => {
                let factor = 10 + (selector % 40) as u32;
                conditions::change(|conditions| {
                    _ = conditions.cpu.insert(self.members[index].clone(), factor)
                });
                self.pending_ends.push((until, FaultEnd::ResetCpu(index)));
            }
            FaultKind::Suspend => {
                // After the suspension, the messages of the others arrive late.
                for other in (0..count).filter(|other| *other != index) {
                    self.hold(sim, index, other, until);
                }
                conditions::suspend(&self.members[index], SUSPENSION);
            }
            FaultKind::ClockJump => {
                let skew = [-1, 1, 3][selector / 3 % 3] * SKEW_STEP.as_millis() as i64;
                conditions::change(|conditions| {
                    _ = conditions.skew.insert(self.members[index].clone(), skew)
                });
                self.pending_ends.push((until, FaultEnd::ResetClock(index)));
            }
            FaultKind::TransferLeadership => self.registry.transfer_leaderships(&self.members[index]),
            FaultKind::ToggleLearners => self.registry.toggle_learners(&self.members[index]),
            FaultKind::MoveReplica => has_effect = self.move_replica(index, selector),
            FaultKind::AddPartitions => {
                let (collection, partitions) = match self.plan.has_groups && selector % 4 < 2 {
                    true => (GROUPS, GROUP_PARTITIONS),
                    false => (COLLECTION, self.plan.partitions),
                };
                let partitions = partitions + 1 + (selector % 2) as u32;
                let grow = v1::AddPartitions { collection: collection.into(), partitions };
                self.state.admin_requests.lock().push(AdminRequest::Plan(Goal::AddPartitions(grow)));
            }
            FaultKind::ScaleIn => {
                has_effect = self.plan.nodes > NODES_MIN as usize;
                if has_effect {
                    let to = (selector % 4 > 0).then_some(NODES_MIN + (selector / 4) as u32 % 2);
                    self.state.admin_requests.lock().push(AdminRequest::Scale(to));
                }
            }
        }
        tracing::info!(
            ?kind,
            member = self.members[index],
            other = self.members[other],
            has_effect,
            ?duration,
            "fault starts"
        );
        *self.injected.entry(kind).or_default() += u64::from(has_effect);
    }

    fn end_fault(&mut self, sim: &mut Sim<'_>, now: Duration, fault_end: FaultEnd) {
        tracing::info!(?fault_end, "fault ends");
        let name = |index: usize| self.members[index].as_str();
        match fault_end {
            FaultEnd::Restart(index) => self.start(sim, index),
            FaultEnd::KillAgain(index) => {
                self.start(sim, index);
                let recovery = Duration::from_millis(self.rng.random_range(RECOVERY_MS));
                for _ in 0..recovery.as_millis() {
                    conditions::step(sim);
                }
                self.stop(sim, index, None);
                self.pending_ends.push((now + RESTART_DELAY, FaultEnd::Restart(index)));
            }
            FaultEnd::RepairLink(a, b) => {
                sim.repair(name(a), name(b));
                self.broken_links.retain(|link| ![(a, b), (b, a)].contains(link));
                net::reset(name(a), Some(name(b)));
            }
            FaultEnd::RepairOneWayLink(a, b) => {
                sim.repair_oneway(name(a), name(b));
                self.broken_links.remove(&(a, b));
                net::reset(name(a), Some(name(b)));
            }
            FaultEnd::ReleaseLink(a, b) => {
                sim.release(name(a), name(b));
                self.broken_links.retain(|link| ![(a, b), (b, a)].contains(link));
            }
            FaultEnd::ResetLatency(index) => {
                for other in (0..self.members.len()).filter(|other| *other != index) {
                    sim.set_link_max_message_latency(name(index), name(other), self.plan.latency);
                }
            }
            FaultEnd::RepairDisk(index) => {
                self.disks[index].set_fault_rates(FaultRates::default());
                self.disks[index].set_free_bytes(None);
            }
            FaultEnd::ResetLink(index) => {
                conditions::change(|conditions| _ = conditions.link.remove(name(index)))
            }
            FaultEnd::ResetCpu(index) => {
                conditions::change(|conditions| _ = conditions.cpu.remove(name(index)))
            }
            FaultEnd::ResetClock(index) => {
                conditions::change(|conditions| _ = conditions.skew.remove(name(index)))
            }
            FaultEnd::ResetSyncTime(index) => conditions::change(|conditions| {
                let _ = conditions.sync.remove(name(index));
            }),
        }
    }

    fn hold(&mut self, sim: &Sim<'_>, a: usize, b: usize, until: Duration) {
        sim.hold(self.members[a].as_str(), self.members[b].as_str());
        self.broken_links.extend([(a, b), (b, a)]);
        self.pending_ends.push((until, FaultEnd::ReleaseLink(a, b)));
    }

    fn cut_off(&mut self, sim: &Sim<'_>, a: usize, b: usize, until: Duration) {
        sim.partition(self.members[a].as_str(), self.members[b].as_str());
        self.broken_links.extend([(a, b), (b, a)]);
        self.pending_ends.push((until, FaultEnd::RepairLink(a, b)));
    }

    /// Flips a bit in a file of the log or of a partition, and restarts the process, which then detects it.
    /// Excludes the log lane of the meta group: a node with a damaged copy of that log refuses to start, and
    /// an operator has to replace it.
    fn flip_bit(&mut self, sim: &mut Sim<'_>, index: usize, selector: usize, until: Duration) -> bool {
        let index = *self.bad_disk.get_or_insert(index);
        let files = self.disks[index].files();
        let files_in = |folder: &str| {
            files.iter().filter(|path| path.to_string_lossy().contains(folder)).cloned().collect::<Vec<_>>()
        };
        let candidates = if selector % 4 < 2 {
            files_in("log/lane-1/").pop().into_iter().collect()
        } else {
            files_in("partitions/")
        };
        let Some(file) =
            self.disks[index].flip_random_bit(|path| candidates.iter().any(|candidate| candidate == path))
        else {
            return false;
        };
        tracing::info!(?file, "a bit flips");
        self.has_bit_rot = true;
        if !self.is_down[index] {
            self.stop(sim, index, None);
            self.pending_ends.push((until, FaultEnd::Restart(index)));
        }
        true
    }

    fn move_replica(&mut self, index: usize, selector: usize) -> bool {
        let ready = self.registry.ready();
        let node_ids: Vec<u64> =
            self.members.iter().take(self.plan.nodes).filter_map(|name| ready.get(name).copied()).collect();
        let Some(from) = ready.get(&self.members[index % self.plan.nodes]).copied() else { return false };
        let goal = match (self.plan.nodes > 3, selector % 3) {
            (true, _) => {
                let Some(to) = node_ids.iter().copied().find(|to| *to != from) else { return false };
                let partition = 1 + (selector / 3) as u64 % u64::from(self.plan.partitions);
                Goal::MoveReplica(v1::MoveReplica { partition, from, to })
            }
            (false, _) => Goal::Rebalance(v1::Rebalance {}),
        };
        self.state.admin_requests.lock().push(AdminRequest::Plan(goal));
        true
    }
}
