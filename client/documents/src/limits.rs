//! Limits the memory and the time of a parser.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

use crate::Document;

pub const LIMITS: ParserLimits = ParserLimits { memory_bytes: 1 << 30, time: Duration::from_secs(60) };
/// The parsers of XML use the stack for each level of their tree.
const STACK_BYTES: usize = 32 << 20;
const TEXT_BYTES_MAX: usize = 32 << 20;
pub const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Whether the parser waits for another program, which has its own limits.
static IS_WAITING: AtomicBool = AtomicBool::new(false);

/// Runs a step that does not count towards the time of the parser. A scan can have hundreds of pages.
pub fn without_time_limit<T>(step: impl FnOnce() -> T) -> T {
    IS_WAITING.store(true, Ordering::Relaxed);
    let result = step();
    IS_WAITING.store(false, Ordering::Relaxed);
    result
}

pub struct ParserLimits {
    /// The resident memory of the process. macOS does not enforce `setrlimit` for memory.
    memory_bytes: usize,
    time: Duration,
}

impl ParserLimits {
    pub fn check(&self, memory_bytes: usize, time: Duration) -> anyhow::Result<()> {
        ensure!(
            memory_bytes <= self.memory_bytes,
            "the parser needs more than {} MiB",
            self.memory_bytes >> 20
        );
        ensure!(time < self.time, "the parser needs more than {} s", self.time.as_secs());
        Ok(())
    }

    pub fn run(
        self,
        parse: impl FnOnce() -> anyhow::Result<Document> + Send + 'static,
    ) -> anyhow::Result<Document> {
        let mut checked_at = Instant::now();
        let mut time = Duration::ZERO;
        let (sender, receiver) = mpsc::channel();
        thread::Builder::new().stack_size(STACK_BYTES).spawn(move || sender.send(parse()))?;
        let document = loop {
            match receiver.recv_timeout(CHECK_INTERVAL) {
                Ok(result) => break result?,
                Err(RecvTimeoutError::Disconnected) => bail!("the parser crashed"),
                Err(RecvTimeoutError::Timeout) => {}
            }
            let elapsed = std::mem::replace(&mut checked_at, Instant::now()).elapsed();
            time += if IS_WAITING.load(Ordering::Relaxed) { Duration::ZERO } else { elapsed };
            self.check(memory_stats::memory_stats().map_or(0, |memory| memory.physical_mem), time)?;
        };
        let len = document.text.len();
        ensure!(len <= TEXT_BYTES_MAX, "the text has {len} bytes, the limit is {TEXT_BYTES_MAX}");
        Ok(document)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of_blocked_parser(limits: ParserLimits) -> String {
        let (_sender, receiver) = mpsc::channel();
        limits.run(move || Ok(receiver.recv()?)).unwrap_err().to_string()
    }

    #[test]
    fn limits_end_the_wait_for_a_parser() {
        let time = ParserLimits { time: Duration::ZERO, ..LIMITS };
        assert_eq!(error_of_blocked_parser(time), "the parser needs more than 0 s");
        let memory = ParserLimits { memory_bytes: 0, ..LIMITS };
        assert_eq!(error_of_blocked_parser(memory), "the parser needs more than 0 MiB");
    }

    #[test]
    fn panic_is_an_error() {
        assert_eq!(LIMITS.run(|| panic!("planted")).unwrap_err().to_string(), "the parser crashed");
    }
}
