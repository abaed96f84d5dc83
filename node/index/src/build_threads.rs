//! Shares the cores between concurrent builds.
//!
//! A low priority does not protect requests against more threads than cores. On two cores, a chain of short
//! steps took up to 31 ms beside four such threads, and 7 ms beside two (2026-12).

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Interval at which a waiting thread checks whether the limit has grown.
const LIMIT_CHECK: Duration = Duration::from_millis(20);

/// Counts the working threads of several builds. The first thread of each build never waits.
#[derive(Debug)]
pub struct BuildThreads {
    running: Mutex<usize>,
    ended: Condvar,
    limit: fn(usize) -> usize,
}

impl BuildThreads {
    /// `limit` receives the configured threads of one build, and returns the present limit for all builds.
    pub fn new(limit: fn(usize) -> usize) -> BuildThreads {
        BuildThreads { running: Mutex::new(0), ended: Condvar::new(), limit }
    }

    /// Counts this thread. First waits for a free core, as long as `may_wait` returns true.
    pub(crate) fn enter(&self, threads: usize, may_wait: impl Fn() -> bool) -> RunningThread<'_> {
        let mut running = self.running.lock();
        while *running >= (self.limit)(threads).max(1) && may_wait() {
            self.ended.wait_for(&mut running, LIMIT_CHECK);
        }
        *running += 1;
        RunningThread(self)
    }
}

pub(crate) struct RunningThread<'a>(&'a BuildThreads);

impl Drop for RunningThread<'_> {
    fn drop(&mut self) {
        *self.0.running.lock() -= 1;
        self.0.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread;

    use super::*;
    use crate::{BuildInput, Distance, Processor, Progress, Rows};

    #[test]
    fn build_without_a_free_core_progresses_on_one_thread() {
        let threads = Arc::new(BuildThreads::new(|_| 1));
        let _other_build = threads.enter(4, || false);
        let progress = Progress::on_device(Arc::new(Processor)).with_threads(threads.clone());
        let input = BuildInput {
            threads: 4,
            ..BuildInput::new(Rows::new(&[1.0], 1).unwrap(), Distance::Dot, &progress)
        };
        let ids = input.map(&[(); 100], |()| {
            thread::yield_now();
            Ok(thread::current().id())
        });
        assert_eq!(ids.unwrap(), [thread::current().id(); 100]);
    }
}
