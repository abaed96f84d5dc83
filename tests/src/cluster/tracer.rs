//! Injects failing or slow system calls into a running process with `strace`.
//!
//! A failing call never reaches the kernel, and a slow one returns late, so the process observes a bad disk.
//! This requires `strace` and the permission to trace. An attached process runs slower, because it stops
//! twice per traced call.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use crate::process::Service;
use crate::wait::eventually_blocking;

/// The system calls that make data durable.
pub const SYNCS: &str = "fdatasync,fsync";
const ATTACH_TIMEOUT: Duration = Duration::from_secs(20);

/// An attached tracer. Dropping it detaches from the process.
pub struct Tracer {
    service: Service,
    output: PathBuf,
    _dir: tempfile::TempDir,
}

impl Tracer {
    /// Attaches to a process and injects a fault into these system calls, in the syntax of `strace --inject`.
    /// Returns an error if the machine does not support it.
    pub fn attach(process: u32, calls: &str, fault: &str) -> anyhow::Result<Tracer> {
        let dir = tempfile::tempdir().context("cannot create a temporary folder")?;
        let output = dir.path().join("output");
        let mut strace = Command::new("strace");
        strace.args(["-f", "-p", &process.to_string(), "-e", "signal=none"]).arg("-o").arg(&output);
        strace.arg("-e").arg(format!("trace={calls}")).arg("-e").arg(format!("inject={calls}:{fault}"));
        let mut service = Service::spawn(strace)?;
        let result = eventually_blocking("strace is attached", ATTACH_TIMEOUT, || {
            let log = service.log();
            if service.has_exited() {
                return Some(Err(log));
            }
            log.contains("attached").then_some(Ok(()))
        })?;
        result.map_err(|log| anyhow::anyhow!("strace: {}", log.trim()))?;
        Ok(Tracer { service, output, _dir: dir })
    }

    /// Returns the number of calls with an injected fault so far.
    pub fn injected_calls(&self) -> usize {
        let output = std::fs::read_to_string(&self.output).unwrap_or_default();
        output.lines().filter(|line| line.contains("(INJECTED)") || line.contains("(DELAYED)")).count()
    }

    /// Detaches from the process. Returns the number of calls with an injected fault.
    ///
    /// # Errors
    /// Returns an error if strace does not exit.
    pub fn detach(self) -> anyhow::Result<usize> {
        let injected = self.injected_calls();
        self.service.stop().map(|_| injected)
    }
}
