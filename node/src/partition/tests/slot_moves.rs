//! Moves slots between partitions while clients write and read and processes crash. No record is lost or
//! duplicated, no deleted record returns, and repeated requests change nothing.

use std::sync::Arc;

use flotilla_model::placement::OpenReplacement;

use super::simulated_cluster::{SimulatedCluster, SimulatedEndpoint, SimulatedMoveContext};
use crate::machine::moves::SlotMoves;
use crate::worker::slot_moves::{MoveLimits, MoveTask, SlotMover, next_task};

/// Runs the slot movers of all partitions until every move is complete.
async fn run_moves(cluster: &Arc<SimulatedCluster>, limits: MoveLimits, abort_one_in: u64) {
    for round in 0.. {
        assert!(round < 5_000, "the moves do not complete");
        let index = cluster.random_below(3) as usize;
        let source = Arc::new(SimulatedEndpoint { world: cluster.clone(), at: index });
        let mover = SlotMover::new(source, Arc::new(SimulatedMoveContext(cluster.clone())), limits);
        let map = cluster.map.lock().clone();
        let moves = {
            let partitions = &mut cluster.partitions.lock();
            let is_settled =
                partitions.iter_mut().all(|partition| partition.published_state().moves().is_settled());
            if is_settled && map.collections.first().unwrap().slot_move.is_none() {
                break;
            }
            partitions[index].published_state().moves()
        };
        if let Some(task) = next_task(&map, flotilla_model::ids::PartitionId(index as u64 + 1), &moves) {
            let _ = mover.run_task(&map, &moves, task).await;
        }
        if abort_one_in > 0
            && cluster.random_below(abort_one_in) == 0
            && cluster.map.lock().collections.first().unwrap().slot_move.is_some()
        {
            cluster.abort();
        }
        cluster.run_random_events();
    }
    *cluster.faults.lock() = 0;
    while cluster.is_anyone_waiting() {
        cluster.resend_waiting();
    }
    cluster.read_all();
}

async fn run(seed: u64, is_range: bool, faults: u32, abort_one_in: u64) {
    let cluster = SimulatedCluster::new(seed, is_range);
    let limits = MoveLimits {
        rows: 4,
        bytes: 1 << 20,
        tail_min: 3,
        touched_max: if seed.is_multiple_of(5) { 6 } else { 100 },
    };
    for _ in 0..30 {
        cluster.run_random_events();
    }
    for id in 1..=6 {
        if is_range {
            cluster.split();
        }
        cluster.start_move(id);
        *cluster.faults.lock() = faults;
        run_moves(&cluster, limits, abort_one_in).await;
    }
    assert!(*cluster.reads.lock() > 20, "too few reads for a meaningful test");
}

/// Prints the seed of a failed run.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}: FLOTILLA_TEST_SEED={} replays it", self.0, self.0);
        }
    }
}

async fn run_seeds(is_range: bool, faults: u32, abort_one_in: u64) {
    let fixed = std::env::var("FLOTILLA_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let count = std::env::var("FLOTILLA_TEST_SEEDS").ok().and_then(|text| text.parse().ok());
    let count = count.unwrap_or(flotilla_tests::size::default_or_long(2, 12));
    let seeds = fixed.map_or(1..=count, |seed: u64| seed..=seed);
    for seed in seeds {
        let _replay = SeedReporter(seed);
        run(seed, is_range, faults, abort_one_in).await;
    }
}

#[test]
fn slot_move_begins_after_open_replacements() {
    let cluster = SimulatedCluster::new(1, false);
    cluster.start_move(1);
    let mut map = cluster.map.lock().clone();
    let source = map.collections.first().unwrap().slot_move.as_ref().unwrap().from;
    let moves = SlotMoves::default();
    assert_eq!(next_task(&map, source, &moves), Some(MoveTask::Run));
    let open = OpenReplacement { id: (1, 1), request: (1, 1), opened_ms: 0 };
    map.collections.first_mut().unwrap().replacements.open.push(open);
    assert_eq!(next_task(&map, source, &moves), None);
}

#[tokio::test]
#[ignore = "slow"]
async fn hash_slots_move_during_writes() {
    run_seeds(false, 0, 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn hash_slots_move_despite_faults_and_aborts() {
    run_seeds(false, 12, 30).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn ranges_move_despite_faults_and_aborts() {
    run_seeds(true, 12, 30).await;
}
