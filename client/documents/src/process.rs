//! Runs the parsers in a child process, so that a crash, a hang or a compression bomb costs one file.
//!
//! A request is a line of JSON with the format and the length, followed by the bytes of the file. The
//! response is a line of JSON. The child enforces its own limits, so they also apply if its parent is killed.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

use crate::Document;
use crate::parsers::Format;

/// The argument for which the present program must call [`serve`].
pub const COMMAND: &str = "parse-documents";

pub(crate) const LIMITS: ParserLimits = ParserLimits { memory_bytes: 1 << 30, time: Duration::from_secs(60) };
/// The parsers of XML use the stack for each level of their tree.
const STACK_BYTES: usize = 32 << 20;
const TEXT_BYTES_MAX: usize = 32 << 20;
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Whether the parser waits for another program, which has its own limits.
static IS_WAITING: AtomicBool = AtomicBool::new(false);

/// A document, or the reason why a file has none.
pub type Conversion = Result<Document, String>;

/// Starts a child process on demand, and reuses it until a file fails.
#[derive(Debug, Default)]
pub struct ParserProcess {
    child: Option<Child>,
}

impl ParserProcess {
    /// Blocks until the child has converted the file.
    ///
    /// # Errors
    /// If the process cannot start. The inner result contains all errors that the file causes.
    pub fn parse(&mut self, format: Format, bytes: &[u8]) -> anyhow::Result<Conversion> {
        let child = match &mut self.child {
            Some(child) => child,
            None => self.child.insert(spawn().context("starting the parser")?),
        };
        let conversion = exchange(child, format, bytes).unwrap_or_else(|_| Err("the parser crashed".into()));
        if conversion.is_err() {
            *self = ParserProcess::default();
        }
        Ok(conversion)
    }
}

impl Drop for ParserProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn spawn() -> io::Result<Child> {
    Command::new(flotilla_platform::process::own_program()?)
        .arg(COMMAND)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
}

fn exchange(child: &mut Child, format: Format, bytes: &[u8]) -> anyhow::Result<Conversion> {
    let (input, output) = child.stdin.as_mut().zip(child.stdout.as_mut()).context("a pipe is closed")?;
    writeln!(input, "{}", serde_json::to_string(&(format, bytes.len()))?)?;
    input.write_all(bytes)?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Answers requests until standard input ends or a file fails. The process must then exit, because the thread
/// of a parser may still run.
pub fn serve() -> anyhow::Result<()> {
    // In a container with less memory than the limit, Linux then kills this process and not the server.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let mut input = io::stdin().lock();
    while let Some(line) = input.by_ref().lines().next() {
        let (format, len): (Format, usize) = serde_json::from_str(&line?)?;
        let mut bytes = vec![0; len];
        input.read_exact(&mut bytes)?;
        let conversion: Conversion = LIMITS.run(move || format.parse(bytes)).map_err(|e| format!("{e:#}"));
        writeln!(io::stdout(), "{}", serde_json::to_string(&conversion)?)?;
        if conversion.is_err() {
            break;
        }
    }
    Ok(())
}

/// Runs a step that does not count towards the time of the parser. A scan can have hundreds of pages.
pub(crate) fn without_time_limit<T>(step: impl FnOnce() -> T) -> T {
    IS_WAITING.store(true, Ordering::Relaxed);
    let result = step();
    IS_WAITING.store(false, Ordering::Relaxed);
    result
}

pub(crate) struct ParserLimits {
    /// The resident memory of the process. macOS does not enforce `setrlimit` for memory.
    memory_bytes: usize,
    time: Duration,
}

impl ParserLimits {
    pub(crate) fn check(&self, memory_bytes: usize, time: Duration) -> anyhow::Result<()> {
        ensure!(
            memory_bytes <= self.memory_bytes,
            "the parser needs more than {} MiB",
            self.memory_bytes >> 20
        );
        ensure!(time < self.time, "the parser needs more than {} s", self.time.as_secs());
        Ok(())
    }

    fn run(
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
