//! `flotilla import --replace`: atomically replaces all records that match a filter.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use flotilla_client::{Client, Filter, ReplaceResult};
use flotilla_model::record::Record;
use flotilla_model::schema::CollectionSpec;
use futures::stream;
use tokio::sync::mpsc;

use super::batches::Batches;
use super::send::{print_summary, reject_invalid_records};
use crate::progress::Progress;
use crate::{filter_arg, record_selector};

/// Maximum number of batches to read ahead.
const BATCHES_AHEAD: usize = 2;
/// The options of an import that a replacement does not support.
const EXCLUDED: [&str; 4] = ["mode", "ttl", "rejects", "resume"];

/// Options of a replacement.
#[derive(Args, Debug)]
pub struct ReplaceArgs {
    /// Atomically replace all records that match this filter with the records of the file. Each new record
    /// must match the filter
    #[arg(long, value_name = "FILTER", value_parser = filter_arg::parse, allow_hyphen_values = true, conflicts_with_all = EXCLUDED)]
    pub replace: Option<Filter>,
    /// With --replace: accept a filter on fields that neither the schema nor any record has
    #[arg(long, requires = "replace", conflicts_with_all = EXCLUDED)]
    allow_unknown_fields: bool,
    /// With --replace: confirm that the file is complete, although it is empty or has less than half as many
    /// records as match the filter
    #[arg(long, requires = "replace", conflicts_with_all = EXCLUDED)]
    yes: bool,
}

impl ReplaceArgs {
    /// Replaces all records that match `filter` with the imported records.
    ///
    /// # Errors
    /// Nothing changes if a row is invalid, if the filter matches records in spite of an unknown field, or if
    /// the input has so few records that it is probably incomplete. Options accept the last two cases.
    pub async fn run(
        &self,
        client: &Client,
        spec: CollectionSpec,
        filter: &Filter,
        batches: Batches,
        progress: Progress,
    ) -> anyhow::Result<ReplaceResult> {
        // If the filter matches records in spite of an unknown field, the name is probably misspelled. If it
        // matches none, the import adds the first records with this field.
        let matching = client.count(&spec.name, Some(filter)).await?;
        if matching.count > 0 {
            record_selector::check_warnings(&matching.coverage, self.allow_unknown_fields)?;
        }
        let replaced = if self.yes { 0 } else { matching.count };
        replace(client, spec, filter.clone(), replaced, batches, progress).await
    }
}

/// Rejects an input with less than half as many records as it replaces. Such an input is usually the output
/// of a program that failed.
fn check_complete(records: u64, replaced: u64) -> anyhow::Result<()> {
    let deleted = replaced.saturating_sub(records);
    ensure!(
        records >= deleted,
        "the input has {records} records with different keys, but {replaced} records match the filter: this would delete at \
         least {deleted} records; use --yes to confirm"
    );
    Ok(())
}

/// Replaces the records. `replaced` is the number of records that match the filter, or 0 if the input may
/// have any size.
async fn replace(
    client: &Client,
    spec: CollectionSpec,
    filter: Filter,
    replaced: u64,
    mut batches: Batches,
    progress: Progress,
) -> anyhow::Result<ReplaceResult> {
    // `None` marks the end of the set. If the channel closes without it, the set is incomplete.
    let (sender, receiver) = mpsc::channel::<Option<Vec<Record>>>(BATCHES_AHEAD);
    let name = spec.name.clone();
    let reader = tokio::task::spawn_blocking(move || -> anyhow::Result<()> {
        // Rows with the same key become one record. The check needs no more keys than half of the replaced
        // records.
        let mut keys = HashSet::new();
        let hasher = RandomState::new();
        while let Some(batch) = batches.next_batch()? {
            let batch = reject_invalid_records(&spec, batch);
            if let Some(reject) = batch.rejects.first() {
                bail!("{}: {}", reject.place, reject.reason);
            }
            if (keys.len() as u64) < replaced.div_ceil(2) {
                keys.extend(batch.records.iter().map(|record| hasher.hash_one(&record.key)));
            }
            progress.advance(batch.records.len() as u64);
            if sender.blocking_send(Some(batch.records)).is_err() {
                return Ok(());
            }
        }
        check_complete(keys.len() as u64, replaced)?;
        progress.finish();
        let _ = sender.blocking_send(None);
        Ok(())
    });
    let record_batches = stream::unfold(receiver, |mut receiver| async {
        match receiver.recv().await {
            Some(Some(records)) => Some((records, receiver)),
            Some(None) => None,
            None => std::future::pending().await,
        }
    });
    let replacement = client.replace(&name, filter, record_batches);
    tokio::pin!(replacement);
    let read_result = tokio::select! {
        result = &mut replacement => return Ok(result?),
        read_result = reader => read_result.context("the input reader crashed; the input may be corrupt")?,
    };
    read_result.context("nothing was replaced")?;
    Ok(replacement.await?)
}

/// Prints the JSON summary.
pub fn report(result: &ReplaceResult, without_vector: u64, seconds: f64) -> anyhow::Result<()> {
    result.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let replaced = result.written.saturating_sub(result.inserted);
    let line =
        serde_json::json!({"inserted": result.inserted, "replaced": replaced, "removed": result.removed});
    let counts = [("unchanged", result.unchanged), ("kept", result.kept), ("without_vector", without_vector)];
    print_summary(line, result.written + result.unchanged, seconds, &counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_inputs_are_rejected() {
        for (records, replaced) in [(0, 0), (1, 1), (1, 2), (50, 100), (200, 100), (5, 0)] {
            assert!(check_complete(records, replaced).is_ok(), "{records} {replaced}");
        }
        for (records, replaced) in [(0, 1), (1, 3), (49, 100)] {
            let error = check_complete(records, replaced).unwrap_err().to_string();
            assert!(error.contains(&format!("delete at least {} records", replaced - records)), "{error}");
        }
    }
}
