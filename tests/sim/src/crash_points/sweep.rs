//! Runs all crash points of a scenario, each in its own process.

use std::collections::BTreeMap;
use std::time::Instant;

use clap::ValueEnum as _;

use super::{CrashPoint, ScenarioRun, SurvivingData};
use crate::sweep::{self, RunOutput};

/// Minimum number of steps per node. Fewer steps mean that the scenario no longer works as intended.
const STEPS_MIN: u64 = 10;

/// Runs a scenario without a power cut and returns the number of steps of each node. Returns `None` if a node
/// has two roles, so that the caller tries another seed.
fn count_steps(setting: &ScenarioRun) -> Result<Option<BTreeMap<String, u64>>, String> {
    let output = sweep::run(&setting.arguments(None));
    if !output.is_good {
        return Err(output.error);
    }
    let words: Vec<&str> = output.first.split_whitespace().collect();
    let mut steps = BTreeMap::new();
    for part in words.windows(4).filter(|part| part[0] == "steps") {
        let count = part[3].parse().map_err(|_| format!("no number: {part:?}"))?;
        if count < STEPS_MIN {
            return Err(format!("{} makes {count} steps, expected at least {STEPS_MIN}", part[2]));
        }
        steps.insert(part[2].to_owned(), count);
    }
    let has_three_nodes = steps.len() == 3;
    if has_three_nodes {
        println!("{}", output.first);
    }
    Ok(has_three_nodes.then_some(steps))
}

/// Returns the first run under which giver, taker and leader of the meta group are three different nodes, and
/// the steps of each.
fn first_suitable_run(settings: &[ScenarioRun]) -> Result<(ScenarioRun, BTreeMap<String, u64>), String> {
    for setting in settings {
        let steps =
            count_steps(setting).map_err(|error| format!("{error}\nreplay: {}", setting.command(None)))?;
        if let Some(steps) = steps {
            return Ok((*setting, steps));
        }
    }
    let seeds: Vec<u64> = settings.iter().map(|setting| setting.seed).collect();
    Err(format!(
        "none of the seeds {seeds:?} has three different nodes as giver, taker and leader of the meta group"
    ))
}

/// Returns `count` crash points, spread evenly over the steps. The default is one per step, with alternating
/// kinds of surviving data. The maximum is three per step.
fn points(steps: &BTreeMap<String, u64>, count: Option<usize>) -> Vec<CrashPoint> {
    let all: Vec<(&String, u64)> =
        steps.iter().flat_map(|(node, node_steps)| (1..=*node_steps).map(move |step| (node, step))).collect();
    let kinds = SurvivingData::value_variants();
    let count = count.unwrap_or(all.len()).min(all.len() * kinds.len());
    let point = |n: usize| {
        let (node, step) = all[n * all.len() / count];
        CrashPoint { node: node.clone(), at: step, keeps: kinds[n % kinds.len()] }
    };
    (0..count).map(point).collect()
}

/// Returns the path without numbers and random names.
fn path_pattern(path: &str) -> String {
    let is_random_name = |name: &str| name.len() >= 16 && name.chars().all(|c| c.is_ascii_hexdigit());
    let kind = |name: &str| {
        let (stem, rest) = name.split_at(name.find('.').unwrap_or(name.len()));
        let stem = if is_random_name(stem) {
            "#".to_owned()
        } else {
            stem.replace(|c: char| c.is_ascii_digit(), "#")
        };
        let mut kind = stem + rest;
        while kind.contains("##") {
            kind = kind.replace("##", "#");
        }
        kind
    };
    path.split('/').map(kind).collect::<Vec<_>>().join("/")
}

/// Runs the crash points of one node, or of all, and prints the failures. Returns whether all runs succeeded.
pub fn sweep(settings: &[ScenarioRun], node: Option<&str>, count: Option<usize>, jobs: usize) -> bool {
    let start = Instant::now();
    let (setting, mut steps) = match first_suitable_run(settings) {
        Ok(found) => found,
        Err(error) => {
            println!("the run without a power cut failed: {error}");
            return false;
        }
    };
    steps.retain(|name, _| node.is_none_or(|node| node == name));
    let points = points(&steps, count);
    let runs: Vec<Vec<String>> = points.iter().map(|point| setting.arguments(Some(point))).collect();
    let mut failed = 0;
    let mut completed = 0;
    let mut simulated = 0.0;
    let mut operations = 0;
    let mut healed = 0.0f64;
    let mut repeated = 0;
    let mut cuts: BTreeMap<String, u64> = BTreeMap::new();
    sweep::run_each(&runs, jobs, |index, output: RunOutput| {
        completed += 1;
        simulated += output.simulated;
        operations += output.operations;
        healed = healed.max(output.value_after("healed").and_then(|text| text.parse().ok()).unwrap_or(0.0));
        repeated += u64::from(output.value_after("requests").is_some_and(|times| times != "1"));
        let path = output.value_after("cut").map(path_pattern);
        if !output.is_good || path.is_none() {
            println!("{}: {}", setting.command(Some(&points[index])), output.error);
            failed += 1;
        }
        *cuts.entry(path.unwrap_or_else(|| "nothing".to_owned())).or_default() += 1;
        true
    });
    for (path, times) in &cuts {
        println!("cut {times} times: {path}");
    }
    println!(
        "{completed} crash points of {steps:?}: {failed} failed; healed within {healed:.1} s, requested again in {repeated}; \
         {:.2} simulated hours, {operations} operations checked, in {:.0} s",
        simulated / 3_600.0,
        start.elapsed().as_secs_f64()
    );
    failed == 0 && completed > 0 && completed == points.len()
}
