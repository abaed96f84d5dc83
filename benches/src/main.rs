//! `flotilla-bench` measures the vector index alone, a running server, and the workload of a file and segment
//! index.

use std::process::ExitCode;

use clap::{Parser, Subcommand};

mod engine;
mod engine_args;
mod gpu;
mod input;
mod load;
mod pace;
mod passes;
mod search;
mod segment;
mod segments;

/// The same allocator as the product, so that the results are comparable.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    flotilla_platform::process::run_main(run)
}

fn run() -> ExitCode {
    let cli = Cli::parse();
    flotilla::process::run("flotilla-bench", "warn,openraft=error", || cli.run())
}

/// Measures the index alone, or a running server
#[derive(Parser, Debug)]
#[command(
    name = "flotilla-bench",
    version,
    after_help = "Examples:
  flotilla-bench engine --vectors base.npy --queries query.npy --truth truth.npy --ef 16,32,64,128
  flotilla-bench search --collection bench --queries query.npy --truth truth.npy --clients 4
  flotilla-bench segments --rows 100000"
)]
struct Cli {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Builds and searches the vector index alone, in this process; needs no server
    #[command(after_help = "Examples:
  flotilla-bench engine --vectors base.npy --queries query.npy --truth truth.npy --ef 16,32,64,128
  taskset -c 1 flotilla-bench engine --vectors base.npy --queries query.npy --truth truth.npy --threads 1")]
    Engine(Box<engine_args::EngineArgs>),
    /// Compares the results and the speed of a GPU with those of one core
    Gpu(gpu::GpuArgs),
    /// Searches a running server through its API
    Search(Box<search::BenchSearchArgs>),
    /// Writes to or reads from a running server with concurrent clients, as fast as possible
    Load(load::LoadArgs),
    /// Loads generated files and segments, and runs the queries of an index for them
    Segments(Box<segments::SegmentsArgs>),
}

impl Cli {
    /// Runs the measurement and prints the results.
    fn run(self) -> anyhow::Result<()> {
        match self.action {
            Action::Engine(args) => engine::run(*args),
            Action::Gpu(args) => args.run(),
            Action::Search(args) => args.run(),
            Action::Load(args) => args.run(),
            Action::Segments(args) => args.run(),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    /// Returns the examples in the help text of a command and its subcommands.
    fn examples(command: &clap::Command) -> Vec<String> {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let lines = help.lines().filter(|line| line.starts_with("  ") && line.contains("flotilla-bench"));
        let own_examples: Vec<String> = lines.map(str::to_owned).collect();
        assert!(!own_examples.is_empty(), "{} has no example", command.get_name());
        own_examples.into_iter().chain(command.get_subcommands().flat_map(examples)).collect()
    }

    #[test]
    #[cfg(feature = "gpu")]
    #[ignore = "slow"]
    fn gpu_equals_the_processor() {
        let line = "flotilla-bench gpu --device llvmpipe --rows 500 --query-count 9";
        Cli::parse_from(line.split(' ')).run().unwrap();
    }

    #[test]
    fn help_examples_can_be_parsed() {
        for line in examples(&Cli::command()) {
            let line = line.replace("$(pidof flotilla)", "1");
            let words = line.split_whitespace().skip_while(|word| *word != "flotilla-bench");
            Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{line}\n{error}"));
        }
    }
}
