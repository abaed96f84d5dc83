//! `flotilla aliases`: further names of collections.

use clap::{Args, Subcommand};
use flotilla_client::AliasChange;
use itertools::Itertools as _;
use serde_json::json;

use crate::collection_name::CollectionName;
use crate::output::{self, OutputFormat};
use crate::target::Target;

/// Arguments of `flotilla aliases`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla aliases set docs docs-v2
  flotilla aliases list
  flotilla aliases delete docs")]
pub struct AliasesArgs {
    #[command(subcommand)]
    action: AliasesCommand,
}

#[derive(Subcommand, Debug)]
enum AliasesCommand {
    /// Lists all aliases with their collections
    #[command(after_help = "Examples:\n  flotilla aliases list")]
    List {
        #[command(flatten)]
        common: AliasOptions,
    },
    /// Creates an alias, or switches it to another collection atomically
    #[command(after_help = "Examples:\n  flotilla aliases set docs docs-v2")]
    Set {
        /// Name of the alias
        alias: String,
        #[command(flatten)]
        collection: CollectionName,
        #[command(flatten)]
        common: AliasOptions,
    },
    /// Deletes an alias. Its collection remains
    #[command(after_help = "Examples:\n  flotilla aliases delete docs")]
    Delete {
        /// Name of the alias
        alias: String,
        #[command(flatten)]
        common: AliasOptions,
    },
}

#[derive(Args, Debug)]
struct AliasOptions {
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl AliasesArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        match self.action {
            AliasesCommand::List { common } => {
                let aliases = common.target.client().await?.list_aliases().await?;
                let text =
                    aliases.iter().map(|(alias, collection)| format!("{alias} -> {collection}")).join("\n");
                let text = if text.is_empty() { "no aliases" } else { &text };
                output::print(common.output, text, &json!(aliases))
            }
            AliasesCommand::Set { alias, collection, common } => {
                let collection = collection.get().to_owned();
                let text = format!("{alias} -> {collection}");
                let json = json!({&alias: &collection});
                let client = common.target.client().await?;
                client.update_aliases([AliasChange::Set { alias, collection }]).await?;
                output::print(common.output, &text, &json)
            }
            AliasesCommand::Delete { alias, common } => {
                let client = common.target.client().await?;
                let aliases = client.list_aliases().await?;
                anyhow::ensure!(aliases.contains_key(&alias), "alias `{alias}` does not exist");
                client.update_aliases([AliasChange::Remove { alias: alias.clone() }]).await?;
                output::print(common.output, &format!("deleted alias `{alias}`"), &json!({"deleted": alias}))
            }
        }
    }
}
