//! All user commands as one clap subcommand type.

use clap::Subcommand;

use crate::{
    aggregate, aliases, analyze, branches, changes, collections, ctl, delete, export, grow, history, import,
    ingest, keys, models, neighbors, patch, plan, query, scan, search, status, sync, target, tenants, top,
    verify,
};

/// A user command.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Shows problems with their remedies, nodes, memory and disk by purpose, requests and slow queries
    Status(status::StatusArgs),
    /// Lists the running requests with their cost, or cancels one
    Top(top::TopArgs),
    /// Shows and changes a cluster: nodes, partitions and replica moves
    Ctl(ctl::CtlArgs),
    /// Imports records and vectors from files into a collection
    Import(Box<import::ImportArgs>),
    /// Stores the documents of a folder for searches by meaning, and keeps them current
    Ingest(ingest::IngestArgs),
    /// Copies tables of PostgreSQL into collections, and follows their changes
    Sync(Box<sync::SyncArgs>),
    /// Exports the records of a collection to a file
    Export(export::ExportArgs),
    /// Changes fields of existing records
    Patch(Box<patch::PatchArgs>),
    /// Deletes records by key or by filter
    Delete(Box<delete::DeleteArgs>),
    /// Finds records by meaning, by vector, by example or by words
    Search(Box<search::SearchArgs>),
    /// Lists the nearest records of each record, or all pairs above a score
    Neighbors(Box<neighbors::NeighborsArgs>),
    /// Lists groups of records with similar vectors
    Duplicates(Box<neighbors::DuplicatesArgs>),
    /// Shows how a text field splits a text into words
    Analyze(analyze::AnalyzeArgs),
    /// Finds the records that match a filter
    Query(query::QueryArgs),
    /// Lists records in key order
    Scan(scan::ScanArgs),
    /// Counts records
    Count(scan::CountArgs),
    /// Computes metrics over records and over groups of records
    Aggregate(Box<aggregate::AggregateArgs>),
    /// Lists, creates, changes, describes and deletes collections
    Collections(Box<collections::CollectionsArgs>),
    /// Creates an independent copy of a collection or of an earlier state, without copying data
    Branch(branches::BranchArgs),
    /// Replaces a collection by its branch
    Promote(branches::PromoteArgs),
    /// Returns a collection to an earlier moment, or brings back a deleted one
    Undo(Box<branches::UndoArgs>),
    /// Lists the recent writes of a collection, and sets how long it keeps its past
    History(history::HistoryArgs),
    /// Lists the records that differ between two moments or branches
    Diff(Box<changes::DiffArgs>),
    /// Prints the changes of a collection as they are committed
    Watch(Box<changes::WatchArgs>),
    /// Lists, sets and deletes aliases of collections
    Aliases(aliases::AliasesArgs),
    /// Lists the models that the server allows for embeddings and reranking
    Models(models::ModelsArgs),
    /// Increases the number of partitions of a collection, online
    Grow(grow::GrowArgs),
    /// Compares the replicas of each partition
    Verify(verify::VerifyArgs),
    /// Estimates the memory, CPUs, disk space and nodes for a given number of vectors and records
    Plan(plan::PlanArgs),
    /// Shows the usage and limits of tenants, and deletes them
    Tenants(tenants::TenantsArgs),
    /// Creates, lists and revokes API keys
    Keys(keys::KeysArgs),
}

impl Command {
    /// Runs the command to its end. Must not be called from async code, because most commands start a Tokio
    /// runtime.
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            Command::Status(args) => target::run(0, args.run()),
            Command::Top(args) => target::run(0, args.run()),
            Command::Ctl(args) => target::run(1, args.run()),
            Command::Import(args) => target::run(0, args.run()),
            Command::Ingest(args) => target::run(1, args.run()),
            Command::Sync(args) => target::run(1, args.run()),
            Command::Export(args) => target::run(0, args.run()),
            Command::Patch(args) => target::run(0, args.run()),
            Command::Delete(args) => target::run(0, args.run()),
            Command::Search(args) => target::run(0, args.run()),
            Command::Neighbors(args) => target::run(0, args.run()),
            Command::Duplicates(args) => target::run(0, args.run()),
            Command::Analyze(args) => target::run(0, args.run()),
            Command::Query(args) => target::run(0, args.run()),
            Command::Scan(args) => target::run(0, args.run()),
            Command::Count(args) => target::run(0, args.run()),
            Command::Aggregate(args) => target::run(0, args.run()),
            Command::Collections(args) => target::run(0, args.run()),
            Command::Branch(args) => target::run(1, args.run()),
            Command::Promote(args) => target::run(1, args.run()),
            Command::Undo(args) => target::run(1, args.run()),
            Command::History(args) => target::run(1, args.run()),
            Command::Diff(args) => target::run(1, args.run()),
            Command::Watch(args) => target::run(1, args.run()),
            Command::Aliases(args) => target::run(0, args.run()),
            Command::Models(args) => target::run(0, args.run()),
            Command::Grow(args) => target::run(1, args.run()),
            Command::Verify(args) => target::run(0, args.run()),
            Command::Plan(args) => args.run(),
            Command::Tenants(args) => target::run(0, args.run()),
            Command::Keys(args) => target::run(1, args.run()),
        }
    }
}
