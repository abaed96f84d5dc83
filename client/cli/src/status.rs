//! `flotilla status`: prints the summary of the cluster, problems first.

use std::io::Write as _;

use clap::Args;
use flotilla_proto::traffic::STEP_MS;
use flotilla_proto::v1::{self, SummaryResponse};

use crate::ctl::moves_table;
use crate::moves::is_open;
use crate::output::{OutputFormat, counted, one_line, size_text, thousands, time_text};
use crate::table::Align::{Left, Right};
use crate::table::Table;
use crate::target::Target;
use crate::terminal;

const STEPS_PER_MINUTE: usize = (60_000 / STEP_MS) as usize;
const SLOW_QUERIES_SHOWN: usize = 5;

/// Arguments of `flotilla status`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla status
  flotilla status --to http://127.0.0.1:15010 --output json

The exit code is 0 whenever the server answers. `flotilla ctl health` fails unless the cluster is fully replicated.")]
pub struct StatusArgs {
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl StatusArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let summary = self.target.client().await?.summary().await?;
        let mut out = terminal::stdout();
        match self.output {
            OutputFormat::Table => out.write_all(render(&summary).as_bytes())?,
            OutputFormat::Json => flotilla_http::write_response("/v1/cluster/summary", &summary, out)?,
        }
        Ok(())
    }
}

fn render(summary: &SummaryResponse) -> String {
    let mut sections = vec![notices(&summary.notices), totals(summary), nodes(&summary.nodes)];
    let resources = summary.nodes.iter().filter_map(|node| node.resources.as_ref());
    sections.extend(usage("disk", resources.clone().flat_map(|node| &node.disk)));
    sections.extend(usage("memory", resources.flat_map(|node| &node.memory)));
    if !summary.traffic.is_empty() {
        sections.push(traffic(&summary.traffic));
    }
    let open_moves: Vec<v1::Move> = summary.moves.iter().filter(|m| is_open(m)).cloned().collect();
    if !open_moves.is_empty() {
        sections.push(moves_table(&open_moves));
    }
    if !summary.slow_queries.is_empty() {
        sections.push(slow_queries(&summary.slow_queries));
    }
    sections.join("\n")
}

fn notices(notices: &[v1::Notice]) -> String {
    if notices.is_empty() {
        return "Nothing needs attention.\n".to_owned();
    }
    let lines = notices.iter().map(|notice| {
        let severity = match notice.severity() {
            v1::Severity::Critical => "critical",
            v1::Severity::Warning => "warning",
            v1::Severity::Info | v1::Severity::Unspecified => "info",
        };
        format!("{severity}: {}\n  {}\n", one_line(&notice.text), one_line(&notice.remedy))
    });
    lines.collect()
}

fn totals(summary: &SummaryResponse) -> String {
    let totals = summary.totals.unwrap_or_default();
    let size = totals.size.unwrap_or_default();
    let bound = if size.partitions_missing > 0 { "at least " } else { "" };
    let backup = match summary.backup {
        _ if summary.is_limited => {
            "hidden, like resources and requests: the key reads only some collections".into()
        }
        None => "no schedule is running; see `backup.to` and `backup.interval_seconds`".into(),
        Some(v1::BackupSummary { last_success_ms: 0, .. }) => "none yet".into(),
        Some(backup) => {
            format!("newest at {}, every {} s", time_text(backup.last_success_ms), backup.interval_seconds)
        }
    };
    let facts = [
        ("version", summary.version.clone()),
        ("collections", format!("{}, with {}", totals.collections, counted(totals.partitions, "partition"))),
        ("records", format!("{bound}{}, {}", thousands(size.records), size_text(size.stored_bytes))),
        ("moves", format!("{} running, {} queued", totals.moves_running, totals.moves_queued)),
        ("backups", backup),
    ];
    facts.map(|(name, value)| format!("  {name:13}{value}\n")).concat()
}

