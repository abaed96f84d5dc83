//! The seeds that every change must pass, a test of determinism, and planted bugs that must be found.

// Only there, the simulator controls the clocks and the random numbers.
#![cfg(target_os = "linux")]

use std::process::{Command, Stdio};

use flotilla_tests::size::{default_or_long, is_long};

/// Seeds that have found bugs.
const FAILED_SEEDS: &str = include_str!("found.txt");
/// For each planted bug, a seed that has found it.
const KNOWN_SEEDS_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/planted.txt");
const FIXED_SEEDS: SeedCount = SeedCount { default: 40, long: 300 };
/// Number of seeds that mix the kinds of runs. In a long run they differ each day, so that the tests cover
/// new seeds over time.
const DAILY_SEEDS: SeedCount = SeedCount { default: 5, long: 100 };
/// Start of the daily seeds, far above the seeds of manual sweeps.
const DAILY_SEEDS_START: u64 = 1 << 32;
/// The first seed of a self-running cluster: see `SELF_RUNNING_SEEDS` in `src/plan.rs`.
const SELF_RUNNING_SEEDS_START: u64 = 80_000;
const SELF_RUNNING_SEEDS: SeedCount = SeedCount { default: 16, long: 200 };
/// The first seed with backups: see `BACKUP_SEEDS` in `src/plan.rs`.
const BACKUP_SEEDS_START: u64 = 100_000;
const BACKUP_SEEDS: SeedCount = SeedCount { default: 8, long: 16 };
/// The first seed with switches of an alias: see `ALIAS_SEEDS` in `src/plan.rs`.
const ALIAS_SEEDS_START: u64 = 90_000;
const ALIAS_SEEDS: SeedCount = SeedCount { default: 4, long: 12 };
/// The first seed in which all idle replicas close: see `CLOSING_SEEDS` in `src/plan.rs`.
const CLOSING_SEEDS_START: u64 = 70_000;
const CLOSING_SEEDS: SeedCount = SeedCount { default: 6, long: 20 };
/// The first seed with an object store: see `OBJECT_SEEDS` in `src/plan.rs`.
const OBJECT_SEEDS_START: u64 = 60_000;
const OBJECT_SEEDS: SeedCount = SeedCount { default: 4, long: 20 };
/// The first seed with branches: see `BRANCH_SEEDS` in `src/plan.rs`.
const BRANCH_SEEDS_START: u64 = 50_000;
const BRANCH_SEEDS: SeedCount = SeedCount { default: 5, long: 20 };
/// The first seed of each workload in `src/focus.rs`. The test of the planted bugs runs further ones.
const FOCUS_SEEDS_STARTS: [u64; 9] = [41_000, 42_000, 43_000, 44_000, 45_000, 46_000, 47_000, 48_000, 49_000];
/// The same for slow links, suspensions and wrong clocks, each with the number of its variants.
const SLOWNESS_SEEDS_STARTS: [(u64, u64); 3] = [(37_000, 3), (38_000, 1), (39_000, 4)];
const LONG_SLOWNESS_SEEDS: u64 = 40;
const FOLLOWER_READ_SEEDS_START: u64 = 36_000;
const FOLLOWER_READ_SEEDS: SeedCount = SeedCount { default: 2, long: 60 };
const FOCUS_SEEDS: SeedCount = SeedCount { default: 1, long: 30 };
/// The number of seeds, of 100, that must find each planted bug.
const FINDING_SEEDS: SeedCount = SeedCount { default: 1, long: 3 };
/// Planted bugs that only one check can find, with a part of its error.
const EXPECTED_ERRORS: [(&str, &str); 4] = [
    ("alias-unbound", "a value crosses collections"),
    ("stop-unchecked", "invariant quorum-stays"),
    ("retry-storm", "invariant progress"),
    ("wall-clock-trusted", "invariant true-times"),
];

/// The highest number of seeds in a default run, and the number in a long one. `.ci/run long` continues the
/// most expensive ranges in steps of their own.
struct SeedCount {
    default: u64,
    long: u64,
}

impl SeedCount {
    fn get(&self) -> u64 {
        default_or_long(self.default, self.long)
    }

