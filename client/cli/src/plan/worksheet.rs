//! Formats an estimate as a table or as JSON. Each figure names its basis and its source.

use serde_json::json;

use super::estimate::{Estimate, GIB, ROUTER_CPUS};
use super::index_costs::Figure;
use super::storage_costs::{self, StorageCosts};
use super::{NodeSize, Workload, measurements};
use crate::output::value_name;
use crate::table::{Align, Table};

pub fn gib(bytes: f64) -> String {
    format!("{:.2} GiB", bytes / GIB)
}

pub fn index_name(workload: &Workload) -> &'static str {
    if workload.has_clusters() { "clusters" } else { "graph" }
}

/// The rows of the table: item, estimate and source.
struct Worksheet(Table);

impl Worksheet {
    fn row(&mut self, item: &str, value: String, source: &str) {
        self.0.row([item.to_owned(), value, source.to_owned()]);
    }

    /// Adds a value that depends on `figure`. `detail` describes the figure itself.
    fn figure_row(&mut self, item: &str, value: String, detail: &str, figure: &Figure) {
        let source = format!("{detail}; from {} × {}", figure.vectors, figure.dims);
        self.row(&format!("{item}, {}", figure.basis.name()), value, &source);
    }

    fn add_memory(&mut self, workload: &Workload, estimate: &Estimate) {
        // Both rules describe a graph and its vectors in memory.
        let item = if workload.has_clusters() { "memory of a graph instead" } else { "memory per replica" };
        let formula = "vectors × (M×2×4+16) + raw vectors";
        self.row(&format!("{item}, formula"), gib(estimate.memory_formula), formula);
        self.row(&format!("{item}, rule of thumb"), gib(estimate.memory_rule), "2.5 times the formula");
        let figure = &estimate.costs.memory_bytes;
        let base_mib = measurements::BASE_BYTES >> 20;
        let detail = format!("{:.0} bytes per vector, without {base_mib} MiB per node", figure.value);
        self.figure_row("memory per replica", gib(estimate.memory_measured), &detail, figure);
    }

    fn add_work(&mut self, workload: &Workload, estimate: &Estimate) {
        self.row("CPUs, rule of thumb", format!("{:.1}", estimate.cpus_rule), "100 queries/s per CPU");
        let detail = format!("{:.2} CPU ms per search, p99 {} ms", estimate.search_cpu_ms(), workload.p99_ms);
        let cpus = format!("{:.1}", estimate.cpus_measured);
        self.figure_row("CPUs", cpus, &detail, &estimate.costs.search_cpu_us);
        if let Some(figure) = &estimate.costs.search_read_kib {
            let kib = figure.value * estimate.partitions as f64;
            let detail = format!("{:.0} MiB/s without a cache", kib * workload.qps / 1_024.0);
            self.figure_row("read per search", format!("{kib:.0} KiB"), &detail, figure);
        }
        if let Some(figure) = &estimate.costs.load_cpu_us {
            let hours = format!("{:.2} CPU hours", figure.value * workload.vectors as f64 / 3_600e6);
            self.figure_row("load per replica", hours, &format!("{:.0} µs per vector", figure.value), figure);
        }
    }
}

