//! Crash points of moves. In a cluster without other faults and with few writes, a replica moves to another
//! node, or a collection grows and slots move. The power of one node is cut exactly at its N-th persist step
//! since the start of the move. A persist step is a sync of a file or a folder, without which no data is
//! durable.
//!
//! [`SurvivingData`] defines which data of the interrupted step survives. In all cases the node sends nothing
//! after the cut. After its restart the same checks apply as after a fault storm. In addition, the move must
//! complete without leftovers. An operator requests the move again if no node had accepted it.
//!
//! Until the cut, all runs of a scenario are identical. A run without a cut therefore reveals the number of
//! steps of each node, and which nodes take part. [`sweep`] then cuts each of these nodes at each step.

pub mod sweep;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::ValueEnum;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_model::placement::PlacementMap;
use flotilla_node::meta::plan::slot_moves;
use flotilla_node::server::Node;
use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_test_env::{Disk, PowerCut};
use flotilla_tests::checker;
use flotilla_tests::history::Recorder;
use turmoil::Sim;

use crate::bugs::PlantedBug;
use crate::cluster::{CALLS_AFTER_FAULTS, RECOVERY_TIMEOUT, SimulatedCluster};
use crate::fault_injector::FaultInjector;
use crate::host::NodeRegistry;
use crate::invariants::InvariantChecker;
use crate::plan::Plan;
use crate::workload::{AdminRequest, COLLECTION, RunState};
use crate::{bugs, conditions, net};

/// Candidate seeds. The sweep uses the first one under which giver, taker and leader of the meta group are
/// three different nodes. The behavior of a seed changes with the product.
pub const SEEDS: std::ops::Range<u64> = 118..138;
/// The default seed of a single crash point.
pub const SEED: u64 = SEEDS.start;
/// Duration of the writes before the move, so that sealed and growing data exist.
const WARM_UP: Duration = Duration::from_secs(2);
/// Interval of the checks for the end of the move, in milliseconds.
const CHECK_INTERVAL_MS: u128 = 20;
/// Duration of the power cut at even and at odd steps. The node returns before or after other nodes take over
/// its leaderships.
const POWER_OFF: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(1_500)];

/// The kind of move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Moves the replica that leads a partition to a node without one
    Move,
    /// Moves slots of a partition to a new one
    Slots,
}

/// The settings of a run, without the crash point.
#[derive(Clone, Copy, Debug)]
pub struct ScenarioRun {
    /// The kind of move.
    pub scenario: Scenario,
    pub seed: u64,
    /// The planted bug, if any.
    pub bug: Option<PlantedBug>,
}

impl ScenarioRun {
    /// Returns the command line arguments that repeat this run, with or without a crash point.
    pub fn arguments(&self, point: Option<&CrashPoint>) -> Vec<String> {
        let scenario = self.scenario.to_possible_value();
        let scenario = scenario.as_ref().map_or("", |value| value.get_name());
        let mut args = format!("--crash-points {scenario} --seed {}", self.seed);
        if let Some(bug) = self.bug {
            args += &format!(" --bug {}", bug.name);
        }
        args += &point.map_or_else(|| " --at 0".to_owned(), |point| format!(" {point}"));
        args.split_whitespace().map(str::to_owned).collect()
    }

    /// Returns the command that repeats this run.
    pub fn command(&self, point: Option<&CrashPoint>) -> String {
        format!("cargo sim {}", self.arguments(point).join(" "))
    }
}

/// Which data of the interrupted step survives the power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SurvivingData {
    /// No data of the step survives
    Nothing,
    /// Blocks and names of the step, and of all other unsynced data, survive at random
    Some,
    /// All data of the step survives
    All,
}

/// The point at which the power is cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrashPoint {
    pub node: String,
    /// The persist step since the start of the move, from 1.
    pub at: u64,
    pub keeps: SurvivingData,
}

impl fmt::Display for CrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keeps = self.keeps.to_possible_value();
        let keeps = keeps.as_ref().map_or("", |value| value.get_name());
        write!(f, "--node {} --at {} --keeps {keeps}", self.node, self.at)
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct CrashPointReport {
    /// The statistics of the checks, or a description of the error.
    pub verdict: Result<checker::CheckSummary, String>,
    pub details: RunDetails,
    /// A hash that is equal for two runs of the same crash point.
    pub trace: u64,
    /// Simulated time.
    pub simulated: Duration,
}

