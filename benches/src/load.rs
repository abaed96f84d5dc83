//! `flotilla-bench load`: writes records to a running server, or reads them, with concurrent clients.
//!
//! Each client has its own connection and sends its next call after the response to the previous one, or with
//! `--rate` at fixed times, however slow the server is. The result counts the calls that were acknowledged in
//! time. The latency includes sending the request and receiving the response.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use flotilla_cli::target::{self, Target};
use flotilla_client::{Client, Get, Options, RecordParts, Search};
use flotilla_model::record::{Key, Record};
use flotilla_node::env::clock;
use flotilla_proto::convert::{record_to_wire, vector_to_wire};
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_proto::v1::search_client::SearchClient;
use flotilla_proto::{call_timeout, v1};
use serde::Serialize;
use tokio::task::JoinSet;

/// The kind of calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Verb {
    /// Upsert records with random keys
    Upsert,
    /// Get records by key with linearizable reads
    Get,
    /// Search for random vectors with --dims components
    Search,
}

/// Arguments of `flotilla-bench load`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  flotilla-bench load --collection load --clients 64 --batch 100 --seconds 10
  flotilla-bench load --collection load --verb get --clients 8 --batch 1

The collection must exist and accept records without vectors (flotilla collections create load).
Prints one JSON line: verb, clients, batch, records_per_s, calls_per_s, p50_ms, p99_ms, failed, and in
per_second the number of successful calls and their p50_ms for each second.")]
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
    /// Components of the vector in each record; 0: no vector
    #[arg(long, value_name = "N", default_value_t = 0)]
    dims: usize,
    /// Start this number of calls per second, without waiting for responses
    #[arg(long, value_name = "N")]
    rate: Option<f64>,
    /// Timeout of a call in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 30_000)]
    timeout_ms: u64,
    /// Send upserts and searches by plain gRPC, which neither retries calls nor holds them back
    #[arg(long)]
    plain: bool,
}

/// The result line.
#[derive(Debug, Serialize)]
struct LoadResult {
    verb: Verb,
    clients: u32,
    batch: u32,
    bytes: u32,
    records_per_s: f64,
    calls_per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
    failed: usize,
    per_second: Vec<(usize, f64)>,
}

/// The end and the latency of a call; `None` if it has failed.
type CallResult = Option<(clock::Instant, Duration)>;

fn quantile_ms(times: &mut [Duration], fraction: f64) -> f64 {
    times.sort_unstable();
    times.get((times.len() as f64 * fraction) as usize).map_or(0.0, |time| time.as_secs_f64() * 1e3)
}

impl LoadArgs {
    /// Runs the benchmark and prints the result.
    pub fn run(self) -> anyhow::Result<()> {
        target::run(0, Arc::new(self).load())
    }

    async fn load(self: Arc<LoadArgs>) -> anyhow::Result<()> {
        let options = Options { timeout: Duration::from_millis(self.timeout_ms), ..Options::default() };
        let mut clients = Vec::new();
        for _ in 0..self.clients {
            clients.push(self.target.client().await?.with_options(options.clone()));
        }
        let started = clock::now();
        let mut tasks = JoinSet::new();
        for (n, client) in clients.into_iter().enumerate() {
            tasks.spawn(self.clone().run_client(client, n as u64, started));
        }
        let mut calls = Vec::new();
        while let Some(result) = tasks.join_next().await {
            calls.extend(result.context("a client task failed")?);
        }
        let mut seconds = vec![Vec::new(); self.seconds as usize];
        for (ended, time) in calls.iter().flatten() {
            seconds
                .get_mut((*ended - started).as_secs() as usize)
                .into_iter()
                .for_each(|times| times.push(*time));
        }
        let mut times = seconds.concat();
        let calls_per_s = times.len() as f64 / self.seconds as f64;
        let line = LoadResult {
            verb: self.verb,
            clients: self.clients,
            batch: self.batch,
            bytes: self.bytes,
            records_per_s: calls_per_s * f64::from(self.batch),
            calls_per_s,
            p50_ms: quantile_ms(&mut times, 0.5),
            p99_ms: quantile_ms(&mut times, 0.99),
            failed: calls.iter().filter(|call| call.is_none()).count(),
            per_second: seconds.iter_mut().map(|times| (times.len(), quantile_ms(times, 0.5))).collect(),
        };
        writeln!(std::io::stdout(), "{}", serde_json::to_string(&line)?)?;
        Ok(())
    }

    async fn run_client(
        self: Arc<LoadArgs>,
        client: Client,
        n: u64,
        started: clock::Instant,
    ) -> Vec<CallResult> {
        let deadline = started + Duration::from_secs(self.seconds);
        let mut results = Vec::new();
        let mut running = JoinSet::new();
        for number in (n..).step_by(self.clients as usize) {
            let due = self
                .rate
                .map_or_else(clock::now, |rate| started + Duration::from_secs_f64(number as f64 / rate));
            if due >= deadline {
                break;
            }
            let call = self.clone().call(client.clone(), due);
            if self.rate.is_some() {
                tokio::time::sleep_until(due.to_tokio()).await;
                running.spawn(call);
            } else {
                results.push(call.await);
            }
        }
        results.extend(running.join_all().await);
        results
    }

    async fn call(self: Arc<LoadArgs>, client: Client, due: clock::Instant) -> CallResult {
        let mut state = flotilla_node::env::random::u64() | 1;
        let mut random = move || {
            // xorshift64. The values only need to be spread roughly evenly.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        };
        let keys: Vec<u64> = (0..self.batch).map(|_| random() % self.keys.max(1)).collect();
        let mut vector = || (0..self.dims).map(|_| f32::from(random() as i16)).collect::<Vec<f32>>();
        let timeout = Duration::from_millis(self.timeout_ms);
        let collection = self.collection.clone();
        let is_acknowledged = match self.verb {
            Verb::Upsert => {
                let text = "x".repeat(self.bytes as usize);
                let records = keys.iter().map(|key| {
                    let record = Record::new(*key).field("text", text.as_str());
                    if self.dims > 0 { record.vector("default", vector()) } else { record }
                });
                let records: Vec<Record> = records.collect();
                if self.plain {
                    let records = records.into_iter().map(record_to_wire).collect();
                    let message = v1::UpsertRequest { collection, records, ..Default::default() };
                    RecordsClient::new(client.channel())
                        .upsert(call_timeout::request(message, timeout))
                        .await
                        .is_ok()
                } else {
                    client.upsert(&collection, records).await.is_ok()
                }
            }
            Verb::Get => {
                let get = Get::new(keys.into_iter().map(Key::Number)).with(RecordParts::PAYLOAD);
                client.get(&collection, get).await.is_ok()
            }
            Verb::Search if self.plain => {
                let vector = Some(vector_to_wire(vector().into()));
                let message = v1::SearchRequest { collection, vector, limit: Some(10), ..Default::default() };
                SearchClient::new(client.channel())
                    .search(call_timeout::request(message, timeout))
                    .await
                    .is_ok()
            }
            Verb::Search => client.search(&collection, Search::new(vector())).await.is_ok(),
        };
        Some((clock::now(), due.elapsed())).filter(|(_, time)| is_acknowledged && *time <= timeout)
    }
}
