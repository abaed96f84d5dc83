//! `flotilla plan`: estimates the hardware for a given number of vectors, records and queries.
//!
//! The command works offline. It calculates a worksheet ([`estimate`]) from rules of thumb and from measured
//! values ([`measurements`]), which [`index_costs`] scales to the workload, and prints it as a table or JSON
//! ([`worksheet`]).

mod estimate;
mod index_costs;
mod measurements;
mod storage_costs;
mod worksheet;

use clap::{Args, ValueEnum};

use self::worksheet::{as_json, table};
use crate::output::{self, OutputFormat};

/// Vector quantization
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PlanQuantization {
    /// No quantization: a graph with full vectors
    None,
    /// A graph with codes for up to 200,000 vectors, and clusters for more
    Scalar,
    /// Clusters of one-bit codes; full vectors stay on disk
    Binary,
}

/// Predefined cluster sizes
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Preset {
    /// 100,000 vectors of 384 dimensions, 50 queries per second
    Small,
    /// 1,000,000 vectors of 768 dimensions, 500 queries per second; with quantization
    Medium,
    /// 10,000,000 vectors of 768 dimensions, 2,000 queries per second; with quantization
    Large,
}

/// Arguments of `flotilla plan`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla plan --preset medium
  flotilla plan --vectors 5000000 --dims 1024 --qps 800 --p99-ms 20
  flotilla plan --vectors 1000000000 --dims 768 --p99-ms 50 --node-disk-gb 2000
  flotilla plan --records 50000000 --record-bytes 400 --output json")]
pub struct PlanArgs {
    /// Start from this size; other options override its values
    #[arg(long, value_enum, default_value = "small")]
    preset: Preset,
    /// Number of vectors
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=1_000_000_000_000))]
    vectors: Option<u64>,
    /// Dimensions of each vector
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    dims: Option<u64>,
    /// Searches per second
    #[arg(long, value_parser = positive)]
    qps: Option<f64>,
    /// Target latency (99th percentile)
    #[arg(long, value_name = "MS", value_parser = positive)]
    p99_ms: Option<f64>,
    /// Number of records [default: number of vectors]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=1_000_000_000_000))]
    records: Option<u64>,
    /// Disk space per record without vectors [default: measured value]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(..=1_048_576))]
    record_bytes: Option<u64>,
    /// Links per graph vertex (M)
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(2..=512))]
    m: u64,
    /// Vector quantization
    #[arg(long, value_enum, default_value = "scalar")]
    quantization: PlanQuantization,
    /// Replicas per partition
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=5))]
    replicas: u64,
    /// Memory per node in GiB
    #[arg(long, default_value_t = 16.0, value_parser = positive)]
    node_memory_gb: f64,
    /// CPUs per node
    #[arg(long, default_value_t = 8.0, value_parser = positive)]
    node_cpus: f64,
    /// Disk space per node in GiB
    #[arg(long, default_value_t = 100.0, value_parser = positive)]
    node_disk_gb: f64,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

/// The planned workload.
#[derive(Clone, Debug, PartialEq)]
struct Workload {
    vectors: u64,
    dims: u64,
    qps: f64,
    p99_ms: f64,
    records: u64,
    record_bytes: u64,
    m: u64,
    codes: PlanQuantization,
    replicas: u64,
}

/// Hardware of one node.
#[derive(Clone, Copy, Debug, PartialEq)]
struct NodeSize {
    memory_gb: f64,
    cpus: f64,
    disk_gb: f64,
}

fn positive(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    let is_valid = number.is_finite() && number > 0.0 && number <= 1e12;
    if is_valid { Ok(number) } else { Err(format!("must be above 0 and at most 1e12, got {text}")) }
}

impl PlanArgs {
    /// Prints the worksheet.
    pub fn run(self) -> anyhow::Result<()> {
        let workload = self.workload()?;
        let node = self.node();
        let estimate = estimate::calculate(&workload, &node);
        let text = table(&workload, &node, &estimate);
        output::print_lines(self.output, &text, &as_json(&workload, &node, &estimate))
    }

    fn node(&self) -> NodeSize {
        NodeSize { memory_gb: self.node_memory_gb, cpus: self.node_cpus, disk_gb: self.node_disk_gb }
    }

    fn workload(&self) -> anyhow::Result<Workload> {
        let (vectors, dims, qps) = match self.preset {
            Preset::Small => (100_000, 384, 50.0),
            Preset::Medium => (1_000_000, 768, 500.0),
            Preset::Large => (10_000_000, 768, 2_000.0),
        };
        if self.preset != Preset::Small && self.quantization == PlanQuantization::None {
            anyhow::bail!("--quantization none: the presets medium and large need scalar or binary");
        }
        let vectors = self.vectors.unwrap_or(if self.records.is_some() { 0 } else { vectors });
        Ok(Workload {
            vectors,
            dims: self.dims.unwrap_or(dims),
            qps: self.qps.unwrap_or(qps),
            p99_ms: self.p99_ms.unwrap_or(10.0),
            records: self.records.unwrap_or(vectors),
            record_bytes: self.record_bytes.unwrap_or(measurements::RECORD.value as u64),
            m: self.m,
            codes: self.quantization,
            replicas: self.replicas,
        })
    }
}

#[cfg(test)]
mod tests;
