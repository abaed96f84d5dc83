//! `flotilla-bench search`: measures searches on a running server over the network.
//!
//! Each client has its own connection and sends its next query after the response to the previous one. For
//! each `ef`, one pass measures recall and warms up, and further passes are timed. The result is one JSON
//! line per `ef`. The CPU time is that of the server, so `cpu_qps` requires a server process on this machine
//! and `--server-pid`.

use std::collections::HashSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use flotilla_cli::filter_arg;
use flotilla_cli::target::{self, Target};
use flotilla_client::{Client, Search};
use flotilla_formats::vector_file::{self, Matrix};
use flotilla_model::filter::Filter;
use flotilla_model::record::Key;
use flotilla_node::env::{clock, fs};
use serde::Serialize;
use tokio::task::JoinSet;

/// Clock ticks per second in `/proc/PID/stat`, the same on every architecture.
const TICKS_PER_SECOND: f64 = 100.0;

/// Arguments of `flotilla-bench search`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  flotilla-bench search --collection bench --queries query.npy --truth truth.npy --ef 16,32,64,128
  flotilla-bench search --collection bench --queries query.npy --clients 8 --seconds-per-ef 10
  flotilla-bench search --collection bench --queries query.npy --truth truth.npy --server-pid $(pidof flotilla)

The truth contains row numbers, nearest first: import the vectors with --row-numbers, so that keys are row numbers.
The server caches repeated queries: start it with FLOTILLA_CACHE_ENABLED=false to measure searches.

Prints one JSON line per ef: ef, recall, qps, cpu_qps, p50_us, p99_us, build_s, bytes_per_vector, clients. Values that are
not available (build_s, bytes_per_vector; recall without --truth; cpu_qps without --server-pid) are null.")]
pub struct BenchSearchArgs {
    #[command(flatten)]
    target: Target,
    /// Collection to search
    #[arg(long, value_name = "NAME")]
    collection: String,
    /// Vectors to search for, one per row
    #[arg(long, value_name = "FILE.npy")]
    queries: PathBuf,
    /// Row numbers of each query's true neighbors, nearest first
    #[arg(long, value_name = "FILE.npy")]
    truth: Option<PathBuf>,
    /// Name of the vector field, if the collection has several
    #[arg(long, value_name = "NAME", default_value = "")]
    vector_name: String,
    /// Number of hits per query
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Beam widths to measure, one result line each
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "16,32,64,128,256")]
    ef: Vec<u32>,
    /// Re-rank this many times the limit with the full vectors [default: depends on the quantization]
    #[arg(long, value_name = "TIMES")]
    oversampling: Option<f32>,
    /// Number of concurrent connections
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    clients: u32,
    /// Filter as text; the truth must belong to the same filter
    #[arg(long, value_name = "FILTER", value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Timed passes over the queries
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    passes: u64,
    /// Duration of the timed searches in seconds, instead of a number of passes
    #[arg(long, value_name = "S", conflicts_with = "passes")]
    seconds_per_ef: Option<u64>,
    /// Process id of a server on this machine, for the CPU time in cpu_qps
    #[arg(long, value_name = "PID")]
    server_pid: Option<u32>,
}

/// One line of the result.
#[derive(Debug, Serialize)]
struct SearchResult {
    ef: u32,
    recall: Option<f64>,
    qps: f64,
    cpu_qps: Option<f64>,
    p50_us: f64,
    p99_us: f64,
    build_s: Option<f64>,
    bytes_per_vector: Option<f64>,
    clients: u32,
}

impl BenchSearchArgs {
    /// Runs the benchmark and prints the results.
    pub fn run(self) -> anyhow::Result<()> {
        target::run(0, self.measure())
    }

    async fn measure(self) -> anyhow::Result<()> {
        let workload = Arc::new(SearchWorkload::read(&self)?);
        let mut clients = Vec::new();
        for _ in 0..self.clients {
            clients.push(self.target.client().await?);
        }
        for ef in &self.ef {
            let line = self.line(&workload, &clients, *ef).await?;
            writeln!(std::io::stdout().lock(), "{}", serde_json::to_string(&line)?)?;
        }
        Ok(())
    }

    async fn line(
        &self,
        workload: &Arc<SearchWorkload>,
        clients: &[Client],
        ef: u32,
    ) -> anyhow::Result<SearchResult> {
        let warm_up = run_pass(workload, clients, ef, PassEnd::after_passes(workload, 1)).await?;
        let end = match self.seconds_per_ef {
            Some(seconds) => {
                PassEnd { queries: u64::MAX, deadline: clock::now() + Duration::from_secs(seconds) }
            }
            None => PassEnd::after_passes(workload, self.passes),
        };
        let cpu_before = self.server_cpu()?;
        let started = clock::now();
        let measured = run_pass(workload, clients, ef, end).await?;
        let wall = started.elapsed().as_secs_f64();
        let searches = measured.times.len() as f64;
        let cpu = self.server_cpu()?.zip(cpu_before).map(|(after, before)| after - before);
        let recall = workload.truth.as_ref().map(|_| warm_up.found as f64 / warm_up.expected.max(1) as f64);
        let mut times = measured.times;
        times.sort_unstable();
        Ok(SearchResult {
            ef,
            recall,
            qps: searches / wall,
            cpu_qps: cpu.filter(|seconds| *seconds > 0.0).map(|seconds| searches / seconds),
            p50_us: quantile_us(&times, 0.5),
            p99_us: quantile_us(&times, 0.99),
            build_s: None,
            bytes_per_vector: None,
            clients: self.clients,
        })
    }

