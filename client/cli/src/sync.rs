//! `flotilla sync`: follows tables of PostgreSQL. The crate `flotilla_postgres` does the work.

#![cfg_attr(not(feature = "postgres"), allow(dead_code))]

#[cfg(feature = "postgres")]
mod pages;
#[cfg(feature = "postgres")]
mod remove;
mod restore;
#[cfg(feature = "postgres")]
mod start;
mod status;
#[cfg(feature = "postgres")]
mod verify;

use std::time::Duration;

use clap::{Args, Subcommand};
use flotilla_client::FieldType;

use crate::collection_name::{NAME_ID, OptionalCollection};
use crate::field_arg::{self, FieldList};
use crate::models::EmbeddingArgs;
use crate::output::OutputFormat;
use crate::target::Target;

pub use restore::restore;

/// The error of a build without the feature.
pub const NOT_BUILT: &str =
    "this build cannot read PostgreSQL: use a package or the image, or build with `--features postgres`";

/// Arguments of `flotilla sync`.
#[derive(Args, Debug)]
#[command(
    subcommand_negates_reqs = true,
    after_help = "Examples:
  flotilla sync postgres://app@db/shop --table products
  flotilla sync postgres://app@db/shop --table products --embed title,description --model small --store
  flotilla sync postgres://app@db/shop --table 'public.*'
  flotilla sync postgres://app@standby/shop --table bestsellers --key id --every 5m
  flotilla sync status

The password is PGPASSWORD, or a line in the file PGPASSFILE or ~/.pgpass. Repeat the command to continue a sync, to change the
options of its tables, or with --name to add tables. PostgreSQL keeps WAL for a stopped sync until `flotilla sync remove`."
)]
pub struct SyncArgs {
    #[command(subcommand)]
    action: Option<SyncAction>,
    #[command(flatten)]
    start: SyncStartArgs,
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table", global = true)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
#[command(mut_arg(NAME_ID, |name| name.help("Collection of a single table [default: the name of the table]")))]
struct SyncStartArgs {
    /// The database, as postgres://USER@HOST:PORT/DATABASE
    #[arg(required = true, value_name = "URL")]
    source: Option<String>,
    /// A table or a view, written as in SQL, or all tables of a schema, such as 'public.*'; can be repeated
    #[arg(long = "table", value_name = "TABLE", required = true)]
    tables: Vec<String>,
    /// Name of the sync [default: that of the first collection or schema]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    collection: OptionalCollection,
    /// Copy only these columns and the key, separated by commas [default: all, including later ones]
    #[arg(long, value_parser = field_arg::list)]
    columns: Vec<FieldList>,
    /// Copy only the rows that satisfy this SQL condition. Only --every allows one that depends on the time
    #[arg(long = "where", value_name = "SQL")]
    condition: Option<String>,
    /// Unique columns, separated by commas [default: the identity index or the primary key; for a view, that
    /// of its root table]
    #[arg(long, value_name = "COLUMNS", value_parser = field_arg::list)]
    key: Vec<FieldList>,
    /// Compare all rows at this interval and write the differences, instead of using logical replication
    #[arg(long, value_name = "DURATION", value_parser = crate::datetime::span)]
    every: Option<Duration>,
    /// Declares a field, such as description:text; can be repeated [default: from the indexes of the table]
    #[arg(long = "field", value_name = "PATH:TYPE", value_parser = field_arg::parse_declaration)]
    fields: Vec<(String, FieldType)>,
    /// Distance of a vector column, such as embedding:dot [default: that of its index, or cosine]
    #[arg(long = "distance", value_name = "COLUMN:DISTANCE")]
    distances: Vec<String>,
    #[command(flatten)]
    embedding: EmbeddingArgs,
    /// Name of the vector of --embed
    #[arg(long, value_name = "NAME", default_value = "default")]
    vector_name: String,
    /// Interval of the automatic comparison and repair [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = crate::datetime::span)]
    verify_every: Option<Duration>,
    /// Let the server run the sync, instead of this command
    #[arg(long)]
    store: bool,
    /// Accept a collection with other records, and delete those without a row
    #[arg(long)]
    overwrite: bool,
}

#[derive(Subcommand, Debug)]
enum SyncAction {
    /// Shows the progress, the lag, the errors and the rejected rows
    #[command(after_help = "Examples:\n  flotilla sync status products --output json")]
    Status {
        /// Name of the sync [default: all]
        #[arg(value_name = "SYNC")]
        name: Option<String>,
    },
    /// Compares the tables of a running sync with their collections, and fails if they differ
    #[command(after_help = "Examples:\n  flotilla sync verify products --repair")]
    Verify {
        /// Name of the sync
        #[arg(value_name = "SYNC")]
        name: String,
        /// Let the sync write the differing rows again, and compare once more
        #[arg(long)]
        repair: bool,
    },
    /// Ends a sync, and drops its slot and its publication; keeps the collections
    #[command(after_help = "Examples:\n  flotilla sync remove products")]
    #[command(mut_arg(NAME_ID, |name| name.help("Remove only the table of this collection from the sync")))]
    Remove {
        /// Name of the sync
        #[arg(value_name = "SYNC")]
        name: String,
        #[command(flatten)]
        collection: OptionalCollection,
        /// Also remove the sync if its slot cannot be dropped
        #[arg(long)]
        force: bool,
    },
    /// Returns the schema and the pages of a table as JSON, for `migrate` of the Python package
    #[command(hide = true, after_help = "Examples:\n  flotilla sync pages postgres://app@db/shop products")]
    Pages {
        /// The database
        source: String,
        /// A table or a view
        table: String,
        /// A unique column [default: the primary key]
        key: Option<String>,
    },
}

impl SyncArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let target = &self.target;
        let output = self.output;
        match self.action {
            Some(SyncAction::Status { name }) => status::print(&target.client().await?, name, output).await,
            #[cfg(feature = "postgres")]
            None => self.start.run(target, output).await,
            #[cfg(feature = "postgres")]
            Some(SyncAction::Verify { name, repair }) => {
                verify::run(&target.client().await?, &name, repair, output).await
            }
            #[cfg(feature = "postgres")]
            Some(SyncAction::Remove { name, collection, force }) => {
                remove::run(&target.client().await?, &name, collection.given(), force, output).await
            }
            #[cfg(feature = "postgres")]
            Some(SyncAction::Pages { source, table, key }) => pages::serve(&source, table, key).await,
            #[cfg(not(feature = "postgres"))]
            _ => anyhow::bail!(NOT_BUILT),
        }
    }
}
