//! Measures the memory of a server process, for the budget of its requests.
//!
//! The allocator keeps freed memory for at least a second, which saves page faults. Large requests free
//! hundreds of megabytes in that time. So above half of the limit, the monitor returns it to the system. It
//! also does so when the process is idle.

use std::time::{Duration, Instant};
use std::{io, thread};

use flotilla_node::env::memory;
use flotilla_node::resources::sample_interval;
use flotilla_port::budget::set_free_process_memory;
use mimalloc as _;
use tokio::runtime::Handle;

use crate::config::Config;

/// An idle server uses about 70 MiB. With a limit below this one, it would refuse most large requests.
const LIMIT_MIN: u64 = 192 << 20;
/// Interval at which the limit is read. That of a container can change while it runs.
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of idle threads that release their memory between two samples.
const THREADS_PER_SAMPLE: u32 = 4;
/// The process is idle if it uses less CPU time than this in a period.
const IDLE_CPU_SECONDS_MAX: f64 = 1.0;
const IDLE_PERIOD: Duration = Duration::from_secs(15);
/// An idle process with more memory releases the unused part, on up to this number of blocking threads.
const IDLE_BYTES_MAX: u64 = 128 << 20;
const IDLE_THREADS_MAX: usize = 16;
/// So does one that has grown by this since its last release. Each thread that seals keeps about 10 MiB.
const IDLE_GROWTH_BYTES_MAX: u64 = 16 << 20;
/// A pause that makes the runtime give the next task to another thread.
const HANDOVER_TIME: Duration = Duration::from_millis(1);

// SAFETY: this is the signature in `mimalloc.h`. Any thread may call the function at any time.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// Starts a thread that runs until the process ends. Does nothing if the memory limit is unknown.
pub(crate) fn start(config: &Config) -> io::Result<()> {
    let limit = config.memory_limit();
    let is_system_limit = config.memory.max_heap_mb == 0;
    if limit > 0 && memory::used().is_some() {
        let runtime = Handle::current();
        thread::Builder::new()
            .name("memory".to_owned())
            .spawn(move || run(limit, is_system_limit, &runtime))?;
    }
    Ok(())
}

fn run(mut limit: u64, is_system_limit: bool, runtime: &Handle) {
    let mut period = (Instant::now(), memory::cpu_seconds());
    let mut limit_read_at = Instant::now();
    let mut idle_bytes_max = 0;
    loop {
        let previous_limit = limit;
        if is_system_limit && limit_read_at.elapsed() >= LIMIT_INTERVAL {
            limit_read_at = Instant::now();
            limit = memory::limit().unwrap_or(limit);
        }
        if period.0.elapsed() >= IDLE_PERIOD {
            let (_, cpu_seconds) = std::mem::replace(&mut period, (Instant::now(), memory::cpu_seconds()));
            if period.1 - cpu_seconds < IDLE_CPU_SECONDS_MAX && memory::used() > Some(idle_bytes_max) {
                release_all(runtime);
                idle_bytes_max = IDLE_BYTES_MAX.min(memory::used().unwrap_or(0) + IDLE_GROWTH_BYTES_MAX);
            }
        }
        let mut used = memory::used().unwrap_or(0);
        let interval = sample_interval(used, limit);
        if used > limit / 2 {
            mi_collect(true);
            used = memory::used().unwrap_or(0);
        }
        set_free_process_memory(limit.max(LIMIT_MIN).saturating_sub(used));
        if limit != previous_limit {
            tracing::info!(previous_limit, limit, "the memory limit has changed");
        }
        if used <= limit / 3 * 2 {
            thread::sleep(interval);
            continue;
        }
        // Each thread also keeps megabytes that only it can release. The pool wakes its idle threads in turn.
        for _ in 0..THREADS_PER_SAMPLE {
            runtime.spawn_blocking(|| mi_collect(true));
            thread::sleep(interval / THREADS_PER_SAMPLE);
        }
    }
}

/// Lets the threads release their memory. They do so by themselves only when they allocate.
fn release_all(runtime: &Handle) {
    for _ in 0..IDLE_THREADS_MAX {
        runtime.spawn_blocking(|| mi_collect(true));
        thread::sleep(HANDOVER_TIME);
    }
    for _ in 0..runtime.metrics().num_workers() {
        runtime.spawn(async {
            mi_collect(true);
            thread::sleep(HANDOVER_TIME);
        });
    }
    mi_collect(true);
}