    /// Runs the seeds from `first` on, which must pass. `coverage` receives their reports, and returns an
    /// error if they lack an event. A default run ends as soon as they lack none.
    fn assert_covered(&self, first: u64, coverage: impl Fn(&[String]) -> Result<(), String>) {
        let mut reports = Vec::new();
        for seed in first..first + self.get() {
            reports.push(report_of(seed));
            if !is_long() && coverage(&reports).is_ok() {
                break;
            }
        }
        assert_eq!(coverage(&reports), Ok(()), "{reports:?}");
    }

    /// The same for all kinds of faults and calls.
    fn assert_all_kinds_are_covered(&self, first: u64) {
        let options: &[&str] = if is_long() { &["--cover"] } else { &["--cover", "--few"] };
        sweep(first, self.get(), options);
    }
}

/// Requires each of these events in at least one report.
fn each_occurs(reports: &[String], names: &[&str]) -> Result<(), String> {
    let missing = names.iter().find(|name| reports.iter().all(|report| count_in(report, name) == 0));
    missing.map_or(Ok(()), |name| Err(format!("no run has {name}")))
}

/// Requires a mean number of events per report.
fn mean_reaches(reports: &[String], name: &str, mean_min: f64) -> Result<(), String> {
    let mean = reports.iter().map(|report| count_in(report, name)).sum::<u64>() as f64 / reports.len() as f64;
    if mean >= mean_min { Ok(()) } else { Err(format!("only {mean:.1} {name} per seed")) }
}

fn sim(arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    let output = match command.args(arguments).stdin(Stdio::null()).output() {
        Ok(output) => output,
        Err(error) => return (false, format!("cannot start the simulator: {error}")),
    };
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    (output.status.success(), if stdout.is_empty() { errors.into_owned() } else { stdout })
}

fn sweep(from: u64, count: u64, options: &[&str]) {
    let (is_success, output) =
        sim(&[&["--from", &from.to_string(), "--seeds", &count.to_string()], options].concat());
    println!("{}", output.lines().last().unwrap_or_default());
    assert!(is_success, "{output}");
}

#[test]
#[ignore = "slow"]
fn previously_failed_seeds_pass() {
    for line in FAILED_SEEDS.lines().filter(|line| !line.starts_with('#')) {
        let seed: u64 = line.split_whitespace().next().and_then(|seed| seed.parse().ok()).expect("a seed");
        let other_tests = [
            (1, FIXED_SEEDS),
            (SELF_RUNNING_SEEDS_START, SELF_RUNNING_SEEDS),
            (BRANCH_SEEDS_START, BRANCH_SEEDS),
        ];
        let is_elsewhere =
            other_tests.iter().any(|(first, count)| (*first..first + count.long).contains(&seed));
        if !(is_long() && is_elsewhere) {
            report_of(seed);
        }
    }
}

#[test]
#[ignore = "slow"]
fn fixed_seeds_pass() {
    FIXED_SEEDS.assert_all_kinds_are_covered(1);
}

#[test]
#[ignore = "slow"]
fn cluster_heals_balances_and_scales_without_losing_a_quorum() {
    SELF_RUNNING_SEEDS.assert_all_kinds_are_covered(SELF_RUNNING_SEEDS_START);
}

#[test]
#[ignore = "slow"]
fn faulty_object_store_loses_and_leaks_nothing() {
    OBJECT_SEEDS.assert_covered(OBJECT_SEEDS_START, |reports| each_occurs(reports, &["objects", "deleted"]));
}

#[test]
#[ignore = "slow"]
fn branches_moments_and_watchers_equal_the_model() {
    let events = ["branches", "past-reads", "undos", "promotions", "changes"];
    BRANCH_SEEDS.assert_covered(BRANCH_SEEDS_START, |reports| each_occurs(reports, &events));
}

/// If a seed fails, add it to `found.txt`. The output contains the command that repeats it.
#[test]
#[ignore = "slow"]
fn daily_seeds_pass() {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let day = if is_long() { now.as_secs() / 86_400 } else { 0 };
    sweep(DAILY_SEEDS_START + day * DAILY_SEEDS.long, DAILY_SEEDS.get(), &[]);
}

#[test]
fn short_run_passes() {
    report_of(FOCUS_SEEDS_STARTS[1]);
}