/// Details of a run. [`sweep`] parses their printed form.
#[derive(Clone, Debug, Default)]
pub struct RunDetails {
    /// Number of times that an operator requested the move.
    requests: usize,
    /// Time from the restart of the cut node, or from the start of the move, until all checks passed.
    healed: Duration,
    /// Time from the start of the move to the power cut, and the path that was being synced.
    cut: Option<(Duration, String)>,
    /// In runs without a cut: the role of each node, its name, and its number of steps until the end of the
    /// move.
    steps: Vec<(&'static str, String, u64)>,
}

impl fmt::Display for RunDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "requests {} healed {:.1}", self.requests, self.healed.as_secs_f64())?;
        if let Some((after, path)) = &self.cut {
            write!(f, " after {:.3} cut {path}", after.as_secs_f64())?;
        }
        self.steps.iter().try_for_each(|(role, node, steps)| write!(f, " steps {role} {node} {steps}"))
    }
}

/// Runs a scenario with or without a power cut. May be called only once per process, because it sets global
/// state.
pub fn run(setting: &ScenarioRun, point: Option<&CrashPoint>) -> CrashPointReport {
    let ScenarioRun { scenario, seed, bug } = *setting;
    bugs::activate(bug);
    let plan = Plan::without_faults(seed, if scenario == Scenario::Move { 4 } else { 3 });
    let mut cluster = SimulatedCluster::new(&plan);
    let mut details = RunDetails::default();
    let outcome = cluster.start().and_then(|()| {
        let SimulatedCluster { sim, names, disks, nodes: registry, state, recorder, .. } = &mut cluster;
        let fault_injector = FaultInjector::new(&plan, names, disks, registry, state);
        let victim = point.map(|point| Victim::of(point, names)).transpose()?;
        let invariant_checker = InvariantChecker::default();
        let healthy_since = (sim.elapsed(), 0);
        let is_powered_off = false;
        let details = &mut details;
        let crash_point_run = CrashPointRun {
            scenario,
            names,
            disks,
            registry,
            state,
            recorder,
            fault_injector,
            invariant_checker,
            victim,
            healthy_since,
            is_powered_off,
            details,
        };
        crash_point_run.run(sim)
    });
    let verdict = cluster.check_history(outcome);
    CrashPointReport { verdict, details, trace: cluster.trace(), simulated: cluster.sim.elapsed() }
}

/// The node that loses power.
#[derive(Clone, Copy)]
struct Victim<'a> {
    member: usize,
    point: &'a CrashPoint,
}

impl Victim<'_> {
    fn of<'a>(point: &'a CrashPoint, names: &[String]) -> Result<Victim<'a>, String> {
        let position = names.iter().position(|name| *name == point.node);
        let member = position.ok_or_else(|| format!("there is no {}, only {names:?}", point.node))?;
        Ok(Victim { member, point })
    }
}

/// The requested move, and the nodes with a role in it.
#[derive(Clone, Debug)]
struct MoveGoal {
    goal: Goal,
    giver: String,
    /// For slots, the taker is known only after the new partition exists.
    taker: Option<String>,
    meta: String,
}

/// A run in progress.
struct CrashPointRun<'a> {
    scenario: Scenario,
    names: &'a [String],
    disks: &'a [Arc<Disk>],
    registry: &'a NodeRegistry,
    state: &'a RunState,
    recorder: &'a Recorder,
    fault_injector: FaultInjector<'a>,
    invariant_checker: InvariantChecker,
    victim: Option<Victim<'a>>,
    /// The time since which the cluster has no fault, and the number of acknowledged calls at that time.
    healthy_since: (Duration, usize),
    /// Whether the node is still without power. Later exits of the node do not extend the time limit.
    is_powered_off: bool,
    details: &'a mut RunDetails,
}

