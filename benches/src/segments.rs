//! `flotilla-bench segments`: measures the workload of an index of files and their segments, on a running
//! server or in a temporary folder.
//!
//! The key of a segment consists of the file name, a slash and the segment number. The collection uses the
//! slash as `shard_delimiter`, so that one partition contains all segments of a file under a common key
//! prefix. A second collection stores the progress of uploads, because upload records would otherwise appear
//! in prefix scans of a file. The rows follow from a seed ([`files`]), so that the benchmark can check every
//! response ([`shapes`]). A wrong response ends the run with an error.
//!
//! Each client sends its next call after the response to the previous one. With `--rate`, queries start at
//! fixed times, and the latency includes the time that a query waited for a free client. For each query type
//! and number of clients, an untimed pass runs first. It has a quarter of the queries and compares complete
//! records.

mod files;
mod shapes;

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use flotilla_cli::import::SERVER_DEFAULT_PARTITIONS;
use flotilla_cli::import::send::upsert;
use flotilla_cli::progress::Progress;
use flotilla_cli::target;
use flotilla_client::{Client, CollectionSpec, FieldType, Strategy, WriteMode};
use flotilla_node::env::clock;
use serde::Serialize;
use tokio::task::JoinSet;

use self::files::Files;
use self::shapes::{QUERY_TYPES, QueryContext, QueryRun, QueryType};
use super::pace::RateLimiter;

/// Arguments of `flotilla-bench segments`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  flotilla-bench segments
  flotilla-bench segments --rows 100000 --clients 1,16
  flotilla-bench segments --to http://127.0.0.1:15010 --rows 1000000 --partitions 8
  flotilla-bench segments --to http://127.0.0.1:15010 --rows 1000000 --loaded
  flotilla-bench segments --rows 1000000 --clients 64 --rate 1000

Loads the rows, prints the rows per second, and then measures get by key, lookup by file and segment, all segments of a file,
lookup by message, text search for the top 10, interrupted and resumed uploads, and lists of 10, 100 and 1,000.
Prints one JSON line per shape and number of clients: shape, clients, count, p50_ms, p95_ms, p99_ms, queries_per_s. For
progress, each step counts. Without --to, a temporary database in this process is used; on a server the collections remain.")]
pub struct SegmentsArgs {
    /// Address of a running server
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    #[command(flatten)]
    access: target::AccessArgs,
    /// Collection to create; uploads use a second one, NAME-uploads
    #[arg(long, value_name = "NAME", default_value = "segments")]
    collection: String,
    /// Total number of segments
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    rows: u64,
    /// Seed of the generated rows
    #[arg(long, value_name = "N", default_value_t = 17)]
    seed: u64,
    /// Partitions [default: chosen by the server]
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// Records per upsert
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    batch: u64,
    /// Concurrent upserts
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=256))]
    workers: u32,
    /// Numbers of concurrent connections to measure, one result line each
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,64", value_parser = clap::value_parser!(u32).range(1..=1_024))]
    clients: Vec<u32>,
    /// Queries per query type, for all clients together
    #[arg(long, value_name = "N", default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    queries: u64,
    /// Queries per second, for all clients together [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Send the reads of each client over one stream instead of separate calls
    #[arg(long)]
    pipelined: bool,
    /// Skip loading, because an earlier run has loaded the same rows
    #[arg(long, requires = "to")]
    loaded: bool,
}

/// The result of loading the rows.
#[derive(Debug, Serialize)]
struct LoadSummary {
    shape: &'static str,
    rows: u64,
    batch: u64,
    workers: u32,
    seconds: f64,
    rows_per_s: f64,
}

/// The result of one query type.
#[derive(Debug, Serialize)]
struct SegmentsResult {
    shape: String,
    clients: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<u32>,
    count: u64,
    p50_ms: f64,
    p95_ms: f64,
    p99_ms: f64,
    queries_per_s: f64,
}

