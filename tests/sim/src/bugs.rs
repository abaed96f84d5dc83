//! Planted bugs that the simulator must find.
//!
//! Most are inside the node or the router, and need the feature `planted`. The others are in the simulated
//! disk, or change the calls to a router as a bug inside it would.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::OnceLock;

use anyhow::Context as _;
use flotilla_test_env::Disk;

use crate::focus::Focus;
use crate::plan::ALIAS_SEEDS;
use crate::sweep::{self, RunOutput};

/// The search for a bug ends after this number of seeds.
const SEEDS: u64 = 100;

/// The log never syncs its writes.
const NO_SYNC: &str = "no-sync";
/// A manifest is committed before the files that it names are durable.
const MANIFEST_FIRST: &str = "manifest-first";
/// Responses do not list missing partitions.
pub const COVERAGE_HIDES_MISSING: &str = "coverage-hides-missing";
/// Each message of a stream resolves its alias again.
pub const ALIAS_UNBOUND: &str = "alias-unbound";
/// Every node may restart, also if a partition then loses its quorum.
pub const STOP_UNCHECKED: &str = "stop-unchecked";

/// Each bug with the first seed of the workload that is meant to find it.
const OUTER_BUGS: [(&str, u64); 5] = [
    (NO_SYNC, 1),
    (MANIFEST_FIRST, 1),
    (COVERAGE_HIDES_MISSING, Focus::NewLeaders.first_seed()),
    (ALIAS_UNBOUND, ALIAS_SEEDS.start),
    (STOP_UNCHECKED, Focus::RolloutInOutage.first_seed()),
];
/// See `flotilla_env::planted`.
const NODE_BUGS: [(&str, u64); 16] = [
    ("ack-before-commit", 1),
    ("vote-forgotten", 1),
    ("delete-skipped", 1),
    ("local-read", 1),
    ("tombstones-dropped", 1),
    ("boot-gate-off", Focus::NewLeaders.first_seed()),
    ("window-dropped", Focus::Restarts.first_seed()),
    ("truncate-at-bad-checksum", Focus::DamagedLog.first_seed()),
    ("epoch-unchecked", Focus::Growth.first_seed()),
    ("cut-unconfirmed", Focus::SlowCuts.first_seed()),
    ("early-deletion", Focus::LaggingObjects.first_seed()),
    ("old-copy-votes", Focus::OldCopyInOutage.first_seed()),
    ("early-read-index", Focus::FollowerReads.first_seed()),
    ("retry-storm", Focus::SlowImport.first_seed()),
    ("lease-survives-suspension", Focus::Suspensions.first_seed()),
    ("wall-clock-trusted", Focus::WrongClocks.first_seed()),
];

static ACTIVE: OnceLock<&str> = OnceLock::new();

#[derive(Clone, Copy, Debug)]
pub struct PlantedBug {
    pub name: &'static str,
    first_seed: u64,
}

impl PlantedBug {
    /// Returns the bugs that this build contains.
    pub fn all() -> impl Iterator<Item = PlantedBug> {
        let bugs = NODE_BUGS.into_iter().filter(|_| cfg!(feature = "planted")).chain(OUTER_BUGS);
        bugs.map(|(name, first_seed)| PlantedBug { name, first_seed })
    }

    /// Returns up to `count_max` seeds that fail with this bug, each with the start of its error. A failed
    /// recovery does not count, because it does not point to the bug. The search begins with `known_seed`.
    fn finding_seeds(self, known_seed: Option<u64>, count_max: usize, jobs: usize) -> BTreeMap<u64, String> {
        let mut found = BTreeMap::new();
        let mut seeds: Vec<u64> = (self.first_seed..self.first_seed + SEEDS).collect();
        seeds.sort_by_key(|seed| Some(*seed) != known_seed);
        let runs: Vec<_> =
            seeds.iter().flat_map(|seed| sweep::seed_arguments(*seed, 1, Some(self.name))).collect();
        sweep::run_each(&runs, jobs, |index, RunOutput { is_good, error, .. }| {
            let line = error.lines().next().unwrap_or_default().trim_start_matches("FAILED: ");
            if !is_good && !line.starts_with("not healed") {
                found.insert(seeds[index], line.chars().take(100).collect());
            }
            found.len() < count_max
        });
        found
    }

