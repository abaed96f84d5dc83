//! `flotilla branch`, `flotilla promote` and `flotilla undo`.

use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use flotilla_client::{Filter, Undo};
use flotilla_model::history::{MOMENT_SEPARATOR, is_hidden, split_moment};
use flotilla_proto::v1::UndoResponse;
use serde_json::json;

use crate::collection_name::{CollectionName, NAME_ID, with_moment};
use crate::filter_arg;
use crate::output::{self, OutputFormat};
use crate::read_args::print_warnings;
use crate::target::Target;

/// The preview of an undo, and an undo with a filter, read all changed records.
const UNDO_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Arguments of `flotilla branch`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla branch docs docs-try
  flotilla branch docs@10m docs-earlier         from the state ten minutes ago
  flotilla branch docs docs@before-import       keep this moment, until `flotilla collections delete`

The branch shares the files of its source, and is independent of it. It contains all writes that were acknowledged before
the command. A MOMENT is an age such as 90s or 2h, a time such as 2026-12-31T12:00:00Z, or the label of a kept moment.")]
pub struct BranchArgs {
    #[command(flatten)]
    target: Target,
    /// Collection, or NAME@MOMENT
    #[arg(value_parser = with_moment)]
    source: String,
    /// Name of the new collection, or NAME@LABEL for a read-only moment
    #[arg(value_name = "BRANCH")]
    name: String,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl BranchArgs {
    /// Creates the branch.
    pub async fn run(self) -> anyhow::Result<()> {
        let BranchArgs { target, source, name, output } = self;
        let response = target.client().await?.branch(&source, &name).await?;
        response.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        let kind = if is_hidden(&name) { "moment" } else { "branch" };
        let text = format!("created {kind} `{name}` of `{source}`");
        output::print(output, &text, &json!({"created": name, "source": source}))
    }
}

/// Arguments of `flotilla promote`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla diff docs docs-try --summary
  flotilla promote docs-try

The branch gets the name and the aliases of its parent, atomically. `flotilla undo` brings the parent back.")]
#[command(mut_arg(NAME_ID, |name| name.help("Name of the branch")))]
pub struct PromoteArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    branch: CollectionName,
    /// Also if the parent has changed since the branch. These changes are then only in the history
    #[arg(long)]
    force: bool,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl PromoteArgs {
    /// Replaces the parent.
    pub async fn run(self) -> anyhow::Result<()> {
        let branch = self.branch.get();
        let response = self.target.client().await?.promote(branch, self.force).await?;
        let text = format!("promoted `{branch}` to `{}`", response.name);
        output::print(self.output, &text, &json!({"promoted": branch, "name": response.name}))?;
        self.target.print_undo(&response.name, &response.undo);
        Ok(())
    }
}

/// Arguments of `flotilla undo`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla undo docs                  show the effect of a return to the moment before the last destructive call
  flotilla undo docs@10m --yes        return to the state ten minutes ago
  flotilla undo docs@before-import --filter 'owner = \"platform\"' --yes

Also brings back a deleted collection. Without a moment, it takes back only the last step, and fails if other calls have
written since. A moment without --filter takes back all later writes and changes of the schema.
An undo can itself be undone. `flotilla history` lists the moments.")]
pub struct UndoArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    name: CollectionName,
    /// Restore only the records that matched this filter at the moment, or match it now
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Confirm the undo. Without it, the command only counts the records that would change
    #[arg(long)]
    yes: bool,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl UndoArgs {
    /// Counts the changes, and applies them if they are confirmed.
    pub async fn run(self) -> anyhow::Result<()> {
        let client = self.target.client().await?.with_long_timeout(UNDO_TIMEOUT);
        let name = with_moment(self.name.get()).map_err(anyhow::Error::msg)?;
        let (name, moment) = split_moment(&name);
        let undo = Undo { to: moment.unwrap_or_default().to_owned(), filter: self.filter, dry_run: true };
        let preview = client.undo(name, undo.clone()).await?;
        let to = preview.to.clone();
        let state = format!("{name}{MOMENT_SEPARATOR}{to}");
        // The count fails if a field of the filter has changed its type since the moment.
        if let Some(filter) = &undo.filter
            && let Ok(matching) = client.count(&state, Some(filter)).await
        {
            print_warnings(&matching.coverage);
        }
        ensure!(
            self.yes,
            "this would return to `{state}` (records: {}); to confirm, use this moment with --yes",
            counts(&preview)
        );
        let has_filter = undo.filter.is_some();
        let response = client.undo(name, Undo { to: to.clone(), dry_run: false, ..undo }).await?;
        let counted = if has_filter { &response } else { &preview };
        let UndoResponse { added, changed, removed, .. } = counted;
        let document =
            json!({"name": name, "to": to, "added": added, "changed": changed, "removed": removed});
        output::print(
            self.output,
            &format!("returned to `{state}` (records: {})", counts(counted)),
            &document,
        )?;
        self.target.print_undo(name, &response.undo);
        Ok(())
    }
}

fn counts(UndoResponse { added, changed, removed, .. }: &UndoResponse) -> String {
    format!("{added} added, {changed} changed, {removed} removed")
}
