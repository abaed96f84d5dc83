//! Child processes of the tests: commands that run to their end, and services that print a ready line.
//!
//! Every child, even a stopped one, ends with its owner. Signals are sent through `kill`, so that this module
//! needs only the standard library.

use std::io::{BufRead as _, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

use crate::wait::eventually_blocking;

/// Timeout of a start. Other tests may keep the machine busy.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for the disk calls that are in progress when a process is stopped.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of all other commands.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum number of bytes kept of each output stream.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The exit code and the output of a finished command.
#[derive(Debug)]
pub struct Finished {
    /// The exit code, or `None` if a signal ended the process.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Creates a command without the environment variables that configure the binary.
pub fn command(binary: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(binary);
    remove_configuration(&mut command).args(args).stdin(Stdio::null());
    command
}

/// Removes the environment variables that configure the binary.
pub(crate) fn remove_configuration(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("FLOTILLA_")) {
        command.env_remove(name);
    }
    command.env_remove("SHARD_ID").env_remove("RUST_LOG").env_remove("RUST_BACKTRACE")
}

/// Runs a command to its end.
///
/// # Errors
/// Returns an error if the command cannot be started or exceeds the timeout. In the latter case the process
/// is killed.
pub fn run(mut command: Command) -> anyhow::Result<Finished> {
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("cannot start the command")?;
    let stdout = OutputTail::of(child.stdout.take().context("no stdout")?);
    let stderr = OutputTail::of(child.stderr.take().context("no stderr")?);
    let mut child = KillOnDrop(child);
    let exit = child.wait_for_exit(&format!("{command:?} ends"), RUN_TIMEOUT);
    if exit.is_err() {
        child.kill();
    }
    let stdout = stdout.finish();
    let stderr = stderr.finish();
    let status = exit.with_context(|| format!("stdout: {stdout}\nstderr: {stderr}"))?;
    Ok(Finished { code: status.code(), stdout, stderr })
}

/// A child process that is killed and reaped on drop.
#[derive(Debug)]
struct KillOnDrop(Child);

impl KillOnDrop {
    fn wait_for_exit(&mut self, condition: &str, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let child = &mut self.0;
        eventually_blocking(condition, timeout, || child.try_wait().transpose())?
            .context("cannot wait for the process")
    }

    fn kill(&mut self) {
        // Fails if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Collects the last bytes of an output stream.
struct OutputTail {
    text: Arc<Mutex<Vec<u8>>>,
    reader: JoinHandle<()>,
}

impl OutputTail {
    fn of(mut stream: impl Read + Send + 'static) -> OutputTail {
        let text = Arc::new(Mutex::new(Vec::new()));
        let buffer = text.clone();
        let reader = std::thread::spawn(move || {
            let mut chunk = [0; 8192];
            while let Ok(read @ 1..) = stream.read(&mut chunk) {
                let mut buffer = buffer.lock().unwrap_or_else(PoisonError::into_inner);
                buffer.extend_from_slice(&chunk[..read]);
                let excess = buffer.len().saturating_sub(OUTPUT_BYTES_MAX);
                buffer.drain(..excess);
            }
        });
        OutputTail { text, reader }
    }

    fn text_so_far(&self) -> String {
        let buffer = self.text.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8_lossy(&buffer).into_owned()
    }

    /// Returns the text after the stream has ended.
    fn finish(self) -> String {
        let OutputTail { text, reader } = self;
        let _ = reader.join();
        let buffer = text.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8_lossy(&buffer).into_owned()
    }
}

/// A signal that does not kill a process immediately.
#[derive(Clone, Copy, Debug)]
pub enum Signal {
    /// SIGTERM: the process drains and exits.
    Terminate,
    /// SIGHUP: the process reloads its files.
    Hangup,
    /// SIGSTOP: all threads stop until SIGCONT.
    Stop,
    /// SIGCONT.
    Continue,
}

/// The system calls that may be in progress when a process is frozen.
#[derive(Clone, Copy, Debug)]
pub enum InFlight {
    /// None: all system calls have returned.
    Nothing,
    /// Calls that wait for a disk, as in a power cut.
    DiskCalls,
}

impl InFlight {
    fn allow(self, state: char) -> bool {
        // Stopped, stopped by a tracer, zombie or dead.
        "TtZX".contains(state) || (matches!(self, InFlight::DiskCalls) && state == 'D')
    }
}

/// A running service: its process, its log and the lines that it printed.
pub struct Service {
    child: KillOnDrop,
    lines: Receiver<String>,
    stderr: OutputTail,
}

impl Service {
    /// Starts a long-running command.
    ///
    /// # Errors
    /// Returns an error if the command cannot be started.
    pub fn spawn(mut command: Command) -> anyhow::Result<Service> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        let stdout = child.stdout.take().context("no stdout")?;
        let stderr = OutputTail::of(child.stderr.take().context("no stderr")?);
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Ok(Service { child: KillOnDrop(child), lines, stderr })
    }

    /// Waits for the first line on stdout, which is the ready line.
    ///
    /// # Errors
    /// Returns an error, with the log, if the process exits or prints nothing before the timeout.
    pub fn ready_line(&mut self) -> anyhow::Result<String> {
        let deadline = Instant::now() + READY_TIMEOUT;
        match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(line) => Ok(line),
            Err(RecvTimeoutError::Timeout) => {
                bail!("not ready within {READY_TIMEOUT:?}; stderr:\n{}", self.log())
            }
            Err(RecvTimeoutError::Disconnected) => {
                let status =
                    self.child.wait_for_exit("the process exits after closing its output", DRAIN_TIMEOUT);
                // The last line of the log contains the reason.
                let is_read = || self.stderr.reader.is_finished().then_some(());
                let _ = eventually_blocking("the log is read to its end", DRAIN_TIMEOUT, is_read);
                bail!("exited before it was ready: {status:?}; stderr:\n{}", self.log())
            }
        }
    }

    /// Sends SIGSTOP and waits until no thread runs. A system call in progress returns only after SIGCONT.
    ///
    /// # Errors
    /// Returns an error if the process is not running, or if a thread does not stop before the timeout.
    pub fn freeze(&self, allowed: InFlight) -> anyhow::Result<()> {
        self.signal(Signal::Stop)?;
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        while !self.thread_states()?.into_iter().all(|state| allowed.allow(state)) {
            ensure!(Instant::now() < deadline, "a thread still runs {FREEZE_TIMEOUT:?} after SIGSTOP");
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Returns the state letter of each thread from `/proc/PID/task/TID/stat`.
    fn thread_states(&self) -> anyhow::Result<Vec<char>> {
        let tasks = format!("/proc/{}/task", self.id());
        let mut states = Vec::new();
        for task in std::fs::read_dir(&tasks).with_context(|| tasks.clone())? {
            // The thread has exited since the directory was read.
            let Ok(stat) = std::fs::read_to_string(task?.path().join("stat")) else { continue };
            let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
            states.push(state.with_context(|| format!("{tasks}: {stat}"))?);
        }
        Ok(states)
    }

    /// Returns the log so far.
    pub fn log(&self) -> String {
        self.stderr.text_so_far()
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.0.id()
    }

    /// Returns whether the process has exited by itself.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.0.try_wait(), Ok(None))
    }

    /// Sends a signal and returns without waiting.
    ///
    /// # Errors
    /// Returns an error if the signal cannot be sent.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let name = match signal {
            Signal::Terminate => "TERM",
            Signal::Hangup => "HUP",
            Signal::Stop => "STOP",
            Signal::Continue => "CONT",
        };
        let kill = format!("kill -{name} {}", self.id());
        let status = Command::new("sh").args(["-c", &kill]).status().context("cannot run sh")?;
        ensure!(status.success(), "{kill}: {status}");
        Ok(())
    }

    /// Sends SIGKILL, like a crash of the process. Returns the log.
    pub fn kill9(mut self) -> String {
        self.child.kill();
        self.stderr.finish()
    }

    /// Sends SIGTERM and waits for the exit, whatever the exit code. Returns the log.
    ///
    /// # Errors
    /// Returns an error on timeout. The process is then killed.
    pub fn stop(mut self) -> anyhow::Result<String> {
        if !self.has_exited() {
            self.signal(Signal::Terminate)?;
        }
        let exit = self.child.wait_for_exit("the process exits after SIGTERM", DRAIN_TIMEOUT);
        self.child.kill();
        exit.map(|_| self.stderr.finish())
    }

    /// Waits for the end of a drain that a signal has started. Returns the log.
    ///
    /// # Errors
    /// Returns an error if the process exceeds the timeout, exits with a code other than 0, or has logged a
    /// panic.
    pub fn wait_for_drain(mut self) -> anyhow::Result<String> {
        let exit = self.child.wait_for_exit("the process exits after SIGTERM", DRAIN_TIMEOUT);
        if exit.is_err() {
            self.child.kill();
        }
        let log = self.stderr.finish();
        let status = exit.with_context(|| format!("stderr:\n{log}"))?;
        ensure!(status.success(), "ended with {status}; stderr:\n{log}");
        ensure!(!log.contains("panicked at"), "the log contains a panic:\n{log}");
        Ok(log)
    }
}