impl CrashPointRun<'_> {
    fn run(mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        let move_goal = self.warm_up(sim)?;
        let start_time = sim.elapsed();
        tracing::info!(elapsed = ?start_time, ?move_goal, "the move starts");
        let before: Vec<u64> = self.sync_counts();
        if let Some(Victim { member, point }) = self.victim {
            self.disks[member].stop_at_sync(point.at, point.keeps == SurvivingData::All);
            net::silence_with(&self.names[member], &self.disks[member]);
        }
        self.healthy_since = (start_time, self.acknowledged());
        self.request_move(&move_goal);
        loop {
            self.tick(sim, start_time)?;
            if sim.elapsed().as_millis().is_multiple_of(CHECK_INTERVAL_MS) && self.is_complete(&move_goal) {
                break;
            }
        }
        tracing::info!(elapsed = ?sim.elapsed(), "the move is complete");
        let steps: Vec<u64> =
            self.sync_counts().iter().zip(before).map(|(now, before)| now - before).collect();
        match (self.victim, &self.details.cut) {
            (Some(Victim { member, point }), None) => {
                let node = &point.node;
                let steps = steps[member];
                let step = point.at;
                return Err(format!(
                    "no power cut: the move completed after {steps} steps of {node}, before step {step}"
                ));
            }
            (None, _) => self.details.steps = self.steps(&move_goal, &steps)?,
            _ => {}
        }
        while !self.state.is_done.load(Ordering::SeqCst) {
            self.tick(sim, start_time)?;
            if self.acknowledged() >= self.healthy_since.1 + CALLS_AFTER_FAULTS {
                self.state.must_stop_clients.store(true, Ordering::SeqCst);
            }
        }
        self.unfinished_work(&move_goal)
            .map_or(Ok(()), |reason| Err(format!("the completed state changed again: {reason}")))
    }

    /// Waits until the clients have written data and each group has a leader.
    fn warm_up(&mut self, sim: &mut Sim<'_>) -> Result<MoveGoal, String> {
        let start = sim.elapsed();
        loop {
            self.tick(sim, start)?;
            if sim.elapsed() - start >= WARM_UP {
                match self.move_goal() {
                    Ok(move_goal) => return Ok(move_goal),
                    Err(reason) => *self.state.unmet_condition.lock() = reason,
                }
            }
        }
    }

    /// Simulates one tick. Cuts the power when the crash point is reached, and restores it later.
    fn tick(&mut self, sim: &mut Sim<'_>, start_time: Duration) -> Result<(), String> {
        let now = sim.elapsed();
        self.fault_injector.step(sim, now);
        conditions::step(sim);
        if let Some(Victim { member, point }) = self.victim {
            let disk = &self.disks[member];
            if let Some(path) = disk.stopped_at() {
                let path = path.strip_prefix(disk.root()).unwrap_or(&path).display().to_string();
                tracing::info!(elapsed = ?now, path, "the power is cut");
                self.details.cut = Some((now - start_time, path));
                let cut = if point.keeps == SurvivingData::Some { PowerCut::Torn } else { PowerCut::Clean };
                self.fault_injector.cut_power(sim, now, member, cut, POWER_OFF[(point.at % 2) as usize]);
                self.is_powered_off = true;
            }
            if self.is_powered_off && !self.fault_injector.is_down(member) {
                self.healthy_since = (now, self.acknowledged());
                self.is_powered_off = false;
            }
        }
        self.invariant_checker.check(self.registry, |name| self.fault_injector.has_disk_errors(name))?;
        self.details.healed = now.saturating_sub(self.healthy_since.0);
        if self.details.healed > RECOVERY_TIMEOUT && !self.is_powered_off {
            return Err(format!(
                "not healed within {RECOVERY_TIMEOUT:?}: {}",
                self.state.unmet_condition.lock()
            ));
        }
        Ok(())
    }

    /// Returns whether the move and its cleanup are complete. Requests the move again if no node has accepted
    /// it.
    fn is_complete(&mut self, move_goal: &MoveGoal) -> bool {
        let Some(reason) = self.unfinished_work(move_goal) else { return true };
        let is_idle =
            self.state.admin_requests.lock().is_empty() && !self.state.is_planning.load(Ordering::SeqCst);
        let nodes = self.registry.running();
        let is_running = nodes.iter().any(|(_, _, node)| node.moves().iter().any(|m| !m.has_ended()));
        let is_reached = newest_map(&nodes).is_some_and(|map| is_reached(&move_goal.goal, &map));
        if is_idle && !is_running && !is_reached {
            tracing::info!(reason, "the move is requested again");
            self.request_move(move_goal);
        }
        *self.state.unmet_condition.lock() = reason;
        false
    }

    fn request_move(&mut self, move_goal: &MoveGoal) {
        self.state.admin_requests.lock().push(AdminRequest::Plan(move_goal.goal.clone()));
        self.details.requests += 1;
    }

    /// Returns the first difference from the final state, if any.
    fn unfinished_work(&self, move_goal: &MoveGoal) -> Option<String> {
        let nodes = self.registry.running();
        let Some(map) = newest_map(&nodes).filter(|_| nodes.len() == self.names.len()) else {
            return Some(format!("only {} nodes are running", nodes.len()));
        };
        if !is_reached(&move_goal.goal, &map) {
            return Some("the placement map has not reached the goal".to_owned());
        }
        nodes.iter().find_map(|(name, _, node)| {
            self.unfinished_work_of_node(name, node, &map).map(|reason| format!("{name}: {reason}"))
        })
    }

    fn unfinished_work_of_node(&self, name: &str, node: &Node, map: &PlacementMap) -> Option<String> {
        if node.map().epoch != map.epoch {
            return Some(format!("has the map of epoch {}, not {}", node.map().epoch, map.epoch));
        }
        if let Some(running) = node.moves().iter().find(|m| !m.has_ended()) {
            return Some(format!("move {} is {:?}: {}", running.id, running.state, running.note));
        }
        if let Some(reason) = node.differences_from_map().into_iter().next() {
            return Some(reason);
        }
        let member = self.names.iter().position(|other| other == name)?;
        let folder = node.data_dir().join("partitions");
        let is_expected = |path: &Path| {
            let partition_folder = path.strip_prefix(&folder).ok().and_then(|inside| inside.iter().next());
            let Some(partition_folder) = partition_folder.and_then(|name| name.to_str()) else { return true };
            let partition = partition_folder.parse().ok().and_then(|id| map.partition(PartitionId(id)));
            partition
                .is_some_and(|(_, partition)| partition.replica_nodes().any(|holder| holder == node.id()))
        };
        let leftover = self.disks[member].files().into_iter().find(|path| !is_expected(path));
        leftover.map(|path| format!("{} was not deleted", path.display()))
    }

    /// Returns the move, or the missing condition for its start.
    fn move_goal(&self) -> Result<MoveGoal, String> {
        let nodes = self.registry.running();
        let map = newest_map(&nodes).ok_or("no node is running")?;
        let collection = map.collection(COLLECTION).ok_or("the collection does not exist")?;
        let partition = collection.partitions.first().ok_or("there is no partition")?;
        let (giver, from) = leader(&nodes, partition.id)?;
        let (meta, _) = leader(&nodes, META_GROUP)?;
        if self.scenario == Scenario::Slots {
            let goal =
                Goal::AddPartitions(v1::AddPartitions { collection: COLLECTION.to_owned(), partitions: 2 });
            return Ok(MoveGoal { goal, giver, taker: None, meta });
        }
        let spare = nodes.iter().find(|(_, _, node)| !partition.replicas.contains(&node.id()));
        let (taker, _, to) = spare.ok_or("each node has a replica")?;
        let goal = v1::MoveReplica { partition: partition.id.0, from: from.0, to: to.id().0 };
        Ok(MoveGoal { goal: Goal::MoveReplica(goal), giver, taker: Some(taker.to_string()), meta })
    }

    /// Returns the number of steps of each node with a role in the move.
    fn steps(
        &self,
        move_goal: &MoveGoal,
        step_counts: &[u64],
    ) -> Result<Vec<(&'static str, String, u64)>, String> {
        let taker = match &move_goal.taker {
            Some(taker) => taker.clone(),
            None => {
                let nodes = self.registry.running();
                let map = newest_map(&nodes).ok_or("no node is running")?;
                let new_partition =
                    map.collection(COLLECTION).and_then(|collection| collection.partitions.get(1));
                leader(&nodes, new_partition.ok_or("there is no new partition")?.id)?.0
            }
        };
        let roles = [("giver", &move_goal.giver), ("taker", &taker), ("meta", &move_goal.meta)];
        let steps = |(role, name): (&'static str, &String)| {
            let member = self.names.iter().position(|other| other == name)?;
            Some((role, name.clone(), step_counts[member]))
        };
        Ok(roles.into_iter().filter_map(steps).collect())
    }

    fn sync_counts(&self) -> Vec<u64> {
        self.disks.iter().map(|disk| disk.counts().syncs).collect()
    }

    fn acknowledged(&self) -> usize {
        self.recorder.update(|history| history.acknowledged())
    }
}

