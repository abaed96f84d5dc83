//! One run: starts a cluster, injects faults, and then checks that the cluster recovers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_test_env::Disk;
use flotilla_tests::checker;
use flotilla_tests::history::Recorder;
use turmoil::Sim;

use crate::backups::BackupHistory;
use crate::branches::BranchChecks;
use crate::cluster::{CALLS_AFTER_FAULTS, RECOVERY_TIMEOUT, SimulatedCluster};
use crate::conditions;
use crate::fault_injector::FaultInjector;
use crate::focus::Focus;
use crate::host::NodeRegistry;
use crate::invariants::{self, InvariantChecker};
use crate::object_store::{SimulatedStore, cache_folder};
use crate::plan::Plan;
use crate::self_running::{CONVERGENCE_TIMEOUT, Hosts, Members, SelfRunning};
use crate::workload::RunState;

/// Old views hold their objects for a minute.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
/// Most of the CPU time of a run would be that wait. So only one of this number of seeds keeps its views.
const EXPIRING_SEEDS_DIVISOR: u64 = 49;
const VIEW_AGE_MAX: Duration = Duration::from_millis(200);
/// Timeout of the backups and restores that follow the recovery.
const BACKUPS_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The statistics of the checks, or a description of the error.
    pub verdict: Result<checker::CheckSummary, String>,
    /// A hash that is equal for two runs of the same seed.
    pub trace: u64,
    /// How often each kind of fault was injected. For a self-running cluster, also its operations and
    /// decisions.
    pub injected: BTreeMap<String, u64>,
    /// The largest number of replicas that hibernated at the same time during the faults.
    pub hibernating_max: u64,
    /// How often a running node closed an idle replica during the faults.
    pub closed_replicas: u64,
    /// How often replicas have adopted the segments of another one.
    pub adoptions: u64,
    /// Number of objects in the store at the end.
    pub objects: usize,
    /// Number of chunks that were deleted from the store.
    pub deleted_chunks: u64,
    /// Number of acknowledged switches of an alias.
    pub alias_switches: u64,
    /// Number of acknowledged calls per verb.
    pub verbs: BTreeMap<&'static str, u64>,
    /// Number of successful backups, markers, restores and calls on branches, by kind.
    pub backups: BTreeMap<&'static str, u64>,
    /// Simulated time.
    pub simulated: Duration,
    /// Time from the end of the faults until all checks passed.
    pub healed: Duration,
}

