//! `flotilla diff` and `flotilla watch`: print added, changed and removed records.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::pin::pin;
use std::time::{Duration, Instant};

use clap::Args;
use flotilla_client::{ChangeKind, Changes, Filter, RecordChange};
use flotilla_model::history::MOMENT_SEPARATOR;
use futures::TryStreamExt as _;
use serde_json::json;

use crate::collection_name::{NAME_ID, SourceCollection, with_moment};
use crate::output::SummaryArgs;
use crate::target::Target;
use crate::{filter_arg, json, terminal};

/// While no change matches its filter, a watch prints a new token at this interval.
const TOKEN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
struct ChangeArgs {
    #[command(flatten)]
    target: Target,
    /// Only records that match this filter. One that ceases to match is removed
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Include vectors
    #[arg(long)]
    with_vectors: bool,
    /// Include the former record, as `previous`
    #[arg(long)]
    with_previous: bool,
    #[command(flatten)]
    output: SummaryArgs,
}

impl ChangeArgs {
    fn apply(&self, changes: Changes) -> Changes {
        let changes = changes.with_vectors(self.with_vectors).with_previous(self.with_previous);
        self.filter.iter().fold(changes, Changes::filter)
    }
}

fn kind_name(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Added => "added",
        ChangeKind::Changed | ChangeKind::Unspecified => "changed",
        ChangeKind::Removed => "removed",
    }
}

fn change_json(change: &RecordChange) -> serde_json::Value {
    let mut line = match change.kind {
        ChangeKind::Removed => json!({"key": json::key_to(&change.record.key)}),
        _ => json::record_to(&change.record),
    };
    line["change"] = kind_name(change.kind).into();
    if let Some(previous) = &change.previous {
        line["previous"] = json::record_to(previous);
    }
    line
}

fn print_lines(lines: impl IntoIterator<Item = serde_json::Value>) -> std::io::Result<()> {
    let mut out = std::io::BufWriter::new(terminal::stdout());
    lines.into_iter().try_for_each(|line| writeln!(out, "{line}"))?;
    out.flush()
}

/// Arguments of `flotilla diff`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla diff docs docs-try
  flotilla diff docs@10m docs --summary
  flotilla diff docs@before-import docs --filter 'year >= 2020' --with-previous

Prints one JSON object per record that differs: change (added, changed or removed), key, version, payload.")]
pub struct DiffArgs {
    /// The older state: a collection, or NAME@MOMENT
    #[arg(value_parser = with_moment)]
    old: String,
    /// The newer state
    #[arg(value_parser = with_moment)]
    new: String,
    /// Print only the numbers of added, changed and removed records
    #[arg(long)]
    summary: bool,
    #[command(flatten)]
    changes: ChangeArgs,
}

impl DiffArgs {
    /// Prints the differences.
    pub async fn run(self) -> anyhow::Result<()> {
        let client = self.changes.target.client().await?;
        let mut pages = pin!(client.changes(self.changes.apply(Changes::between(&self.old, &self.new))));
        let mut counts = BTreeMap::from([("added", 0_u64), ("changed", 0), ("removed", 0)]);
        while let Some(page) = pages.try_next().await? {
            page.changes.iter().for_each(|change| *counts.entry(kind_name(change.kind)).or_default() += 1);
            print_lines(page.changes.iter().filter(|_| !self.summary).map(change_json))?;
        }
        Ok(print_lines(self.summary.then(|| json!(counts)))?)
    }
}

/// Arguments of `flotilla watch`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla watch docs
  flotilla watch docs --snapshot --filter 'state = \"open\"'
  flotilla watch docs --since 10m
  flotilla watch docs --next TOKEN

Prints the changes like `flotilla diff`, until it is interrupted. Lines of the form {\"next\": TOKEN} mark the positions at
which --next continues without a gap. The changes of a key arrive in order; several in quick succession can arrive as one.")]
#[command(mut_arg(NAME_ID, |name| name.help("Name of the collection [default: the only one]")))]
pub struct WatchArgs {
    #[command(flatten)]
    name: SourceCollection,
    /// First print all present records as added
    #[arg(long, conflicts_with_all = ["since", "next"])]
    snapshot: bool,
    /// Start at this moment [default: now]
    #[arg(long, value_name = "MOMENT", conflicts_with = "next")]
    since: Option<String>,
    /// Continue at this token
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    next: Option<String>,
    #[command(flatten)]
    changes: ChangeArgs,
}

impl WatchArgs {
    /// Prints changes until an error occurs.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let client = self.changes.target.client().await?;
        self.name.resolve(&client).await?;
        let name = self.name.get();
        let from = match self.since {
            Some(moment) => {
                with_moment(&format!("{name}{MOMENT_SEPARATOR}{moment}")).map_err(anyhow::Error::msg)?
            }
            None if self.snapshot => String::new(),
            None => name.to_owned(),
        };
        let watch = Changes::watch_from(name, &from).after(self.next.unwrap_or_default());
        let mut pages = pin!(client.changes(self.changes.apply(watch)));
        let mut printed: Option<(Instant, String)> = None;
        while let Some(page) = pages.try_next().await? {
            let is_due =
                |(time, next): &(Instant, String)| *next != page.next && time.elapsed() >= TOKEN_INTERVAL;
            if !page.changes.is_empty() || printed.as_ref().is_none_or(is_due) {
                print_lines(page.changes.iter().map(change_json).chain([json!({"next": page.next})]))?;
                printed = Some((Instant::now(), page.next));
            }
        }
        Ok(())
    }
}
