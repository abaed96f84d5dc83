//! Runs many seeds, each in its own process, because a run sets global state.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use flotilla_tests::load::VERBS;

use crate::plan::{KINDS, Plan, SELF_RUNNING_SEEDS};
use crate::self_running::DecisionKind;
use crate::self_running::plan::OperationKind;

type NamedCounts = Vec<(String, u64)>;

/// The output of a child process.
#[derive(Debug, Default)]
pub struct RunOutput {
    /// Whether the run succeeded.
    pub is_good: bool,
    /// The first line.
    pub first: String,
    /// Simulated time, in seconds.
    pub simulated: f64,
    /// Number of checked operations.
    pub operations: u64,
    /// The error message.
    pub error: String,
}

impl RunOutput {
    /// Returns the word after the given name in the first line.
    pub fn value_after(&self, name: &str) -> Option<&str> {
        self.first.split_whitespace().skip_while(|word| *word != name).nth(1)
    }

    /// Returns the number of acknowledged calls per verb and the number of injected faults per kind.
    fn counts(&self) -> (NamedCounts, NamedCounts) {
        let text = self.first.split_once(" calls ").map_or("", |(_, text)| text);
        let (verbs, faults) = text.split_once(" faults ").unwrap_or_default();
        let counts = |list: &str| {
            let counts = list.split(", ").filter_map(|count| count.split_once(' '));
            counts.map(|(name, times)| (name.to_owned(), times.parse().unwrap_or(0))).collect()
        };
        (counts(verbs), counts(faults))
    }
}

/// Runs this program with these arguments.
pub fn run(arguments: &[String]) -> RunOutput {
    let mut result = RunOutput::default();
    let Ok(program) = std::env::current_exe() else {
        result.error = "the path of this program is unknown".to_owned();
        return result;
    };
    let mut command = Command::new(program);
    let output = match command.args(arguments).stdin(Stdio::null()).stderr(Stdio::piped()).output() {
        Ok(output) => output,
        Err(error) => {
            result.error = error.to_string();
            return result;
        }
    };
    result.is_good = output.status.success();
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    result.first = lines.next().unwrap_or_default().to_owned();
    result.simulated = result.value_after("simulated").and_then(|text| text.parse().ok()).unwrap_or(0.0);
    let rest: Vec<&str> = lines.collect();
    result.operations = rest
        .iter()
        .find_map(|line| {
            line.split_once(" operations").and_then(|(before, _)| before.rsplit(' ').next()?.parse().ok())
        })
        .unwrap_or(0);
    if !result.is_good {
        result.error = rest.join("\n");
        if rest.is_empty() {
            let errors = String::from_utf8_lossy(&output.stderr);
            result.error =
                format!("{}: {}", output.status, errors.lines().take(6).collect::<Vec<_>>().join("\n"));
        }
    }
    result
}

/// Runs the program with each list of arguments, and passes each output with its index to the callback, in
/// the order of completion. Stops when the callback returns `false`.
pub fn run_each(runs: &[Vec<String>], jobs: usize, each: impl FnMut(usize, RunOutput) -> bool + Send) {
    let next = AtomicUsize::new(0);
    let each = Mutex::new((each, true));
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(arguments) = runs.get(index) else { return };
                    let output = run(arguments);
                    let mut each = each.lock().unwrap_or_else(PoisonError::into_inner);
                    each.1 = each.1 && (each.0)(index, output);
                    if !each.1 {
                        return;
                    }
                }
            });
        }
    });
}

/// Returns the arguments of one run per seed.
pub fn seed_arguments(from: u64, count: u64, bug: Option<&str>) -> Vec<Vec<String>> {
    let planted = bug.map(|bug| ["--bug".to_owned(), bug.to_owned()]);
    let arguments = |seed: u64| {
        ["--seed".to_owned(), seed.to_string()].into_iter().chain(planted.clone().into_iter().flatten())
    };
    (from..from.saturating_add(count)).map(|seed| arguments(seed).collect()).collect()
}

/// Total counts over many runs.
struct TotalCounts {
    required: Vec<String>,
    counts: BTreeMap<String, u64>,
}

impl TotalCounts {
    fn of(required: Vec<String>) -> TotalCounts {
        TotalCounts { counts: required.iter().map(|name| (name.clone(), 0)).collect(), required }
    }

    fn add(&mut self, more: NamedCounts) {
        more.into_iter().for_each(|(name, times)| *self.counts.entry(name).or_default() += times);
    }

    /// Returns the required names that have not occurred.
    fn missing(&self) -> impl Iterator<Item = &String> {
        self.required.iter().filter(|name| self.counts[*name] == 0)
    }

