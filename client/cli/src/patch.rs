//! `flotilla patch`: changes fields of existing records.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::{ArgGroup, Args};
use flotilla_client::{Client, Coverage, Get, Patch, PayloadEdit, RecordParts, Scan, ValueUpdates};
use flotilla_model::limits::PROJECTION_MAX;
use flotilla_model::record::{Key, Payload, Value};
use serde_json::json;

use crate::output::{self, OutputFormat};
use crate::record_selector::RecordSelector;
use crate::target::Target;
use crate::{field_arg, json, read_args, shell};

/// Timeout of a patch by filter: the longest one that a server accepts by default.
const FILTER_TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of `flotilla patch`.
#[derive(Args, Debug)]
#[command(
    group(ArgGroup::new("change").required(true).multiple(true).args(["set", "unset", "increment", "add", "remove"])),
    after_help = "Examples:
  flotilla patch vms --key vm-1 --set 'state=\"on\"' --set cpu=8 --unset power.since
  flotilla patch vms --key vm-1 --key vm-2 --set 'tags=[\"pci\"]'
  flotilla patch vms --key vm-1 --if-version 41 --set cpu=8
  flotilla patch vms --key vm-1 --increment boots=1 --add 'tags=[\"on\"]' --remove 'tags=[\"off\"]'
  flotilla patch vms --filter 'owner = \"platform\" and cpu >= 16' --set size.class='\"large\"'

Paths are dotted and may lead through maps; missing maps are created. Values are JSON, so text needs double quotes. With
--filter, the command waits up to 10 minutes. It fails if neither the schema nor any record has a field of the filter;
--allow-unknown-fields accepts such fields. The output is one JSON line, which lists unchanged records with the reason:
  {\"patched\": 1, \"conflict_count\": 1, \"conflicts\": [{\"key\": \"vm-2\", \"version\": 0, \"reason\": \"..\"}]}
After such a conflict, the exit code is 1. With several keys, nothing changes if one is missing or has another version."
)]
pub struct PatchArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    records: RecordSelector,
    /// Set a field to a JSON value; repeatable. A name with `=` is in backquotes
    #[arg(long, value_name = "PATH=JSON", value_parser = assignment)]
    set: Vec<(String, Value)>,
    /// Remove a field and everything below it; repeatable
    #[arg(long, value_name = "PATH", value_parser = field_arg::parse)]
    unset: Vec<String>,
    /// Add a number to a field, in which a missing value counts as 0; repeatable
    #[arg(long, value_name = "PATH=NUMBER", value_parser = amount, conflicts_with = "filter")]
    increment: Vec<(String, Value)>,
    /// Append the elements that a list lacks; repeatable
    #[arg(long, value_name = "PATH=LIST", value_parser = assignment, conflicts_with = "filter")]
    add: Vec<(String, Value)>,
    /// Remove all equal elements from a list; repeatable
    #[arg(long, value_name = "PATH=LIST", value_parser = assignment, conflicts_with = "filter")]
    remove: Vec<(String, Value)>,
    /// Change only records with this version
    #[arg(long, value_name = "N", conflicts_with = "filter")]
    if_version: Option<u64>,
    /// Output format
    #[arg(long, value_enum, default_value = "json")]
    output: OutputFormat,
}

/// Parses `path=json`.
fn assignment(argument: &str) -> Result<(String, Value), String> {
    let (path, text) = field_arg::split_once(argument, '=').ok_or("must be PATH=JSON")?;
    let path = field_arg::parse(path.trim())?;
    let json::UniqueNames(value) = serde_json::from_str(text).map_err(|error| {
        if json::is_number_too_large(&error) {
            format!("the value of `{path}`: {}", json::NUMBER_TOO_LARGE)
        } else {
            let example = shell::word(&format!("{path}=\"some text\""));
            format!("the value of `{path}` is not JSON; quote text like this: {example} ({error})")
        }
    })?;
    json::check_numbers(&value, text.as_bytes())?;
    Ok((path, json::value_from(value)))
}

/// Parses `PATH=NUMBER`.
fn amount(argument: &str) -> Result<(String, Value), String> {
    match field_arg::split_once(argument, '=') {
        Some((_, text)) if text.trim().parse::<f64>().is_ok_and(|number| !number.is_nan()) => {
            assignment(argument)
        }
        _ => Err("must be PATH=NUMBER".to_owned()),
    }
}

/// Returns the values of an option by their paths.
fn by_path(option: &str, assignments: &[(String, Value)]) -> anyhow::Result<Payload> {
    let mut values = Payload::new();
    for (path, value) in assignments {
        if values.insert(path.clone(), value.clone()).is_some() {
            bail!("--{option} contains `{path}` twice");
        }
    }
    Ok(values)
}

