//! Writes and reads at a steady rate with the default options of the client, and verifies all acknowledged
//! writes at the end.
//!
//! Usage: `steady_load URL COLLECTION WRITES_PER_SECOND`. The collection needs the vector `default` with 32
//! dimensions, and no records from an earlier run. A slow write does not delay the next one, so no outage
//! stays unnoticed. The Kubernetes checks in `deploy/checks` run this program while they disturb a cluster.
//!
//! Each line of the standard input is a number of additional clients that search without a pause. The load
//! ends with the standard input, or after an hour. The program prints each failed or slow call, the rate of
//! these searches between two lines, and finally a summary as one line of JSON.

use std::error::Error;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use flotilla_client::{Client, Credentials, Get, Hosts, ReadPreference, Record, RecordParts, Search, Secret};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const DIMS: u64 = 32;
/// Records per write. Their keys belong to several partitions.
const BATCH: u64 = 5;
/// Every this many writes, a search follows.
const SEARCH_EVERY: u64 = 5;
const SLOW: Duration = Duration::from_secs(1);
const DURATION_MAX: Duration = Duration::from_secs(3_600);
const SEARCHERS_MAX: usize = 64;

/// The client and the counters of all calls.
struct Load {
    client: Client,
    collection: String,
    calls: AtomicU64,
    failed: AtomicU64,
    exact_searches: AtomicU64,
    /// Acknowledged records that the read after their write did not return.
    stale: AtomicU64,
    write_ms_max: AtomicU64,
}

/// Returns a vector that depends only on the key.
fn vector(key: u64) -> Vec<f32> {
    let components = (0..DIMS).map(|index| {
        let hash = (key * DIMS + index + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let hash = (hash ^ (hash >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        f32::from((hash >> 48) as u16) / 65_536.0 - 0.5
    });
    components.collect()
}

fn records(write: u64) -> impl Iterator<Item = Record> {
    let keys = write * BATCH..(write + 1) * BATCH;
    keys.map(|key| {
        Record::new(format!("steady-{key}"))
            .field("name", format!("record {key}"))
            .vector("default", vector(key))
    })
}

fn log(message: &str) {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    println!("{:02}:{:02}:{:02} {message}", now / 3_600 % 24, now / 60 % 60, now % 60);
}

impl Load {
    /// Counts a call, and returns its result unless it has failed.
    async fn measure<T>(
        &self,
        verb: &str,
        call: impl Future<Output = Result<T, flotilla_client::Error>>,
    ) -> Option<T> {
        let started = Instant::now();
        let result = call.await;
        let elapsed = started.elapsed();
        self.calls.fetch_add(1, Relaxed);
        match &result {
            Err(error) => {
                self.failed.fetch_add(1, Relaxed);
                log(&format!("{verb} failed after {elapsed:.1?}: {error}"));
            }
            Ok(_) if elapsed > SLOW => log(&format!("{verb} took {elapsed:.1?}")),
            Ok(_) => {}
        }
        result.ok()
    }

    /// Writes a batch and reads it again. Returns the number of the write if it was acknowledged.
    async fn write(self: Arc<Load>, write: u64) -> Option<u64> {
        let started = Instant::now();
        let result =
            self.measure("upsert", self.client.upsert(&self.collection, records(write).collect())).await;
        self.write_ms_max.fetch_max(started.elapsed().as_millis() as u64, Relaxed);
        result?;
        self.stale.fetch_add(self.missing(&[write]).await.unwrap_or(0), Relaxed);
        if write.is_multiple_of(SEARCH_EVERY) {
            self.measure("search", self.client.search(&self.collection, Search::new(vector(write)))).await;
        }
        Some(write)
    }

    /// Returns how many records of these writes are missing or have another payload; `None` if the read
    /// fails.
    async fn missing(&self, writes: &[u64]) -> Option<u64> {
        let expected: Vec<Record> = writes.iter().copied().flat_map(records).collect();
        let get = Get::new(expected.iter().map(|record| record.key.clone())).with(RecordParts::PAYLOAD);
        let found = self.measure("get", self.client.get(&self.collection, get)).await?.records;
        let missing = expected.iter().filter(|record| {
            !found.iter().any(|other| other.key == record.key && other.payload == record.payload)
        });
        Some(missing.count() as u64)
    }

    /// Sends exact searches, which cost the shard nodes much more than the router. No cache contains their
    /// results.
    async fn search_without_pause(self: Arc<Load>) {
        loop {
            let search = Search::new(vector(self.exact_searches.fetch_add(1, Relaxed))).exact();
            self.measure("exact search", self.client.search(&self.collection, search)).await;
        }
    }
}

/// Returns the numbers on the standard input.
fn searcher_counts() -> mpsc::Receiver<usize> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let lines = std::io::stdin().lines().map_while(Result::ok);
        lines.filter_map(|line| line.parse().ok()).try_for_each(|count| sender.blocking_send(count))
    });
    receiver
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, collection, writes_per_second] = arguments.as_slice() else {
        return Err("usage: steady_load URL COLLECTION WRITES_PER_SECOND".into());
    };
    let writes_per_second: NonZeroU8 = writes_per_second.parse()?;
    let hosts = Hosts { master: vec![url.clone()], replicas: Vec::new() };
    let api_key = std::env::var("FLOTILLA_API_KEY").ok().filter(|key| !key.is_empty()).map(Secret::new);
    let credentials = Credentials { api_key, ..Credentials::default() };
    let load = Arc::new(Load {
        client: Client::connect_with(&hosts, ReadPreference::Balanced, &credentials).await?,
        collection: collection.clone(),
        calls: AtomicU64::new(0),
        failed: AtomicU64::new(0),
        exact_searches: AtomicU64::new(0),
        stale: AtomicU64::new(0),
        write_ms_max: AtomicU64::new(0),
    });

    let started = Instant::now();
    let mut counts = searcher_counts();
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / u32::from(writes_per_second.get()));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let mut writes = JoinSet::new();
    let mut searchers = JoinSet::new();
    let mut last_line = (started, 0);
    while started.elapsed() < DURATION_MAX {
        tokio::select! {
            _ = ticks.tick() => {
                writes.spawn(load.clone().write(writes.len() as u64));
            }
            count = counts.recv() => {
                let Some(count) = count else { break };
                searchers.shutdown().await;
                let searches = load.exact_searches.load(Relaxed);
                let rate = (searches - last_line.1) as f64 / last_line.0.elapsed().as_secs_f64();
                log(&format!("searches per second: {rate:.0}"));
                last_line = (Instant::now(), searches);
                for _ in 0..count.min(SEARCHERS_MAX) {
                    searchers.spawn(load.clone().search_without_pause());
                }
            }
        }
    }
    searchers.shutdown().await;

    let acknowledged: Vec<u64> = writes.join_all().await.into_iter().flatten().collect();
    let mut lost = 0;
    for writes in acknowledged.chunks(100) {
        lost += load.missing(writes).await.unwrap_or(writes.len() as u64 * BATCH);
    }
    println!(
        r#"{{"calls": {:?}, "failed": {:?}, "records": {}, "lost": {lost}, "stale": {:?}, "write_ms_max": {:?}}}"#,
        load.calls,
        load.failed,
        acknowledged.len() as u64 * BATCH,
        load.stale,
        load.write_ms_max,
    );
    Ok(())
}
