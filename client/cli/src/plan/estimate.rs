//! Calculates the hardware estimate from the workload. Pure functions.
//!
//! The memory estimate has three values: the formula `vectors × (M×2×4+16)` for the graph plus the raw
//! vectors, the rule of thumb of 2.5 times the formula, and a measured value. The number of nodes uses the
//! measured value. The CPU estimate has two values: the rule of thumb of 100 queries per second per CPU, and
//! a measured value at a load that meets the target latency. The number of nodes uses the latter.

use flotilla_model::limits::PARTITIONS_MAX;

use super::index_costs::{GRAPH_VECTORS_MAX, IndexCosts};
use super::measurements::{self, CLUSTER_RUNS};
use super::{NodeSize, Workload};

/// Memory factor of the rule of thumb.
const MEMORY_FACTOR: f64 = 2.5;
/// Queries per second per CPU, by the rule of thumb.
const QPS_PER_CPU: f64 = 100.0;
/// Maximum planned utilization of CPUs, memory and disks. Above it, more nodes are needed.
const CPU_UTILIZATION_MAX: f64 = 0.7;
const STORAGE_UTILIZATION_MAX: f64 = 0.8;
/// Ratio of the 99th percentile to the mean latency, for exponentially distributed latencies.
const P99_OVER_MEAN: f64 = 4.6;
/// The limit of a router in the chart.
pub const ROUTER_CPUS: f64 = 2.0;
pub const GIB: f64 = (1_u64 << 30) as f64;

/// The estimate. Sizes are in bytes per replica unless stated otherwise.
#[derive(Clone, Debug, PartialEq)]
pub struct Estimate {
    /// Memory for vectors and graph, by the formula.
    pub memory_formula: f64,
    /// Memory by the rule of thumb.
    pub memory_rule: f64,
    /// Memory by the costs of the index.
    pub memory_measured: f64,
    /// Number of partitions.
    pub partitions: u64,
    /// Costs of each partition.
    pub costs: IndexCosts,
    /// CPUs by the rule of thumb.
    pub cpus_rule: f64,
    /// Measured CPUs at a load that meets the target latency; infinite if no load does.
    pub cpus_measured: f64,
    /// Disk space per replica.
    pub disk: f64,
    /// Disk space of all replicas.
    pub disk_all: f64,
    /// The voting replicas, and the learners that the searches need.
    pub copies: u64,
    /// Number of shard nodes.
    pub nodes: u64,
    /// How many of them only add searches, and can be read replicas.
    pub read_replicas: u64,
    /// Number of routers, with a spare one.
    pub routers: u64,
    /// The resource that determines the number of nodes: memory, disk, cpu, latency or replicas.
    pub nodes_limited_by: &'static str,
    /// Additional remarks.
    pub notes: Vec<String>,
}

impl Estimate {
    /// Returns the CPU time of a search in all partitions together, in milliseconds.
    pub fn search_cpu_ms(&self) -> f64 {
        search_us(&self.costs) * self.partitions as f64 / 1_000.0
    }
}

/// Returns the CPU time of a search in one partition. The figure of a graph is for the index alone.
fn search_us(costs: &IndexCosts) -> f64 {
    costs.search_cpu_us.value.max(measurements::SERVED_SEARCH.value)
}

/// Returns the plan with the fewest nodes that meets the target latency, if one does.
pub fn calculate(workload: &Workload, node: &NodeSize) -> Estimate {
    let rank = |estimate: &Estimate| (estimate.cpus_measured.is_infinite(), estimate.nodes);
    let others = (2..=partitions_max(workload)).map(|fan_out| with_fan_out(workload, node, fan_out));
    others.fold(with_fan_out(workload, node, 1), |best, other| std::cmp::min_by_key(best, other, rank))
}