pub fn table(workload: &Workload, node: &NodeSize, estimate: &Estimate) -> String {
    let columns = [("item", Align::Left, 40), ("estimate", Align::Right, 24), ("source", Align::Left, 90)];
    let mut sheet = Worksheet(Table::new(&columns));
    let quantization = value_name(&workload.codes);
    let details = format!("{} dimensions, M {}, quantization {quantization}", workload.dims, workload.m);
    sheet.row("vectors", workload.vectors.to_string(), &details);
    let record_size = format!("{} bytes each on disk", workload.record_bytes);
    sheet.row("records", workload.records.to_string(), &record_size);
    let partitions = crate::output::counted(estimate.partitions, "partition");
    sheet.row("index", index_name(workload).to_owned(), &partitions);
    sheet.add_memory(workload, estimate);
    sheet.add_work(workload, estimate);
    let disk = &estimate.costs.disk_bytes;
    let detail = format!("{:.0} bytes per vector, and the records", disk.value);
    sheet.figure_row("disk per replica", gib(estimate.disk), &detail, disk);
    sheet.row("disk in total", gib(estimate.disk_all), &format!("{} replicas", estimate.copies));
    let costs = StorageCosts::of(workload, estimate);
    let detail = format!("${} per GiB of SSD", storage_costs::DISK_PRICE);
    sheet.row("storage per month, on disks", format!("${:.2}", costs.on_disks), &detail);
    let detail = format!(
        "${} per GiB, {:.0} % of it cached on each replica; ${:.3} per 1,000 cold searches",
        storage_costs::OBJECT_PRICE,
        100.0 * storage_costs::CACHED_SHARE,
        1_000.0 * costs.cold_search
    );
    sheet.row("storage per month, with objects", format!("${:.2}", costs.with_objects), &detail);
    let size =
        format!("{} GiB memory, {} CPUs and {} GiB disk each", node.memory_gb, node.cpus, node.disk_gb);
    sheet.row("shard nodes", estimate.nodes.to_string(), &size);
    if estimate.read_replicas > 0 {
        sheet.row(
            "of these, possible read replicas",
            estimate.read_replicas.to_string(),
            "they only add searches",
        );
    }
    let routed = measurements::ROUTED_SEARCH;
    let detail = format!("{ROUTER_CPUS} CPUs each; {} µs per search and node, measured", routed.value);
    sheet.row("routers", estimate.routers.to_string(), &detail);

    let figures = [estimate.costs.memory_bytes, estimate.costs.search_cpu_us, *disk];
    let files: std::collections::BTreeSet<&str> =
        figures.iter().map(|figure| figure.file).chain([routed.file]).collect();
    let sources = files.iter().map(|file| format!("measurements: {file}"));
    let notes = estimate.notes.iter().cloned().chain(sources);
    notes.fold(sheet.0.render(), |text, note| format!("{text}  {note}\n"))
}

fn figure_json(figure: Figure) -> serde_json::Value {
    json!({
        "value": figure.value, "basis": figure.basis.name(), "source": figure.file,
        "source_vectors": figure.vectors, "source_dims": figure.dims,
    })
}

pub fn as_json(workload: &Workload, node: &NodeSize, estimate: &Estimate) -> serde_json::Value {
    let costs = estimate.costs;
    let StorageCosts { on_disks, with_objects, cold_search } = StorageCosts::of(workload, estimate);
    json!({
        "wanted": {
            "vectors": workload.vectors, "dims": workload.dims, "qps": workload.qps, "p99_ms": workload.p99_ms,
            "records": workload.records, "record_bytes": workload.record_bytes, "m": workload.m,
            "quantization": value_name(&workload.codes), "replicas": workload.replicas,
        },
        "index": {
            "kind": index_name(workload), "partitions": estimate.partitions,
            "read_kib_per_search_and_partition": costs.search_read_kib.map(figure_json),
            "load_cpu_us_per_vector": costs.load_cpu_us.map(figure_json),
        },
        "memory_bytes": {
            "formula": estimate.memory_formula, "rule": estimate.memory_rule, "measured": estimate.memory_measured,
            "measured_per_vector": figure_json(costs.memory_bytes),
        },
        "cpus": {
            "rule": estimate.cpus_rule,
            "measured": estimate.cpus_measured.is_finite().then_some(estimate.cpus_measured),
            "us_per_search_and_partition": figure_json(costs.search_cpu_us),
        },
        "disk_bytes": {
            "copy": estimate.disk, "all": estimate.disk_all, "measured_per_vector": figure_json(costs.disk_bytes),
            "measured_per_record": {"value": measurements::RECORD.value, "source": measurements::RECORD.file},
        },
        "storage_usd": {"month_on_disks": on_disks, "month_with_objects": with_objects, "cold_search": cold_search},
        "nodes": {
            "count": estimate.nodes, "by": estimate.nodes_limited_by, "memory_gb": node.memory_gb, "cpus": node.cpus,
            "disk_gb": node.disk_gb, "read_replicas": estimate.read_replicas, "routers": estimate.routers,
        },
        "notes": estimate.notes,
    })
}
