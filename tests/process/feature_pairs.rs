//! Compares real servers with a plain model, in rounds in which every pair of features overlaps.
//!
//! A round begins several [`features`] one after another, and then ends them. After each of these steps, all
//! records of the server must equal those of the [`model`]. The [`plan`] chooses the rounds. A pair counts
//! only if the first feature was still in progress when the second one began, and the test fails if a pair is
//! missing.
//!
//! A seed determines the rounds and the requests, but not the timing of the server. So a failure prints the
//! whole history.

mod activity;
mod deployment;
pub(crate) mod endpoint;
mod features;
mod history;
mod maintenance;
mod model;
mod plan;
mod requests;
mod run;
mod writes;

use std::time::{Duration, Instant};

use flotilla_tests::seed;
use flotilla_tests::size::default_or_long;
use rand::seq::SliceRandom as _;

use self::activity::Activity;
use self::deployment::Topology;
use self::features::Feature;
use self::plan::Pair;
use self::run::Run;

/// Number of further rounds for a pair that has not overlapped, because its first feature ended too early.
const ATTEMPTS_MAX: usize = 6;
/// Number of seeds in `.ci/run long`.
const LONG_SEEDS: u64 = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn server_matches_the_model() {
    for seed in seeds() {
        run_seed(Topology::Server, seed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_matches_the_model() {
    for seed in seeds() {
        run_seed(Topology::Cluster, seed).await;
    }
}

/// Returns consecutive seeds: as many, or for as long, as `FLOTILLA_TEST_SEEDS` sets.
pub(crate) fn seeds() -> Box<dyn Iterator<Item = u64>> {
    let first = seed::from_environment();
    let Ok(limit) = std::env::var("FLOTILLA_TEST_SEEDS") else {
        return Box::new(first..first + default_or_long(1, LONG_SEEDS));
    };
    let number = limit.trim_end_matches('s').parse();
    let number = number.expect("FLOTILLA_TEST_SEEDS is a number of seeds, or of seconds such as 3600s");
    if limit.ends_with('s') {
        let end = Instant::now() + Duration::from_secs(number);
        Box::new((first..).take_while(move |_| Instant::now() < end))
    } else {
        Box::new(first..first + number)
    }
}

async fn run_seed(topology: Topology, seed: u64) {
    let started = Instant::now();
    let mut rng = seed::generator(seed);
    let features = Feature::all(topology);
    let mut missing = Pair::all(&features);
    let pair_count = missing.len();
    let mut run = Run::start(topology, seed).await;

    // The first restore needs a backup.
    play_round(&mut run, &[Feature::Backup], &[Feature::Backup]).await;

    let mut rounds: Vec<_> =
        plan::rounds(&features, &mut rng).into_iter().map(|round| (round.clone(), round)).collect();
    // In these rounds, the features end in a random order.
    for _ in 0..default_or_long(1, 2) {
        let begins = plan::random_round(&features, &mut rng);
        let mut ends = begins.clone();
        ends.shuffle(&mut rng);
        rounds.push((begins, ends));
    }
    // Only some seeds have this round, because the server can need a minute to drop the killed replacement.
    if seed.is_multiple_of(4) {
        let mut round = vec![Feature::Replacement, Feature::Growth, Feature::Kill];
        round[..2].shuffle(&mut rng);
        rounds.push((round.clone(), round));
    }
    for (begins, ends) in rounds {
        let met = play_round(&mut run, &begins, &ends).await;
        missing.retain(|pair| !met.contains(pair));
    }
    for attempt in 0..ATTEMPTS_MAX {
        for pair in missing.clone() {
            let mut round = pair.features();
            round.rotate_left(attempt % 2);
            let met = play_round(&mut run, &round, &round).await;
            missing.retain(|pair| !met.contains(pair));
        }
    }
    assert!(missing.is_empty(), "these features have never overlapped: {missing:?}");
    if let Some(cluster) = run.deployment.cluster() {
        cluster.verify_replicas(&run.collection).await.unwrap();
    }
    let time = started.elapsed();
    println!(
        "{topology:?}, seed {seed}: all {pair_count} pairs overlapped in {} rounds, {time:.1?}",
        run.round
    );
}

/// Begins and ends features in these orders. Returns the pairs that have overlapped.
async fn play_round(run: &mut Run, begins: &[Feature], ends: &[Feature]) -> Vec<Pair> {
    run.begin_round(format_args!("{begins:?}"));
    writes::refill(run).await;
    let mut met = Vec::new();
    let mut open: Vec<(Feature, Activity)> = Vec::new();
    for feature in begins {
        for (other, activity) in &open {
            if activity.is_in_progress(run).await {
                met.push(Pair::new(*other, *feature));
            }
        }
        run.log(format_args!("begin {feature:?}"));
        open.push((*feature, feature.begin(run).await));
        run.check_queries().await;
    }
    open.sort_by_key(|(feature, _)| ends.iter().position(|other| other == feature));
    let can_end = |feature: Feature, open: &[(Feature, Activity)]| {
        open.iter().all(|(other, _)| !feature.waits_for(*other, begins))
    };
    while !open.is_empty() {
        let next = open.iter().position(|(feature, _)| can_end(*feature, &open));
        let (feature, activity) = open.remove(next.expect("features do not wait for each other"));
        run.log(format_args!("end {feature:?}"));
        activity.end(run).await;
        run.check_queries().await;
    }
    run.check_idle_state().await;
    history::return_to_moment(run).await;
    maintenance::switch_to_restored(run).await;
    met
}