impl SegmentsArgs {
    /// Runs the benchmark and prints the results.
    pub fn run(self) -> Result<()> {
        target::run(0, self.bench(|line| Ok(writeln!(std::io::stdout().lock(), "{line}")?)))
    }

    async fn bench(self, mut print: impl FnMut(String) -> Result<()>) -> Result<()> {
        // One additional client resumes the uploads of the others.
        let clients_max = self.clients.iter().max().map_or(1, |clients_max| *clients_max as usize) + 1;
        let mut clients = Vec::with_capacity(clients_max);
        if let Some(url) = &self.to {
            for _ in 0..clients_max {
                clients.push(self.access.client(url).await?);
            }
            return self.measure(&clients, &mut print).await;
        }
        let folder = tempfile::Builder::new().prefix("flotilla-bench-").tempdir()?;
        let client = flotilla::open(folder.path()).await?;
        clients.resize(clients_max, client.clone());
        let result = self.measure(&clients, &mut print).await;
        client.close().await?;
        result
    }

    async fn measure(&self, clients: &[Client], print: &mut impl FnMut(String) -> Result<()>) -> Result<()> {
        let clients: Vec<Client> = match self.pipelined {
            true => clients.iter().map(Client::pipelined).collect(),
            false => clients.to_vec(),
        };
        let resuming_client = clients.last().context("there are no clients")?.clone();
        let context = Arc::new(QueryContext {
            collection: self.collection.clone(),
            uploads: format!("{}-uploads", self.collection),
            files: Files::new(self.seed, self.rows),
            run_id: format!("u{}", clock::unix_millis()),
            passes: AtomicU64::new(0),
            resuming_client,
        });
        if !self.loaded {
            print(serde_json::to_string(&self.load(&context).await?)?)?;
        }
        let count = context.resuming_client.count(&context.collection, None).await?.count;
        ensure!(count == self.rows, "the collection contains {count} records, expected {}", self.rows);
        for shape in QUERY_TYPES {
            for number in &self.clients {
                let clients = clients.get(..*number as usize).context("there are fewer clients")?;
                print(serde_json::to_string(&self.line(&context, clients, shape).await?)?)?;
            }
        }
        Ok(())
    }

    /// Creates the collections and writes the rows.
    async fn load(&self, context: &Arc<QueryContext>) -> Result<LoadSummary> {
        let client = &context.resuming_client;
        client.create_collection(&self.segments_spec()).await?;
        client.create_collection(&self.uploads_spec(&context.uploads)).await?;
        let progress = Arc::new(Progress::new("load", self.rows));
        let next = Arc::new(AtomicU64::new(0));
        let started = clock::now();
        let mut tasks = JoinSet::new();
        for _ in 0..self.workers {
            let context = Arc::clone(context);
            let progress = Arc::clone(&progress);
            let next = Arc::clone(&next);
            let batch = self.batch;
            tasks.spawn(async move {
                loop {
                    let start = next.fetch_add(batch, Ordering::Relaxed);
                    let rows = start..context.files.rows().min(start + batch);
                    if rows.is_empty() {
                        return anyhow::Ok(());
                    }
                    let records: Vec<_> = rows.map(|row| context.files.record(row)).collect();
                    upsert(
                        &context.resuming_client,
                        &context.collection,
                        &records,
                        WriteMode::Upsert,
                        Duration::ZERO,
                    )
                    .await?;
                    progress.advance(records.len() as u64);
                }
            });
        }
        while let Some(result) = tasks.join_next().await {
            result.context("a load worker failed")??;
        }
        let seconds = started.elapsed().as_secs_f64();
        progress.finish();
        let rows_per_s = self.rows as f64 / seconds.max(1e-9);
        let rows = self.rows;
        let batch = self.batch;
        let workers = self.workers;
        Ok(LoadSummary { shape: "load", rows, batch, workers, seconds, rows_per_s })
    }

