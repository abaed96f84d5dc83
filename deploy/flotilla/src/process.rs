//! Common parts of the binaries: logging and exit codes.

use std::io::ErrorKind;
use std::process::ExitCode;

use flotilla_cli::ingest::UnreadFiles;
use flotilla_cli::terminal;
use tracing_subscriber::EnvFilter;

use crate::telemetry;

/// The packages return the summary of `ingest` after this exit code.
const UNREAD_FILES_CODE: u8 = 3;

/// Runs the command of the binary `name`, and prints its error. `RUST_LOG` overrides `log_level`.
pub fn run(name: &str, log_level: &str, command: impl FnOnce() -> anyhow::Result<()>) -> ExitCode {
    telemetry::log(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(log_level)));
    match command() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {error:#}");
            if error.is::<UnreadFiles>() { UNREAD_FILES_CODE.into() } else { ExitCode::FAILURE }
        }
    }
}

/// Whether the reader of the output has closed the pipe (`flotilla scan | head`). This is not a failure.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    terminal::is_stdout_closed()
        && error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}
