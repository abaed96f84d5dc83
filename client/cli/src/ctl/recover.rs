//! The arguments of `flotilla ctl recover`. The command opens a data folder, so the program runs it instead
//! of this crate.

use std::path::PathBuf;

use clap::Args;

/// Arguments of `flotilla ctl recover`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  flotilla ctl recover --data-dir ./n1 --lost 2,3          show which writes may be missing
  flotilla ctl recover --data-dir ./n1 --lost 2,3 --yes    continue without nodes 2 and 3

Stop all surviving nodes, run the command with the same --lost on the data folder of each one, and start them again. The
command calls no server. The recovery can lose acknowledged writes, and the lost nodes can never rejoin.")]
pub struct RecoverArgs {
    /// Data folder of a stopped surviving node
    // With the same id, it replaces the global option `--data`.
    #[arg(id = "data", long = "data-dir", alias = "data", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Ids of all nodes that are lost permanently, separated by commas
    #[arg(long, value_name = "IDS", value_delimiter = ',', required = true)]
    pub lost: Vec<u64>,
    /// Carry out the recovery; without it, the command only prints the report
    #[arg(long)]
    pub yes: bool,
}
