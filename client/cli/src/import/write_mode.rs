//! The argument `--mode`: which records an import writes.

use clap::ValueEnum;
use flotilla_client::WriteMode;

/// Write mode of the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ModeArg {
    /// All records
    Upsert,
    /// Only records with a new key
    #[value(alias = "insert_only")]
    Insert,
    /// Only records with an existing key
    #[value(alias = "update_only")]
    Update,
    /// All records. Existing ones keep the fields and vectors that the file lacks
    Merge,
}

impl From<ModeArg> for WriteMode {
    fn from(mode: ModeArg) -> WriteMode {
        match mode {
            ModeArg::Upsert => WriteMode::Upsert,
            ModeArg::Insert => WriteMode::InsertOnly,
            ModeArg::Merge => WriteMode::Merge,
            ModeArg::Update => WriteMode::UpdateOnly,
        }
    }
}
