//! The binary `flotilla`: parses the command line, runs the command, prints errors.

mod allocator;

use std::process::ExitCode;

use flotilla::cli::Cli;
use flotilla::process;
use flotilla_meter::CountingAllocator;

use self::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator<Allocator> = CountingAllocator(Allocator);

fn main() -> ExitCode {
    flotilla_platform::process::run_main(run)
}

fn run() -> ExitCode {
    #[cfg(feature = "documents")]
    if let Some(code) = flotilla::document_page::run_parser_if_requested() {
        return code;
    }
    let cli = Cli::from_command_line();
    process::run("flotilla", cli.log_level(), || cli.run())
}
