//! Shared read options of all commands that read data.

use std::time::Duration;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use flotilla_client::{Client, Consistency, ReadOptions, ReadPreference};
use flotilla_proto::v1::Coverage;

use crate::collection_name::SourceCollection;
use crate::output;
use crate::target::Target;

/// Describes the result of a scan with pages of different states.
const STATE_CHANGED: &str = "the server no longer has the state from the start. The result may mix records of different states or lack some";

/// Maximum lag of bounded reads without --max-lag-ms.
const LAG_MS_DEFAULT: u64 = 5_000;

/// Which replicas to use first
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PreferenceArg {
    /// The replica that accepts writes
    Leader,
    /// The other replicas
    Replica,
    /// The replica with the lowest recent latency
    Nearest,
}

/// Required consistency of a read
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ConsistencyArg {
    /// Contains all writes acknowledged before the call
    Linearizable,
    /// Contains all writes acknowledged more than --max-lag-ms ago
    Bounded,
    /// No guarantee
    Any,
}

/// The server and the read options of a command.
#[derive(Args, Clone, Debug)]
pub struct ReadArgs {
    #[command(flatten)]
    target: Target,
    /// Which replicas to use first; the others serve as fallback [default: the least loaded]
    #[arg(long, value_enum, value_name = "WHICH")]
    prefer: Option<PreferenceArg>,
    /// Required consistency [default: bounded for replica and nearest, otherwise linearizable]
    #[arg(long, value_enum, value_name = "HOW")]
    consistency: Option<ConsistencyArg>,
    /// Maximum replica lag in ms, for bounded consistency: 1 to 3,600,000 [default: 5000]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    max_lag_ms: Option<u64>,
    /// Return partial results if some partitions do not respond; the output lists them
    #[arg(long)]
    pub allow_partial: bool,
    /// Wait until the sync of the collection has reached this position of PostgreSQL, such as 0/16B3748
    #[arg(long, value_name = "LSN")]
    postgres_lsn: Option<String>,
}

impl ReadArgs {
    fn read(&self) -> ReadOptions {
        let mut options = ReadOptions::new().allow_partial(self.allow_partial);
        if let Some(position) = &self.postgres_lsn {
            options = options.postgres_lsn(position);
        }
        if let Some(preference) = self.prefer {
            options = options.preference(match preference {
                PreferenceArg::Leader => ReadPreference::Master,
                PreferenceArg::Replica => ReadPreference::Replica,
                PreferenceArg::Nearest => ReadPreference::Nearest,
            });
        }
        match (self.consistency, self.max_lag_ms) {
            (Some(ConsistencyArg::Linearizable), _) => options.consistency(Consistency::Linearizable),
            (Some(ConsistencyArg::Any), _) => options.consistency(Consistency::Any),
            (Some(ConsistencyArg::Bounded), lag_ms) | (None, lag_ms @ Some(_)) => {
                let lag = Duration::from_millis(lag_ms.unwrap_or(LAG_MS_DEFAULT));
                options.consistency(Consistency::Bounded(lag))
            }
            (None, None) => options,
        }
    }

    /// Rejects a page of another state than the first one. With `--allow-partial`, warns once instead.
    pub fn check_state(&self, has_changed: bool, has_warned: &mut bool) -> anyhow::Result<()> {
        ensure!(!has_changed || self.allow_partial, "{STATE_CHANGED}; run the command again");
        if has_changed && !std::mem::replace(has_warned, true) {
            eprintln!("warning: {STATE_CHANGED}");
        }
        Ok(())
    }

    /// Connects to the server with these read options, and resolves an omitted collection.
    pub async fn connect(&self, collection: &mut SourceCollection) -> anyhow::Result<Client> {
        ensure!(
            self.max_lag_ms.is_none() || matches!(self.consistency, None | Some(ConsistencyArg::Bounded)),
            "--max-lag-ms requires --consistency bounded"
        );
        let client = self.target.client().await?;
        collection.resolve(&client).await?;
        Ok(client.with_read(self.read()))
    }
}

/// Prints the warnings of a response to standard error.
pub fn print_warnings(coverage: &Coverage) {
    eprint!("{}", output::warning_lines(coverage));
}

/// Prints the warnings of a response, and the partitions that did not respond, to standard error.
pub fn print_missing(coverage: &Coverage) {
    print_warnings(coverage);
    if let Some(words) = output::format_missing_partitions(coverage) {
        eprintln!("incomplete: {words}");
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        read: ReadArgs,
    }

    fn read(words: &[&str]) -> Result<ReadOptions, clap::Error> {
        Line::try_parse_from(["x"].iter().chain(words)).map(|line| line.read.read())
    }

    #[test]
    fn read_arguments_are_parsed() {
        let default_options = ReadOptions::new().allow_partial(false);
        assert_eq!(read(&[]).unwrap(), default_options);
        let nearest = default_options.clone().preference(ReadPreference::Nearest).allow_partial(true);
        assert_eq!(read(&["--prefer", "nearest", "--allow-partial"]).unwrap(), nearest);
        let bounded = default_options.consistency(Consistency::Bounded(Duration::from_millis(7)));
        assert_eq!(read(&["--consistency", "bounded", "--max-lag-ms", "7"]).unwrap(), bounded);
        assert_eq!(read(&["--max-lag-ms", "7"]).unwrap(), bounded);
        assert!(read(&["--max-lag-ms", "0"]).is_err() && read(&["--prefer", "any"]).is_err());
    }
}
