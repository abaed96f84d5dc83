//! A cluster on simulated hosts with its clients, before its first step. Fault storms and crash points share
//! this code.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_node::env::hooks::{VIRTUAL_TIME, VirtualTime};
use flotilla_test_env::Disk;
use flotilla_tests::checker;
use flotilla_tests::history::{History, Recorder};
use turmoil::{Builder, Sim};
use xxhash_rust::xxh3::Xxh3;

use crate::focus::Focus;
use crate::host::{Member, NodeRegistry};
use crate::object_store::SimulatedStore;
use crate::plan::Plan;
use crate::workload::RunState;
use crate::{bugs, conditions, host, invariants, net, system_calls, workload};

/// Maximum latency between the router of the backups and each node. Many writes fit into it.
const SLOW_CUT_LATENCY: Duration = Duration::from_millis(150);

/// Timeout of the start of a cluster without faults.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout after the last fault until calls succeed and replicas are equal.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of calls that must succeed after the last fault before the clients stop.
pub const CALLS_AFTER_FAULTS: usize = 30;

/// A cluster on simulated hosts with its clients.
pub struct SimulatedCluster {
    /// The hosts and the network.
    pub sim: Sim<'static>,
    /// Host names of the members: first shard nodes, then learners.
    pub names: Vec<String>,
    /// The disks of the members.
    pub disks: Vec<Arc<Disk>>,
    /// The running nodes.
    pub nodes: Arc<NodeRegistry>,
    /// The state that faults, clients and checks share.
    pub state: Arc<RunState>,
    /// The history of the clients.
    pub recorder: Arc<Recorder>,
    /// The object store, which only some plans use.
    pub store: SimulatedStore,
}

impl SimulatedCluster {
    /// Creates the cluster of a plan. May be called only once per process, because it sets global state.
    pub fn new(plan: &Plan) -> SimulatedCluster {
        tracing::info!(?plan, "the run starts");
        invariants::record_panics();
        VIRTUAL_TIME.get_or_init(|| VirtualTime {
            clock_skew_ms: conditions::clock_skew_ms,
            steady_clock: conditions::steady_clock,
            computation_time: conditions::computation_time,
            sync_time: conditions::sync_duration,
        });
        flotilla_security::VIRTUAL_NETWORK.get_or_init(|| net::connect);
        let mut sim = Builder::new()
            .rng_seed(plan.seed)
            .simulation_duration(Duration::from_secs(3_600))
            .tick_duration(Duration::from_millis(1))
            .min_message_latency(Duration::ZERO)
            .max_message_latency(plan.latency)
            .tcp_capacity(4_096)
            .enable_random_order()
            .build();

        let names: Vec<String> = (1..=plan.shard_hosts())
            .map(|n| format!("node{n}"))
            .chain((1..=plan.learners).map(|n| format!("learner{n}")))
            .collect();
        let disks: Vec<Arc<Disk>> = (0..)
            .zip(&names)
            .map(|(n, name)| {
                Disk::mount(format!("/simulated/{name}"), plan.seed.wrapping_mul(31).wrapping_add(n))
                    .with_windows_rules(plan.seed % 3 == 2)
            })
            .collect();
        disks.iter().for_each(|disk| bugs::plant_in_disk(disk));
        let registry = Arc::new(NodeRegistry::default());
        let state = Arc::new(RunState::default());
        let recorder = Arc::new(Recorder::default());
        let store = SimulatedStore::default();
        for (index, name) in names.iter().enumerate() {
            let member = Member {
                name: name.clone(),
                seeds: names[..plan.nodes].to_vec(),
                is_alone: names.len() == 1,
                is_replica: index >= plan.shard_hosts(),
                ordinal: u32::try_from(index).ok().filter(|_| index < plan.shard_hosts()),
                has_probe: plan.self_running.is_some(),
                tuning: plan.node_settings.clone(),
                store: store.clone(),
            };
            let registry = registry.clone();
            let state = state.clone();
            sim.host(name.as_str(), move || {
                let mut member = member.clone();
                // The first node creates the cluster. If it loses its disk later, it joins like the others.
                if index == 0 && !state.is_ready.load(Ordering::SeqCst) {
                    member.seeds.clear();
                }
                member.run(registry.clone())
            });
        }
        names[plan.nodes..plan.shard_hosts()].iter().for_each(|name| sim.crash(name.as_str()));
        for n in 1..=plan.routers {
            let nodes = names[..plan.nodes].to_vec();
            sim.host(format!("router{n}"), move || host::run_router(nodes.clone()));
        }
        if matches!(Focus::of(plan.seed), Some(Focus::SlowCuts)) {
            for name in &names {
                sim.set_link_max_message_latency("router2", name.as_str(), SLOW_CUT_LATENCY);
            }
        }
        sim.client("clients", workload::run(plan.clone(), state.clone(), recorder.clone()));
        SimulatedCluster { sim, names, disks, nodes: registry, state, recorder, store }
    }

    /// Waits until the cluster runs and its collections exist.
    ///
    /// # Errors
    /// Returns the missing condition on timeout.
    pub fn start(&mut self) -> Result<(), String> {
        while !self.state.is_ready.load(Ordering::SeqCst) {
            conditions::step(&mut self.sim);
            if self.sim.elapsed() > START_TIMEOUT {
                return Err(format!("the cluster does not start: {}", self.state.unmet_condition.lock()));
            }
        }
        Ok(())
    }

    /// Checks the history of the clients, if the run was completed.
    pub fn check_history(&self, outcome: Result<(), String>) -> Result<checker::CheckSummary, String> {
        let history = self.recorder.history();
        match outcome.and_then(|()| checker::check(&history)) {
            Err(error) => Err(format!("{error}\nthe last failures:{}", last_failures(&history))),
            result => result,
        }
    }

    /// Returns a hash of the history, the disk operations, and the number of random draws and connections.
    pub fn trace(&self) -> u64 {
        let mut hash = Xxh3::new();
        let history = self.recorder.history();
        for call in &history.calls {
            hash.update(format!("{call:?}").as_bytes());
        }
        for operation in &history.operations {
            hash.update(format!("{operation:?}").as_bytes());
        }
        for disk in &self.disks {
            hash.update(format!("{:?}", disk.counts()).as_bytes());
        }
        hash.update(&system_calls::drawn().to_le_bytes());
        hash.update(&net::ends_created().to_le_bytes());
        hash.digest()
    }
}

fn last_failures(history: &History) -> String {
    let failures: Vec<String> = history.failures().map(|call| format!("\n  {call}")).collect();
    failures[failures.len().saturating_sub(8)..].concat()
}
