//! Recommends a number of shard nodes, from the load reports of the nodes. The leader of the meta group calls
//! this.
//!
//! The functions are pure: one observation of the cluster with its time is the input, a [`ScaleDecision`] the
//! output. This module starts and stops no nodes; `flotilla operator` applies the number. It also provides
//! the limits, and the loads from Prometheus.
//!
//! - **Scale out** when memory, disk or CPU would exceed its threshold on that number of nodes, when the
//!   remaining nodes could not hold the data of a failed one, when a node would hold too many replicas, or
//!   when searches are slow or reads queue. There are always at least as many nodes as replicas of one
//!   partition. The condition must hold for minutes ([`Options::up_after`]); then all missing nodes are
//!   requested at once.
//! - **Scale in** by one node when CPU usage is low and none of the conditions above would hold with one node
//!   less, even if another one failed. This requires that all nodes answer, and that no moves and no bulk
//!   load are running. The condition must hold for tens of minutes ([`Options::down_after`]).
//! - **A bulk load** does not predict later load: CPU, latency and queues are ignored while it runs. Memory
//!   and disk still count.
//! - **Missing or stale metrics** keep the present number, and restart both waiting times.
//!
//! The calculation assumes that the load is spread evenly over the nodes; the rebalancer and the
//! [learners](crate::learners) are responsible for that.
//! A new leader starts without history, so its first decisions take longer.

#[cfg(test)]
mod tests;

use std::time::Duration;

use flotilla_model::limits::NODES_MAX;
use flotilla_proto::v1;
use smart_default::SmartDefault;

/// Thresholds of the recommendation.
#[derive(Clone, Copy, Debug, PartialEq, SmartDefault)]
pub struct Options {
    /// How long a shortage must last before more nodes are recommended (default 3 min).
    #[default(Duration::from_secs(180))]
    pub up_after: Duration,
    /// How long low load must last before fewer nodes are recommended (default 30 min).
    #[default(Duration::from_secs(1_800))]
    pub down_after: Duration,
    /// CPU usage above which more nodes are recommended (0 to 1, default 0.7).
    #[default(0.7)]
    pub cpu_up: f64,
    /// CPU usage below which fewer nodes are recommended (0 to 1, default 0.3).
    #[default(0.3)]
    pub cpu_down: f64,
    /// Memory usage above which more nodes are recommended (0 to 1, default 0.8).
    #[default(0.8)]
    pub memory_up: f64,
    /// Disk usage above which more nodes are recommended (0 to 1, default 0.8).
    #[default(0.8)]
    pub disk_up: f64,
    /// Maximum memory and disk usage after the failure of one node (0 to 1, default 0.9).
    #[default(0.9)]
    pub usage_after_failure_max: f64,
    /// Maximum p99 latency of searches on a node (default 50 ms).
    #[default(Duration::from_millis(50))]
    pub p99: Duration,
    /// Maximum number of queued reads on a node (default 100).
    #[default(100)]
    pub queue: u64,
    /// Growth in records per second that counts as a bulk load (default 5,000).
    #[default(5_000)]
    pub bulk_per_second: u64,
    /// Maximum number of voting replicas per node (default 64).
    #[default(64)]
    pub replicas_max: u64,
    /// Minimum number of nodes (default 1).
    #[default(1)]
    pub nodes_min: u32,
    /// Maximum number of nodes (default 100).
    #[default(100)]
    pub nodes_max: u32,
}

/// Load report of a shard node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadReport {
    /// Memory in use, in bytes.
    pub memory_used: u64,
    /// Memory limit in bytes; 0 if unknown.
    pub memory_limit: u64,
    /// Disk space in use, in bytes.
    pub disk_used: u64,
    /// Disk size in bytes; 0 if unknown.
    pub disk_whole: u64,
    /// CPU usage in cores.
    pub cpu_used: f64,
    /// Available cores; 0 if unknown.
    pub cpus: f64,
    /// Recent p99 latency of searches; `None` without recent searches.
    pub p99: Option<Duration>,
    /// Number of queued reads.
    pub queued: u64,
}

