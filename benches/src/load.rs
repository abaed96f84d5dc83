//! `flotilla-bench load`: writes records to a running server, or reads them, with concurrent clients.
//!
//! Each client has its own connection and sends its next call after the response to the previous one. The
//! result counts calls that were acknowledged during the run. The latency includes sending the request and
//! receiving the response.

use std::io::Write as _;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use flotilla_cli::target::{self, Target};
use flotilla_client::{Client, Get, RecordParts};
use flotilla_model::record::{Key, Record};
use flotilla_node::env::clock;
use serde::Serialize;
use tokio::task::JoinSet;

/// The kind of calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Verb {
    /// Upsert records with random keys
    Upsert,
    /// Get records by key with linearizable reads
    Get,
}

/// Arguments of `flotilla-bench load`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  flotilla-bench load --collection load --clients 64 --batch 100 --seconds 10
  flotilla-bench load --collection load --verb get --clients 8 --batch 1

The collection must exist and accept records without vectors (flotilla collections create load).
Prints one JSON line: verb, clients, batch, records_per_s, calls_per_s, p50_ms, p99_ms, failed.")]
pub struct LoadArgs {
    #[command(flatten)]
    target: Target,
    /// Collection to write to and read from
    #[arg(long, value_name = "NAME")]
    collection: String,
    /// Kind of calls
    #[arg(long, value_enum, default_value = "upsert")]
    verb: Verb,
    /// Number of concurrent connections
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    clients: u32,
    /// Records per call
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    batch: u32,
    /// Payload size per record, in bytes
    #[arg(long, value_name = "N", default_value_t = 1_600, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    bytes: u32,
    /// Distinct keys
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    keys: u64,
    /// Duration in seconds
    #[arg(long, value_name = "S", default_value_t = 10)]
    seconds: u64,
}

/// The result line.
#[derive(Debug, Serialize)]
struct LoadResult {
    verb: &'static str,
    clients: u32,
    batch: u32,
    bytes: u32,
    records_per_s: f64,
    calls_per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
    failed: u64,
}

/// The measurements of one client.
#[derive(Default)]
struct ClientResult {
    times: Vec<Duration>,
    failed: u64,
}

impl LoadArgs {
    /// Runs the benchmark and prints the result.
    pub fn run(self) -> anyhow::Result<()> {
        target::run(0, self.load())
    }

    async fn load(self) -> anyhow::Result<()> {
        let mut clients = Vec::new();
        for _ in 0..self.clients {
            clients.push(self.target.client().await?);
        }
        let started = clock::now();
        let deadline = started + Duration::from_secs(self.seconds);
        let mut tasks = JoinSet::new();
        for (n, client) in clients.into_iter().enumerate() {
            tasks.spawn(run_client(self.clone(), client, n as u64, deadline));
        }
        let mut total = ClientResult::default();
        while let Some(result) = tasks.join_next().await {
            let result = result.context("a client task failed")?;
            total.times.extend(result.times);
            total.failed += result.failed;
        }
        let seconds = started.elapsed().as_secs_f64();
        total.times.sort_unstable();
        let quantile_ms = |fraction: f64| {
            let index = (total.times.len() as f64 * fraction) as usize;
            total
                .times
                .get(index.min(total.times.len().saturating_sub(1)))
                .map_or(0.0, |t| t.as_secs_f64() * 1e3)
        };
        let calls_per_s = total.times.len() as f64 / seconds;
        let line = LoadResult {
            verb: if self.verb == Verb::Upsert { "upsert" } else { "get" },
            clients: self.clients,
            batch: self.batch,
            bytes: self.bytes,
            records_per_s: calls_per_s * f64::from(self.batch),
            calls_per_s,
            p50_ms: quantile_ms(0.5),
            p99_ms: quantile_ms(0.99),
            failed: total.failed,
        };
        writeln!(std::io::stdout(), "{}", serde_json::to_string(&line)?)?;
        Ok(())
    }
}

async fn run_client(args: LoadArgs, client: Client, n: u64, deadline: clock::Instant) -> ClientResult {
    let mut result = ClientResult::default();
    let mut random = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let text = "x".repeat(args.bytes as usize);
    while clock::now() < deadline {
        let keys: Vec<u64> = (0..args.batch)
            .map(|_| {
                // xorshift64. The keys only need to be spread roughly evenly.
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                random % args.keys.max(1)
            })
            .collect();
        let started = clock::now();
        let is_acknowledged = match args.verb {
            Verb::Upsert => {
                let record = |key: &u64| Record::new(*key).field("text", text.as_str());
                client.upsert(&args.collection, keys.iter().map(record).collect()).await.is_ok()
            }
            Verb::Get => {
                let get = Get::new(keys.into_iter().map(Key::Number)).with(RecordParts::PAYLOAD);
                client.get(&args.collection, get).await.is_ok()
            }
        };
        if is_acknowledged {
            result.times.push(started.elapsed());
        } else {
            result.failed += 1;
        }
    }
    result
}