    /// Prints how many seeds find this bug.
    pub fn print_rate(self, jobs: usize) {
        let count = self.finding_seeds(None, usize::MAX, jobs).len();
        println!("{}: found by {count} of {SEEDS} seeds from {}", self.name, self.first_seed);
    }
}

/// For each bug, a seed that has found it before. Its file has one line `BUG SEED` per bug. An outdated seed
/// only costs one more run.
#[derive(Debug, Default)]
pub struct KnownSeeds(BTreeMap<String, u64>);

impl KnownSeeds {
    pub fn read(path: &Path) -> anyhow::Result<KnownSeeds> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let parse = |line: &str| {
            let (name, seed) = line.split_once(' ')?;
            Some((name.to_owned(), seed.parse().ok()?))
        };
        let lines =
            text.lines().map(|line| parse(line).with_context(|| format!("`{line}` is not `BUG SEED`")));
        lines.collect::<anyhow::Result<_>>().map(KnownSeeds)
    }

    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let text: String = self.0.iter().map(|(name, seed)| format!("{name} {seed}\n")).collect();
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Returns the bug with this name, or an error with all names.
pub fn parse_bug(name: &str) -> Result<PlantedBug, String> {
    let names: Vec<&str> = PlantedBug::all().map(|bug| bug.name).collect();
    PlantedBug::all()
        .find(|bug| bug.name == name)
        .ok_or_else(|| format!("unknown bug, expected one of {}", names.join(", ")))
}

/// Activates a bug in this process.
pub fn activate(bug: Option<PlantedBug>) {
    let name = bug.map_or("", |bug| bug.name);
    ACTIVE.get_or_init(|| name);
    #[cfg(feature = "planted")]
    flotilla_node::env::planted::plant(name);
    #[cfg(feature = "planted")]
    if name == "retry-storm" {
        flotilla_router::PLANTED_RETRY_STORM.get_or_init(|| ());
    }
}

/// Whether this bug is active.
pub fn has(name: &str) -> bool {
    ACTIVE.get() == Some(&name)
}

/// Passes the active bug to a disk, if it concerns syncs.
pub fn plant_in_disk(disk: &Disk) {
    if has(NO_SYNC) {
        disk.skip_syncs(|path| path.extension().is_some_and(|extension| extension == "wal"));
    } else if has(MANIFEST_FIRST) {
        disk.skip_syncs(|path| path.iter().any(|part| part.to_string_lossy().starts_with("seg-")));
    }
}

/// Prints a table with `count` seeds that find each bug. Returns whether all bugs have that many, and these
/// seeds pass without a bug. With parallel jobs, they are not always the first ones. Each bug's lowest seed
/// becomes its known seed.
pub fn print_table(known_seeds: &mut KnownSeeds, count: usize, jobs: usize) -> bool {
    println!("| bug | found by seeds | as |\n|---|---|---|");
    let mut are_all_found = true;
    let mut seeds = BTreeSet::new();
    for bug in PlantedBug::all() {
        let found = bug.finding_seeds(known_seeds.0.get(bug.name).copied(), count, jobs);
        known_seeds.0.extend(found.keys().next().map(|seed| (bug.name.to_owned(), *seed)));
        let errors: Vec<&str> = found.values().map(String::as_str).collect();
        println!("| `{}` | {:?} | {} |", bug.name, found.keys(), errors.join("; "));
        are_all_found &= found.len() == count;
        seeds.extend(found.into_keys());
    }
    let runs: Vec<_> = seeds.into_iter().flat_map(|seed| sweep::seed_arguments(seed, 1, None)).collect();
    sweep::run_each(&runs, jobs, |_, output| {
        if !output.is_good {
            println!("without a bug: {}", output.error);
            are_all_found = false;
        }
        true
    });
    are_all_found
}