impl From<&v1::ShardLoad> for LoadReport {
    fn from(load: &v1::ShardLoad) -> LoadReport {
        LoadReport {
            memory_used: load.memory_used_bytes,
            memory_limit: load.memory_limit_bytes,
            disk_used: load.disk_used_bytes,
            disk_whole: load.disk_bytes,
            cpu_used: finite_or_zero(load.cpu_used),
            cpus: finite_or_zero(load.cpus),
            p99: Duration::try_from_secs_f64(load.search_p99_seconds).ok().filter(|p99| !p99.is_zero()),
            queued: load.reads_waiting,
        }
    }
}

fn finite_or_zero(value: f64) -> f64 {
    if value.is_finite() { value.max(0.0) } else { 0.0 }
}

/// Size and load of the cluster at one time: the input of a recommendation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterObservation {
    /// Time of the observation, since any fixed moment.
    pub at: Duration,
    /// Number of shard nodes that are members and not draining.
    pub members: u32,
    /// Load reports of the nodes that answered.
    pub figures: Vec<LoadReport>,
    /// Number of records in all partitions, without replicas.
    pub records: u64,
    /// Number of vectors that wait for their index.
    pub waiting_vectors: u64,
    /// Number of voting replicas of all partitions.
    pub replicas: u64,
    /// Largest number of replicas of one partition.
    pub replicas_per_partition_max: u32,
    /// Whether moves of replicas or slots are queued or running.
    pub is_moving: bool,
    /// The minimum and the maximum number of nodes of an operator. They replace those of the options.
    pub limits: Option<(u32, u32)>,
    /// Why the monitoring system of the operator has no usable loads.
    pub metrics_error: Option<String>,
}

/// The condition that determines the number of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaleReason {
    /// The present number of members is sufficient.
    Members,
    /// Memory usage.
    Memory,
    /// Disk usage.
    Disk,
    /// CPU usage.
    Cpu,
    /// Search latency.
    Latency,
    /// Queued reads.
    Queue,
    /// Number of replicas per partition or per node.
    Replicas,
    /// The configured minimum.
    Minimum,
    /// Low CPU usage, which permits one node less.
    LowLoad,
}

/// A condition that blocks scaling in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaleInBlocker {
    /// A bulk load, or its indexing, is running.
    BulkLoad,
    /// Moves of replicas or slots are queued or running.
    Moves,
    /// A node does not answer. It may return or be replaced.
    UnreachableNode,
    /// The metrics of the operator are missing or stale.
    Metrics,
}

/// The recommended number of shard nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScaleDecision {
    /// Number of shard nodes that the cluster should have.
    pub nodes: u32,
    /// Determining condition.
    pub reason: ScaleReason,
    /// Explanation for operators.
    pub note: String,
    /// Condition that blocks scaling in, if any.
    pub scale_in_blocker: Option<ScaleInBlocker>,
}

impl ScaleReason {
    /// Name in metrics and in the status API.
    pub fn word(self) -> &'static str {
        match self {
            ScaleReason::Members => "unchanged",
            ScaleReason::Memory => "memory",
            ScaleReason::Disk => "disk",
            ScaleReason::Cpu => "cpu",
            ScaleReason::Latency => "p99",
            ScaleReason::Queue => "queue",
            ScaleReason::Replicas => "replicas",
            ScaleReason::Minimum => "minimum",
            ScaleReason::LowLoad => "low_load",
        }
    }
}

impl ScaleInBlocker {
    /// Name in the status API.
    pub fn word(self) -> &'static str {
        match self {
            ScaleInBlocker::BulkLoad => "bulk",
            ScaleInBlocker::Moves => "moves",
            ScaleInBlocker::UnreachableNode => "unreachable",
            ScaleInBlocker::Metrics => "metrics",
        }
    }
}

/// Reason and explanation why a number of nodes is too small.
type Shortage = (ScaleReason, String);

