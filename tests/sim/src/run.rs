//! One run: starts a cluster, injects faults, and then checks that the cluster recovers.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_tests::checker;
use flotilla_tests::history::Recorder;
use turmoil::Sim;

use crate::backups::BackupHistory;
use crate::cluster::{CALLS_AFTER_FAULTS, RECOVERY_TIMEOUT, SimulatedCluster};
use crate::conditions;
use crate::fault_injector::FaultInjector;
use crate::host::NodeRegistry;
use crate::invariants::InvariantChecker;
use crate::plan::{FaultKind, Plan};
use crate::workload::RunState;

/// Timeout of the backups and restores that follow the recovery.
const BACKUPS_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The statistics of the checks, or a description of the error.
    pub verdict: Result<checker::CheckSummary, String>,
    /// A hash that is equal for two runs of the same seed.
    pub trace: u64,
    /// How often each kind of fault was injected.
    pub injected: BTreeMap<FaultKind, u64>,
    /// The largest number of replicas that hibernated at the same time during the faults.
    pub hibernating_max: u64,
    /// How often a running node closed an idle replica during the faults.
    pub closed_replicas: u64,
    /// Number of acknowledged switches of an alias.
    pub alias_switches: u64,
    /// Number of acknowledged calls per verb.
    pub verbs: BTreeMap<&'static str, u64>,
    /// Number of successful backups, markers and restores, by kind.
    pub backups: BTreeMap<&'static str, u64>,
    /// Simulated time.
    pub simulated: Duration,
    /// Time from the end of the faults until all checks passed.
    pub healed: Duration,
}

/// Runs a seed. May be called only once per process, because it sets global state.
pub fn run(seed: u64) -> Report {
    let plan = Plan::from_seed(seed);
    let (mut cluster, mut healed) = (SimulatedCluster::new(&plan), Duration::ZERO);
    let started = cluster.start();
    let SimulatedCluster { sim, names, disks, nodes: registry, state, recorder } = &mut cluster;
    let mut fault_injector = FaultInjector::new(&plan, names, disks, registry, state);
    let outcome = started.and_then(|()| {
        inject_and_recover(&plan, sim, &mut fault_injector, registry, state, recorder, &mut healed)
    });
    let injected = fault_injector.injected().clone();
    let BackupHistory { sequence, restored, counts: backups } =
        std::mem::take(&mut *cluster.state.backups.lock());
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
    let (trace, simulated) = (cluster.trace(), cluster.sim.elapsed());
    Report {
        verdict,
        trace,
        injected,
        hibernating_max,
        closed_replicas,
        alias_switches,
        verbs,
        backups,
        simulated,
        healed,
    }
}

/// Injects the faults, then waits until the cluster has recovered.
fn inject_and_recover(
    plan: &Plan,
    sim: &mut Sim<'_>,
    fault_injector: &mut FaultInjector<'_>,
    registry: &NodeRegistry,
    state: &RunState,
    recorder: &Recorder,
    healed: &mut Duration,
) -> Result<(), String> {
    tracing::info!(elapsed = ?sim.elapsed(), "the fault storm starts");
    let (begin, mut invariant_checker) = (sim.elapsed(), InvariantChecker::default());
    let mut unused_before = BTreeMap::new();
    while sim.elapsed() - begin < plan.storm {
        fault_injector.step(sim, sim.elapsed() - begin);
        conditions::step(sim);
        invariant_checker.check(registry, |name| fault_injector.has_disk_errors(name))?;
        let hibernating: u64 = registry.running().iter().map(|(.., node)| node.hibernating_replicas()).sum();
        state.hibernating_max.fetch_max(hibernating, Ordering::SeqCst);
        for (name, process, node) in registry.running().into_iter().filter(|_| plan.nodes == 1) {
            let unused = node.unused_replicas();
            let before = unused_before.insert((name, process), unused).unwrap_or(unused);
            state.closed_replicas.fetch_add(unused.saturating_sub(before) as u64, Ordering::SeqCst);
        }
    }
    let faults_end = sim.elapsed();
    fault_injector.end_all(sim, faults_end - begin);
    tracing::info!(elapsed = ?sim.elapsed(), "the fault storm ends");
    let acknowledged = || recorder.update(|history| history.acknowledged());
    let before = acknowledged();
    while !state.is_done.load(Ordering::SeqCst) {
        fault_injector.step(sim, sim.elapsed() - begin);
        conditions::step(sim);
        invariant_checker.check(registry, |name| fault_injector.has_disk_errors(name))?;
        *healed = sim.elapsed() - faults_end;
        if acknowledged() >= before + CALLS_AFTER_FAULTS {
            state.must_stop_clients.store(true, Ordering::SeqCst);
        }
        if *healed > RECOVERY_TIMEOUT {
            let (calls, condition) = (acknowledged() - before, state.unmet_condition.lock());
            return Err(format!(
                "not healed within {RECOVERY_TIMEOUT:?} ({calls} calls succeeded): {condition}"
            ));
        }
    }
    let recovered = sim.elapsed();
    while plan.has_backups && !state.are_backups_done.load(Ordering::SeqCst) {
        fault_injector.step(sim, sim.elapsed() - begin);
        conditions::step(sim);
        invariant_checker.check(registry, |name| fault_injector.has_disk_errors(name))?;
        if sim.elapsed() - recovered > BACKUPS_TIMEOUT {
            let condition = state.unmet_condition.lock();
            return Err(format!("not healed: no backup and restore within {BACKUPS_TIMEOUT:?}: {condition}"));
        }
    }
    Ok(())
}
