//! `flotilla plan`: estimates the hardware for a given number of vectors, records and queries.
//!
//! The command works offline. It calculates a worksheet ([`estimate`]) from rules of thumb and from measured values
//! ([`measurements`]) with their sources, and prints it as a table or JSON.

mod estimate;
mod measurements;

use clap::{Args, ValueEnum};
use serde_json::json;

use self::estimate::Estimate;
use crate::output::OutputFormat;
use crate::table::{Align, Table};

const GIB: f64 = (1_u64 << 30) as f64;

/// Vector quantization
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PlanQuantization {
    /// No quantization: searches use full vectors
    None,
    /// One byte per component, plus one-bit codes
    Scalar,
    /// One-bit codes; full vectors stay on disk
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
    /// Vector quantization [default: none for small, otherwise binary]
    #[arg(long, value_enum)]
    quantization: Option<PlanQuantization>,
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

impl Preset {
    fn workload(self) -> Workload {
        let (vectors, dims, qps, codes) = match self {
            Preset::Small => (100_000, 384, 50.0, PlanQuantization::None),
            Preset::Medium => (1_000_000, 768, 500.0, PlanQuantization::Binary),
            Preset::Large => (10_000_000, 768, 2_000.0, PlanQuantization::Binary),
        };
        let (p99_ms, record_bytes) = (10.0, measurements::RECORD.value as u64);
        Workload { vectors, dims, qps, p99_ms, records: vectors, record_bytes, m: 16, codes, replicas: 3 }
    }
}

impl PlanArgs {
    /// Prints the worksheet.
    pub fn run(self) -> anyhow::Result<()> {
        let workload = self.workload()?;
        let node =
            NodeSize { memory_gb: self.node_memory_gb, cpus: self.node_cpus, disk_gb: self.node_disk_gb };
        let estimate = estimate::calculate(&workload, &node);
        match self.output {
            OutputFormat::Table => print!("{}", table(&workload, &node, &estimate)),
            OutputFormat::Json => println!("{}", as_json(&workload, &node, &estimate)),
        }
        Ok(())
    }

    fn workload(&self) -> anyhow::Result<Workload> {
        let preset = self.preset.workload();
        let codes = self.quantization.unwrap_or(preset.codes);
        if self.preset != Preset::Small && codes == PlanQuantization::None {
            anyhow::bail!("--quantization none: the presets medium and large need scalar or binary");
        }
        let vectors = self.vectors.unwrap_or(if self.records.is_some() { 0 } else { preset.vectors });
        Ok(Workload {
            vectors,
            dims: self.dims.unwrap_or(preset.dims),
            qps: self.qps.unwrap_or(preset.qps),
            p99_ms: self.p99_ms.unwrap_or(preset.p99_ms),
            records: self.records.unwrap_or(vectors),
            record_bytes: self.record_bytes.unwrap_or(preset.record_bytes),
            m: self.m,
            codes,
            replicas: self.replicas,
        })
    }
}

fn gib(bytes: f64) -> String {
    format!("{:.2} GiB", bytes / GIB)
}

fn quantization_name(codes: PlanQuantization) -> &'static str {
    match codes {
        PlanQuantization::None => "none",
        PlanQuantization::Scalar => "scalar",
        PlanQuantization::Binary => "binary",
    }
}

fn table(workload: &Workload, node: &NodeSize, estimate: &Estimate) -> String {
    let mut table =
        Table::new(&[("item", Align::Left, 40), ("estimate", Align::Right, 16), ("source", Align::Left, 90)]);
    let mut row = |item: &str, value: String, source: String| table.row([item.to_owned(), value, source]);
    let vector_details = format!(
        "{} dimensions, M {}, quantization {}",
        workload.dims,
        workload.m,
        quantization_name(workload.codes)
    );
    row("vectors", workload.vectors.to_string(), vector_details);
    row("records", workload.records.to_string(), format!("{} bytes each on disk", workload.record_bytes));
    row(
        "memory per replica, formula",
        gib(estimate.memory_formula),
        "vectors × (M×2×4+16) + raw vectors".to_owned(),
    );
    row("memory per replica, rule of thumb", gib(estimate.memory_rule), "2.5 times the formula".to_owned());
    let source = &estimate.memory_source;
    row(
        "memory per replica, measured",
        gib(estimate.memory_measured),
        format!("{} bytes per vector of 384 dimensions: {}", source.value, source.file),
    );
    row("CPUs, rule of thumb", format!("{:.1}", estimate.cpus_rule), "100 queries/s per CPU".to_owned());
    let measured = format!(
        "{} queries/s per CPU, p99 {} ms: {}",
        measurements::QPS.value,
        workload.p99_ms,
        measurements::QPS.file
    );
    row("CPUs, measured", format!("{:.1}", estimate.cpus_measured), measured);
    row(
        "disk per replica",
        gib(estimate.disk),
        format!(
            "{} bytes per vector of 384 dimensions: {}",
            measurements::DISK.value,
            measurements::DISK.file
        ),
    );
    row("disk in total", gib(estimate.disk_all), format!("{} replicas", workload.replicas));
    let size =
        format!("{} GiB memory, {} CPUs and {} GiB disk each", node.memory_gb, node.cpus, node.disk_gb);
    row("shard nodes", estimate.nodes.to_string(), size);
    estimate.notes.iter().fold(table.render(), |text, note| format!("{text}  {note}\n"))
}