/// Runs a seed. May be called only once per process, because it sets global state.
pub fn run(seed: u64) -> Report {
    let plan = Plan::from_seed(seed);
    let mut cluster = SimulatedCluster::new(&plan);
    let mut healed = Duration::ZERO;
    let started = cluster.start();
    let SimulatedCluster { sim, names, disks, nodes: registry, state, recorder, store } = &mut cluster;
    let fault_injector = FaultInjector::new(&plan, names, disks, registry, state);
    let members = Members { names, disks, registry };
    let own_plan = plan.self_running.as_ref().filter(|_| started.is_ok());
    let mut storm = Storm {
        self_running: own_plan.map(|own_plan| SelfRunning::new(&plan, own_plan, members, state, sim)),
        begin: sim.elapsed(),
        sim,
        fault_injector,
        registry,
        invariant_checker: InvariantChecker::default(),
        store: plan.node_settings.objects.map(|_| &*store),
        has_ended: false,
    };
    let outcome = started.and_then(|()| {
        storm.inject(&plan, state)?;
        storm.recover(&plan, state, recorder, &mut healed)?;
        storm.wait_for_deletions(&plan, names, disks)?;
        if plan.has_branches { storm.wait_for_removed_folders(names, disks) } else { Ok(()) }
    });
    let faults = storm.fault_injector.injected().iter().map(|(kind, times)| (format!("{kind:?}"), *times));
    let injected = faults.chain(storm.self_running.iter().flat_map(SelfRunning::counts)).collect();
    let adoptions = storm.invariant_checker.adoptions();
    let BackupHistory { sequence, restored, counts: mut backups } =
        std::mem::take(&mut *cluster.state.backups.lock());
    let BranchChecks { violation, counts } = std::mem::take(&mut *cluster.state.branches.lock());
    backups.extend(counts);
    let outcome =
        violation.map_or(outcome, |violation| Err(format!("a state differs from the model: {violation}")));
    let outcome = cluster.state.violation.lock().take().map_or(outcome, Err);
    let verdict = cluster.check_history(outcome).and_then(|summary| {
        if let Some(violation) = cluster.state.crossed_values.lock().take() {
            return Err(format!("a value crosses collections: {violation}"));
        }
        if plan.has_backups {
            checker::cuts::check(&cluster.recorder.history(), &sequence, &restored)?;
        }
        Ok(summary)
    });
    let verbs = cluster.recorder.update(|history| history.verbs());
    let alias_switches = cluster.state.alias_switches.load(Ordering::SeqCst);
    let hibernating_max = cluster.state.hibernating_max.load(Ordering::SeqCst);
    let closed_replicas = cluster.state.closed_replicas.load(Ordering::SeqCst);
    let trace = cluster.trace();
    let simulated = cluster.sim.elapsed();
    let _ = std::fs::remove_dir_all(cache_folder());
    Report {
        verdict,
        trace,
        injected,
        hibernating_max,
        closed_replicas,
        adoptions,
        objects: cluster.store.objects().len(),
        deleted_chunks: cluster.store.deleted_chunks(),
        alias_switches,
        verbs,
        backups,
        simulated,
        healed,
    }
}

/// A running cluster with its faults and its invariants.
struct Storm<'a> {
    sim: &'a mut Sim<'static>,
    begin: Duration,
    fault_injector: FaultInjector<'a>,
    self_running: Option<SelfRunning<'a>>,
    registry: &'a NodeRegistry,
    invariant_checker: InvariantChecker,
    store: Option<&'a SimulatedStore>,
    has_ended: bool,
}

