//! The argument `--mode`: which records an import writes.

use clap::ValueEnum;
use flotilla_client::WriteMode;

/// Write mode of the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ModeArg {
    /// All records
    Upsert,
    /// Only records with a new key
    Insert,
    /// Only records with an existing key
    Update,
    /// All records. Existing ones keep the fields and vectors that the file lacks
    Merge,
}

impl From<ModeArg> for WriteMode {
    fn from(mode: ModeArg) -> WriteMode {
        match mode {
            ModeArg::Upsert => WriteMode::Upsert,
            // Existing records are patched.
            ModeArg::Insert | ModeArg::Merge => WriteMode::InsertOnly,
            ModeArg::Update => WriteMode::UpdateOnly,
        }
    }
}
