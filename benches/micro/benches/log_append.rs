//! Synced appends to the WAL lanes: entries of 1.6 KB in batches of 1 and 100, from 1 and 64 groups at once.
//!
//! One iteration writes one durable batch per group, and the throughput counts entries. The benchmark uses a
//! temporary folder below the current one, or below `FLOTILLA_BENCH_DIR`, because `/tmp` may be in memory.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use flotilla_node::log::{GroupLog, Lanes, LogEntry, Options};
use tokio::sync::oneshot;

const ENTRY_BYTES: usize = 1600;

fn folder() -> tempfile::TempDir {
    let base = std::env::var_os("FLOTILLA_BENCH_DIR").map_or_else(|| PathBuf::from("."), PathBuf::from);
    tempfile::tempdir_in(base).expect("cannot create a temporary folder")
}

/// Appends one batch that starts at this log index, and waits until it is durable.
async fn append(log: &GroupLog, next: u64, batch: u64, body: &Bytes) {
    let entries = (next..next + batch).map(|index| LogEntry { index, body: body.clone() }).collect();
    let (sender, receiver) = oneshot::channel();
    let result = log.append(entries, move |result| drop(sender.send(result))).await;
    result.expect("the log rejected the batch");
    receiver.await.expect("the log closed before it responded").expect("cannot write the batch");
}

/// Appends one batch to every group concurrently. Purges the logs regularly to limit the size of the folder.
async fn append_to_all(logs: &[GroupLog], next: u64, batch: u64, body: &Bytes) {
    let mut tasks = tokio::task::JoinSet::new();
    for log in logs {
        let log = log.clone();
        let body = body.clone();
        tasks.spawn(async move {
            append(&log, next, batch, &body).await;
            if next.is_multiple_of(batch * 64) && next > 0 {
                log.purge(next - 1, Bytes::new()).await.expect("cannot purge the log");
            }
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.expect("an append task failed");
    }
}

fn log_append(c: &mut Criterion) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .expect("cannot start the runtime");
    let body = Bytes::from(vec![7; ENTRY_BYTES]);
    let mut group = c.benchmark_group("log_append");
    group.sample_size(20).measurement_time(Duration::from_secs(5)).warm_up_time(Duration::from_secs(1));
    for groups in [1u64, 64] {
        for batch in [1u64, 100] {
            let dir = folder();
            let (lanes, _) = Lanes::open(dir.path(), Options::default()).expect("cannot create the log");
            let logs: Vec<_> =
                (0..groups).map(|id| lanes.group(id).expect("cannot create the group")).collect();
            let mut next = 0;
            group.throughput(Throughput::Elements(groups * batch));
            group.bench_function(
                BenchmarkId::new(format!("groups {groups}"), format!("batch {batch}")),
                |b| {
                    b.iter(|| {
                        runtime.block_on(append_to_all(&logs, next, batch, &body));
                        next += batch;
                    });
                },
            );
            let stats = lanes.stats();
            eprintln!("{stats:?}, mean sync {} us", stats.sync_micros / stats.syncs.max(1));
            runtime.block_on(lanes.close());
        }
    }
    group.finish();
}

criterion_group!(benches, log_append);
criterion_main!(benches);
