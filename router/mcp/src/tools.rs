//! The tools. Each is a struct of arguments, and its doc comments are the descriptions that the agent reads.

mod aggregate;
mod arguments;
mod coercion;
mod collections;
mod documents;
mod read;
mod tool;
mod write;

use std::sync::LazyLock;

use self::tool::ToolEntry;

/// All tools, in the order of their usual use.
pub static TOOLS: LazyLock<[ToolEntry; 11]> = LazyLock::new(|| {
    [
        ToolEntry::new::<collections::ListCollections>("list_collections", "List collections"),
        ToolEntry::new::<collections::DescribeCollection>("describe_collection", "Describe a collection"),
        ToolEntry::new::<read::Search>("search", "Search by text"),
        ToolEntry::new::<read::FindRecords>("find_records", "Find records by filter"),
        ToolEntry::new::<read::GetRecords>("get_records", "Get records by key"),
        ToolEntry::new::<aggregate::Aggregate>("aggregate", "Count and aggregate"),
        ToolEntry::new::<write::UpsertRecords>("upsert_records", "Add or replace records"),
        ToolEntry::new::<write::PatchRecords>("patch_records", "Change fields of records"),
        ToolEntry::new::<write::DeleteRecords>("delete_records", "Delete records"),
        ToolEntry::new::<documents::CreateCollection>("create_collection", "Create a collection"),
        ToolEntry::new::<documents::AddDocuments>("add_documents", "Add or replace documents"),
    ]
});
