//! The binary `flotilla`: parses the command line, runs the command, prints errors.

use std::process::ExitCode;

use flotilla::cli::Cli;
use flotilla::process;
use flotilla_meter::CountingAllocator;
use mimalloc::MiMalloc;

/// Requests often free memory on another thread than the one that allocated it. The system allocator is slow
/// at this.
#[global_allocator]
static ALLOCATOR: CountingAllocator<MiMalloc> = CountingAllocator(MiMalloc);

fn main() -> ExitCode {
    flotilla_platform::process::run_main(run)
}

fn run() -> ExitCode {
    #[cfg(feature = "documents")]
    if let Some(code) = flotilla::document_page::run_parser_if_requested() {
        return code;
    }
    if let Some(code) = flotilla::table_page::run_if_requested() {
        return code;
    }
    let cli = Cli::from_command_line();
    process::run("flotilla", cli.log_level(), || cli.run())
}