    fn server_cpu(&self) -> anyhow::Result<Option<f64>> {
        let Some(pid) = self.server_pid else { return Ok(None) };
        let stat = fs::read(Path::new(&format!("/proc/{pid}/stat"))).context("--server-pid")?;
        let seconds =
            cpu_seconds(&String::from_utf8_lossy(&stat)).context("--server-pid: /proc has no times")?;
        Ok(Some(seconds))
    }
}

/// Returns the user and system time in `/proc/PID/stat`, in seconds. The command name may contain spaces and
/// ends at the last `)`.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    let ticks = fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?;
    Some(ticks as f64 / TICKS_PER_SECOND)
}

/// The queries and settings that all clients share.
struct SearchWorkload {
    collection: String,
    vector_name: String,
    filter: Option<Filter>,
    limit: u32,
    oversampling: Option<f32>,
    queries: Matrix,
    truth: Option<Vec<HashSet<u64>>>,
}

impl SearchWorkload {
    fn read(args: &BenchSearchArgs) -> anyhow::Result<SearchWorkload> {
        let queries = vector_file::read_f32_matrix(&args.queries)?;
        ensure!(!queries.data.is_empty(), "{} contains no queries", args.queries.display());
        let rows = queries.data.len() / queries.columns;
        let truth =
            args.truth.as_deref().map(|path| read_truth(path, rows, args.limit as usize)).transpose()?;
        Ok(SearchWorkload {
            collection: args.collection.clone(),
            vector_name: args.vector_name.clone(),
            filter: args.filter.clone(),
            limit: args.limit,
            oversampling: args.oversampling,
            queries,
            truth,
        })
    }

    fn len(&self) -> u64 {
        (self.queries.data.len() / self.queries.columns) as u64
    }

    fn request(&self, query: usize, ef: u32) -> Search {
        let offset = query * self.queries.columns;
        let vector = self.queries.data[offset..offset + self.queries.columns].to_vec();
        let request = Search::new(vector).vector_name(&self.vector_name).limit(self.limit).ef(ef);
        let request = match self.oversampling {
            Some(times) => request.oversampling(times),
            None => request,
        };
        match &self.filter {
            Some(filter) => request.filter(filter.clone()),
            None => request,
        }
    }
}

/// Reads the true neighbors of each query. Negative row numbers are placeholders, because a filter may match
/// fewer records.
fn read_truth(path: &Path, queries: usize, limit: usize) -> anyhow::Result<Vec<HashSet<u64>>> {
    let mut file = vector_file::open(path)?;
    ensure!(file.rows() == queries as u64, "the truth has {} rows, the queries {queries}", file.rows());
    ensure!(
        file.columns() >= limit,
        "the truth has {} neighbors per query, --limit is {limit}",
        file.columns()
    );
    let mut truth = Vec::with_capacity(queries);
    let mut row = Vec::new();
    while file.next_i64(&mut row)? {
        truth.push(row.iter().take(limit).filter_map(|id| u64::try_from(*id).ok()).collect());
    }
    Ok(truth)
}

/// The end of a pass: after a number of queries, or at a time.
#[derive(Clone, Copy)]
struct PassEnd {
    queries: u64,
    deadline: clock::Instant,
}

impl PassEnd {
    fn after_passes(workload: &SearchWorkload, passes: u64) -> PassEnd {
        PassEnd { queries: workload.len().saturating_mul(passes), deadline: clock::now() + Duration::MAX }
    }
}

#[derive(Default)]
struct PassResult {
    times: Vec<Duration>,
    found: u64,
    expected: u64,
}

async fn run_pass(
    workload: &Arc<SearchWorkload>,
    clients: &[Client],
    ef: u32,
    end: PassEnd,
) -> anyhow::Result<PassResult> {
    let next = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for client in clients {
        tasks.spawn(run_client(client.clone(), Arc::clone(workload), Arc::clone(&next), ef, end));
    }
    let mut total = PassResult::default();
    while let Some(joined) = tasks.join_next().await {
        let result = joined.context("a client task failed")??;
        total.times.extend(result.times);
        total.found += result.found;
        total.expected += result.expected;
    }
    Ok(total)
}

async fn run_client(
    client: Client,
    workload: Arc<SearchWorkload>,
    next: Arc<AtomicU64>,
    ef: u32,
    end: PassEnd,
) -> anyhow::Result<PassResult> {
    let mut result = PassResult::default();
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= end.queries || clock::now() >= end.deadline {
            return Ok(result);
        }
        let query = (number % workload.len()) as usize;
        let request = workload.request(query, ef);
        let started = clock::now();
        let hits = client.search(&workload.collection, request).await?;
        result.times.push(started.elapsed());
        if let Some(truth) = &workload.truth {
            let truth = &truth[query];
            let is_true = |key: &Key| matches!(key, Key::Number(row) if truth.contains(row));
            result.found += hits.hits.iter().filter(|hit| is_true(&hit.record.key)).count() as u64;
            result.expected += truth.len() as u64;
        }
    }
}

fn quantile_us(sorted: &[Duration], fraction: f64) -> f64 {
    let index = ((sorted.len() as f64 * fraction) as usize).min(sorted.len().saturating_sub(1));
    sorted.get(index).map_or(0.0, |time| time.as_nanos() as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_any_command_name() {
        let stat = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(cpu_seconds("42 (a"), None);
    }

    #[test]
    fn quantiles_of_short_lists() {
        let times: Vec<Duration> = (1..=100).map(Duration::from_micros).collect();
        assert_eq!((quantile_us(&times, 0.5), quantile_us(&times, 0.99)), (51.0, 100.0));
        assert_eq!(quantile_us(&times[..1], 0.99), 1.0);
        assert_eq!(quantile_us(&[], 0.5), 0.0);
    }
}
