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
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table", global = true)]
    output: OutputFormat,
}

#[derive(Subcommand, Debug)]
enum AliasesCommand {
    /// Lists all aliases with their collections
    #[command(after_help = "Examples:\n  flotilla aliases list")]
    List,
    /// Creates an alias, or switches it to another collection atomically
    #[command(after_help = "Examples:\n  flotilla aliases set docs docs-v2")]
    // Clap would list the group of NAME first.
    #[command(override_usage = "flotilla aliases set [OPTIONS] <ALIAS> <NAME|--collection <NAME>>")]
    Set {
        /// Name of the alias
        alias: String,
        #[command(flatten)]
        collection: CollectionName,
    },
    /// Deletes an alias. Its collection remains
    #[command(after_help = "Examples:\n  flotilla aliases delete docs")]
    Delete {
        /// Name of the alias
        alias: String,
    },
}

impl AliasesArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let Self { action, target, output } = self;
        let client = target.client().await?;
        match action {
            AliasesCommand::List => {
                let aliases = client.list_aliases().await?;
                let text =
                    aliases.iter().map(|(alias, collection)| format!("{alias} -> {collection}")).join("\n");
                let text = if text.is_empty() { "no aliases" } else { &text };
                output::print(output, text, &json!(aliases))
            }
            AliasesCommand::Set { alias, collection } => {
                let collection = collection.get().to_owned();
                let text = format!("{alias} -> {collection}");
                let json = json!({&alias: &collection});
                client.update_aliases([AliasChange::Set { alias, collection }]).await?;
                output::print(output, &text, &json)
            }
            AliasesCommand::Delete { alias } => {
                let aliases = client.list_aliases().await?;
                anyhow::ensure!(aliases.contains_key(&alias), "alias `{alias}` does not exist");
                client.update_aliases([AliasChange::Remove { alias: alias.clone() }]).await?;
                output::print(output, &format!("deleted alias `{alias}`"), &json!({"deleted": alias}))
            }
        }
    }
}
