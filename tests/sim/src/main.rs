//! The simulator runs whole clusters of the product's own code in one process and one thread,
//! deterministically from a seed.
//!
//! `sim --seed N` runs one seed, with the same result each time. `sim --seeds COUNT` runs many seeds, each in
//! its own process. A failed run prints the command that repeats it. See `tests/sim/README.md`.

mod aliases;
mod backups;
mod branches;
mod bugs;
mod cluster;
mod conditions;
mod crash_points;
mod fault_injector;
mod focus;
mod host;
mod invariants;
mod net;
mod object_store;
mod plan;
mod run;
mod self_running;
mod slowness;
mod sweep;
mod system_calls;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use self::bugs::{KnownSeeds, PlantedBug};
use self::crash_points::{CrashPoint, Scenario, ScenarioRun, SurvivingData};

/// The same allocator as the product. Each seed allocates millions of times.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates whole clusters from a seed.
#[derive(Parser, Debug)]
struct Arguments {
    /// Runs this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Runs this number of seeds, each in its own process
    #[arg(long, conflicts_with = "seed")]
    seeds: Option<u64>,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of parallel processes [default: one per core]
    #[arg(long)]
    jobs: Option<usize>,
    /// Activates a planted bug
    #[arg(long, value_parser = bugs::parse_bug)]
    bug: Option<PlantedBug>,
    /// Activates each planted bug, and fails unless this number of 100 seeds find it [default: 1]
    #[arg(long, num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["seed", "seeds", "bug"])]
    bugs: Option<usize>,
    /// With --bugs: first tries the seeds in this file, which has one line `BUG SEED` per bug
    #[arg(long, requires = "bugs")]
    known_seeds: Option<PathBuf>,
    /// With --known-seeds: writes the seeds that have found the bugs to that file
    #[arg(long, requires = "known_seeds")]
    renew: bool,
    /// With --bug: prints how many of 100 seeds find it
    #[arg(long, requires = "bug", conflicts_with_all = ["seed", "seeds"])]
    rate: bool,
    /// With --seeds: fails unless each kind of fault and of call occurs, at least once per 100 seeds
    #[arg(long, requires = "seeds")]
    cover: bool,
    /// With --cover: runs only as many of the seeds as the kinds require, one at a time
    #[arg(long, requires = "cover", conflicts_with = "bug")]
    few: bool,
    /// Cuts the power of a node at each of its persist steps during this kind of move, each in its own
    /// process
    #[arg(long, value_enum, conflicts_with_all = ["seeds", "bugs", "rate"])]
    crash_points: Option<Scenario>,
    /// Only cuts this node, for example `node2`
    #[arg(long, requires = "crash_points")]
    node: Option<String>,
    /// Only cuts at this step; 0 runs without a cut
    #[arg(long, requires = "crash_points")]
    at: Option<u64>,
    /// With --at: which part of the interrupted step survives
    #[arg(long, value_enum, default_value = "nothing", requires = "at")]
    keeps: SurvivingData,
    /// Number of crash points, spread evenly [default: one per step; the maximum is three per step]
    #[arg(long, requires = "crash_points", conflicts_with = "at")]
    points: Option<usize>,
    /// Log filter, for example `info` or `flotilla_node=debug`
    #[arg(long, default_value = "off")]
    log: String,
}

/// Returns the seed for a run in this process. This reads the raw command line, because the first hash table
/// already needs random numbers, before clap has parsed the arguments.
fn seed_argument() -> Option<u64> {
    let args: Vec<String> = std::env::args().collect();
    let after = |name: &str| args.iter().position(|word| word == name).and_then(|i| args.get(i + 1));
    let seed = after("--seed").and_then(|word| word.parse().ok());
    match (after("--crash-points"), after("--at")) {
        (Some(_), Some(_)) => seed.or(Some(crash_points::SEED)),
        (Some(_), None) => None,
        (None, _) => seed,
    }
}