/// Updates the recommendation with each observation: see the module.
#[derive(Debug)]
pub struct Autoscaler {
    options: Options,
    history: Option<AutoscalerHistory>,
}

#[derive(Debug)]
struct AutoscalerHistory {
    at: Duration,
    members: u32,
    records: u64,
    decision: ScaleDecision,
    /// Since when more nodes are needed, and the smallest number needed during that time.
    shortage_since: Option<(Duration, u32)>,
    /// Since when fewer nodes are sufficient.
    low_load_since: Option<Duration>,
}

impl Autoscaler {
    /// Returns an autoscaler without history.
    pub fn new(options: Options) -> Autoscaler {
        Autoscaler { options, history: None }
    }

    /// Adds an observation and returns the new recommendation.
    pub fn observe(&mut self, observation: &ClusterObservation) -> ScaleDecision {
        let history = self.history.take();
        if let Some(error) = &observation.metrics_error {
            let note = format!("the load is unknown: {error}");
            return ScaleDecision {
                note,
                scale_in_blocker: Some(ScaleInBlocker::Metrics),
                ..keep_members(observation.members)
            };
        }
        let (nodes_min, nodes_max) =
            observation.limits.unwrap_or((self.options.nodes_min, self.options.nodes_max));
        let options = Options { nodes_min, nodes_max, ..self.options };
        let mut history = history.unwrap_or_else(|| AutoscalerHistory::of(observation));
        history.adopt_members(observation, options.up_after);
        if history.decision.nodes > nodes_max.max(observation.members) {
            // The maximum was lowered before the recommended nodes joined.
            history.decision = keep_members(observation.members);
        }
        let is_bulk = history.is_bulk(observation, &options);
        let assessment = Assessment { observation, options: &options, is_bulk };
        history.decision.scale_in_blocker = assessment.scale_in_blocker();
        history.scale_out(&assessment);
        history.scale_in(&assessment);
        history.at = observation.at;
        history.records = observation.records;
        let decision = history.decision.clone();
        self.history = Some(history);
        decision
    }
}

impl AutoscalerHistory {
    fn of(observation: &ClusterObservation) -> AutoscalerHistory {
        let members = observation.members;
        AutoscalerHistory {
            at: observation.at,
            members,
            records: observation.records,
            decision: keep_members(members),
            shortage_since: None,
            low_load_since: None,
        }
    }

    /// Adopts a number of nodes that changed independently of the recommendation. Drops the history after a
    /// gap of `gap_max`.
    fn adopt_members(&mut self, observation: &ClusterObservation, gap_max: Duration) {
        let former = self.members;
        let current = observation.members;
        let wanted = self.decision.nodes;
        let is_expected = (former < current && current <= wanted) || (former > current && current >= wanted);
        if former != current && !is_expected {
            self.decision = keep_members(current);
            self.shortage_since = None;
            self.low_load_since = None;
        }
        if observation.at.saturating_sub(self.at) > gap_max {
            self.shortage_since = None;
            self.low_load_since = None;
        }
        self.members = current;
    }

    fn is_bulk(&self, observation: &ClusterObservation, options: &Options) -> bool {
        let elapsed = observation.at.saturating_sub(self.at).as_secs_f64();
        let added = observation.records.saturating_sub(self.records) as f64;
        let rate = if elapsed > 0.0 { added / elapsed } else { 0.0 };
        let backlog_max = options.bulk_per_second.saturating_mul(60);
        rate >= options.bulk_per_second as f64 || observation.waiting_vectors >= backlog_max
    }

    fn scale_out(&mut self, assessment: &Assessment<'_>) {
        let needed = assessment.needed(self.decision.nodes);
        if needed <= self.decision.nodes {
            self.shortage_since = None;
            return;
        }
        let (since, needed_min) = self.shortage_since.unwrap_or((assessment.observation.at, needed));
        let needed_min = needed_min.min(needed);
        self.shortage_since = Some((since, needed_min));
        let shortage = assessment.shortage(self.decision.nodes).or_else(|| assessment.overload());
        if let Some((reason, note)) = shortage
            && assessment.observation.at.saturating_sub(since) >= assessment.options.up_after
        {
            self.decide(needed_min, reason, note);
        }
    }