/// Running nodes, as [`NodeRegistry::running`] returns them.
type RunningNodes = [(Arc<str>, u64, Arc<Node>)];

fn newest_map(nodes: &RunningNodes) -> Option<Arc<PlacementMap>> {
    nodes.iter().map(|(_, _, node)| node.map()).max_by_key(|map| map.epoch)
}

/// Returns the node that holds the leader lease of a group.
fn leader(nodes: &RunningNodes, group: PartitionId) -> Result<(String, NodeId), String> {
    let leader = nodes.iter().find(|(_, _, node)| node.groups_led_with_lease().contains(&group));
    leader
        .map(|(name, _, node)| (name.to_string(), node.id()))
        .ok_or_else(|| format!("no node holds the lease of group {group}"))
}

/// Returns whether the map shows the result of the move.
fn is_reached(goal: &Goal, map: &PlacementMap) -> bool {
    match goal {
        Goal::MoveReplica(v1::MoveReplica { partition, from, to }) => {
            map.partition(PartitionId(*partition)).is_some_and(|(_, partition)| {
                let holds = |node: u64| partition.replicas.contains(&NodeId(node));
                partition.change.is_none() && holds(*to) && !holds(*from)
            })
        }
        Goal::AddPartitions(v1::AddPartitions { collection, partitions }) => {
            map.collection(collection).is_some_and(|collection| {
                collection.partitions.len() == *partitions as usize
                    && collection.slot_move.is_none()
                    && slot_moves(collection).is_empty()
            })
        }
        _ => false,
    }
}