fn main() -> ExitCode {
    let seed = seed_argument();
    if let Some(seed) = seed {
        system_calls::enter(seed);
    }
    let arguments = Arguments::parse();
    tracing_subscriber::fmt()
        .with_env_filter(arguments.log.as_str())
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    let jobs = arguments.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    if let Some(scenario) = arguments.crash_points {
        let seed = arguments.seed.unwrap_or(crash_points::SEED);
        return crash_points(&arguments, ScenarioRun { scenario, seed, bug: arguments.bug }, jobs);
    }
    let Some(seed) = arguments.seed else {
        let is_success = if let Some(count) = arguments.bugs {
            find_bugs(&arguments, count, jobs).unwrap_or_else(|error| {
                println!("FAILED: {error:#}");
                false
            })
        } else if let (true, Some(bug)) = (arguments.rate, arguments.bug) {
            bug.print_rate(jobs);
            true
        } else if let (true, Some(count)) = (arguments.few, arguments.seeds) {
            sweep::sweep_until_covered(arguments.from, count)
        } else {
            sweep::sweep(
                arguments.from,
                arguments.seeds.unwrap_or(100),
                jobs,
                arguments.bug.map(|bug| bug.name),
                arguments.cover,
            )
        };
        return if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    };
    bugs::activate(arguments.bug);
    let report = run::run(seed);
    let faults: Vec<String> = report.injected.iter().map(|(kind, times)| format!("{kind} {times}")).collect();
    let verbs: Vec<String> = report.verbs.iter().map(|(verb, times)| format!("{verb} {times}")).collect();
    let backups: String = report.backups.iter().map(|(kind, times)| format!(" {kind} {times}")).collect();
    println!(
        "seed {seed} trace {:016x} simulated {:.1} healed {:.1} hibernating {} closed {} adoptions {} objects {} deleted {} switches {}{backups} calls {} faults {}",
        report.trace,
        report.simulated.as_secs_f64(),
        report.healed.as_secs_f64(),
        report.hibernating_max,
        report.closed_replicas,
        report.adoptions,
        report.objects,
        report.deleted_chunks,
        report.alias_switches,
        verbs.join(", "),
        faults.join(", ")
    );
    match report.verdict {
        Ok(summary) => {
            println!("good: {summary}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("FAILED: {error}\nreplay: cargo sim --seed {seed}");
            ExitCode::FAILURE
        }
    }
}

/// Searches for `count` seeds that find each planted bug. Returns whether all bugs have that many.
fn find_bugs(arguments: &Arguments, count: usize, jobs: usize) -> anyhow::Result<bool> {
    let path = arguments.known_seeds.as_deref();
    let mut known_seeds = path.map(KnownSeeds::read).transpose()?.unwrap_or_default();
    let are_all_found = bugs::print_table(&mut known_seeds, count, jobs);
    if let (true, Some(path)) = (arguments.renew, path) {
        known_seeds.write(path)?;
    }
    Ok(are_all_found)
}

/// Runs one crash point, or many.
fn crash_points(arguments: &Arguments, setting: ScenarioRun, jobs: usize) -> ExitCode {
    let node = arguments.node.as_deref();
    let exit_code = |is_success| if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    let Some(at) = arguments.at else {
        let seeds = arguments.seed.map_or(crash_points::SEEDS, |seed| seed..seed + 1);
        let settings: Vec<ScenarioRun> = seeds.map(|seed| ScenarioRun { seed, ..setting }).collect();
        return exit_code(crash_points::sweep::sweep(&settings, node, arguments.points, jobs));
    };
    let point = match (at, node) {
        (0, _) => None,
        (_, Some(node)) => Some(CrashPoint { node: node.to_owned(), at, keeps: arguments.keeps }),
        (_, None) => {
            println!("FAILED: --at {at} requires --node");
            return ExitCode::FAILURE;
        }
    };
    let report = crash_points::run(&setting, point.as_ref());
    println!(
        "{} trace {:016x} simulated {:.1} {}",
        setting.arguments(point.as_ref()).join(" "),
        report.trace,
        report.simulated.as_secs_f64(),
        report.details
    );
    match &report.verdict {
        Ok(summary) => println!("good: {summary}"),
        Err(error) => println!("FAILED: {error}\nreplay: {}", setting.command(point.as_ref())),
    }
    exit_code(report.verdict.is_ok())
}
