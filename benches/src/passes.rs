//! Times the passes of `flotilla-bench engine` over its queries.

use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_node::index::Neighbor;
use flotilla_platform::process::cpu_time;
use serde::Serialize;

use super::engine_args::EngineArgs;
use super::input::Input;

/// One line of the result.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct EngineResult {
    pub(super) ef: usize,
    pub(super) recall: f64,
    pub(super) qps: f64,
    pub(super) cpu_qps: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    pub(super) build_s: f64,
    pub(super) bytes_per_vector: f64,
    pub(super) distances_per_query: f64,
    /// The query plan of a segment search. Empty for the index alone.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) plan: String,
}

impl EngineResult {
    pub(super) fn print(&self) -> Result<()> {
        writeln!(std::io::stdout().lock(), "{}", serde_json::to_string(self)?)?;
        Ok(())
    }
}

/// Runs one warm-up pass, which measures recall, and the timed passes.
pub(super) fn run_passes(
    args: &EngineArgs,
    input: &Input,
    mut search: impl FnMut(&[f32]) -> Result<Vec<Neighbor>>,
) -> Result<EngineResult> {
    let mut hits = 0;
    let mut expected = 0;
    for query in &input.queries {
        hits += query.hits(&search(&query.vector)?);
        expected += query.truth_len();
    }
    let mut times = Vec::new();
    let cpu_before = cpu_time();
    for query in (0..args.passes).flat_map(|_| &input.queries) {
        let started = Instant::now();
        std::hint::black_box(search(&query.vector)?);
        times.push(started.elapsed());
    }
    let cpu = cpu_time().saturating_sub(cpu_before);
    let wall = times.iter().sum::<Duration>();
    times.sort_unstable();
    let searches = times.len() as f64;
    let quantile_us =
        |fraction: f64| times[((searches * fraction) as usize).min(times.len() - 1)].as_nanos() as f64 / 1e3;
    Ok(EngineResult {
        recall: hits as f64 / expected.max(1) as f64,
        qps: searches / wall.as_secs_f64(),
        cpu_qps: searches / cpu.as_secs_f64(),
        p50_us: quantile_us(0.5),
        p99_us: quantile_us(0.99),
        ..EngineResult::default()
    })
}