impl Storm<'_> {
    fn elapsed(&self) -> Duration {
        self.sim.elapsed() - self.begin
    }

    /// Simulates one tick, and checks the invariants.
    fn step(&mut self) -> Result<(), String> {
        let now = self.elapsed();
        self.fault_injector.step(self.sim, now);
        conditions::step(self.sim);
        for name in self.fault_injector.take_replaced_disks() {
            self.invariant_checker.forget(name);
        }
        self.invariant_checker.check(self.registry, |name| self.fault_injector.has_disk_errors(name))?;
        for id in self.store.iter().flat_map(|store| store.step(now, !self.has_ended)) {
            invariants::check_deletion(self.registry, id, |name| self.fault_injector.has_disk_errors(name))?;
        }
        let Some(self_running) = &mut self.self_running else { return Ok(()) };
        self_running.step(&mut Hosts { sim: self.sim, injector: &mut self.fault_injector, now })
    }

    /// Runs the phase with faults.
    fn inject(&mut self, plan: &Plan, state: &RunState) -> Result<(), String> {
        tracing::info!(elapsed = ?self.sim.elapsed(), "the fault storm starts");
        let mut closed_before = BTreeMap::new();
        while self.elapsed() < plan.storm || self.self_running.as_ref().is_some_and(SelfRunning::is_busy) {
            self.step()?;
            let running = self.registry.running();
            let hibernating: u64 = running.iter().map(|(.., node)| node.hibernating_replicas()).sum();
            state.hibernating_max.fetch_max(hibernating, Ordering::SeqCst);
            for (name, process, node) in running {
                if matches!(Focus::of(plan.seed), Some(Focus::LaggingObjects)) {
                    node.drop_old_views(VIEW_AGE_MAX);
                }
                let closed = node.closed_replicas().len();
                let before = closed_before.insert((name, process), closed).unwrap_or(closed);
                state.closed_replicas.fetch_add(closed.saturating_sub(before) as u64, Ordering::SeqCst);
            }
        }
        self.fault_injector.pause(true);
        self.has_ended = true;
        self.fault_injector.end_all(self.sim, self.sim.elapsed() - self.begin);
        self.self_running.iter_mut().for_each(SelfRunning::end_operations);
        tracing::info!(elapsed = ?self.sim.elapsed(), "the fault storm ends");
        Ok(())
    }

    /// Waits until the store contains only objects that a replica uses (invariant `no-leaks`).
    fn wait_for_deletions(
        &mut self,
        plan: &Plan,
        names: &[String],
        disks: &[Arc<Disk>],
    ) -> Result<(), String> {
        let Some(store) = self.store else { return Ok(()) };
        let start = self.elapsed();
        loop {
            let members = names.iter().zip(disks);
            let used: BTreeSet<_> = members
                .flat_map(|(name, disk)| invariants::used_objects(self.registry, name, disk))
                .collect();
            let mut unused = &store.objects() - &used;
            // If the only voter of a partition is damaged, nothing can release its objects.
            for (.., node) in self.registry.running() {
                let map = node.map();
                for (id, _) in node.quarantined() {
                    if map.partition(id).is_some_and(|(_, found)| found.replicas == [node.id()]) {
                        unused.retain(|object| object.partition != id.0);
                    }
                }
            }
            let Some(leaked) = unused.first() else { return Ok(()) };
            if self.elapsed() - start > DELETION_TIMEOUT {
                return Err(format!("invariant no-leaks: no replica uses {}", leaked.chunk_name(0)));
            }
            if !plan.seed.is_multiple_of(EXPIRING_SEEDS_DIVISOR) {
                self.registry.running().iter().for_each(|(.., node)| node.drop_old_views(VIEW_AGE_MAX));
            }
            (0..20).try_for_each(|_| self.step())?;
        }
    }

    /// Waits until no running node has a file of a deleted partition (invariant `no-leaks`).
    fn wait_for_removed_folders(&mut self, names: &[String], disks: &[Arc<Disk>]) -> Result<(), String> {
        let start = self.elapsed();
        for (name, disk) in names.iter().zip(disks) {
            while let Some(path) = invariants::leaked_file(self.registry, name, disk) {
                if self.elapsed() - start > RECOVERY_TIMEOUT {
                    return Err(format!("invariant no-leaks: no partition has {}", path.display()));
                }
                (0..100).try_for_each(|_| self.step())?;
            }
        }
        Ok(())
    }

    /// Waits until the cluster has recovered.
    fn recover(
        &mut self,
        plan: &Plan,
        state: &RunState,
        recorder: &Recorder,
        healed: &mut Duration,
    ) -> Result<(), String> {
        let faults_end = self.elapsed();
        let acknowledged = || recorder.update(|history| history.acknowledged());
        let before = acknowledged();
        while !state.is_done.load(Ordering::SeqCst) {
            self.step()?;
            *healed = self.elapsed() - faults_end;
            let calls = acknowledged() - before;
            if calls >= CALLS_AFTER_FAULTS {
                state.must_stop_clients.store(true, Ordering::SeqCst);
            }
            // A self-running cluster must serve calls as early as any other, but its moves and rollouts take
            // longer.
            let is_converging = self.self_running.is_some() && calls >= CALLS_AFTER_FAULTS;
            let timeout = if is_converging { CONVERGENCE_TIMEOUT } else { RECOVERY_TIMEOUT };
            if *healed > timeout {
                let condition = state.unmet_condition.lock();
                return Err(format!("not healed within {timeout:?} ({calls} calls succeeded): {condition}"));
            }
        }
        let recovered = self.elapsed();
        while plan.has_backups && !state.are_backups_done.load(Ordering::SeqCst) {
            self.step()?;
            if self.elapsed() - recovered > BACKUPS_TIMEOUT {
                let condition = state.unmet_condition.lock();
                return Err(format!(
                    "not healed: no backup and restore within {BACKUPS_TIMEOUT:?}: {condition}"
                ));
            }
        }
        Ok(())
    }
}
