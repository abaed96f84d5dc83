//! Workloads for slow links and wrong clocks.
//!
//! **The oracle `progress`:** an import over a slow link needs little more time and data than the link does.
//!
//! **The oracle `true-times`:** a past time selects the state of that true time, or it is refused because a
//! clock was wrong for long. A deleted collection stays restorable.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flotilla_model::history::format_time;
use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::conditions::{self, CLOCK_DOUBT};
use crate::net;
use crate::plan::{FaultKind, Plan};
use crate::workload::{POLL_INTERVAL, RunState};

const ROUTER: &str = "router1";
const LINK_BYTES_PER_SECOND: u64 = 100_000;
const IMPORT_WORKERS: u64 = 10;
const BATCHES_PER_WORKER: u64 = 3;
/// The batches of all workers need longer than a router waits for one replica.
const BATCH_BYTES: u64 = 30_000;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Writes share a moment, so a time can select a state that is older by this number of milliseconds.
const ROUNDING_MS: u64 = 2_500;

/// Repeats a call until its result does not depend on the availability of the nodes.
async fn retry<T, F: Future<Output = Result<T, Status>>>(call: impl Fn() -> F) -> Result<T, Status> {
    let is_temporary = |code| {
        [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::ResourceExhausted].contains(&code)
    };
    loop {
        match call().await {
            Err(status) if is_temporary(status.code()) => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

async fn create(router: &Api, name: &str, nodes: usize) -> Result<(), Status> {
    let annotations = [("flotilla.history_seconds".to_owned(), "60".to_owned())].into();
    let spec = v1::CollectionSpec {
        partitions: 1,
        replication_factor: nodes as u32,
        annotations,
        ..api::collection(name, 2, Vec::new())
    };
    let request = v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false };
    retry(|| router.create(request.clone())).await.map(drop)
}

async fn write(router: &Api, name: &str, key: u64, bytes: u64) -> Result<(), Status> {
    let text = api::text("x".repeat(bytes as usize));
    let record = api::record(api::number_key(key), vec![1.0, 0.0], vec![("text", text)]);
    retry(|| router.upsert_records(name, vec![record.clone()])).await.map(drop)
}

fn report(state: &RunState, oracle: &str, result: Result<(), Status>) {
    *state.violation.lock() = result.err().map(|status| format!("invariant {oracle}: {}", status.message()));
}

/// Imports through a router with a slow link to the nodes.
pub async fn import(router: Api, state: Arc<RunState>) {
    report(&state, "progress", try_import(router.with_deadline(Duration::from_secs(30))).await);
}

async fn try_import(router: Api) -> Result<(), Status> {
    let name = "sim-import";
    create(&router, name, 3).await?;
    // The preferred leader can lose the first election. The router would then repeat its first batches.
    write(&router, name, 0, 1).await?;
    conditions::change(|conditions| _ = conditions.link.insert(ROUTER.to_owned(), LINK_BYTES_PER_SECOND));
    let bytes = IMPORT_WORKERS * BATCHES_PER_WORKER * BATCH_BYTES;
    let time_max = Duration::from_millis(1_000 + 1_500 * bytes / LINK_BYTES_PER_SECOND);
    let workers = (0..IMPORT_WORKERS).map(async |worker| {
        for batch in 0..BATCHES_PER_WORKER {
            write(&router, name, worker * BATCHES_PER_WORKER + batch, BATCH_BYTES).await?;
        }
        Ok::<(), Status>(())
    });
    let result = tokio::time::timeout(time_max, futures::future::try_join_all(workers)).await;
    conditions::change(|conditions| _ = conditions.link.remove(ROUTER));
    let sent = net::slowly_sent(ROUTER);
    tracing::info!(sent, bytes, "the import has ended");
    // After a transfer of the leadership, each worker repeats one batch.
    if result.is_ok_and(|written| written.is_ok()) && sent <= bytes * 3 / 2 {
        return Ok(());
    }
    Err(Status::aborted(format!("the router sends {sent} bytes for {bytes}, or needs over {time_max:?}")))
}

fn true_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Writes while a clock jumps, and then undoes to true times.
pub async fn undo_to_true_times(plan: Plan, router: Api, state: Arc<RunState>) {
    report(&state, "true-times", try_undo_to_true_times(&plan, &router).await);
}

async fn try_undo_to_true_times(plan: &Plan, router: &Api) -> Result<(), Status> {
    let [name, deleted] = ["sim-clocks", "sim-deleted"];
    let end = Instant::now() + plan.storm;
    create(router, name, plan.nodes).await?;
    create(router, deleted, plan.nodes).await?;
    write(router, deleted, 0, 1).await?;
    router
        .drop_collection(v1::DeleteCollectionRequest { name: deleted.into(), ..Default::default() })
        .await?;
    // When each write has started, and when it was acknowledged.
    let mut writes = Vec::new();
    while Instant::now() < end {
        let started_ms = true_ms();
        write(router, name, writes.len() as u64, 1).await?;
        writes.push((started_ms, true_ms()));
        sleep(WRITE_INTERVAL).await;
    }
    let mut jumps = plan.faults.iter().filter(|fault| fault.kind == FaultKind::ClockJump);
    let may_refuse = plan.nodes == 1 && jumps.any(|jump| jump.duration >= CLOCK_DOUBT);
    let mut placed = None;
    for time_ms in (writes[0].1 + ROUNDING_MS..true_ms()).step_by(500) {
        let fewest = writes.iter().filter(|(_, ended_ms)| ended_ms + ROUNDING_MS <= time_ms).count() as u64;
        let most = writes.iter().filter(|(started_ms, _)| *started_ms <= time_ms).count() as u64;
        let past = format!("{name}@{}", format_time(time_ms));
        match retry(|| router.count_matching(&past, None)).await {
            Ok(count) if (fewest..=most).contains(&count) => _ = placed.get_or_insert((time_ms, count)),
            Ok(count) => {
                return Err(Status::aborted(format!("{count} of {fewest} to {most} records in {past}")));
            }
            Err(status) if may_refuse && status.message().contains("cannot place") => {}
            Err(status) => return Err(status),
        }
    }
    let undos = placed.map(|(time_ms, count)| (name, format_time(time_ms), count));
    for (name, to, expected) in undos.into_iter().chain([(deleted, String::new(), 1)]) {
        let request = v1::UndoRequest { name: name.into(), to, ..Default::default() };
        retry(|| router.undo(request.clone())).await?;
        let count = retry(|| router.count_matching(name, None)).await?;
        if count != expected {
            return Err(Status::aborted(format!("an undo of {name} leaves {count} of {expected} records")));
        }
    }
    Ok(())
}