#[test]
#[ignore = "slow"]
fn focused_seeds_pass() {
    FOCUS_SEEDS_STARTS.into_iter().for_each(|first| sweep(first, FOCUS_SEEDS.get(), &[]));
}

#[test]
#[ignore = "slow"]
fn followers_and_learners_serve_linearizable_reads() {
    sweep(FOLLOWER_READ_SEEDS_START, FOLLOWER_READ_SEEDS.get(), &[]);
}

#[test]
#[ignore = "slow"]
fn slow_parts_and_wrong_clocks_break_no_promise() {
    for (first, variants) in SLOWNESS_SEEDS_STARTS {
        sweep(first, default_or_long(variants, LONG_SLOWNESS_SEEDS), &[]);
    }
}

#[test]
#[ignore = "slow"]
fn seed_run_is_deterministic() {
    for seed in ["60001", "3", "10", "80001", "100001"].into_iter().take(default_or_long(1, 5)) {
        let trace = || sim(&["--seed", seed]).1.split_whitespace().nth(3).map(str::to_owned);
        let first = trace();
        let second = trace();
        assert!(first.is_some() && first == second, "seed {seed}: {first:?}, then {second:?}");
    }
}

/// Runs a seed, and returns the number after `name` in its report.
fn reported_count(seed: u32, name: &str) -> u64 {
    count_in(&report_of(seed.into()), name)
}

/// Runs a seed that must pass, and returns its report.
fn report_of(seed: u64) -> String {
    let (is_success, output) = sim(&["--seed", &seed.to_string()]);
    assert!(is_success, "{output}");
    output
}

fn count_in(output: &str, name: &str) -> u64 {
    let count = output.split_whitespace().skip_while(|word| *word != name).nth(1);
    count.and_then(|count| count.parse().ok()).unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn partitions_hibernate_between_calls() {
    // Not every run has time for it: the heartbeat interval and the faults differ.
    assert!(
        (2..=20).step_by(2).any(|seed| reported_count(seed, "hibernating") >= 3),
        "no partition hibernates"
    );
}

#[test]
#[ignore = "slow"]
fn followers_adopt_segments() {
    assert!((1..=10).any(|seed| reported_count(seed, "adoptions") >= 10), "few segments were adopted");
}

#[test]
#[ignore = "slow"]
fn single_node_closes_and_reopens_idle_replicas() {
    // There are 12 partitions, so some of them were closed again after a request had opened them.
    assert!((46_000..46_010).any(|seed| reported_count(seed, "closed") > 20), "few replicas were closed");
}

#[test]
#[ignore = "slow"]
fn backups_contain_consistent_cuts() {
    // Each run ends with two backups, one marker and two restores. Higher numbers prove that others succeed
    // during the faults.
    let means_min = [
        ("backups", 2.5),
        ("markers", 1.5),
        ("restores", 3.0),
        ("marker-restores", 1.2),
        ("markers-without-base", 0.3),
        ("early-restores", 0.5),
        ("repartitions", 0.5),
    ];
    BACKUP_SEEDS.assert_covered(BACKUP_SEEDS_START, |reports| {
        means_min.into_iter().try_for_each(|(name, mean_min)| mean_reaches(reports, name, mean_min))
    });
}

#[test]
#[ignore = "slow"]
fn replicas_close_and_open_during_faults() {
    CLOSING_SEEDS.assert_covered(CLOSING_SEEDS_START, |reports| mean_reaches(reports, "closed", 5.0));
}

#[test]
#[ignore = "slow"]
fn no_value_crosses_collections_when_an_alias_switches() {
    ALIAS_SEEDS.assert_covered(ALIAS_SEEDS_START, |reports| mean_reaches(reports, "switches", 10.0));
}

#[test]
#[ignore = "slow"]
fn all_planted_bugs_are_found() {
    // The known seed finds most bugs, so a second job would only add work.
    let count = FINDING_SEEDS.get().to_string();
    let (is_success, table) = sim(&["--bugs", &count, "--known-seeds", KNOWN_SEEDS_FILE, "--jobs", "1"]);
    println!("{table}");
    assert!(is_success, "too few seeds have found one of the bugs");
    for (bug, error) in EXPECTED_ERRORS {
        assert!(table.lines().any(|row| row.contains(bug) && row.contains(error)), "{bug} has another error");
    }
}
