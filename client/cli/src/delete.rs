//! `flotilla delete`: deletes records by key or by filter.

use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use serde_json::json;

use crate::output::{self, OutputFormat};
use crate::record_selector::RecordSelector;
use crate::target::Target;

const ERASURE_TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of `flotilla delete`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla delete vms --key vm-1 --key vm-2
  flotilla delete vms --filter 'power_state = \"off\" and not exists owner'         show the number of records
  flotilla delete vms --filter 'power_state = \"off\" and not exists owner' --yes   delete them

Keys without a record are ignored. A filter on a field that neither the schema nor any record has is refused, because the name is
usually misspelled; --allow-unknown-fields accepts it, unless records match only because it is negated. Prints one JSON line:
  {\"deleted\": 2}")]
pub struct DeleteArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    records: RecordSelector,
    /// Confirm a deletion by --filter
    #[arg(long)]
    yes: bool,
    /// Also erase the records from all files, and end the whole history of the collection. Fails while a
    /// branch, a label or a snapshot has them
    #[arg(long)]
    permanent: bool,
    /// Output format
    #[arg(long, value_enum, default_value = "json")]
    output: OutputFormat,
}

impl DeleteArgs {
    /// Deletes the records and prints their number.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let mut client = self.records.connect(&self.target).await?;
        if self.permanent {
            client = client.with_permanent_deletes(true).with_long_timeout(ERASURE_TIMEOUT);
        }
        let collection = self.records.collection.get();
        let result = match &self.records.filter {
            Some(filter) => {
                let count = self.records.count(&client, filter).await?.count;
                let records = output::counted(count, "record");
                ensure!(self.yes, "this would delete {records}; use --yes to confirm");
                client.delete_filter(collection, filter).await?
            }
            None => client.delete_keys(collection, self.records.keys()).await?,
        };
        let text = format!("deleted {}", output::counted(result.deleted, "record"));
        output::print(self.output, &text, &json!({"deleted": result.deleted}))?;
        result.warnings.iter().filter(|_| self.permanent).for_each(|warning| eprintln!("warning: {warning}"));
        self.target.print_undo(collection, &result.undo);
        Ok(())
    }
}