    fn scale_in(&mut self, assessment: &Assessment<'_>) {
        let fewer = self.decision.nodes.saturating_sub(1);
        let Some(note) = assessment.scale_in_reason(fewer).filter(|_| self.decision.nodes >= self.members)
        else {
            self.low_load_since = None;
            return;
        };
        let since = *self.low_load_since.get_or_insert(assessment.observation.at);
        if assessment.observation.at.saturating_sub(since) >= assessment.options.down_after {
            self.decide(fewer, ScaleReason::LowLoad, note);
        }
    }

    fn decide(&mut self, nodes: u32, reason: ScaleReason, note: String) {
        let scale_in_blocker = self.decision.scale_in_blocker;
        self.decision = ScaleDecision { nodes, reason, note, scale_in_blocker };
        self.shortage_since = None;
        self.low_load_since = None;
    }
}

fn keep_members(members: u32) -> ScaleDecision {
    let note = match members {
        1 => "no reason to change the only shard node".to_owned(),
        _ => format!("no reason to change the {members} shard nodes"),
    };
    ScaleDecision { nodes: members, reason: ScaleReason::Members, note, scale_in_blocker: None }
}

/// An observation with the thresholds.
struct Assessment<'a> {
    observation: &'a ClusterObservation,
    options: &'a Options,
    is_bulk: bool,
}