fn nodes(nodes: &[v1::NodeSummary]) -> String {
    let mut columns = vec![("node", Right, 20), ("address", Left, 60), ("state", Left, 10)];
    columns.extend(
        ["replicas", "leaders", "lag", "CPUs", "memory", "disk", "free"].map(|name| (name, Right, 24)),
    );
    let mut table = Table::new(&columns);
    for entry in nodes {
        let Some((node, status)) = entry.node.as_ref().zip(entry.status.as_ref()) else { continue };
        let state = match node.state() {
            _ if !status.responds => "down",
            v1::NodeState::Draining => "draining",
            v1::NodeState::Active | v1::NodeState::Unspecified => "active",
        };
        let mut cells =
            vec![node.id.to_string(), node.address.clone(), state.into(), thousands(entry.replicas)];
        if status.responds {
            cells.extend([status.leaders, entry.lag_entries].map(thousands));
            cells.extend(entry.resources.iter().flat_map(resource_cells));
        }
        table.row(cells);
    }
    table.render()
}

fn resource_cells(resources: &v1::NodeResources) -> [String; 4] {
    let memory = match resources.memory_limit_bytes {
        0 => size_text(resources.memory_bytes),
        limit => format!("{} of {}", size_text(resources.memory_bytes), size_text(limit)),
    };
    let disk =
        if resources.disk.is_empty() { "measuring".to_owned() } else { size_text(resources.disk_bytes) };
    let cpus = format!("{:.2} of {}", resources.cpu_used, resources.cpus);
    [cpus, memory, disk, size_text(resources.disk_free_bytes)]
}

/// Adds up the shares of all nodes, and lists the largest purpose first.
fn usage<'a>(title: &str, shares: impl Iterator<Item = &'a v1::UsageShare>) -> Option<String> {
    let mut sums: Vec<v1::UsageShare> = Vec::new();
    for share in shares.filter(|share| share.bytes > 0) {
        match sums.iter_mut().find(|sum| sum.purpose == share.purpose) {
            Some(sum) => sum.bytes += share.bytes,
            None => sums.push(share.clone()),
        }
    }
    sums.sort_by_key(|sum| std::cmp::Reverse(sum.bytes));
    let total: u64 = sums.iter().map(|sum| sum.bytes).sum();
    let mut table = Table::new(&[(title, Left, 20), ("size", Right, 12), ("contents", Left, 100)]);
    for sum in sums {
        table.row([sum.purpose, size_text(sum.bytes), sum.description]);
    }
    table.row(["total".to_owned(), size_text(total)]);
    (total > 0).then(|| table.render())
}

fn traffic(samples: &[v1::TrafficSample]) -> String {
    let mut columns = vec![("last minute", Left, 12)];
    columns.extend(["requests", "errors", "typical p50", "highest p99"].map(|name| (name, Right, 16)));
    let mut table = Table::new(&columns);
    let recent = samples.iter().rev().take(STEPS_PER_MINUTE);
    table.row(traffic_cells("reads", recent.clone().filter_map(|sample| sample.reads).collect()));
    table.row(traffic_cells("writes", recent.filter_map(|sample| sample.writes).collect()));
    table.render()
}

/// Percentiles of steps cannot be combined exactly, so the cells contain the median p50 and the highest p99.
fn traffic_cells(class: &str, steps: Vec<v1::RequestRate>) -> Vec<String> {
    let requests: f64 = steps.iter().map(|step| step.per_second).sum();
    let errors: f64 = steps.iter().map(|step| step.errors_per_second).sum();
    let mut medians: Vec<f64> = steps.iter().filter_map(|step| step.p50_ms).collect();
    medians.sort_by(f64::total_cmp);
    let p50 = medians.get(medians.len() / 2).copied();
    let p99 = steps.iter().filter_map(|step| step.p99_ms).reduce(f64::max);
    let mut cells = vec![class.to_owned()];
    cells.extend([requests, errors].map(|rates| thousands((rates * STEP_MS as f64 / 1e3).round() as u64)));
    cells.extend([p50, p99].map(|ms| ms.map_or_else(|| "–".to_owned(), |ms| format!("{ms:.2} ms"))));
    cells
}

fn slow_queries(queries: &[v1::SlowQuery]) -> String {
    let mut columns = vec![("slow query at", Left, 30), ("ms", Right, 10)];
    columns.extend(
        ["caller", "operation", "collection", "stage", "result", "filter"].map(|name| (name, Left, 50)),
    );
    let mut table = Table::new(&columns);
    for query in queries.iter().take(SLOW_QUERIES_SHOWN).cloned() {
        let v1::SlowQuery {
            time_ms, duration_ms, caller, operation, collection, stage, code, filter, ..
        } = query;
        table.row([
            time_text(time_ms),
            thousands(duration_ms),
            caller,
            operation,
            collection,
            stage,
            code,
            filter,
        ]);
    }
    table.render()
}