    /// Prints the counts. Returns whether each required count is at least one per 100 runs.
    fn print(&self, title: &str, runs: u64) -> bool {
        let counts: Vec<String> = self.counts.iter().map(|(name, times)| format!("{name} {times}")).collect();
        println!("{title}: {}", counts.join(", "));
        let rare: Vec<&String> =
            self.required.iter().filter(|name| self.counts[*name] * 100 < runs).collect();
        if !rare.is_empty() {
            println!("too rare for {runs} seeds: {rare:?}");
        }
        rare.is_empty()
    }
}

/// Returns the kinds of faults, operations and decisions that a sweep from this seed must cover.
fn required_kinds(from: u64) -> Vec<String> {
    if SELF_RUNNING_SEEDS.contains(&from) {
        let operations = OperationKind::all().map(|kind| format!("{kind:?}"));
        operations.chain(DecisionKind::ALL.map(|kind| format!("{kind:?}"))).collect()
    } else {
        KINDS.iter().map(|kind| format!("{kind:?}")).collect()
    }
}

/// Returns the names of the faults and operations in the plan of a seed, and the verb that only some plans
/// have. A run skips a fault that has no target at its time.
fn planned_names(seed: u64) -> Vec<String> {
    let plan = Plan::from_seed(seed);
    let faults = plan.faults.iter().map(|fault| format!("{:?}", fault.kind));
    let operations = plan.self_running.iter().flat_map(|own_plan| &own_plan.operations);
    let operations = operations.map(|operation| format!("{:?}", operation.kind));
    faults.chain(operations).chain(plan.has_groups.then(|| "replace".to_owned())).collect()
}

/// The results of the runs of a sweep.
struct SweepResults {
    from: u64,
    start: Instant,
    runs: u64,
    failed: Vec<u64>,
    simulated: f64,
    operations: u64,
    faults: TotalCounts,
    verbs: TotalCounts,
}

impl SweepResults {
    fn new(from: u64) -> SweepResults {
        SweepResults {
            from,
            start: Instant::now(),
            runs: 0,
            failed: Vec::new(),
            simulated: 0.0,
            operations: 0,
            faults: TotalCounts::of(required_kinds(from)),
            verbs: TotalCounts::of(VERBS.map(str::to_owned).into()),
        }
    }

    fn add(&mut self, seed: u64, output: &RunOutput) {
        self.runs += 1;
        self.simulated += output.simulated;
        self.operations += output.operations;
        let (calls, faults) = output.counts();
        self.verbs.add(calls);
        self.faults.add(faults);
        if !output.is_good {
            println!("seed {seed}: {}", output.error);
            self.failed.push(seed);
        }
    }

    /// Prints the failed seeds, the injected faults and the acknowledged calls per verb. Returns whether all
    /// seeds succeeded and, with `must_cover`, each fault and verb occurred at least once per 100 seeds.
    fn print(self, must_cover: bool) -> bool {
        let SweepResults { from, start, runs, mut failed, simulated, operations, faults, verbs } = self;
        let covering = if must_cover { runs } else { 0 };
        let is_covered = verbs.print("calls", covering) & faults.print("faults", covering);
        failed.sort_unstable();
        println!(
            "{runs} seeds from {from}: {} failed {failed:?}; {:.2} simulated hours, {operations} operations checked, in {:.0} s",
            failed.len(),
            simulated / 3_600.0,
            start.elapsed().as_secs_f64()
        );
        failed.is_empty() && is_covered
    }
}

/// Runs all these seeds. Returns the verdict of [`SweepResults::print`].
pub fn sweep(from: u64, count: u64, jobs: usize, bug: Option<&str>, must_cover: bool) -> bool {
    let mut results = SweepResults::new(from);
    run_each(&seed_arguments(from, count, bug), jobs, |index, output| {
        results.add(from + index as u64, &output);
        true
    });
    results.print(must_cover)
}

/// Runs some of these seeds, until each fault and verb has occurred. Returns whether they have, and all runs
/// succeeded. The next seed is always the one whose plan has the most missing kinds.
pub fn sweep_until_covered(from: u64, count: u64) -> bool {
    let mut results = SweepResults::new(from);
    let mut plans: BTreeMap<u64, Vec<String>> =
        (from..from.saturating_add(count)).map(|seed| (seed, planned_names(seed))).collect();
    loop {
        let missing: Vec<&String> = results.faults.missing().chain(results.verbs.missing()).collect();
        let gain = |names: &[String]| missing.iter().filter(|name| names.contains(name)).count();
        let best = plans.iter().min_by_key(|(_, names)| Reverse(gain(names))).map(|(seed, _)| *seed);
        let Some(seed) = best.filter(|_| !missing.is_empty()) else { return results.print(true) };
        plans.remove(&seed);
        results.add(seed, &run(&["--seed".to_owned(), seed.to_string()]));
    }
}
