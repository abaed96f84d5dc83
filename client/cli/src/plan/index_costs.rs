//! Scales the measured costs of an index to the size of a workload, and records how reliable each result is.

use super::measurements::{self, CLUSTER_RUNS, ClusterRun, Measurement};
use super::{PlanQuantization, Workload};

/// Largest collection for which the server builds a graph by default.
pub const GRAPH_VECTORS_MAX: u64 = 200_000;

/// The origin of a figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// A run with the same number of vectors and dimensions.
    Measured,
    /// Scaled from a run of another size.
    Extrapolated,
}

impl Basis {
    pub fn name(self) -> &'static str {
        match self {
            Basis::Measured => "measured",
            Basis::Extrapolated => "extrapolated",
        }
    }
}

/// A cost, with the run that it is scaled from.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Figure {
    pub value: f64,
    pub basis: Basis,
    /// Number of vectors of the run.
    pub vectors: u64,
    /// Dimensions of the run.
    pub dims: u64,
    /// Results file of the run.
    pub file: &'static str,
}

/// The costs of one partition.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct IndexCosts {
    /// Memory per vector in bytes.
    pub memory_bytes: Figure,
    /// Disk space per vector in bytes.
    pub disk_bytes: Figure,
    /// CPU time per search in microseconds.
    pub search_cpu_us: Figure,
    /// KiB read per search; `None` for a graph, which is in memory.
    pub search_read_kib: Option<Figure>,
    /// CPU time to load and index a vector, in microseconds; `None` for a graph.
    pub load_cpu_us: Option<Figure>,
}

impl Workload {
    /// Whether the server indexes the vectors with clusters instead of a graph.
    pub(super) fn has_clusters(&self) -> bool {
        match self.codes {
            PlanQuantization::None => false,
            PlanQuantization::Scalar => self.vectors > GRAPH_VECTORS_MAX,
            PlanQuantization::Binary => true,
        }
    }
}

impl IndexCosts {
    /// Returns the costs of each partition if the workload has this number of them.
    pub fn new(workload: &Workload, partitions: u64) -> IndexCosts {
        if workload.has_clusters() { clusters(workload, partitions) } else { graph(workload) }
    }
}

fn graph(workload: &Workload) -> IndexCosts {
    let is_plain = workload.codes == PlanQuantization::None;
    let memory = if is_plain { measurements::PLAIN_GRAPH_MEMORY } else { measurements::GRAPH_MEMORY };
    let search = Measurement { value: 1e6 / measurements::GRAPH_QPS.value, ..measurements::GRAPH_QPS };
    // Disk space and searches were measured only with codes.
    let has_codes = workload.codes == PlanQuantization::Scalar;
    IndexCosts {
        memory_bytes: graph_figure(workload, memory, true),
        disk_bytes: graph_figure(workload, measurements::GRAPH_DISK, has_codes),
        search_cpu_us: graph_figure(workload, search, has_codes),
        search_read_kib: None,
        load_cpu_us: None,
    }
}

fn graph_figure(workload: &Workload, measurement: Measurement, has_same_codes: bool) -> Figure {
    let is_measured = has_same_codes
        && workload.vectors == measurements::GRAPH_VECTORS
        && workload.dims == measurements::GRAPH_DIMS
        && workload.m == measurements::GRAPH_M;
    Figure {
        value: measurement.value * (workload.dims as f64 / measurements::GRAPH_DIMS as f64),
        basis: if is_measured { Basis::Measured } else { Basis::Extrapolated },
        vectors: measurements::GRAPH_VECTORS,
        dims: measurements::GRAPH_DIMS,
        file: measurement.file,
    }
}

fn clusters(workload: &Workload, partitions: u64) -> IndexCosts {
    // The run with the smallest ratio to the workload.
    let [smallest, larger @ ..] = CLUSTER_RUNS;
    let run = larger.into_iter().fold(smallest, |run, next| {
        if workload.vectors < (run.vectors * next.vectors).isqrt() { run } else { next }
    });
    let is_same_size = workload.vectors == run.vectors && workload.dims == run.dims;
    let searched = |value| {
        cluster_figure(&run, value / run.partitions as f64, is_same_size && partitions == run.partitions)
    };
    let dims_factor = (workload.dims as f64 / run.dims as f64).powf(measurements::DIMS_EXPONENT);
    let partition_vectors = workload.vectors.div_ceil(partitions).max(GRAPH_VECTORS_MAX);
    let size_factor =
        (partition_vectors as f64 / (run.vectors / run.partitions) as f64).powf(measurements::SIZE_EXPONENT);
    let disk_bytes =
        run.disk_bytes + disk_layout(workload.dims, 4) - disk_layout(run.dims, run.component_bytes);
    // The runs are older than the second code of each vector in the lists.
    let with_copy = |bytes| cluster_figure(&run, bytes + workload.dims.max(128) as f64 / 8.0 + 16.0, false);
    IndexCosts {
        memory_bytes: with_copy(run.memory_bytes * memory_layout(workload.dims) / memory_layout(run.dims)),
        disk_bytes: with_copy(disk_bytes),
        search_cpu_us: searched(run.search_cpu_us * dims_factor * size_factor),
        search_read_kib: Some(searched(run.search_read_kib * dims_factor)),
        load_cpu_us: Some(cluster_figure(
            &run,
            run.load_cpu_us * workload.dims as f64 / run.dims as f64,
            is_same_size,
        )),
    }
}

fn cluster_figure(run: &ClusterRun, value: f64, is_like_run: bool) -> Figure {
    let basis = if is_like_run { Basis::Measured } else { Basis::Extrapolated };
    Figure { value, basis, vectors: run.vectors, dims: run.dims, file: run.file }
}

/// Returns the bytes in memory per vector: a code of one bit per dimension, and a constant for the key and
/// the lists.
fn memory_layout(dims: u64) -> f64 {
    dims as f64 / 8.0 + 100.0
}

/// Returns the bytes on disk per vector: the full vector, its code in two lists, its share of the centroids,
/// and the key.
fn disk_layout(dims: u64, component_bytes: u64) -> f64 {
    let dims = dims as f64;
    component_bytes as f64 * dims + 2.0 * (dims / 8.0 + 20.0) + dims / 32.0 + 40.0
}