impl Assessment<'_> {
    fn scale_in_blocker(&self) -> Option<ScaleInBlocker> {
        if self.is_bulk {
            return Some(ScaleInBlocker::BulkLoad);
        }
        if self.observation.is_moving {
            return Some(ScaleInBlocker::Moves);
        }
        ((self.observation.figures.len() as u64) < u64::from(self.observation.members))
            .then_some(ScaleInBlocker::UnreachableNode)
    }

    fn nodes_max(&self) -> u32 {
        self.options.nodes_max.min(u32::try_from(NODES_MAX).unwrap_or(u32::MAX))
    }

    /// Number of nodes needed, at least `wanted`. Latency and queues do not predict a number: they add at
    /// most one node to the present members.
    fn needed(&self, wanted: u32) -> u32 {
        let enough = (wanted..=self.nodes_max()).find(|nodes| self.shortage(*nodes).is_none());
        let enough = enough.unwrap_or(self.nodes_max()).max(wanted);
        let with_overload =
            self.overload().map_or(0, |_| self.observation.members.saturating_add(1).min(self.nodes_max()));
        enough.max(with_overload)
    }

    /// Returns the shortage that this number of nodes would have, if any.
    fn shortage(&self, nodes: u32) -> Option<Shortage> {
        let Options { memory_up, disk_up, cpu_up, nodes_min, replicas_max, .. } = *self.options;
        if nodes < nodes_min.min(self.nodes_max()) {
            return Some((ScaleReason::Minimum, format!("autoscale.nodes_min is {nodes_min}")));
        }
        if nodes < self.observation.replicas_per_partition_max.max(1) {
            let note = format!(
                "a partition has {} replicas, and each needs its own node",
                self.observation.replicas_per_partition_max
            );
            return Some((ScaleReason::Replicas, note));
        }
        if self.observation.replicas > u64::from(nodes).saturating_mul(replicas_max) {
            let each = self.observation.replicas.div_ceil(u64::from(nodes.max(1)));
            return Some((
                ScaleReason::Replicas,
                format!("{each} replicas per node on {nodes} nodes, above {replicas_max}"),
            ));
        }
        let shortage = self
            .too_full(ScaleReason::Memory, memory_up, nodes)
            .or_else(|| self.too_full(ScaleReason::Disk, disk_up, nodes));
        shortage.or_else(|| {
            let usage =
                self.usage(ScaleReason::Cpu, nodes).filter(|usage| *usage > cpu_up && !self.is_bulk)?;
            Some((
                ScaleReason::Cpu,
                format!("CPU usage is {} on {nodes} nodes, above {}", percent(usage), percent(cpu_up)),
            ))
        })
    }

    fn too_full(&self, resource: ScaleReason, threshold: f64, nodes: u32) -> Option<Shortage> {
        let usage = self.usage(resource, nodes)?;
        let name = resource.word();
        if usage > threshold {
            return Some((
                resource,
                format!("{name} {} full on {nodes} nodes, above {}", percent(usage), percent(threshold)),
            ));
        }
        // With fewer nodes than replicas, a lost replica cannot be rebuilt on another node.
        let remaining = nodes.saturating_sub(1);
        let usage = self
            .usage(resource, remaining)
            .filter(|_| remaining >= self.observation.replicas_per_partition_max.max(1))?;
        let limit = self.options.usage_after_failure_max;
        (usage > limit).then(|| {
            let note = format!(
                "{name} {} full if one of {nodes} nodes failed, above {}",
                percent(usage),
                percent(limit)
            );
            (resource, note)
        })
    }

    /// Returns a shortage that does not predict a number of nodes: high latency or queued reads.
    fn overload(&self) -> Option<Shortage> {
        if self.is_bulk {
            return None;
        }
        let p99 = self.p99();
        if p99 > self.options.p99 {
            let note = format!(
                "p99 latency of searches is {} ms, above {} ms",
                p99.as_millis(),
                self.options.p99.as_millis()
            );
            return Some((ScaleReason::Latency, note));
        }
        let queued = self.queued();
        (queued > self.options.queue).then(|| {
            (ScaleReason::Queue, format!("{queued} reads wait on a node, above {}", self.options.queue))
        })
    }

    /// Returns the explanation why `nodes`, fewer than now, are sufficient; `None` if they are not.
    fn scale_in_reason(&self, nodes: u32) -> Option<String> {
        let Options { cpu_up, cpu_down, p99, queue, .. } = *self.options;
        if nodes == 0 || self.scale_in_blocker().is_some() || self.shortage(nodes).is_some() {
            return None;
        }
        let usage = self.usage(ScaleReason::Cpu, nodes.saturating_add(1))?;
        let usage_after_failure = if nodes > 1 { self.usage(ScaleReason::Cpu, nodes - 1)? } else { 0.0 };
        let is_calm = usage < cpu_down
            && usage_after_failure <= cpu_up
            && self.p99() <= p99 / 2
            && self.queued() <= queue / 2;
        is_calm.then(|| {
            format!("CPU usage is {} on {} nodes, below {}", percent(usage), nodes + 1, percent(cpu_down))
        })
    }

    fn p99(&self) -> Duration {
        self.observation.figures.iter().filter_map(|node| node.p99).max().unwrap_or_default()
    }

    fn queued(&self) -> u64 {
        self.observation.figures.iter().map(|node| node.queued).max().unwrap_or(0)
    }

    /// Usage of a resource if the load were spread over `nodes` nodes (1.0 = full); `None` if unknown.
    fn usage(&self, resource: ScaleReason, nodes: u32) -> Option<f64> {
        let reports = self.observation.figures.iter().map(|node| match resource {
            ScaleReason::Memory => (node.memory_used as f64, node.memory_limit as f64),
            ScaleReason::Disk => (node.disk_used as f64, node.disk_whole as f64),
            _ => (node.cpu_used, node.cpus),
        });
        let reports = reports.filter(|(_, capacity)| *capacity > 0.0);
        let (used, capacity) = reports.fold((0.0, 0.0), |sum, node| (sum.0 + node.0, sum.1 + node.1));
        let capacity_per_node = capacity / self.observation.figures.len().max(1) as f64;
        (capacity > 0.0 && nodes > 0).then(|| used / (capacity_per_node * f64::from(nodes)))
    }
}

fn percent(usage: f64) -> String {
    format!("{:.0} %", usage * 100.0)
}
