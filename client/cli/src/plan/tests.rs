//! Tests of `flotilla plan`, and of the page that shows its output.

use super::index_costs::Basis;
use super::*;
use crate::tests::parsed;

fn workload(arguments: &str) -> anyhow::Result<Workload> {
    let words: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
    parsed::<PlanArgs>(&words)?.workload()
}

const NODE: NodeSize = NodeSize { memory_gb: 16.0, cpus: 8.0, disk_gb: 100.0 };

#[test]
fn plan_shows_formula_rule_and_measurement() {
    let small = workload("--vectors 1000000 --dims 384 --quantization none").unwrap();
    let estimate = estimate::calculate(&small, &NODE);
    assert_eq!(estimate.memory_formula, 1e6 * (16.0 * 8.0 + 16.0) + 1e6 * 384.0 * 4.0);
    assert_eq!(estimate.memory_rule, estimate.memory_formula * 2.5);
    assert!((estimate.memory_measured - 1e6 * 1_668.783_44).abs() < 1.0);
    assert_eq!(estimate.cpus_rule, 0.5);
    let text = table(&small, &NODE, &estimate);
    for part in ["formula", "2.5 times", "benches/results/plan-engine.txt", "shard nodes"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let json = as_json(&small, &NODE, &estimate);
    let per_vector = &json["memory_bytes"]["measured_per_vector"];
    assert_eq!((&per_vector["value"], &per_vector["basis"]), (&1_668.783_44.into(), &"extrapolated".into()));
}

#[test]
fn larger_presets_require_quantization() {
    let medium = estimate::calculate(&workload("--preset medium --replicas 1").unwrap(), &NODE);
    assert!(medium.memory_measured < 16.0 * f64::from(1 << 30) * 0.8, "{medium:?}");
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
    assert_eq!((busy.nodes, busy.nodes_limited_by), (11, "cpu"));
    assert_eq!([few.disk_all, busy.disk_all], [3.0 * few.disk, 11.0 * busy.disk]);
    assert_eq!([few, busy].map(|estimate| (estimate.read_replicas, estimate.routers)), [(0, 2), (8, 16)]);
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

#[test]
fn only_the_sizes_of_runs_are_not_extrapolated() {
    let bases = |arguments: &str| {
        let costs = estimate::calculate(&workload(arguments).unwrap(), &NODE).costs;
        [costs.memory_bytes.basis, costs.disk_bytes.basis, costs.search_cpu_us.basis]
    };
    assert_eq!(bases("--preset small"), [Basis::Measured; 3]);
    for run in measurements::CLUSTER_RUNS {
        let arguments = format!("--vectors {} --dims {} --p99-ms 1000", run.vectors, run.dims);
        assert_eq!(bases(&arguments), [Basis::Extrapolated, Basis::Extrapolated, Basis::Measured]);
        let estimate = estimate::calculate(&workload(&arguments).unwrap(), &NODE);
        let bytes = run.memory_bytes + (run.dims / 8 + 16) as f64;
        assert_eq!(estimate.memory_measured.round(), (bytes * run.vectors as f64).round());
    }
    for arguments in ["--dims 768", "--m 32", "--vectors 1000000 --dims 384", "--vectors 1000000000"] {
        assert_eq!(bases(arguments), [Basis::Extrapolated; 3], "{arguments}");
    }
}

#[test]
fn nodes_keep_up_with_searches_of_many_partitions() {
    for p99_ms in [0.01, 1_000.0] {
        let node = "--node-memory-gb 100000 --node-disk-gb 100000";
        let arguments = format!("--vectors 1000000000 --qps 1000 --p99-ms {p99_ms} {node}");
        let args = plan_args(&arguments);
        let estimate = estimate::calculate(&args.workload().unwrap(), &args.node());
        assert_eq!((estimate.partitions, estimate.nodes_limited_by), (40, "cpu"));
        assert!(estimate.nodes as f64 * 8.0 > estimate.search_cpu_ms(), "{estimate:?}");
    }
    let largest = estimate::calculate(&workload("--vectors 1000000000000 --dims 65536").unwrap(), &NODE);
    assert_eq!(largest.partitions, 256);
}

#[test]
fn low_latency_needs_more_nodes_because_a_search_uses_one_core_of_each() {
    let args =
        plan_args("--vectors 1000000000 --qps 1 --p99-ms 100 --node-memory-gb 100000 --node-disk-gb 100000");
    let estimate = estimate::calculate(&args.workload().unwrap(), &args.node());
    assert_eq!(estimate.nodes_limited_by, "latency");
    assert!(estimate.search_cpu_ms() / (estimate.nodes as f64) < 100.0 / 4.6, "{estimate:?}");
}

fn plan_args(arguments: &str) -> PlanArgs {
    parsed(&arguments.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).unwrap()
}

/// Returns a Markdown table of the plans for several sizes.
fn sizes_table() -> String {
    let options = "--qps 500 --p99-ms 50 --node-memory-gb 32 --node-cpus 16 --node-disk-gb 1000";
    let mut text = format!(
        "The rows are the results of `flotilla plan` with `{options}`:\n\n\
         | vectors | dimensions | basis | index | partitions | memory per replica | disk per replica | CPU per search | shard nodes |\n\
         |--:|--:|---|---|--:|--:|--:|--:|--:|\n"
    );
    for (vectors, dims) in [
        ("100,000", 384),
        ("1,000,000", 768),
        ("10,000,000", 384),
        ("100,000,000", 128),
        ("100,000,000", 768),
        ("1,000,000,000", 768),
    ] {
        let args = plan_args(&format!("--vectors {} --dims {dims} {options}", vectors.replace(',', "")));
        let workload = args.workload().unwrap();
        let estimate = estimate::calculate(&workload, &args.node());
        let basis = match estimate.costs.search_cpu_us.basis {
            Basis::Extrapolated => "**extrapolated**",
            basis => basis.name(),
        };
        text += &format!(
            "| {vectors} | {dims} | {basis} | {} | {} | {} | {} | {:.2} ms | {} |\n",
            worksheet::index_name(&workload),
            estimate.partitions,
            worksheet::gib(estimate.memory_measured),
            worksheet::gib(estimate.disk),
            estimate.search_cpu_ms(),
            estimate.nodes
        );
    }
    text
}

#[test]
fn sizing_page_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/cluster.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (before, rest) = page.split_once("<!-- generated -->").unwrap();
    let (_, after) = rest.split_once("<!-- /generated -->").unwrap();
    let expected = format!("{before}<!-- generated -->\n\n{}\n<!-- /generated -->{after}", sizes_table());
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(path, expected).unwrap();
    } else {
        assert_eq!(
            page, expected,
            "UPDATE_GENERATED=1 cargo test -p flotilla-cli --lib sizing updates the page"
        );
    }
}