fn as_json(workload: &Workload, node: &NodeSize, estimate: &Estimate) -> serde_json::Value {
    let measurement = |measurement: &measurements::Measurement| json!({"value": measurement.value, "source": measurement.file});
    json!({
        "wanted": {
            "vectors": workload.vectors, "dims": workload.dims, "qps": workload.qps, "p99_ms": workload.p99_ms,
            "records": workload.records, "record_bytes": workload.record_bytes, "m": workload.m,
            "quantization": quantization_name(workload.codes), "replicas": workload.replicas,
        },
        "memory_bytes": {
            "formula": estimate.memory_formula, "rule": estimate.memory_rule, "measured": estimate.memory_measured,
            "measured_per_vector": measurement(&estimate.memory_source), "measured_dims": measurements::DIMS,
        },
        "cpus": {
            "rule": estimate.cpus_rule,
            "measured": estimate.cpus_measured.is_finite().then_some(estimate.cpus_measured),
            "measured_qps": measurement(&measurements::QPS),
        },
        "disk_bytes": {
            "copy": estimate.disk, "all": estimate.disk_all, "measured_per_vector": measurement(&measurements::DISK),
            "measured_per_record": measurement(&measurements::RECORD),
        },
        "nodes": {
            "count": estimate.nodes, "by": estimate.nodes_limited_by, "memory_gb": node.memory_gb, "cpus": node.cpus,
            "disk_gb": node.disk_gb,
        },
        "notes": estimate.notes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parsed;

    fn workload(arguments: &str) -> anyhow::Result<Workload> {
        let words: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
        parsed::<PlanArgs>(&words)?.workload()
    }

    const NODE: NodeSize = NodeSize { memory_gb: 16.0, cpus: 8.0, disk_gb: 100.0 };

    #[test]
    fn plan_shows_formula_rule_and_measurement() {
        let small = workload("--vectors 1000000 --dims 384").unwrap();
        let estimate = estimate::calculate(&small, &NODE);
        assert_eq!(estimate.memory_formula, 1e6 * (16.0 * 8.0 + 16.0) + 1e6 * 384.0 * 4.0);
        assert_eq!(estimate.memory_rule, estimate.memory_formula * 2.5);
        assert!((estimate.memory_measured - 1e6 * 1_668.783_44).abs() < 1.0);
        assert_eq!(estimate.cpus_rule, 0.5);
        let text = table(&small, &NODE, &estimate);
        for part in ["formula", "2.5 times", "benches/results/2026-11-21-engine-P.txt", "shard nodes"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let json = as_json(&small, &NODE, &estimate);
        assert_eq!(json["memory_bytes"]["measured_per_vector"]["value"], 1_668.783_44);
    }

    #[test]
    fn larger_presets_require_quantization() {
        let medium = estimate::calculate(&workload("--preset medium --replicas 1").unwrap(), &NODE);
        assert!(medium.memory_measured < 16.0 * GIB * 0.8, "{medium:?}");
        assert!(
            workload("--preset large --quantization none")
                .unwrap_err()
                .to_string()
                .contains("medium and large need")
        );
        assert!(workload("--preset large --quantization scalar").is_ok());
        let large = estimate::calculate(&workload("--preset large").unwrap(), &NODE);
        assert!(large.nodes > medium.nodes, "{} {}", large.nodes, medium.nodes);
    }

    #[test]
    fn node_count_covers_replicas_and_load() {
        let few = estimate::calculate(&workload("--vectors 10 --qps 1").unwrap(), &NODE);
        assert_eq!((few.nodes, few.nodes_limited_by), (3, "replicas"));
        let busy = estimate::calculate(&workload("--vectors 10 --qps 56000").unwrap(), &NODE);
        assert_eq!((busy.nodes, busy.nodes_limited_by), (101, "cpu"));
        assert!(estimate::calculate(&workload("--p99-ms 0.5").unwrap(), &NODE).cpus_measured.is_infinite());
    }

    #[test]
    fn records_without_vectors_use_only_disk() {
        let only = workload("--records 1000000 --record-bytes 400").unwrap();
        assert_eq!((only.vectors, only.records), (0, 1_000_000));
        let estimate = estimate::calculate(&only, &NODE);
        assert_eq!((estimate.memory_measured, estimate.disk, estimate.disk_all), (0.0, 4e8, 1.2e9));
        assert!(workload("--qps 0").is_err() && workload("--dims 70000").is_err());
    }
}
