//! `flotilla history`: lists the recent writes of a collection, and sets how long it keeps its past.

use std::fmt::Write as _;

use clap::Args;
use flotilla_client::CollectionChange;
use flotilla_model::history::format_time;
use flotilla_model::schema::HISTORY_ANNOTATION;
use flotilla_proto::v1::{HistoryEvent, HistoryResponse};
use serde_json::json;

use crate::collection_name::{GROUP_ID, NAME_ID, OptionalCollection};
use crate::datetime;
use crate::output::{self, OutputFormat};
use crate::table::ItemTable;
use crate::target::Target;

/// Arguments of `flotilla history`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla history docs
  flotilla history                    the deleted collections and the kept moments, or else the only collection
  flotilla history docs --keep 24h
  flotilla history docs --keep off

All reads accept NAME@MOMENT as their collection, as do `flotilla undo`, `branch` and `diff`.")]
#[command(mut_arg(NAME_ID, |name| name.help("Name of the collection, which can be deleted")))]
pub struct HistoryArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    collection: OptionalCollection,
    /// Set how long the collection keeps its past: a duration up to 30d, or `off`. Initially 1h
    #[arg(long, value_name = "DURATION", requires = GROUP_ID, value_parser = parse_period)]
    keep: Option<u64>,
    /// Maximum number of events, 1 to 1,000
    #[arg(long, value_name = "N", default_value_t = 30)]
    limit: u32,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

/// Returns seconds.
fn parse_period(word: &str) -> Result<u64, String> {
    if word == "off" { Ok(0) } else { datetime::span(word).map(|span| span.as_secs()) }
}

fn format_period(seconds: u64) -> String {
    let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
    let (size, unit) =
        units.into_iter().find(|(size, _)| seconds.is_multiple_of(*size)).unwrap_or((1, "second"));
    output::counted(seconds / size, unit)
}

impl HistoryArgs {
    /// Runs the command.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let client = self.target.client().await?;
        let name = self.collection.get();
        if let Some(seconds) = self.keep {
            let annotations = [(HISTORY_ANNOTATION.to_owned(), seconds.to_string())].into();
            client.update_collection(name, &CollectionChange { annotations, ..Default::default() }).await?;
        }
        let mut history = client.history(name, self.limit).await?;
        // Deleted collections come first, because no other command lists them. For scripts, the meaning
        // of the output must not depend on the state.
        let is_empty = name.is_empty() && history.events.is_empty() && history.moments.is_empty();
        if is_empty
            && matches!(self.output, OutputFormat::Table)
            && self.collection.resolve(&client).await.is_ok()
        {
            history = client.history(self.collection.get(), self.limit).await?;
        }
        output::print_lines(self.output, &description(self.collection.get(), &history), &document(&history))
    }
}

fn description(name: &str, history: &HistoryResponse) -> String {
    let mut text = match history.keep_seconds {
        _ if name.is_empty() && history.events.is_empty() => {
            "no deleted collection can be restored\n".to_owned()
        }
        _ if name.is_empty() => String::new(),
        0 => format!("`{name}` keeps no history\n"),
        seconds if history.oldest_ms == 0 => format!("`{name}` keeps {}\n", format_period(seconds)),
        seconds => {
            let oldest = format_time(history.oldest_ms);
            format!("`{name}` keeps {}; its oldest moment is {oldest}\n", format_period(seconds))
        }
    };
    let or_dash = |cell: &str| output::or_dash(Some(cell).filter(|cell| !cell.is_empty()));
    let before = |event: &HistoryEvent| {
        output::or_dash((!event.undo.is_empty()).then(|| format!("{}@{}", event.collection, event.undo)))
    };
    let table = ItemTable::new(&history.events)
        .left("time", 30, |event| format_time(event.time_ms))
        .left("caller", 40, |event| or_dash(&event.caller))
        .left("operation", 20, |event| &event.operation)
        .right("records", 20, |event| output::or_dash((event.records > 0).then_some(event.records)))
        .left("moment before", 400, before);
    if !history.events.is_empty() {
        text += &table.render();
    }
    for moment in &history.moments {
        let _ = writeln!(text, "kept moment: {} ({})", moment.name, format_time(moment.time_ms));
    }
    if !history.parent.is_empty() {
        let _ = writeln!(text, "branch of: {}", history.parent);
    }
    if !history.branches.is_empty() {
        let _ = writeln!(text, "branches: {}", history.branches.join(", "));
    }
    text
}

fn document(history: &HistoryResponse) -> serde_json::Value {
    let events = history.events.iter().map(|event| {
        json!({
            "collection": event.collection, "time": format_time(event.time_ms), "caller": event.caller,
            "operation": event.operation, "records": event.records, "undo": event.undo, "is_step": event.is_step,
        })
    });
    let moments = history
        .moments
        .iter()
        .map(|moment| json!({"name": moment.name, "time": format_time(moment.time_ms)}));
    json!({
        "keep_seconds": history.keep_seconds,
        "oldest": (history.oldest_ms > 0).then(|| format_time(history.oldest_ms)),
        "events": events.collect::<Vec<_>>(),
        "moments": moments.collect::<Vec<_>>(),
        "parent": Some(&history.parent).filter(|parent| !parent.is_empty()),
        "branches": history.branches,
    })
}
