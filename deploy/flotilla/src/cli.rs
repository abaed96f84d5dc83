//! The command line: all commands, and the dispatch to their modules.

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::{backup, builder, config_command, demo, mcp, node, open, operator, recover, router, up};

mod help;
mod reference;

/// A distributed vector and record database in one binary.
///
/// Without a command it runs `demo`.
#[derive(Parser, Debug)]
#[command(
    name = "flotilla",
    version,
    after_help = "Examples:
  flotilla                                      the demo: imports, searches and reopens a generated inventory
  flotilla up --data ./data                     the whole database, on 127.0.0.1:15002
  flotilla import docs --records docs.jsonl --vectors docs.npy --key id --create
  flotilla search docs --vector-file docs.npy --row 0 --with-payload
  flotilla count docs --filter 'year >= 2020'

Client commands call the server at --to, or else at the address in FLOTILLA_URL, or else at http://127.0.0.1:15002. With
--data DIR, they use a data folder instead. The collection is an argument or --collection; reads need no name if there is only one.
--filter and --output json work in all commands where they apply.

Each command has its own examples: flotilla COMMAND --help. Logging: RUST_LOG=debug flotilla up ..."
)]
pub struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Runs a demo: generates an inventory, imports and searches it, restarts from disk and compares the
    /// results
    Demo(demo::DemoArgs),
    /// Runs the whole database on one data folder until Ctrl-C
    Up(up::UpArgs),
    /// Shares a private server for a data folder among the programs of one user, without a port
    Open(open::OpenArgs),
    /// Shows the console of a data folder in a browser, until Ctrl-C
    Console(open::ConsoleArgs),
    /// Runs a shard node of a cluster until Ctrl-C
    Node(node::NodeArgs),
    /// Runs a read replica: a node of a cluster that serves reads and does not vote
    Replica(node::NodeArgs),
    /// Runs a router, the stateless API server of a cluster; several can run in parallel
    Router(router::RouterArgs),
    /// Runs a builder: a process without data that builds the vector indexes of nodes
    Builder(builder::BuilderArgs),
    /// Runs the Kubernetes operator, which scales and restarts the shard nodes and grows their volumes
    Operator(operator::OperatorArgs),
    /// Lets an AI agent search and change the records of a server, with the Model Context Protocol on
    /// standard input and output
    Mcp(mcp::McpArgs),
    /// The user commands.
    #[command(flatten)]
    User(Box<flotilla_cli::Command>),
    /// Creates, lists, verifies and deletes backups in a folder or in object storage
    Backup(backup::BackupArgs),
    /// Restores collections from a backup, also to a point in time
    Restore(backup::restore::RestoreArgs),
    /// Checks and shows the configuration
    Config(config_command::ConfigArgs),
    /// Prints the completion script of a shell
    Completions(reference::CompletionsArgs),
    /// Prints the manual page of a command, or writes all pages to a folder
    Man(reference::ManArgs),
}

impl Cli {
    /// Parses the arguments of this process. Exits after an error, `--help` or `--version`.
    pub fn from_command_line() -> Cli {
        let matches = help::with_groups(Cli::command()).try_get_matches();
        let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
        cli.unwrap_or_else(|error| flotilla_cli::terminal::exit_with(&error))
    }

    /// Returns the log level for the case that `RUST_LOG` is not set: servers log their actions, other
    /// commands only warnings.
    pub fn log_level(&self) -> &'static str {
        use Command::{Builder, Node, Operator, Replica, Router, Up};
        if matches!(self.command, Some(Up(_) | Node(_) | Replica(_) | Router(_) | Builder(_) | Operator(_))) {
            "info,openraft=error,rmcp=error"
        } else {
            "warn,openraft=error"
        }
    }

    /// Runs the command.
    pub fn run(self) -> anyhow::Result<()> {
        match self.command.unwrap_or_else(|| Command::Demo(demo::DemoArgs::default())) {
            Command::Demo(args) => args.run(),
            Command::Up(args) => args.run(),
            Command::Open(args) => args.run(),
            Command::Console(args) => args.run(),
            Command::Node(args) => args.run(false),
            Command::Replica(args) => args.run(true),
            Command::Router(args) => args.run(),
            Command::Builder(args) => args.run(),
            Command::Operator(args) => args.run(),
            Command::Mcp(args) => args.run(),
            Command::Backup(args) => args.run(),
            Command::Restore(args) => args.run(),
            Command::User(command) => run_user_command(*command),
            Command::Config(args) => args.run(),
            Command::Completions(args) => args.run(Cli::command()),
            Command::Man(args) => args.run(Cli::command()),
        }
    }
}

fn run_user_command(command: flotilla_cli::Command) -> anyhow::Result<()> {
    if let flotilla_cli::Command::Ctl(ctl) = &command
        && let Some((args, format)) = ctl.recovery()
    {
        return recover::run(args, format);
    }
    command.run()
}

#[cfg(test)]
mod tests;