impl PatchArgs {
    /// Prints a warning for each field of --unset that neither the schema nor any record has. If the check
    /// fails, prints nothing.
    async fn check_unset(&self, client: &Client) {
        if !(1..=PROJECTION_MAX).contains(&self.unset.len()) {
            return;
        }
        let scan = Scan::new().limit(1).fields(&self.unset);
        if let Ok(page) = client.scan(self.records.collection.get(), scan).await {
            read_args::print_warnings(&page.coverage);
        }
    }

    /// Rejects several keys if one of them would be a conflict, because the server would patch the others.
    async fn check_keys(&self, client: &Client) -> anyhow::Result<()> {
        let keys: Vec<Key> = self.records.keys().collect();
        if keys.len() < 2 {
            return Ok(());
        }
        let get = Get::new(keys.clone()).with(RecordParts { payload: false, vectors: false });
        let found = client.get(self.records.collection.get(), get).await?.records;
        let versions: HashMap<Key, u64> =
            found.iter().map(|record| (record.key.canonical(), record.version)).collect();
        for key in keys {
            let version = versions.get(&key.canonical());
            let version =
                *version.with_context(|| format!("no record has the key `{key}`; nothing was changed"))?;
            ensure!(
                self.if_version.is_none_or(|expected| expected == version),
                "--if-version: record `{key}` has the version {version}; nothing was changed"
            );
        }
        Ok(())
    }

    /// Patches the records and prints the result.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let edit = PayloadEdit { set: by_path("set", &self.set)?, unset: self.unset.clone() };
        let updates = ValueUpdates {
            increment: by_path("increment", &self.increment)?,
            add: by_path("add", &self.add)?,
            remove: by_path("remove", &self.remove)?,
        };
        let client = self.records.connect(&self.target).await?;
        let collection = self.records.collection.get();
        self.check_keys(&client).await?;
        self.check_unset(&client).await;
        let mut printed_warnings = Vec::new();
        let result = match &self.records.filter {
            Some(filter) => {
                printed_warnings = self.records.count(&client, filter).await?.coverage.warnings;
                // A further attempt would repeat the finished steps of a large patch.
                client.with_long_timeout(FILTER_TIMEOUT).patch_filter(collection, filter, edit).await?
            }
            None => {
                let patches = self.records.keys().map(|key| Patch {
                    edit: edit.clone(),
                    updates: updates.clone(),
                    if_version: self.if_version,
                    ..Patch::new(key)
                });
                client.patch(collection, patches.collect()).await?
            }
        };
        let warnings = result.warnings.iter().filter(|warning| !printed_warnings.contains(warning));
        read_args::print_warnings(&Coverage { warnings: warnings.cloned().collect(), ..Coverage::default() });
        let conflicts = result.conflicts.iter().map(|conflict| {
            json!({"key": json::key_to(&conflict.key), "version": conflict.version, "reason": conflict.reason})
        });
        let conflicts: Vec<serde_json::Value> = conflicts.collect();
        let document = json!({
            "patched": result.patched, "conflict_count": result.conflict_count, "conflicts": conflicts,
        });
        let patched = output::counted(result.patched, "record");
        let mut text = format!("patched {patched}, {}", output::counted(result.conflict_count, "conflict"));
        for conflict in &result.conflicts {
            text.push_str(&format!("\n  {}: {}", conflict.key, conflict.reason));
        }
        if let more @ 1.. = result.conflict_count.saturating_sub(result.conflicts.len() as u64) {
            text.push_str(&format!("\n  and {more} more"));
        }
        let printed = output::print(self.output, &text, &document);
        self.target.print_undo(collection, &result.undo);
        let unchanged = output::counted(result.conflict_count, "record");
        ensure!(result.conflict_count == 0, "could not patch {unchanged}; the output has the reasons");
        printed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_are_parsed() {
        assert_eq!(assignment("a.b=\"x=y\""), Ok(("a.b".to_owned(), "x=y".into())));
        assert_eq!(assignment("cpu = 8"), Ok(("cpu".to_owned(), 8.into())));
        assert_eq!(assignment("gone=null"), Ok(("gone".to_owned(), Value::Null)));
        assert!(assignment("state=on").unwrap_err().contains("quote text"));
        assert_eq!(amount("cpu=-2"), Ok(("cpu".to_owned(), (-2).into())));
        assert_eq!(amount("cpu=x").unwrap_err(), "must be PATH=NUMBER");
        assert!(assignment("state").unwrap_err().contains("PATH=JSON"));
        assert_eq!(assignment("x=18446744073709551615"), Ok(("x".to_owned(), Value::Unsigned(u64::MAX))));
        let error = assignment("x=[36893488147419103233]").unwrap_err();
        assert!(error.starts_with("the integer 36893488147419103233 needs more than 64 bits"), "{error}");
        assert_eq!(assignment("`a=b`.`c d`=1"), Ok(("a=b.c d".to_owned(), 1.into())));
        let error = assignment("x=1e400").unwrap_err();
        assert_eq!(error, "the value of `x`: the number is too large; the maximum is about 1.8e308");
    }
}