    fn segments_spec(&self) -> CollectionSpec {
        use FieldType::{Datetime, Integer, Keyword};
        let keywords = ["file_id", "message_id", "group", "state"].map(|path| (path, Keyword));
        let integers = ["segment_index", "bytes", "crc"].map(|path| (path, Integer));
        let others = [("subject", FieldType::TEXT), ("uploaded_at", Datetime)];
        let fields = keywords.into_iter().chain(integers).chain(others);
        CollectionSpec {
            name: self.collection.clone(),
            fields: fields.map(|(path, kind)| (path.to_owned(), kind)).collect(),
            partitions: self.partitions.unwrap_or(SERVER_DEFAULT_PARTITIONS),
            strategy: Strategy::ShardKey { delimiter: b'/' },
            ..Default::default()
        }
    }

    fn uploads_spec(&self, name: &str) -> CollectionSpec {
        let integers = ["segments", "confirmed"].map(|path| (path.to_owned(), FieldType::Integer));
        let keywords = ["state", "by"].map(|path| (path.to_owned(), FieldType::Keyword));
        CollectionSpec {
            name: name.to_owned(),
            fields: integers.into_iter().chain(keywords).collect(),
            partitions: self.partitions.unwrap_or(SERVER_DEFAULT_PARTITIONS),
            ..Default::default()
        }
    }

    async fn line(
        &self,
        context: &Arc<QueryContext>,
        clients: &[Client],
        shape: QueryType,
    ) -> Result<SegmentsResult> {
        let queries = shape.query_count(self.queries);
        run_pass(context, clients, shape, queries.div_ceil(4), true, None).await?;
        let started = clock::now();
        let mut times = run_pass(context, clients, shape, queries, false, self.rate).await?;
        let seconds = started.elapsed().as_secs_f64();
        times.sort_unstable();
        Ok(SegmentsResult {
            shape: shape.name(),
            clients: clients.len() as u32,
            rate: self.rate,
            count: times.len() as u64,
            p50_ms: quantile_ms(&times, 0.5),
            p95_ms: quantile_ms(&times, 0.95),
            p99_ms: quantile_ms(&times, 0.99),
            queries_per_s: times.len() as f64 / seconds.max(1e-9),
        })
    }
}

/// Sends `queries` new queries, where each client sends one at a time. Returns the latency of each call.
async fn run_pass(
    context: &Arc<QueryContext>,
    clients: &[Client],
    shape: QueryType,
    queries: u64,
    checks_records: bool,
    rate: Option<u32>,
) -> Result<Vec<Duration>> {
    // Each pass has its own range of query numbers, because uploads are named after them.
    let first = context.passes.fetch_add(1, Ordering::Relaxed) << 32;
    let next = Arc::new(AtomicU64::new(first));
    let end = first + queries;
    let limiter = rate.map(|rate| RateLimiter::start(rate, queries, clients.len())).transpose()?;
    let mut tasks = JoinSet::new();
    for client in clients {
        let context = Arc::clone(context);
        let client = client.clone();
        let next = Arc::clone(&next);
        let limiter = limiter.clone();
        tasks.spawn(async move {
            let mut times = Vec::new();
            loop {
                if let Some(limiter) = &limiter {
                    limiter.next().await?;
                }
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= end {
                    return anyhow::Ok(times);
                }
                let delay = limiter.as_ref().map_or(Duration::ZERO, |limiter| limiter.delay(number - first));
                let first_new = times.len();
                shape.run(&context, &client, QueryRun { number, checks_records }, &mut times).await?;
                if let Some(time) = times.get_mut(first_new) {
                    *time += delay;
                }
            }
        });
    }
    let mut all_times = Vec::new();
    while let Some(result) = tasks.join_next().await {
        all_times.extend(result.context("a client task failed")??);
    }
    Ok(all_times)
}

fn quantile_ms(sorted: &[Duration], fraction: f64) -> f64 {
    let index = ((sorted.len() as f64 * fraction) as usize).min(sorted.len().saturating_sub(1));
    sorted.get(index).map_or(0.0, |time| time.as_secs_f64() * 1e3)
}

#[cfg(test)]
mod tests;
