//! Planted bugs that the simulator must find.

use flotilla_node::planted::{self, BUGS, Bug};

use crate::plan::{ALIAS_SEEDS, BACKUP_SEEDS, OBJECT_SEEDS, SELF_RUNNING_SEEDS};
use crate::sweep;

/// Maximum number of seeds per bug.
const SEEDS_MAX: u64 = 200;
const COVERAGE_BUG: &str = "coverage-hides-missing";
const ALIAS_BUG: &str = "alias-unbound";
const STOP_BUG: &str = "stop-unchecked";

/// A planted bug of the node or of the router.
#[derive(Clone, Copy, Debug)]
pub enum PlantedBug {
    Node(Bug, &'static str),
    /// A bug in the router: responses do not list missing partitions.
    Coverage,
    /// A bug in the router: each message of a stream resolves its alias again.
    Alias,
    /// A bug in the router: it permits the restart of every node.
    Stop,
}

impl PlantedBug {
    pub fn all() -> impl Iterator<Item = PlantedBug> {
        BUGS.iter().map(|(bug, name)| PlantedBug::Node(*bug, name)).chain([
            PlantedBug::Coverage,
            PlantedBug::Alias,
            PlantedBug::Stop,
        ])
    }

    /// Returns the start of the search: a seed that runs the code with the bug. For rare bugs, it is the seed
    /// that has found them last, to save time.
    fn first_seed(self) -> u64 {
        match self {
            PlantedBug::Node(Bug::CutUnconfirmed, _) => BACKUP_SEEDS.start + 34,
            PlantedBug::Node(Bug::EarlyDeletion, _) => OBJECT_SEEDS.start + 12,
            PlantedBug::Alias => ALIAS_SEEDS.start,
            PlantedBug::Node(Bug::OldCopyVotes, _) => SELF_RUNNING_SEEDS.start + 10,
            PlantedBug::Stop => SELF_RUNNING_SEEDS.start + 13,
            PlantedBug::Node(Bug::BootGateOff, _) => 127,
            PlantedBug::Node(Bug::TruncateAtBadChecksum, _) => 21,
            PlantedBug::Node(Bug::EpochUnchecked, _) => 163,
            PlantedBug::Node(Bug::WindowDropped, _) => 58,
            PlantedBug::Node(Bug::NoSync | Bug::ManifestFirst, _) => 3,
            PlantedBug::Node(Bug::LocalRead, _) => 4,
            PlantedBug::Coverage => 5,
            PlantedBug::Node(..) => 1,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            PlantedBug::Node(_, name) => name,
            PlantedBug::Coverage => COVERAGE_BUG,
            PlantedBug::Alias => ALIAS_BUG,
            PlantedBug::Stop => STOP_BUG,
        }
    }
}

/// Returns the bug with this name.
///
/// # Errors
/// Returns an error with all names if the bug does not exist.
pub fn parse_bug(name: &str) -> Result<PlantedBug, String> {
    let names: Vec<&str> = PlantedBug::all().map(PlantedBug::name).collect();
    PlantedBug::all()
        .find(|bug| bug.name() == name)
        .ok_or_else(|| format!("unknown bug, expected one of {}", names.join(", ")))
}

/// Activates a bug in this process.
pub fn activate(bug: Option<PlantedBug>) {
    match bug {
        Some(PlantedBug::Node(bug, _)) => planted::plant(Some(bug)),
        Some(PlantedBug::Coverage) => {
            planted::plant(None);
            flotilla_router::planted_bug::hide_missing();
        }
        Some(PlantedBug::Alias) => {
            planted::plant(None);
            flotilla_router::planted_bug::unbind_aliases();
        }
        Some(PlantedBug::Stop) => {
            planted::plant(None);
            flotilla_router::planted_bug::skip_stop_checks();
        }
        None => planted::plant(None),
    }
}

/// Searches for a seed that finds this bug, and prints it. Returns whether a seed was found.
pub fn find(bug: PlantedBug, jobs: usize) -> bool {
    let found = sweep::first_failing(bug.first_seed(), SEEDS_MAX, jobs, bug);
    println!("{found:?}");
    found.is_some()
}

/// Activates each bug and prints a table with a seed that finds it. Returns whether all were found. With
/// parallel jobs, the seed is not always the first one.
pub fn print_table(jobs: usize) -> bool {
    println!("| bug | found by seed | as |\n|---|---|---|");
    let mut all = true;
    for bug in PlantedBug::all() {
        let found = sweep::first_failing(bug.first_seed(), SEEDS_MAX, jobs, bug);
        all &= found.is_some();
        let (seed, error) =
            found.map_or(("none".to_owned(), String::new()), |(seed, error)| (seed.to_string(), error));
        println!("| `{}` | {seed} | {error} |", bug.name());
    }
    all
}
