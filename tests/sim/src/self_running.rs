//! Runs in which the cluster heals, balances and scales itself, in addition to ordinary faults.
//!
//! [`operations`] loses nodes and disks and changes the goals. In half of the runs, the [`operator`] manages
//! the shard nodes as the pods of a [`stateful_set`]. [`quorum`] checks each decision, and [`convergence`]
//! the final state.

mod convergence;
mod old_copy;
mod operations;
mod operator;
pub mod plan;
mod quorum;
mod stateful_set;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_model::placement::PlacementMap;
use flotilla_node::server::Node;
use flotilla_test_env::Disk;
use parking_lot::Mutex;
use turmoil::Sim;

use self::old_copy::OldCopy;
use self::plan::{Operation, SelfRunningPlan};
use self::quorum::QuorumOracle;
use self::stateful_set::StatefulSet;
use crate::fault_injector::FaultInjector;
use crate::host::NodeRegistry;
use crate::plan::Plan;
use crate::workload::RunState;

/// Timeout after the last fault until the cluster has reached its goals.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two checks of the final state.
const CONVERGENCE_INTERVAL: Duration = Duration::from_millis(100);

/// The decisions of the cluster and of the operator that a run counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisionKind {
    HealingMove,
    BalancingMove,
    VoterChange,
    MemberRemoval,
    PodRestart,
    PodRemoval,
}

impl DecisionKind {
    pub const ALL: [DecisionKind; 6] = [
        DecisionKind::HealingMove,
        DecisionKind::BalancingMove,
        DecisionKind::VoterChange,
        DecisionKind::MemberRemoval,
        DecisionKind::PodRestart,
        DecisionKind::PodRemoval,
    ];
}

/// The hosts of the members at one step of a run.
pub struct Hosts<'a, 'sim, 'run> {
    pub sim: &'a mut Sim<'sim>,
    pub injector: &'a mut FaultInjector<'run>,
    /// Time since the start of the storm.
    pub now: Duration,
}

/// The members of a run, by the index of their hosts.
#[derive(Clone, Copy)]
pub struct Members<'a> {
    pub names: &'a [String],
    pub disks: &'a [Arc<Disk>],
    pub registry: &'a NodeRegistry,
}

impl Members<'_> {
    /// Returns the running nodes.
    fn running(&self) -> BTreeMap<usize, Arc<Node>> {
        let index_of = |name: &str| self.names.iter().position(|other| other == name);
        let running = self.registry.running().into_iter();
        running.filter_map(|(name, _, node)| Some((index_of(&name)?, node))).collect()
    }

    /// Returns the newest placement map of all running nodes.
    fn map(&self) -> Option<Arc<PlacementMap>> {
        self.registry.running().iter().map(|(.., node)| node.map()).max_by_key(|map| map.epoch)
    }

    fn is_ready(&self, index: usize) -> bool {
        self.registry.passes_probe(&self.names[index])
    }
}

/// Carries out the operations of a plan, and checks the decisions that follow.
pub struct SelfRunning<'a> {
    plan: &'a Plan,
    members: Members<'a>,
    state: &'a RunState,
    /// The operations that have not started. Each waits for its time, and then for its precondition.
    pending: Vec<Operation>,
    set: Option<Arc<Mutex<StatefulSet>>>,
    /// When the killed operator restarts.
    operator_restart: Option<Duration>,
    old_copy: Option<OldCopy>,
    /// The host that has started from an old copy, until its node is ready.
    recovering: Option<usize>,
    /// The nodes that have lost their data for good, and the time of the last loss.
    lost: BTreeSet<NodeId>,
    lost_at: Option<Duration>,
    /// Whether partitions may have had fewer than three replicas. They then survive no loss.
    had_few_replicas: bool,
    oracle: QuorumOracle,
    operations: BTreeMap<String, u64>,
    next_convergence_check: Option<Duration>,
}

impl<'a> SelfRunning<'a> {
    /// Starts the operator, if the plan has one.
    pub fn new(
        plan: &'a Plan,
        own_plan: &SelfRunningPlan,
        members: Members<'a>,
        state: &'a RunState,
        sim: &mut Sim<'_>,
    ) -> SelfRunning<'a> {
        let set =
            own_plan.operator.clone().map(|spec| Arc::new(Mutex::new(StatefulSet::new(spec, plan.nodes))));
        if let Some(set) = set.clone() {
            let router = plan.routers;
            sim.host(operator::HOST, move || operator::run(router, set.clone()));
        }
        SelfRunning {
            plan,
            members,
            state,
            pending: own_plan.operations.clone(),
            set,
            operator_restart: None,
            old_copy: None,
            recovering: None,
            lost: BTreeSet::new(),
            lost_at: None,
            had_few_replicas: false,
            oracle: QuorumOracle::new(plan.node_settings.heartbeat()),
            operations: BTreeMap::new(),
            next_convergence_check: None,
        }
    }

    /// Checks the decisions of the last tick, and starts the operations that are due.
    ///
    /// # Errors
    /// Returns the violated invariant.
    pub fn step(&mut self, hosts: &mut Hosts<'_, '_, '_>) -> Result<(), String> {
        self.oracle.observe(&self.members.running(), hosts.injector, hosts.now)?;
        if let Some(set) = &self.set {
            set.lock().reconcile(hosts, self.members, &mut self.oracle)?;
        }
        self.continue_operations(hosts);
        if self.next_convergence_check.is_some_and(|due| due <= hosts.now) {
            self.next_convergence_check = Some(hosts.now + CONVERGENCE_INTERVAL);
            *self.state.missing_goal.lock() = self.check_goals(hosts.injector).err();
        }
        Ok(())
    }

    /// Whether an operation with several steps is running. The storm must not end during it.
    pub fn is_busy(&self) -> bool {
        self.old_copy.is_some()
    }

    /// Drops the operations that have not started, and begins to check the final state.
    pub fn end_operations(&mut self) {
        self.pending.clear();
        self.next_convergence_check = Some(Duration::ZERO);
        *self.state.missing_goal.lock() = Some("the final state is not checked yet".to_owned());
    }

    /// Returns the number of operations and of decisions, by kind.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.operations.clone().into_iter().chain(self.oracle.decisions().clone()).collect()
    }

    /// Returns the replication factor that the collection of the clients should have.
    fn replication_factor(&self) -> usize {
        self.state.replication_factor.load(Ordering::SeqCst) as usize
    }

    /// Returns the hosts of shard nodes that run, or will restart.
    fn shard_hosts(&self, injector: &FaultInjector<'_>) -> Vec<usize> {
        (0..self.plan.shard_hosts()).filter(|index| !injector.is_absent(*index)).collect()
    }
}