/// Plans searches that use one core on each of `fan_out` nodes. More nodes respond sooner, but work more.
fn with_fan_out(workload: &Workload, node: &NodeSize, fan_out: u64) -> Estimate {
    let vectors = workload.vectors as f64;
    let raw = vectors * workload.dims as f64 * 4.0;
    let memory_formula = raw + vectors * (workload.m as f64 * 2.0 * 4.0 + 16.0);
    let partitions = partitions_min(workload).max(fan_out);
    let costs = IndexCosts::new(workload, partitions);
    let memory_measured = vectors * costs.memory_bytes.value;
    let disk = vectors * costs.disk_bytes.value + workload.records as f64 * workload.record_bytes as f64;
    let replicas = workload.replicas as f64;
    let mut estimate = Estimate {
        memory_formula,
        memory_rule: memory_formula * MEMORY_FACTOR,
        memory_measured,
        partitions,
        costs,
        cpus_rule: workload.qps / QPS_PER_CPU,
        cpus_measured: cpus(workload, partitions, fan_out),
        disk,
        disk_all: disk * replicas,
        copies: workload.replicas,
        nodes: 0,
        read_replicas: 0,
        routers: 0,
        nodes_limited_by: "",
        notes: Vec::new(),
    };
    // Each node also needs memory for the process. One node may fail, and the others must hold all data.
    let memory_each =
        (node.memory_gb * GIB * STORAGE_UTILIZATION_MAX - measurements::BASE_BYTES as f64).max(1.0);
    // If no load meets the target latency, the nodes must at least keep up with the searches.
    let cpus_for_searches = if estimate.cpus_measured.is_finite() {
        estimate.cpus_measured
    } else {
        workload.qps * estimate.search_cpu_ms() / 1_000.0 / CPU_UTILIZATION_MAX
    };
    let nodes_by_resource = [
        ("memory", (memory_measured * replicas / memory_each).ceil()),
        ("disk", (estimate.disk_all / (node.disk_gb * GIB * STORAGE_UTILIZATION_MAX)).ceil()),
        ("cpu", (cpus_for_searches / node.cpus).ceil()),
        ("latency", fan_out as f64),
    ];
    let limit = nodes_by_resource
        .iter()
        .fold(("replicas", replicas - 1.0), |max, resource| if resource.1 > max.1 { *resource } else { max });
    estimate.nodes_limited_by = limit.0;
    estimate.nodes = limit.1.max(0.0) as u64 + 1;
    // Each further node is a whole copy if the data fits on one.
    let nodes_per_copy = (nodes_by_resource[0].1.max(nodes_by_resource[1].1) / replicas).ceil().max(1.0);
    if limit.0 == "cpu" && nodes_per_copy == 1.0 {
        estimate.read_replicas = estimate.nodes.saturating_sub(workload.replicas);
    }
    if limit.0 == "cpu" {
        estimate.copies = estimate.copies.max(estimate.nodes / nodes_per_copy as u64);
        estimate.disk_all = disk * estimate.copies as f64;
    }
    let calls = workload.qps * nodes_per_copy.max(fan_out as f64);
    let router_cpus = calls * measurements::ROUTED_SEARCH.value / 1e6 / CPU_UTILIZATION_MAX;
    estimate.routers = (router_cpus / ROUTER_CPUS).ceil() as u64 + 1;
    estimate.notes = notes(workload, &estimate);
    estimate
}

fn partitions_max(workload: &Workload) -> u64 {
    if workload.has_clusters() {
        (workload.vectors / GRAPH_VECTORS_MAX).clamp(1, u64::from(PARTITIONS_MAX))
    } else {
        1
    }
}

/// If possible, no partition is larger than the largest measured one.
fn partitions_min(workload: &Workload) -> u64 {
    let [.., largest] = CLUSTER_RUNS;
    workload.vectors.div_ceil(largest.vectors / largest.partitions).clamp(1, partitions_max(workload))
}

fn cpus(workload: &Workload, partitions: u64, fan_out: u64) -> f64 {
    let search_s = search_us(&IndexCosts::new(workload, partitions)) / 1e6;
    let latency_s = search_s * partitions.div_ceil(fan_out) as f64;
    let utilization =
        (1.0 - P99_OVER_MEAN * latency_s / (workload.p99_ms / 1_000.0)).min(CPU_UTILIZATION_MAX);
    if utilization > 0.0 { workload.qps * search_s * partitions as f64 / utilization } else { f64::INFINITY }
}

fn notes(workload: &Workload, estimate: &Estimate) -> Vec<String> {
    let mut notes = vec![match estimate.nodes_limited_by {
        "replicas" => "nodes: one per replica".to_owned(),
        resource => format!("nodes: determined by {resource}, plus one spare node"),
    }];
    if workload.has_clusters() {
        notes.push(
            "clusters: full vectors stay on disk; the latency assumes that they are cached or on a fast SSD"
                .to_owned(),
        );
    }
    let [.., largest] = CLUSTER_RUNS;
    if workload.vectors > largest.vectors {
        notes
            .push(format!("this plan is an extrapolation: no run had more than {} vectors", largest.vectors));
    }
    if estimate.cpus_measured.is_infinite() {
        notes.push(format!("a p99 of {} ms is not achievable with these vectors", workload.p99_ms));
    }
    notes
}
