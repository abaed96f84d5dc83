//! Crash safety: an acknowledged write is complete and present exactly once after a crash of the process, and
//! a deleted record stays deleted.
//!
//! Eight clients write to a bounded set of keys while the test kills the server with SIGKILL at random times,
//! sometimes during the recovery from the previous kill. After each crash the test reads all data in every
//! way (scan, get, count, count by filter, exact search) and compares it with an oracle. Segments seal at 200
//! rows and log files are small, so that seals, index builds, compactions and purges are interrupted too. A
//! second test adds a partition to the collection after each restart, so that slots move during the writes
//! and kills.

mod oracle;
mod writer;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::http;
use flotilla_tests::seed::Seed;
use flotilla_tests::server::Server;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use self::oracle::{Oracle, check};
use self::writer::Writer;

pub(crate) const COLLECTION: &str = "crash";
pub(crate) const DIMS: usize = 16;
const CLIENTS: u64 = 8;
/// Time that the clients write before a kill, in milliseconds.
const WRITE_MS: std::ops::Range<u64> = 60..900;
/// Time between the start of a recovering server and its kill, in milliseconds.
const RECOVERY_MS: std::ops::Range<u64> = 5..400;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_kills() {
    let seed = Seed::for_test("kill9::");
    let kills = crate::kills(6, 20);
    let mut rng = seed.generator(u64::MAX);
    let dir = crate::folder();
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let start = || Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();

    let mut server = start();
    create(&server.client().await.unwrap(), 0).await;
    let mut writers: Vec<Writer> = (0..CLIENTS).map(|id| Writer::new(id, seed.generator(id))).collect();
    let mut acknowledged = 0;
    for round in 0..kills {
        let write_time = Duration::from_millis(rng.random_range(WRITE_MS));
        writers = write_until_killed(server, writers, write_time, None).await;
        acknowledged += writers.iter_mut().map(Writer::take_acknowledged).sum::<u64>();
        if rng.random_range(0..3) == 0 {
            kill_while_recovering(&data, &settings, &mut rng).await;
        }
        server = start();
        let client = server.client().await.unwrap();
        let result = check(&client, Oracle::of(&writers), &mut rng).await;
        let values =
            result.unwrap_or_else(|error| panic!("after kill {}: {error}\n{}", round + 1, server.log()));
        writers.iter_mut().for_each(|writer| writer.resolve_unknown_writes(&values));
    }
    // After the kills, the same folder still works for an ordinary client, a clean shutdown and a restart.
    let client = server.client().await.unwrap();
    for writer in &mut writers {
        for _ in 0..20 {
            writer.step(&client).await.unwrap_or_else(|error| panic!("after the last kill: {error}"));
        }
    }
    check(&client, Oracle::of(&writers), &mut rng).await.unwrap();
    assert!(gauge(&server, "flotilla_partition_segments") > 0.0, "no segment was sealed");
    assert!(gauge(&server, "flotilla_raft_purged_index") > 0.0, "no log was purged");
    server.terminate().unwrap();
    let server = start();
    check(&server.client().await.unwrap(), Oracle::of(&writers), &mut rng).await.unwrap();
    server.terminate().unwrap();
    println!("{kills} kills, {acknowledged} writes acknowledged between them");
    assert!(acknowledged > 50 * u64::from(kills), "too few writes: {acknowledged}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn adding_partitions_survives_kills() {
    let seed = Seed::for_test("kill9::adding");
    let kills = crate::kills(3, 8);
    let mut rng = seed.generator(u64::MAX);
    let dir = crate::folder();
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let start = || Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();

    let mut server = start();
    create(&server.client().await.unwrap(), 1).await;
    let mut writers: Vec<Writer> = (0..CLIENTS).map(|id| Writer::new(id, seed.generator(id))).collect();
    for round in 0..kills {
        let write_time = Duration::from_millis(rng.random_range(WRITE_MS));
        writers = write_until_killed(server, writers, write_time, Some(2 + round)).await;
        server = start();
        let client = server.client().await.unwrap();
        let result = check(&client, Oracle::of(&writers), &mut rng).await;
        let values =
            result.unwrap_or_else(|error| panic!("after kill {}: {error}\n{}", round + 1, server.log()));
        writers.iter_mut().for_each(|writer| writer.resolve_unknown_writes(&values));
    }
    // The last growth completes while clients write.
    let client = server.client().await.unwrap();
    let partitions = 2 + kills;
    add_partitions(&client, partitions).await.unwrap();
    let are_moves_done = || async {
        let active = [v1::MoveState::Queued, v1::MoveState::Running];
        let moves = client.moves(v1::MovesRequest {}).await.unwrap().moves;
        moves.iter().all(|m| !active.contains(&m.state()))
    };
    while !are_moves_done().await {
        for writer in &mut writers {
            writer.step(&client).await.unwrap_or_else(|error| panic!("while slots move: {error}"));
        }
    }
    let map = client.describe(v1::DescribeRequest::default()).await.unwrap().placement.unwrap();
    let placement = &map.collections[0];
    assert_eq!(placement.partitions.len(), partitions as usize);
    assert!((0..partitions).all(|ordinal| placement.slots.contains(&ordinal)), "a partition owns no slot");
    check(&client, Oracle::of(&writers), &mut rng).await.unwrap();
    server.terminate().unwrap();
    let server = start();
    check(&server.client().await.unwrap(), Oracle::of(&writers), &mut rng).await.unwrap();
    server.terminate().unwrap();
}

async fn add_partitions(client: &Api, partitions: u32) -> Result<(), tonic::Status> {
    let goal = v1::plan_request::Goal::AddPartitions(v1::AddPartitions {
        collection: COLLECTION.into(),
        partitions,
    });
    let plan = Some(v1::PlanRequest { goal: Some(goal) });
    client.apply(v1::ApplyRequest { plan, epoch: 0 }).await.map(drop)
}

/// Creates the collection. With `partitions` 0 the server chooses the number.
async fn create(client: &Api, partitions: u32) {
    use v1::FieldType::{Integer, Keyword};
    let fields = vec![("value", Integer), ("bucket", Integer), ("client", Integer), ("text", Keyword)];
    let spec = v1::CollectionSpec { partitions, ..api::collection(COLLECTION, DIMS as u32, fields) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
}

/// Returns the sum of a gauge over all partitions.
fn gauge(server: &Server, name: &str) -> f64 {
    let page = http::get(server.address(), "/metrics").unwrap().body;
    let samples = page.lines().filter(|line| line.starts_with(&format!("{name}{{")));
    samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// Runs all writers, optionally adds partitions at the same time, and kills the server after `write_time`.
/// Returns the writers, which know the outcome of their writes.
async fn write_until_killed(
    server: Server,
    writers: Vec<Writer>,
    write_time: Duration,
    partitions: Option<u32>,
) -> Vec<Writer> {
    let is_killed = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    let growth = match partitions {
        Some(partitions) => {
            let client = server.client().await.unwrap();
            // The kill may happen before the change is queued. The next round uses another number of
            // partitions.
            Some(tokio::spawn(async move { add_partitions(&client, partitions).await }))
        }
        None => None,
    };
    for mut writer in writers {
        let client = server.client().await.unwrap();
        let is_killed = is_killed.clone();
        tasks.push(tokio::spawn(async move {
            loop {
                if let Err(error) = writer.step(&client).await {
                    // A valid request may fail only after the kill.
                    assert!(is_killed.load(Ordering::SeqCst), "before the kill: {error}");
                    return writer;
                }
            }
        }));
    }
    // A fixed delay on purpose: the time of the kill is an input of this test.
    tokio::time::sleep(write_time).await;
    is_killed.store(true, Ordering::SeqCst);
    server.kill9();
    if let Some(growth) = growth {
        let _queued_or_killed = growth.await.unwrap();
    }
    let mut writers = Vec::new();
    for task in tasks {
        writers.push(task.await.unwrap());
    }
    writers
}

async fn kill_while_recovering(data: &Path, settings: &str, rng: &mut SmallRng) {
    let server = Server::spawn(crate::binary(), data, &["--config", settings]).unwrap();
    tokio::time::sleep(Duration::from_millis(rng.random_range(RECOVERY_MS))).await;
    server.kill9();
}
