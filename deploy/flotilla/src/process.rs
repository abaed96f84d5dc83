//! Common parts of the binaries: logging, limits of the process, and exit codes.

use std::io::ErrorKind;
use std::process::ExitCode;

use flotilla_node::env::segment_file::restrict_huge_pages;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing_subscriber::EnvFilter;

use crate::telemetry;

/// Runs the command of the binary `name`, and prints its error. `RUST_LOG` overrides `log_level`.
pub fn run(name: &str, log_level: &str, command: impl FnOnce() -> anyhow::Result<()>) -> ExitCode {
    telemetry::log(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(log_level)));
    restrict_huge_pages();
    raise_file_limit();
    match command() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Raises the soft limit on open files. Shells start with 1,024 on Linux and with 256 on macOS, which is too
/// low for a server.
fn raise_file_limit() {
    // macOS rejects more than its `OPEN_MAX`, even without a hard limit.
    let system_max = if cfg!(target_os = "macos") { 10_240 } else { 1 << 20 };
    let limit = getrlimit(Resource::Nofile);
    let raised = limit.maximum.unwrap_or(u64::MAX).min(system_max);
    if limit.current.is_some_and(|current| current < raised)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), ..limit })
    {
        tracing::debug!(%error, "could not raise the limit on open files");
    }
}

/// Whether the reader of the output has closed the pipe (`flotilla scan | head`). This is not a failure.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}
